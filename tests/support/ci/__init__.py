"""Helpers of the continuous integration."""
