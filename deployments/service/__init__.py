"""etcd-flows as a service of this machine. Start at :mod:`deployments.service.install`."""
