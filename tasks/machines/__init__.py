"""One host or member: connections, files, certificates, etcd's process, and the executor of plans."""
