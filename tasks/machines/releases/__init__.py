"""Releases of programs: download, verification and cache on the worker, and how etcd's versions differ."""
