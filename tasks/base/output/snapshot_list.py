"""The list of a cluster's snapshots, as runs publish it."""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime


@dataclass(frozen=True)
class SnapshotList:
    """The snapshots of a cluster, for those who choose one in Prefect's UI.

    Args:
        cluster: The cluster's name.
        file_name: Name of its file without the suffix, which its deployments have.
        observed: When the run began to read the stores.
        page: All snapshots, in Markdown.
        labels: How a form describes each snapshot that can be restored, by its id; newest first.
    """

    cluster: str
    file_name: str
    observed: datetime
    page: str
    labels: Mapping[str, str]
