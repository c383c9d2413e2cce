"""A real etcd on loopback, configured by the files that the product renders."""

from tests.support.etcd.members import make_members

__all__ = ["make_members"]
