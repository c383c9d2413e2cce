"""The checks of check-cluster. They only read, and return findings."""
