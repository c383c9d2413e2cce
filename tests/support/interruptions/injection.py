"""Injecting faults into a run at points of its plan, and what must be true afterwards.

A fault hits the host or the run while a command of the step is running there.
"""

import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict, dataclass
from difflib import unified_diff
from pathlib import Path

import pytest

from tasks.base.output.units import plural
from tests.lab.hosts import LabHost
from tests.lab.system import LabError, wait_until
from tests.support.cli.cluster_cli import (
    SHA256,
    TIMEOUT,
    CliResult,
    ClusterCli,
    assert_healthy,
    assert_member_is_clean,
    etcdctl,
    find_leftovers,
    read_timeline,
)
from tests.support.interruptions.report import PROPERTY, InterruptionRow

RecordProperty = Callable[[str, object], None]  # pytest's record_property


@dataclass(frozen=True)
class InterruptionKind:
    """A kind of interruption; see :data:`tests.support.interruptions.report.INTERRUPTION_DESCRIPTIONS`.

    Args:
        inject: Injects the fault into the run's process or the host.
        repair: Repairs the host after the run has ended.
    """

    name: str
    inject: Callable[[int, LabHost], None]
    repair: Callable[[LabHost], None] = lambda host: None


def _kill(pid: int, host: LabHost) -> None:
    os.killpg(pid, signal.SIGKILL)


def _cut(pid: int, host: LabHost) -> None:
    host.drop_ssh_sessions()


def _refuse_ssh(pid: int, host: LabHost) -> None:
    host.refuse_ssh()


def _cut_power(pid: int, host: LabHost) -> None:
    host.power_cut()


KILLED = InterruptionKind("killed", _kill)
SSH_CUT = InterruptionKind("cut", _cut)
SSH_REFUSED = InterruptionKind("lost", _refuse_ssh, LabHost.unblock_ssh)
POWER_CUT = InterruptionKind("power cut", _cut_power, LabHost.boot)
KINDS = (KILLED, SSH_CUT, SSH_REFUSED, POWER_CUT)
#: Lets the run continue; for earlier arrivals at a point than the intended one.
NO_FAULT = InterruptionKind("passed", lambda pid, host: None)


@dataclass(frozen=True)
class InjectedFault:
    """A fault that was injected, with its host and step."""

    kind: InterruptionKind
    host: LabHost
    step: str


@dataclass(frozen=True)
class InterruptedRun:
    """A run that was interrupted; the faults of its hosts have been repaired."""

    result: CliResult
    faults: tuple[InjectedFault, ...]
    seconds: float
    flow: str

    @property
    def outcome(self) -> str:
        """How the run ended, in one line."""
        if self.result.code == -signal.SIGKILL:
            return "killed"
        if self.result.code == 0:
            return "done: it continued automatically"
        if missing := self.result.json.get("missing"):
            return f"done without {', '.join(missing)}"
        errors = self.result.errors
        return f"exit {self.result.code}: " + "; ".join(f"{e['host'] or 'cluster'}: {e['message']}" for e in errors)

    def record(self, record_property: RecordProperty, rerun: str, seconds: float, phase: str = "") -> None:
        """Record the run for the report; ``record_property`` is pytest's ``record_property``.

        Args:
            rerun: How the next run ended.
            seconds: The duration of the next run.
            phase: The phase, if the step occurs in several.
        """
        phase_prefix = f"{phase}: " if phase else ""
        for hit in self.faults:
            if hit.kind is NO_FAULT:
                continue
            row = InterruptionRow(
                self.flow, phase_prefix + hit.step, hit.kind.name, self.outcome, rerun, round(self.seconds + seconds, 1)
            )
            record_property(PROPERTY, asdict(row))


def interrupt(
    product: ClusterCli,
    hosts: list[LabHost],
    points: Iterable[tuple[str, InterruptionKind]],
    *words: str,
    flow: str = "bootstrap-cluster",
) -> InterruptedRun:
    """Run a flow and interrupt it at each of some points; all of them have to be reached.

    Args:
        points: As in :mod:`tests.support.interruptions.breakpoint_run`. One given twice with ``*`` is for the first
            host and for the second.
        words: Additional arguments of the command line.
    """
    faults = list(points)
    started = time.monotonic()
    directory = Path(tempfile.mkdtemp(dir=product.lab.directory))
    names = {host.name: host for host in hosts}
    argv = [
        sys.executable,
        "-m",
        "tests.support.interruptions.breakpoint_run",
        str(directory),
        ",".join(point for point, _ in faults),
    ]
    for host in hosts:
        host.sync_disks()  # what the test has prepared
    hits: list[InjectedFault] = []
    pending = dict(enumerate(faults))
    with product.cut_power_afterwards():
        process = product.start(*argv, flow, str(product.file), *words, "--json")
        try:
            while process.poll() is None:
                assert time.monotonic() < started + TIMEOUT, "the interrupted run does not end"
                for number in [n for n in pending if (directory / f"{n}.reached").exists()]:
                    step = (directory / f"{number}.reached").read_text()
                    hits.append(InjectedFault(pending.pop(number)[1], names[step.partition("/")[0]], step))
                    hits[-1].kind.inject(process.pid, hits[-1].host)
                    (directory / f"{number}.go").touch()
                time.sleep(0.02)
        finally:
            process.kill()
    for hit in hits:
        hit.kind.repair(hit.host)
    result = CliResult.from_process(process)
    shutil.rmtree(directory)
    missed_points = [point for point, _ in pending.values()]
    assert not missed_points, f"not reached: {missed_points}\n{result.output}"
    return InterruptedRun(result, tuple(hits), time.monotonic() - started, flow)


