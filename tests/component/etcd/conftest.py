"""A real etcd on loopback, configured by the files that the product renders."""

from __future__ import annotations

from tests.support.etcd.members import make_members

__all__ = ["make_members"]
