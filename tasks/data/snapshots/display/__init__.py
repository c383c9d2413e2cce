"""Catalogs as text for people."""
