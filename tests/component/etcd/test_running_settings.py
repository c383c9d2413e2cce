"""Members are queried where they run, while the cluster file already has other settings."""

from dataclasses import replace
from pathlib import Path

import pytest

from tasks.machines.plans.executor import run_phase
from tasks.machines.plans.model import NoLock, Outcome, RunContext, make_plan
from tasks.machines.ssh.shell import close_all_connections
from tasks.operations.membership.join_phases import _query_quorum
from tasks.operations.shared_steps.phases import plan_hash_comparison
from tests.lab.releases import VERSIONS
from tests.support.etcd.loopback import NAMES, run_loopback_cluster

pytestmark = pytest.mark.component


def test_quorum_and_data_are_checked_although_the_file_has_another_client_port(etcd_release_dir: Path) -> None:
    """Both checks precede the stop, removal or replacement of a member."""
    with run_loopback_cluster(etcd_release_dir, VERSIONS[0], {}) as members:
        hosts = tuple(replace(host, client_port=22379) for host in members.cluster.hosts)
        plan = make_plan("remove-member", "demo", [plan_hash_comparison("compare the members", NAMES)])
        context = RunContext(replace(members.cluster, hosts=hosts), NoLock(plan), Outcome(plan))
        try:
            _query_quorum(hosts[0], context)
            run_phase(plan.phases[0], context)
        finally:
            close_all_connections()
    assert [record.succeeded for record in context.outcome.records] == [True]
