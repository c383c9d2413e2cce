"""However a run is interrupted, its last lines are the state, the stake, and a command that finishes its work."""

import os
import shlex
import signal
import subprocess
from collections.abc import Mapping, Sequence

import pytest

from tests.lab.system import wait_until
from tests.support.etcd.loopback import CLI, NAMES, LoopbackCluster
from tests.support.prefect.restore_deployment import RestoreDeployment, is_locked

pytestmark = [pytest.mark.extended, pytest.mark.component, pytest.mark.timeout(900)]

MAINTENANCE_STAKE = "some databases may not be defragmented"


def signal_at(text: str, number: int, words: Sequence[str], environ: Mapping[str, str]) -> list[str]:
    """Signal the process group of a command, as a terminal does, when it has printed a text; return its lines."""
    lines, was_signalled = list[str](), False
    with subprocess.Popen(
        [*CLI, *words], env=environ, stderr=subprocess.PIPE, text=True, start_new_session=True
    ) as process:
        assert process.stderr
        for line in process.stderr:
            lines.append(line.rstrip("\n"))
            if text in line and not was_signalled:
                os.killpg(process.pid, number)
                was_signalled = True
    print(*lines, sep="\n")
    assert (was_signalled, process.returncode) == (True, 1)
    assert not any("lost the cluster's lock" in line or "Traceback" in line for line in lines)
    return lines


def run_last_command(members: LoopbackCluster, lines: Sequence[str]) -> None:
    """Run the command with which an output ends, and assert that the cluster is healthy afterwards."""
    flow, _file, *words = shlex.split(lines[-1].partition("etcd-flows ")[2])
    members.run(flow, *words)
    members.check_members()


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=["Ctrl-C", "SIGTERM"])
@pytest.mark.parametrize("has_api", [False, True], ids=["direct", "in Prefect"])
def test_a_signal_ends_a_change_with_the_command_that_finishes_it(
    members: LoopbackCluster, number: int, has_api: bool
) -> None:
    environ = members.environment()
    if not has_api:
        del environ["PREFECT_API_URL"]
    lines = signal_at("✓ restart", number, ["maintain-cluster", str(members.file), "--all"], environ)
    assert lines[-3].startswith("failed: maintain-cluster was interrupted; the cluster is up (")
    assert MAINTENANCE_STAKE in lines[-2]
    assert lines[-1].endswith(f"etcd-flows maintain-cluster {members.file} --all")
    run_last_command(members, lines)


def test_ctrl_c_of_a_restore_in_prefect_says_that_the_cluster_is_down(deployed: RestoreDeployment) -> None:
    members = deployed.members
    words = ["disaster-restore", str(members.file), "--snapshot", "latest", "--confirm", "demo"]
    lines = signal_at("✓ stop all members", signal.SIGINT, words, members.environment())
    assert "the restore was interrupted; THE CLUSTER IS DOWN" in lines[-3]
    assert "clients can't write" in lines[-2]
    deployed.wait_for_event("etcd-flows.restore.interrupted", "THE CLUSTER IS DOWN")
    deployed.wait_for_state(deployed.restore(), "COMPLETED")


def test_ctrl_c_of_trigger_says_that_the_run_goes_on(deployed: RestoreDeployment) -> None:
    lines = signal_at("/flow-run/", signal.SIGINT, ["trigger", "snapshot-backup", "demo"], deployed.environment())
    assert "THE RUN GOES ON: snapshot-backup of demo" in lines[-3]
    assert lines[-1].endswith("etcd-flows trigger check-cluster demo")
    deployed.wait_for_state(lines[-2].rpartition("/")[2], "COMPLETED")


def test_a_cancelled_change_ends_with_the_deployment_that_finishes_it(deployed: RestoreDeployment) -> None:
    deployed.pause_runs_at(f"done/{NAMES[1]}/defragment")
    run = deployed.create_run("maintain-cluster", every=True)
    wait_until("the run is there", deployed.reached.exists, 180)
    deployed.cancel(run)
    wait_until("the lock is free", lambda: not is_locked(deployed.members), 60)
    deployed.point.unlink()
    wait_until("the state has the report", lambda: "maintain-cluster was cancelled" in deployed.state(run)[1], 120)
    message = deployed.wait_for_state(run, "CANCELLED")
    print(message)
    assert MAINTENANCE_STAKE in message
    assert message.endswith("maintain-cluster with Cluster: demo, Every: on")
    deployed.wait_for_state(deployed.create_run("maintain-cluster", every=True), "COMPLETED", 400)
