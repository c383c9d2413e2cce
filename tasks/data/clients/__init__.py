"""The applications that use a cluster: their users in etcd, and the certificates that were issued to them."""
