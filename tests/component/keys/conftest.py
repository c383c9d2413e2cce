"""Real members for the tests of keys."""

from tests.support.etcd.members import make_members

__all__ = ["make_members"]
