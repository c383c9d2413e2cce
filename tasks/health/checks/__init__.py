"""check-cluster and the status of all clusters: checks that only read and return findings, and their publication."""
