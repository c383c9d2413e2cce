"""The commands that errors, findings and advice about a cluster's data name."""

from tasks.base.copy_id import CopyId
from tasks.base.messages import NO_CLUSTER, Command
lazy from tasks.data.cluster.state import ClusterState


def build_salvage_command(state: ClusterState, name: str) -> Command:
    """Return the command that salvages the data directory which a member uses."""
    source, cluster = CopyId.of_directory(name, state.facts[name].data_dir.path), state.cluster
    target = f"{cluster.name}-{name}-salvaged.db"
    return Command("salvage", source, target, "--cluster", cluster.cli_argument, cluster=NO_CLUSTER)
