"""Planning and applying bootstraps on simulated hosts."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from tasks.machines.pki.authority import CertificateAuthority, create_ca
from tasks.machines.plans.model import Plan
from tests.support.config import etcd_specs as specs
from tests.support.hosts.simulation import NOW, SimulatedHosts


@pytest.fixture(scope="module")
def new_hosts(tmp_path_factory: pytest.TempPathFactory) -> Callable[..., SimulatedHosts]:
    """``new_hosts(**etcd_settings)``: three bare simulated hosts; all share one CA."""
    pki = specs.make_cluster().pki.replace(state_dir=tmp_path_factory.mktemp("state") / "pki")
    authority: CertificateAuthority = create_ca(pki, "prod-a", NOW)

    def make(**changes: Any) -> SimulatedHosts:
        cluster = replace(specs.make_cluster(**changes), pki=pki)
        return SimulatedHosts(cluster, authority)

    return make


def apply_bootstrap(hosts: SimulatedHosts) -> Plan:
    """Plan a bootstrap, apply all its steps, and return the plan."""
    plan = hosts.plan()
    for step in plan.steps:
        hosts.apply_step(step)
    return plan


def plan_heartbeat_change(hosts: SimulatedHosts) -> Plan:
    """Bootstrap the hosts, change the heartbeat interval, and return the plan for that change."""
    apply_bootstrap(hosts)
    hosts.cluster = replace(hosts.cluster, etcd=hosts.cluster.etcd.replace(heartbeat_ms=200))
    return hosts.plan()
