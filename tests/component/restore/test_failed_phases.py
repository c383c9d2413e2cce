"""A failure at each phase of a restore leaves real members in the state that the error and the docs describe."""

import re
import shutil
import signal
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from deployments.cli.commands.demo import stop_processes_under
from flows.bootstrap_cluster import bootstrap_cluster
from flows.declarations.backups import DisasterRestore
from flows.declarations.clusters import BootstrapCluster
from flows.disaster_restore import disaster_restore
from flows.reports.restore import RestoreReport
from flows.runtime.cluster_flow import get_direct_flow
from tasks.base.messages import Command
from tasks.base.output.report import FlowFailed
from tasks.data.cluster.inspect import inspect_cluster
from tasks.errors import CommandFailed, EtcdFlowsError, LockLost
from tasks.operations.restore.hooks import pending_hook_names
from tests.lab.releases import VERSIONS
from tests.lab.system import wait_until
from tests.support.etcd.loopback import CLI, NAMES, LoopbackCluster, run_loopback_cluster
from tests.support.interruptions.failing_step import failing_step

pytestmark = [pytest.mark.component, pytest.mark.timeout(600)]
extended = pytest.mark.extended

FIRST, SECOND, THIRD = NAMES
HOOKS = """\
restore:
  before_stop: [{{name: stop-app, command: "echo stop >>{log}"}}]
  after_verification: [{{name: start-app, command: "echo start >>{log}"}}]
"""


@dataclass
class RestorableCluster:
    """A cluster whose key ``data`` is ``previous``, and ``restored`` in its snapshot."""

    members: LoopbackCluster
    snapshot: str
    hook_log: Path
    previous_timeline: int = 0

    def reset(self) -> None:
        """Make the members' current data the previous data of the next restore."""
        self.members.etcdctl(FIRST, "put data previous")
        self.hook_log.write_text("")
        self.previous_timeline = inspect_cluster(self.members.cluster).current_timeline_number

    def restore(self, *, named: bool = True) -> RestoreReport:
        options = DisasterRestore(snapshot=self.snapshot if named else "", confirm="demo", again=True)
        return get_direct_flow(disaster_restore)(str(self.members.file), options)

    def fail_restore(
        self, point: str, error_class: type[EtcdFlowsError] = CommandFailed, *, named: bool = True
    ) -> EtcdFlowsError:
        with failing_step(point, error_class), pytest.raises(error_class, match="injected failure") as failure:
            self.restore(named=named)
        return failure.value

    def bootstrap(self) -> None:
        get_direct_flow(bootstrap_cluster)(str(self.members.file), BootstrapCluster.from_parameters({}))

    def member_states(self) -> list[str]:
        """For each member: ``held``, ``stopped``, or the data that it runs on, ``previous`` or ``restored``."""
        states = []
        for host in inspect_cluster(self.members.cluster).observed.hosts:
            if host.etcd:
                data = "previous" if host.etcd == self.previous_timeline else "restored"
                states.append(f"{data}, but held" if host.held else data)
            else:
                states.append("held" if host.held else "stopped")
        return states

    def wait_for_member_states(self, states: list[str]) -> None:
        """Wait for these states: without a quorum, a run does not wait for the members that it starts."""
        wait_until(f"the members are {states}", lambda: self.member_states() == states, 60)

    def assert_serves(self, data: str) -> None:
        assert self.member_states() == [data] * 3
        assert [self.members.etcdctl(name, "get data --print-value-only").strip() for name in NAMES] == [data] * 3

    def hooks(self) -> tuple[list[str], tuple[str, ...]]:
        """Return the hooks that have run, and those that the hosts have recorded as pending."""
        state = inspect_cluster(self.members.cluster)
        return self.hook_log.read_text().split(), pending_hook_names(state.facts, state.cluster)


@pytest.fixture(scope="module")
def shared_backed_up(etcd_release_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RestorableCluster]:
    hook_log = tmp_path_factory.mktemp("hooks") / "log"
    with run_loopback_cluster(etcd_release_dir, VERSIONS[0], {}, HOOKS.format(log=hook_log)) as members:
        members.etcdctl(FIRST, "put data restored")
        yield RestorableCluster(members, members.run("snapshot-backup")["snapshot"], hook_log)


@pytest.fixture
def backed_up(shared_backed_up: RestorableCluster) -> RestorableCluster:
    shared_backed_up.reset()
    return shared_backed_up


@pytest.mark.parametrize(
    "point",
    [
        pytest.param("check-storage", marks=extended),
        pytest.param(f"{SECOND}/config", marks=extended),
        pytest.param(f"{SECOND}/unpack", marks=extended),
        "trial-start",
    ],
)
def test_a_failed_preparation_stops_no_member_and_no_client(backed_up: RestorableCluster, point: str) -> None:
    Path(backed_up.members.cluster.host(SECOND).paths.etcdctl_env).unlink(missing_ok=True)  # something to configure
    pids = backed_up.members.pids()
    error = backed_up.fail_restore(point)
    assert (error.state, str(error.command)) == ("no member was stopped", "")
    assert backed_up.members.pids() == pids
    assert backed_up.hooks() == ([], ())
    backed_up.bootstrap()  # writes that file again, for etcdctl
    backed_up.assert_serves("previous")


