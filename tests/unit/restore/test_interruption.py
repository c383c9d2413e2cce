"""An interrupted restore says that the cluster is down only if that is known."""

import subprocess
from pathlib import Path
from typing import Any

import pytest

from flows.declarations.backups import RestoreKeys
from flows.runtime.cluster_flow import _keep_overview_current
from flows.runtime.interruption import describe_availability, report_signal
from flows.runtime.overview_line import LinePart, LineSubject, OverviewWriter
from tasks.base.run import Run
from tasks.errors import EtcdFlowsError
from tasks.machines.hosts.lock import wait_for_running_commands
from tasks.machines.ssh.shell import close_all_connections
from tests.lab.system import wait_until
from tests.support.members.member_facts import CLUSTER, Condition, make_cluster_state
from tests.support.plans.local_hosts import LocalHosts


@pytest.mark.parametrize(
    ("conditions", "expected"),
    [
        (("held", "held", "held"), "THE CLUSTER IS DOWN (3 of 3 members stopped)"),
        (("runs", "held", "held"), "THE CLUSTER IS DOWN (2 of 3 members stopped)"),
        (("held", "held", "off"), "THE CLUSTER IS DOWN (2 of 3 members stopped)"),
        (("runs", "runs", "held"), "the cluster is up (2 of 3 members)"),
        (("runs", "runs", "runs"), "the cluster is up (3 of 3 members)"),
        (("held", "off", "off"), "it is unknown whether the cluster serves clients"),
        (("off", "off", "off"), "it is unknown whether the cluster serves clients"),
    ],
)
def test_the_cluster_is_down_if_too_many_members_are_known_to_be_stopped(
    conditions: tuple[Condition, ...], expected: str
) -> None:
    assert describe_availability(make_cluster_state(*conditions)).startswith(expected)


@pytest.mark.parametrize(
    ("options", "writes_keys"),
    [
        ({"apply": "0123abcd", "confirm": "prod-a"}, True),
        ({"undelete": "shop", "confirm": "prod-a"}, True),
        ({"undelete": "shop", "confirm": "prod-a", "plan_only": True}, False),
        ({"undelete": "shop"}, False),
        ({"snapshot": "latest", "confirm": "prod-a"}, False),
    ],
)
def test_restore_keys_leaves_work_unfinished_only_if_it_writes(options: dict[str, Any], writes_keys: bool) -> None:
    assert bool(RestoreKeys(**options).unfinished_work) == writes_keys


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_the_error_of_an_interrupted_run_does_not_wait_for_the_overview(is_interrupted: bool) -> None:
    published_parts = list[LinePart]()

    class RunWithUi(Run, OverviewWriter):
        has_ui = True

        def publish_line(self, part: LinePart, attention: object, steps: object) -> None:
            published_parts.append(part)

        def read_line(self, cluster_name: str, subject: LineSubject) -> LinePart | None:
            return None

    with RunWithUi() as run:
        run.changed.add("backups")
        with pytest.raises(EtcdFlowsError), _keep_overview_current(CLUSTER):
            raise report_signal(CLUSTER, RestoreKeys()) if is_interrupted else EtcdFlowsError("it has failed")
    assert bool(published_parts) != is_interrupted


def test_a_command_that_is_still_running_on_a_host_is_waited_for(tmp_path: Path) -> None:
    """Such as the stop of a member, which would otherwise count as serving."""
    hosts = LocalHosts(tmp_path)
    with hosts.lock() as locked:
        host = hosts.cluster.hosts[0]
        script = locked.lock.guard(host).wrap("touch started; sleep 1; touch ended")
        with subprocess.Popen(["sh", "-c", script], cwd=tmp_path):
            wait_until("the command runs", (tmp_path / "started").exists, 30)
            wait_for_running_commands(hosts.cluster.hosts)
            assert (tmp_path / "ended").exists()
    close_all_connections()
