"""replace-member: rebuild one broken member while the others have a quorum. No snapshot is restored.

Its runbook is :mod:`flows.join_member`, the same as that of add-member.

Prefect entrypoint: ``flows.replace_member.replace_member``
In a checkout, also: ``flows/replace_member.py:replace_member``
"""

from flows.declarations.clusters import ReplaceMember
from flows.join_member import join_member
from flows.reports.members import JoinReport
from flows.runtime.cluster_flow import cluster_flow
from tasks.base.config.cluster import Cluster


@cluster_flow(ReplaceMember)
def replace_member(cluster: Cluster, options: ReplaceMember) -> JoinReport:
    return join_member(cluster, options)
