"""Preflight checks of hosts that are about to run etcd."""
