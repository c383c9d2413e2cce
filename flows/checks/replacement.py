"""Whether each member could be replaced if it failed now."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from flows.join_member import plan_join
from tasks.base.config.cluster import Host
from tasks.base.findings import Finding
from tasks.base.messages import Message
from tasks.base.output.promises import SURVIVES
from tasks.data.cluster.needs import check_needs
from tasks.data.cluster.state import ClusterState, build_cluster_state
from tasks.errors import EtcdFlowsError, MultipleErrors
from tasks.health.model import Check
from tasks.health.observe import healthy_state
from tasks.health.promises import MIN_MEMBERS_TO_SURVIVE
from tasks.machines.install.binaries import with_installed_version
from tasks.machines.pki.authority import load_ca_without_key
from tasks.operations.membership.join import prepare_join
from tasks.operations.shared_steps.first_timeline import ClusterIdentity


def replacement_findings(state: ClusterState) -> Iterator[Finding]:
    """Plan replace-member for each member as if it had lost its data, and yield the refusals. No host is asked."""
    if len(state.cluster.hosts) < MIN_MEMBERS_TO_SURVIVE:
        return
    for host in state.cluster.hosts:
        try:
            _plan_replacement(_assume_data_lost(state, host), host)
        except EtcdFlowsError as refusal:
            for error in refusal.errors if isinstance(refusal, MultipleErrors) else (refusal,):
                text = Message("replace-member would be refused: ", error.message)
                yield Finding.error(text, error.remedy or "", host=error.host or host.name)
        else:
            yield Finding.ok("it could be replaced", host=host.name)


def _assume_data_lost(state: ClusterState, host: Host) -> ClusterState:
    facts = state.facts[host.name]
    service = replace(facts.service, active="inactive", main_pid=0, environ=None)
    data_dir = replace(facts.data_dir, kind="empty", entries=(), users=(), all=(), ids=None)
    all_facts = {**state.facts, host.name: replace(facts, service=service, data_dir=data_dir)}
    views = {name: view for name, view in state.views.items() if name != host.name}
    return build_cluster_state(with_installed_version(state.cluster, state.facts), all_facts, views=views)


def _plan_replacement(state: ClusterState, host: Host) -> None:
    authority = load_ca_without_key(state.cluster)
    if join := prepare_join("replace-member", state, host, authority, ClusterIdentity.generate()):
        check_needs(state.cluster, plan_join(join), state.facts, plan_only=False)


CHECKS = (
    Check(
        "replacement",
        healthy_state,
        replacement_findings,
        error_breaks=(SURVIVES,),
        warning_doubts=(SURVIVES,),
        blocks=("replace-member",),
        needs_idle_hosts=True,
    ),
)
