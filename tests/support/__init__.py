"""Helpers and fixtures that tests share, by subject. Tests import from here and from ``tests.lab``, never each other."""
