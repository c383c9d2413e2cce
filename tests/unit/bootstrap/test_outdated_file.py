"""An outdated cluster file does not undo changes of the settings without a confirmation, or a plan that names them."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from flows.bootstrap_cluster import confirm_risks
from flows.declarations.clusters import BootstrapCluster
from flows.disaster_restore import plan_restore
from flows.upgrade_cluster import plan_upgrade
from tasks.base.output.plain import format_plain
from tasks.data.cluster.state import ClusterState
from tasks.errors import Refused
from tasks.machines.install.host_steps import plan_config_rollback
from tasks.machines.install.replaced_settings import replaced_settings_path
from tasks.machines.plans.model import Plan
from tasks.machines.plans.render import render_plan_opening
from tests.support.hosts.simulation import SimulatedHosts
from tests.support.members.bootstrap_plans import apply_bootstrap, new_hosts
from tests.support.members.join_plans import plan_join_of
from tests.support.members.member_facts import make_cluster_state
from tests.support.members.versions import make_state_with_versions
from tests.support.restore.restores import make_restore, make_state

__all__ = ["new_hosts"]

Settings = dict[str, Any]
LARGER: Settings = {"quota": 10 << 30}


class Team:
    """Bootstrapped hosts, and people with different versions of their cluster file."""

    def __init__(self, hosts: SimulatedHosts) -> None:
        self.hosts, self.first_file = hosts, hosts.cluster
        apply_bootstrap(hosts)

    def plan(self, settings: Settings, **options: Any) -> Plan:
        self.hosts.cluster = replace(self.first_file, etcd=self.first_file.etcd.replace(**settings))
        return confirm_risks(self.hosts.inspect(), self.hosts.plan(), BootstrapCluster(**options))

    def apply(self, settings: Settings, **options: Any) -> None:
        for step in self.plan(settings, **options).steps:
            self.hosts.apply_step(step)


@pytest.fixture
def team(new_hosts: Callable[..., SimulatedHosts]) -> Team:
    return Team(new_hosts())


@pytest.mark.parametrize(
    ("applied", "outdated", "named"),
    [
        ([LARGER], {}, f"ETCD_QUOTA_BACKEND_BYTES: {10 << 30} -> "),
        ([LARGER], {"log_level": "debug"}, "ETCD_QUOTA_BACKEND_BYTES"),  # edited since
        ([LARGER, {"quota": 12 << 30}, {"quota": 14 << 30}], LARGER, f"{14 << 30} -> {10 << 30}"),
        ([LARGER, LARGER | {"log_level": "warn"}], LARGER, "(ETCD_LOG_LEVEL: warn -> info)"),
        ([{"extra": {"ETCD_MAX_TXN_OPS": "256"}}], {}, "ETCD_MAX_TXN_OPS: 256 -> not set"),
        ([{"memory_low": "1G"}], {}, "MemoryLow: 1G -> "),
    ],
)
def test_earlier_settings_need_a_confirmation(
    team: Team, applied: list[Settings], outdated: Settings, named: str
) -> None:
    for settings in applied:
        team.apply(settings)
    with pytest.raises(Refused) as refusal:
        team.plan(outdated)
    assert named in refusal.value.message
    with pytest.raises(Refused, match="the confirmation is 'prod-b'"):
        team.plan(outdated, confirm="prod-b")
    assert any(named in str(note) for note in team.plan(outdated, plan_only=True).notes)

    team.apply(outdated, confirm="prod-a")
    assert team.plan(outdated).empty
    with pytest.raises(Refused, match="may be outdated"):
        team.plan(applied[-1])


def test_an_interrupted_change_is_resumed_but_not_undone(team: Team) -> None:
    team.hosts.apply_step(next(step for step in team.plan(LARGER).steps if step.name == "config"))
    with pytest.raises(Refused, match="may be outdated"):
        team.plan({})
    team.apply(LARGER)
    assert team.plan(LARGER).empty


def test_edits_on_a_host_are_corrected_unasked_also_after_a_change_was_rolled_back(team: Team) -> None:
    hosts = team.hosts
    write = next(step for step in team.plan(LARGER).steps if step.name == "config")
    host = hosts.cluster.host(write.host)
    rollback = plan_config_rollback(hosts.cluster, host, hosts.facts[host.name])
    hosts.apply_step(write)
    hosts.apply_step(rollback)
    for _ in range(2):
        file = hosts.facts[host.name].file(host.paths.env_file)
        edited = f"{file.text}ETCD_QUOTA_BACKEND_BYTES=1\nETCD_MAX_TXN_OPS=1\n"
        hosts.put(host, file.path, edited.encode(), file.mode, file.owner, file.group)
        team.apply({})
        assert hosts.facts[host.name].file(file.path).content == file.content


def with_larger_quota(team: Team, state: ClusterState, *, is_file_current: bool) -> ClusterState:
    """Give the hosts that have etcd the settings and the record that they get when the team raises the quota."""
    team.apply(LARGER)
    facts = dict(state.facts)
    for host in state.cluster.with_only_hosts(facts).hosts:
        if facts[host.name].etcd_version:
            paths = (host.paths.env_file, replaced_settings_path(host))
            files = {path: team.hosts.facts[host.name].file(path) for path in paths}
            facts[host.name] = replace(facts[host.name], files={**facts[host.name].files, **files})
    etcd = state.cluster.etcd.replace(**LARGER) if is_file_current else state.cluster.etcd
    return replace(state, cluster=replace(state.cluster, etcd=etcd), facts=facts)


@pytest.mark.parametrize("is_file_current", [False, True])
@pytest.mark.parametrize(
    ("state", "plan"),
    [
        (make_state("runs", "runs", "runs"), lambda state: plan_restore(make_restore(state))),
        (make_state("emptied", "emptied", "off"), lambda state: plan_restore(make_restore(state))),
        (make_cluster_state("runs", "runs", "emptied"), lambda state: plan_join_of(state, "etcd-03")),
        (make_cluster_state("runs", "runs", "new"), lambda state: plan_join_of(state, "etcd-03")),
        (make_state_with_versions("3.7.4", "3.6.17", "3.6.17", "3.6.17"), plan_upgrade),
    ],
    ids=["restore", "restore with a lost host", "replacement", "replacement of a reinstalled host", "upgrade"],
)
def test_other_flows_open_their_plan_with_the_settings_that_go_back(
    team: Team, state: ClusterState, plan: Callable[[ClusterState], Plan], *, is_file_current: bool
) -> None:
    state = with_larger_quota(team, state, is_file_current=is_file_current)
    opening = format_plain(render_plan_opening(plan(state)))
    assert ("may be outdated" in opening) != is_file_current
    assert (f"(ETCD_QUOTA_BACKEND_BYTES: {10 << 30} -> " in opening) != is_file_current
