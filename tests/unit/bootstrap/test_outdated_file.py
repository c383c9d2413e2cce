"""An outdated cluster file does not undo changes of the settings without a confirmation."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from flows.bootstrap_cluster import confirm_risks
from flows.declarations.clusters import BootstrapCluster
from tasks.errors import Refused
from tasks.machines.install.host_steps import plan_config_rollback
from tasks.machines.plans.model import Plan
from tests.support.hosts.simulation import SimulatedHosts
from tests.support.members.bootstrap_plans import apply_bootstrap, new_hosts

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
