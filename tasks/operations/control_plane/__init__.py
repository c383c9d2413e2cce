"""Restoring a lost kubeadm control plane on new hosts, around the restore of its etcd."""
