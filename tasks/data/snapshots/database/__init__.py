"""Read and edit etcd's database file without etcd."""
