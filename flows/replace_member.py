"""replace-member: rebuild one broken member while the others have a quorum. No snapshot is restored."""

from __future__ import annotations

from flows.declarations.clusters import ReplaceMember
from flows.restoring.joining import JoinResult, join_member
from flows.runtime.cluster_flow import cluster_flow
from flows.runtime.load import load_flow_cluster


@cluster_flow(ReplaceMember)
def replace_member(cluster: str, options: ReplaceMember) -> JoinResult:
    return join_member(load_flow_cluster(cluster, options), options)
