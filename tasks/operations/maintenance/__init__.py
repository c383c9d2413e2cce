"""Freeing up space, for maintain-cluster and prune-data-dirs: defragmentation, NOSPACE, old data directories."""