def rerun_to_success(
    run: InterruptedRun, product: ClusterCli, record_property: RecordProperty, *words: str, phase: str = ""
) -> CliResult:
    """Run the flow again, record the outcome for the report, and assert exit code 0."""
    started = time.monotonic()
    result = product.run(run.flow, *words)
    run.record(record_property, describe_rerun(result), time.monotonic() - started, phase)
    assert result.code == 0, result.output
    return result


def describe_rerun(result: CliResult) -> str:
    """Describe how the next run ended, for the report."""
    if result.code != 0:
        return f"EXIT {result.code}"
    steps = sum(len(phase["steps"]) for phase in result.json["plan"]["phases"])
    return f"healthy after {plural(steps, 'step')}" if steps else "healthy, nothing to do"


# --- assertions -------------------------------------------------------------------------------------------------------


def wait_until_hosts_are_clean(run: InterruptedRun, hosts: list[LabHost]) -> None:
    """Wait until the scripts of an interrupted run have ended and removed their temporary files.

    A host that has lost its power keeps temporary files until the next run writes the same ones.
    """
    hosts = [host for host in hosts if not any(hit.host is host and hit.kind is POWER_CUT for hit in run.faults)]
    try:
        wait_until("the remote scripts have ended", lambda: not any(find_leftovers(host) for host in hosts), 30)
    except LabError:
        pytest.fail(f"left on the hosts: {[find_leftovers(host) for host in hosts]}")


def describe_installation(host: LabHost) -> str:
    """List what a bootstrap installs: names, types, modes, owners, checksums of programs; no data."""
    return host.exec(
        "find /etc /opt /usr/local /var/lib/etcd /var/lib/etcd-flows"
        " \\( -path '/var/lib/etcd/*/member' -o -path '/var/lib/etcd-flows/lock*' \\) -prune -o"
        # named after their checksums; the record of an interrupted run has no effect without its data directory
        " -path '/var/lib/etcd-flows/timelines/*' -o"
        " -path /var/lib/etcd-flows/replaced-settings -o"  # only on hosts whose settings have changed
        # useradd's lock files, which a power cut leaves and the next useradd ignores
        " -regextype egrep -regex '/etc/(passwd|shadow|group|gshadow|subuid|subgid)[.]([0-9]+|lock)' -o"
        " -printf '%p %y %m %u:%g %l\\n' | sed -E 's/[0-9]{14}/TIMELINE/' | LC_ALL=C sort; "
        + SHA256
        + " /opt/bin/*; id etcd"
    )


def assert_converged(rerun: CliResult, hosts: list[LabHost], installations: Mapping[str, str]) -> None:
    """Assert one healthy cluster on one timeline, with hosts that look as if nothing was interrupted.

    Args:
        rerun: The run after the interrupted one.
        installations: The result of :func:`reference_installations`.
    """
    assert_healthy(hosts)
    assert len({(record["number"], record["uuid"], record["token"]) for record in map(read_timeline, hosts)}) == 1
    for host in hosts:
        assert_member_is_clean(host)
        differs = "\n".join(
            unified_diff(
                installations[host.name].splitlines(), describe_installation(host).splitlines(), lineterm="", n=0
            )
        )
        assert not differs, f"{host.name} differs from a host that nobody interrupted:\n{differs}"
        # A run with nothing to do takes no lock, so a stale lock stays until a later run takes it.
        locks = host.exec("ls -A /var/lib/etcd-flows/lock 2>/dev/null; true").split()
        assert not locks or rerun.json["plan"]["empty"], f"{host.name} is still locked"
    assert etcdctl(hosts[0], "get etcd-flows/ --prefix --keys-only").split() == [], "gates clean up after themselves"


def reference_installations(product: ClusterCli, hosts: list[LabHost]) -> dict[str, str]:
    """Bootstrap hosts without interruption; return :func:`describe_installation` by host name."""
    product.write_cluster_file(hosts)
    product.bootstrap()
    return {host.name: describe_installation(host) for host in hosts}
