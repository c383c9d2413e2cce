"""Keyspaces and Kubernetes objects."""
