"""etcd on one host: its binaries, configuration and data directories, and the steps that change them."""
