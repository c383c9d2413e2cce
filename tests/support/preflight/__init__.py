"""Facts for preflight checks."""
