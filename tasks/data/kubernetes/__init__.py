"""Kubernetes as a client of etcd: its API servers, its encryption keys, and how it stores objects."""