@pytest.mark.parametrize(
    ("point", "hook_log"),
    [pytest.param("hook-stop-app", ["start"], marks=extended), (f"{SECOND}/hold", ["stop", "start"])],
)
def test_a_failure_before_the_commit_starts_members_and_clients_on_the_previous_data(
    backed_up: RestorableCluster, point: str, hook_log: list[str]
) -> None:
    error = backed_up.fail_restore(point)
    assert (error.state, str(error.command)) == ("the members run on their previous data", "")
    backed_up.assert_serves("previous")
    assert backed_up.hooks() == (hook_log, ())


@extended
def test_a_failed_check_for_newer_data_starts_the_survivor_on_the_previous_data(backed_up: RestorableCluster) -> None:
    for name in (SECOND, THIRD):  # without a quorum and a named source, the newest data is restored
        stop_processes_under(backed_up.members.root / name)
        shutil.rmtree(inspect_cluster(backed_up.members.cluster.with_only_hosts([name])).facts[name].data_dir.path)
    error = backed_up.fail_restore("hook-stop-app", named=False)
    assert error.state == "no member was started, and no data was replaced", "one running member is no cluster"
    error = backed_up.fail_restore("compare", named=False)
    assert error.state == "the members run on their previous data"
    backed_up.wait_for_member_states(["previous", "stopped", "stopped"])
    assert backed_up.hooks() == (["start", "stop", "start"], ())
    backed_up.restore(named=False)
    assert backed_up.members.etcdctl(THIRD, "get data --print-value-only").strip() == "previous"


@pytest.mark.parametrize(
    ("point", "member_states"),
    [
        pytest.param(f"{FIRST}/start", ["stopped", "held", "held"], marks=extended),
        (f"{SECOND}/switch", ["restored", "held", "held"]),
        pytest.param(f"{THIRD}/switch", ["restored", "restored", "held"], marks=extended),
        pytest.param("verify", ["restored"] * 3, marks=extended),
    ],
)
def test_a_failure_after_the_commit_rolls_nothing_back_and_bootstrap_finishes(
    backed_up: RestorableCluster, point: str, member_states: list[str]
) -> None:
    error = backed_up.fail_restore(point)
    assert error.state == "the restored data may be in use; some members may not have been started"
    assert error.command == Command("bootstrap-cluster", cluster=backed_up.members.cluster)
    assert backed_up.member_states() == member_states
    assert backed_up.hooks() == (["stop"], ("start-app",))
    backed_up.bootstrap()
    backed_up.assert_serves("restored")
    assert backed_up.hooks() == (["stop", "start"], ())


@extended
def test_a_failed_hook_after_the_verification_is_reported_and_stays_pending(backed_up: RestorableCluster) -> None:
    with failing_step("hook-start-app"), pytest.raises(FlowFailed) as failure:
        backed_up.restore()
    report = failure.value.report
    assert isinstance(report, RestoreReport)
    assert (report.exit_code, [*report.hooks_failed]) == (1, ["start-app"])
    backed_up.assert_serves("restored")
    assert backed_up.hooks() == (["stop"], ("start-app",))
    backed_up.bootstrap()
    assert backed_up.hooks() == (["stop", "start"], ())


@extended  # the other tests here fail at earlier points
@pytest.mark.parametrize("error_class", [CommandFailed, LockLost])
def test_a_failed_final_backup_only_warns(backed_up: RestorableCluster, error_class: type[EtcdFlowsError]) -> None:
    with failing_step("back-up", error_class) as events:
        report = backed_up.restore()
    command = Command("snapshot-backup", cluster=backed_up.members.cluster)
    warnings = [event.text for event in events if event.kind == "warning"]
    assert f"no backup was taken after the restore: injected failure; run: {command}" in warnings
    assert (report.exit_code, bool(report.safety_snapshot)) == (0, True)
    backed_up.assert_serves("restored")
    assert backed_up.hooks() == (["stop", "start"], ())


@extended
def test_members_that_were_held_before_this_run_stay_held_until_a_restore_succeeds(
    backed_up: RestorableCluster,
) -> None:
    backed_up.fail_restore(f"{FIRST}/switch", LockLost)
    assert backed_up.member_states() == ["held"] * 3
    error = backed_up.fail_restore(f"{SECOND}/hold")
    assert error.state == f"the members stay stopped, since {', '.join(NAMES)} was already held by an earlier restore"
    assert error.command == Command("check-cluster", cluster=backed_up.members.cluster)
    assert backed_up.member_states() == ["held"] * 3
    assert backed_up.hooks() == (["stop", "stop"], ("start-app",))
    backed_up.restore()
    backed_up.assert_serves("restored")


def test_ctrl_c_after_the_stop_says_that_the_cluster_is_down_and_what_to_run(backed_up: RestorableCluster) -> None:
    members, lines = backed_up.members, list[str]()
    argv = [
        *CLI,
        "disaster-restore",
        str(members.file),
        "--snapshot",
        backed_up.snapshot,
        "--again",
        "--confirm",
        "demo",
    ]
    with subprocess.Popen(argv, env=members.environment(), stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr
        for line in process.stderr:
            lines.append(line)
            if "✓ stop all members" in line:
                process.send_signal(signal.SIGINT)
    assert process.returncode == 1
    assert "the restore was interrupted; THE CLUSTER IS DOWN" in lines[-3], lines
    assert re.match("  what to do: run: etcd-flows (disaster-restore|bootstrap-cluster) ", lines[-1])
    assert "lost the cluster's lock" not in "".join(lines)
    backed_up.restore()
    backed_up.assert_serves("restored")
