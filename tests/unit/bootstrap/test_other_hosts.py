"""Plans for hosts with a web proxy, with a read-only /usr/local, and with the files of another release."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from tasks.base.proxy import UNSET_PROXY_SETTING
from tasks.machines.install.host_steps import plan_config_repair
from tests.support.hosts.simulation import SimulatedHosts
from tests.support.members.bootstrap_plans import apply_bootstrap, new_hosts

__all__ = ["new_hosts"]


@pytest.fixture
def hosts(new_hosts: Callable[..., SimulatedHosts]) -> SimulatedHosts:
    """A cluster whose units pass a proxy on, and whose start commands and wrappers differ from today's."""
    hosts = new_hosts()
    apply_bootstrap(hosts)
    for host in hosts.cluster.hosts:
        unit = hosts.facts[host.name].file(host.paths.unit_file).text
        other_unit = unit.replace(f"{UNSET_PROXY_SETTING}\n", "").replace("gnusync", "sync")
        hosts.put(host, host.paths.unit_file, other_unit.encode(), 0o644)
        hosts.put(host, host.paths.etcdctl_wrapper, b"#!/bin/sh\n", 0o755)
    return hosts


@pytest.mark.parametrize(
    ("variables", "active", "is_restarted"),
    [
        ((), "active", False),
        (("NO_PROXY",), "active", False),
        (("HTTPS_PROXY", "no_proxy"), "active", False),
        (("HTTPS_PROXY", "no_proxy"), "activating", True),
        (("https_proxy",), "active", True),
    ],
)
def test_only_a_member_that_uses_a_proxy_is_restarted(
    hosts: SimulatedHosts, variables: Any, active: str, is_restarted: bool
) -> None:
    facts = hosts.facts["etcd-01"]
    hosts.facts["etcd-01"] = replace(facts, service=replace(facts.service, proxy_variables=variables, active=active))
    steps = hosts.plan().steps
    assert [step.host for step in steps if step.name == "restart"] == ["etcd-01"] * is_restarted
    assert len([step for step in steps if step.name == "config"]) == 3


@pytest.mark.parametrize(
    ("line", "is_blamed"), [("", False), ("ExecStartPre=/bin/false\n", True), ("User=nobody\n", True)]
)
def test_the_files_of_another_release_are_not_blamed_for_a_failure(
    hosts: SimulatedHosts, line: str, is_blamed: bool
) -> None:
    host = hosts.cluster.hosts[0]
    unit = hosts.facts[host.name].file(host.paths.unit_file).text.replace("[Service]\n", f"[Service]\n{line}")
    hosts.put(host, host.paths.unit_file, unit.encode(), 0o644)
    assert (plan_config_repair(hosts.cluster, host, hosts.facts[host.name]) is not None) == is_blamed


def test_a_wrapper_that_cannot_be_written_is_no_drift(hosts: SimulatedHosts) -> None:
    hosts.facts["etcd-01"] = replace(hosts.facts["etcd-01"], wrapper_read_only=True)
    steps = apply_bootstrap(hosts).steps
    assert [step.host for step in steps if "/usr/local" in str(step.summary)] == ["etcd-02", "etcd-03"]
    assert hosts.plan().empty
