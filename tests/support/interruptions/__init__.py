"""Killing, pausing and cutting off runs at points of their plan."""
