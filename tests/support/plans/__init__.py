"""Plans for tests and for the docs."""
