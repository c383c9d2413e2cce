"""Preparations on the worker before a flow changes hosts: the cluster file, the release, the CA."""

from __future__ import annotations

from flows.declarations.options import FlowOptions
from flows.runtime.prefect.blocks import read_secret_block, sync_shared_keys
from tasks.config.cluster import Cluster
from tasks.config.load import load_cluster
from tasks.config.secrets import set_secret_block_reader
from tasks.etcd.config import check_extra_settings
from tasks.output.progress import emit


def load_flow_cluster(cluster: str, options: FlowOptions) -> Cluster:
    """Read and check the cluster file for a flow, and show its warnings.

    Raises:
        InputError: The file is invalid; the error lists all problems. Or the flow can't be used with this cluster.
    """
    set_secret_block_reader(read_secret_block)
    loaded = load_cluster(cluster)
    loaded.cluster.check_supports(options.flow.needs, options.flow.name)
    if loaded.cluster.pki.shared:
        sync_shared_keys(loaded.cluster)
    if loaded.cluster.release.version_set:
        check_extra_settings(loaded.cluster)
    for warning in loaded.warnings:
        if warning.key != "hosts" or options.flow.section == "Set up":  # the number of members is chosen only once
            emit("warning", str(warning))
    return loaded.cluster
