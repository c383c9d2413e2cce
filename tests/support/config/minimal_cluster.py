"""Helpers for tests: minimal cluster."""

from __future__ import annotations

from pathlib import Path

ROOT = Path(__file__).parents[3]


CLUSTER = """\
name: {name}
hosts: [{{name: etcd-01, address: 192.0.2.11}}]
pki: {{state_dir: ./state}}
snapshots: {{stores: [{{name: local, directory: {store}}}]}}
"""
