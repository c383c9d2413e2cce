"""Cluster files and cluster models."""
