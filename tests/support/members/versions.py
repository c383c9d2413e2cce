"""Clusters whose members run given versions of etcd."""

from dataclasses import replace

from tasks.base.config.release import NEWEST_ETCD_VERSIONS
from tasks.data.cluster.state import ClusterState
from tests.support.members.member_facts import Condition, make_cluster_state

NEWEST_3_5, NEWEST_3_6, NEWEST_3_7 = (NEWEST_ETCD_VERSIONS[minor] for minor in ("3.5", "3.6", "3.7"))


def make_state_with_versions(
    target: str, *running: str, installed: str = "", downgrade: str = "", last: Condition = "runs"
) -> ClusterState:
    """Return the state of three members that run these versions; the first one is the leader.

    Args:
        target: The version in the cluster file.
        installed: Version of the last host's programs, if it runs another one or none.
        last: Condition of the last host.
    """
    state = make_cluster_state("runs", "runs", last)
    facts, views = dict(state.facts), dict(state.views)
    for name, version in zip(facts, running, strict=True):
        facts[name] = replace(facts[name], etcd_version=version, etcd_kept=(version,))
        if name in views:
            status = replace(views[name].status, version=version, downgrade=downgrade)
            views[name] = replace(views[name], status=status)
    facts[name] = replace(facts[name], etcd_version=installed or version, etcd_kept=(version, installed or version))
    release = replace(state.cluster.release, version=target)
    return replace(state, cluster=replace(state.cluster, release=release), facts=facts, views=views)
