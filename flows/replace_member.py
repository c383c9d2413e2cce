"""replace-member: rebuild one broken member while the others have a quorum. No snapshot is restored."""

from __future__ import annotations

from flows.declarations.clusters import ReplaceMember
from flows.restoring.joining import JoinResult, join_member
from flows.runtime.cluster_flow import cluster_flow
from tasks.config.cluster import Cluster


@cluster_flow(ReplaceMember)
def replace_member(cluster: Cluster, options: ReplaceMember) -> JoinResult:
    return join_member(cluster, options)
