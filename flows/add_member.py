"""add-member: add a host of the cluster file to the running cluster, while the others keep serving."""

from __future__ import annotations

from flows.declarations.clusters import AddMember
from flows.restoring.joining import JoinResult, join_member
from flows.runtime.cluster_flow import cluster_flow
from tasks.config.cluster import Cluster


@cluster_flow(AddMember)
def add_member(cluster: Cluster, options: AddMember) -> JoinResult:
    return join_member(cluster, options)
