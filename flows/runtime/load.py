"""Preparations on the worker before a flow changes hosts: the cluster file, the release, the CA."""

from flows.declarations.options import FlowOptions
from flows.runtime.prefect.blocks import read_secret_block, sync_shared_keys
from flows.runtime.service_variables import load_service_variables
from tasks.base.config.cluster import Cluster, ClusterCapability
from tasks.base.config.commands import check_cluster_supports
from tasks.base.config.current_cluster import use_cluster
from tasks.base.config.load import LoadedCluster, is_cluster_path, load_cluster
from tasks.base.config.secrets import set_secret_block_reader
from tasks.base.output.progress import emit
from tasks.base.run import current_run
from tasks.errors import InputError
from tasks.machines.install.config import check_extra_settings


def load_flow_cluster(cluster_argument: str, options: FlowOptions) -> Cluster:
    """Read and check the cluster file for a flow, and show its warnings.

    Raises:
        InputError: The file is invalid; the error lists all problems. Or the flow can't be used with this cluster.
    """
    loaded = load_cluster_with_keys(cluster_argument, options.flow.needs, options.flow.name)
    if loaded.cluster.release.version_set:
        check_extra_settings(loaded.cluster)
    for warning in loaded.warnings:
        if warning.key != "hosts" or options.flow.section == "Set up":  # the number of members is chosen only once
            emit("warning", str(warning))
    return loaded.cluster


def load_cluster_with_keys(cluster_argument: str, needs: ClusterCapability, purpose: str) -> LoadedCluster:
    """Read the cluster file, make its secrets in blocks readable, and get the keys that workers share.

    Args:
        needs: What the cluster has to offer.
        purpose: Name of the flow or task, for the error if it does not.

    Raises:
        InputError: See :func:`load_flow_cluster`.
    """
    set_secret_block_reader(read_secret_block)
    loaded = load_cluster_parameter(cluster_argument)
    check_cluster_supports(loaded.cluster, needs, purpose)
    if loaded.cluster.pki.shared:
        with use_cluster(loaded.cluster):
            sync_shared_keys(loaded.cluster)
    return loaded


def load_cluster_parameter(cluster_argument: str) -> LoadedCluster:
    """Read the cluster file that a parameter of the current run names. A run of a deployment can't name a path.

    Whoever may start runs could otherwise have the worker run the hooks of any file that they can put there, or read
    parts of other files in error messages. The choices of the form don't prevent that: a request can switch off their
    validation (``enforce_parameter_schema``).

    Raises:
        InputError: It is a path in a run of a deployment, or the file is invalid.
    """
    if current_run().deployed and is_cluster_path(cluster_argument):
        raise InputError(
            f"{cluster_argument!r} is a path, but runs of deployments accept only the name of a cluster",
            remedy="give the name of a file in the workers' clusters directory, without .yaml",
        )
    load_service_variables()
    loaded = load_cluster(cluster_argument)
    current_run().cluster = loaded.cluster
    return loaded
