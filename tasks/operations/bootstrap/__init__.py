"""bootstrap-cluster: what differs from the cluster file, reasons to refuse, and the phases.

The steps on a single host are in :mod:`tasks.machines.install`.
"""
