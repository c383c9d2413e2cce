"""A restart is finished only when the other members, which it makes hash their data, respond again."""

import os
import signal
from pathlib import Path
from threading import Timer

import pytest

from tasks.machines.etcd.tasks import get_member_status
from tasks.machines.install import actions
from tasks.machines.plans.model import NoLock, Outcome, RunContext, make_plan
from tasks.machines.ssh.shell import Shell, close_all_connections
from tests.lab.releases import VERSIONS
from tests.support.etcd.loopback import run_loopback_cluster

pytestmark = [pytest.mark.component, pytest.mark.extended]  # it mostly waits

#: Longer than the check of the restarted member and the usual timeout of a request together.
BUSY_SECONDS = 15


def test_the_next_member_responds_after_a_restart_although_it_was_busy(
    etcd_release_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A suspended process stands for one that hashes gigabytes; `make bench ONLY=largest` has the real thing."""
    monkeypatch.setattr("tasks.machines.etcd.members.MAX_HASHED_BYTES", 0)
    with run_loopback_cluster(etcd_release_dir, VERSIONS[0], {}) as members:
        restarted, busy_host, _ = members.cluster.hosts
        plan = make_plan("maintain-cluster", "demo", [])
        context = RunContext(members.cluster, NoLock(plan), Outcome(plan))
        pid = members.pids()[busy_host.name]
        resumption = Timer(BUSY_SECONDS, os.kill, (pid, signal.SIGCONT))
        os.kill(pid, signal.SIGSTOP)
        resumption.start()
        try:
            actions.WaitUntilReady(60, after_restart=True).apply(Shell(restarted), restarted, context)
            assert get_member_status(busy_host).name == busy_host.name
        finally:
            resumption.join()
            close_all_connections()
