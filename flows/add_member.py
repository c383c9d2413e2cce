"""add-member: add a host of the cluster file to the running cluster, while the others keep serving.

Its runbook is :mod:`flows.join_member`, the same as that of replace-member.

Prefect entrypoint: ``flows.add_member.add_member``
In a checkout, also: ``flows/add_member.py:add_member``
"""

from flows.declarations.clusters import AddMember
from flows.join_member import join_member
from flows.reports.members import JoinReport
from flows.runtime.cluster_flow import cluster_flow
from tasks.base.config.cluster import Cluster


@cluster_flow(AddMember)
def add_member(cluster: Cluster, options: AddMember) -> JoinReport:
    return join_member(cluster, options)
