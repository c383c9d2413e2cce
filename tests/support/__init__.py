"""Helpers and fixtures that tests share, by subject. No test imports another test."""
