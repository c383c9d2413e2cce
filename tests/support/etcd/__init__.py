"""Real etcd members, their certificates and their releases."""
