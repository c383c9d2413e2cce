"""Searching for leaked secrets."""
