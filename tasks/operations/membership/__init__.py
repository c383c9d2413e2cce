"""Changing which members a cluster has: add-member, replace-member, remove-member and destroy-cluster."""
