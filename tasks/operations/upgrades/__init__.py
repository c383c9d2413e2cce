"""Upgrades of etcd: the path through the versions, its phases, the rehearsal, and the rollback."""
