"""The commands that errors, findings and advice about a cluster's data name."""

from tasks.base.config.cluster import Cluster
from tasks.base.copy_id import CopyId
from tasks.base.messages import NO_CLUSTER, Command
from tasks.base.overrides import Override
lazy from tasks.data.cluster.state import ClusterState


def build_salvage_command(state: ClusterState, name: str) -> Command:
    """Return the command that salvages the data directory which a member uses."""
    source, cluster = CopyId.of_directory(name, state.facts[name].data_dir.path), state.cluster
    target = f"{cluster.name}-{name}-salvaged.db"
    return Command("salvage", source, target, "--cluster", cluster.cli_argument, cluster=NO_CLUSTER)


def build_key_comparison_command(cluster: Cluster | str, snapshot_name: str) -> Command:
    """Return the command that lists the keys in which a snapshot differs from the cluster, and changes none."""
    return Command("restore-keys", "--from", snapshot_name, "--prefix", "", cluster=cluster)


def build_confirmation_command(cluster: Cluster) -> Command:
    """Return the command with which the operator confirms that the cluster's data is right."""
    return Command("snapshot-backup", "--accept", Override.CURRENT_DATA, cluster=cluster)
