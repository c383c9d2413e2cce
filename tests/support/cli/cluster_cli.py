"""Running the command line against lab hosts as a user does, and inspecting those hosts.

Results are checked with :meth:`tests.lab.machine.Machine.exec`, never through the product itself.
"""

import contextlib
import json
import os
import re
import shlex
import sys
import tempfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import yaml

from tests.lab.disks import Disk
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.lab.system import wait_until
from tests.support.cli.checks import assert_no_error
from tests.support.cli.fork_server import FORK_SERVER, CliProcess
from tests.support.cli.outputs import assert_matches_schema, schema_name

ROOT = Path(__file__).parents[3]
CLI = (sys.executable, "-m", "deployments.cli.main")
#: The same command line, killed at one event: see that module.
KILLED_CLI = (sys.executable, "-m", "tests.support.interruptions.killed_run")
#: And pausing at one event: see that module.
PAUSED_CLI = (sys.executable, "-m", "tests.support.interruptions.paused_run")
TIMEOUT = 300.0
_WORKER_DISK_MIB = 4096
_UNCONFIRMED_FLOWS = ("bootstrap-cluster", "upgrade-cluster", "maintain-cluster", "snapshot-backup")


@dataclass(frozen=True)
class CliResult:
    """The exit code and output of a finished command."""

    code: int
    stdout: str
    stderr: str

    @classmethod
    def from_process(cls, run: CliProcess) -> CliResult:
        """Wait for a process to end, and return its result."""
        out, err = run.communicate(TIMEOUT)
        assert run.returncode is not None
        return cls(run.returncode, out, err)

    @property
    def output(self) -> str:
        """Stdout and stderr together."""
        return self.stdout + self.stderr

    @property
    def json(self) -> dict[str, Any]:
        """The document that ``--json`` printed."""
        try:
            document: dict[str, Any] = json.loads(self.stdout)
        except ValueError:
            raise AssertionError(f"no JSON on stdout: {self}") from None
        return document

    @property
    def errors(self) -> list[dict[str, Any]]:
        """The ``errors`` of the JSON output."""
        errors: list[dict[str, Any]] = self.json["errors"]
        return errors


@dataclass
class ClusterCli:
    """The command line of one operator, with a home directory and one cluster file.

    Args:
        directory: The operator's home.
        environ: Additional environment variables for every run.
        forked: Whether runs may be forked by :mod:`tests.support.cli.fork_server`. ``/proc`` then shows the command
            line and environment of the fork server.
        disk: See :meth:`with_real_power_cuts`.
    """

    lab: Lab
    directory: Path
    mirror: Path
    cache: Path
    environ: dict[str, str] = field(default_factory=dict)
    forked: bool = True
    disk: Disk | None = None

    def with_real_power_cuts(self) -> ClusterCli:
        """Return an operator with an empty home, whose machine loses all unsynced data after each :meth:`run`.

        That disk has the state directory and the directory store. Only one command may run at a time.
        """
        directory = Path(tempfile.mkdtemp(prefix="worker-", dir=self.lab.directory))
        disk = Disk(directory / "disk.img", directory / "disk")
        disk.create(_WORKER_DISK_MIB)
        home = disk.mount_point / "home"
        home.mkdir()
        return replace(self, directory=home, disk=disk)

    @contextlib.contextmanager
    def cut_power_afterwards(self) -> Iterator[None]:
        """Lose what the block has written and not synced, if this operator has real power cuts."""
        if self.disk:
            self.disk.sync()
        yield
        if self.disk:
            self.disk.power_cycle()

    @property
    def file(self) -> Path:
        """The cluster file."""
        return self.directory / "cluster.yaml"

    @property
    def state_dir(self) -> Path:
        """The state directory, which contains the CA."""
        return self.directory / "state"

    @property
    def known_hosts(self) -> Path:
        """The operator's known_hosts file."""
        return self.directory / "known_hosts"

    @property
    def store_dir(self) -> Path:
        """The directory of the store in :attr:`snapshot_settings`."""
        return self.directory / "backups"

    @property
    def snapshot_settings(self) -> dict[str, Any]:
        """The ``snapshots`` section for a directory store on this machine."""
        self.store_dir.mkdir(exist_ok=True)
        return {"stores": [{"name": "local", "directory": str(self.store_dir)}]}

    def write_cluster_file(
        self, hosts: list[LabHost], *, name: str = "prod-a", version: str = "", **keys: Any
    ) -> dict[str, Any]:
        """Write a cluster file for these hosts; keywords add top-level keys."""
        etcd = {"release": {"source": str(self.mirror), "cache": str(self.cache)}} | keys.pop("etcd", {})
        if version:
            etcd["version"] = version
        content = self.lab.make_cluster_config(name, hosts, etcd=etcd, pki={"state_dir": str(self.state_dir)}, **keys)
        self.write(content)
        return content

    def write(self, content: Mapping[str, Any]) -> None:
        """Write the cluster file."""
        self.file.write_text(yaml.safe_dump(dict(content), sort_keys=False))

    def environment(self, **extra_environ: str) -> dict[str, str]:
        """Return the environment of a run: a minimal one, plus :attr:`environ` and ``extra_environ``."""
        clean = {"HOME": str(self.directory), "PATH": os.environ["PATH"], "LANG": "C.UTF-8", "PYTHONPATH": str(ROOT)}
        return clean | self.environ | extra_environ

    def run(self, *words: str, program: tuple[str, ...] = CLI, as_json: bool = True, **environ: str) -> CliResult:
        """Run ``etcd-flows VERB CLUSTER_FILE WORD...``, and check JSON output against its published schema."""
        verb, *rest = words
        with self.cut_power_afterwards():
            process = self.start(*program, verb, str(self.file), *rest, *(["--json"] if as_json else []), **environ)
            try:
                result = CliResult.from_process(process)
            finally:
                process.kill()
        if as_json and result.stdout.strip():
            group = program[len(CLI) :] if program[: len(CLI)] == CLI else ()
            assert_matches_schema(schema_name(*group, verb), result.stdout)
        return result

    def start(self, *argv: str, **environ: str) -> CliProcess:
        """Start a process in the operator's home directory, without waiting for it."""
        return FORK_SERVER.start(argv, self.directory, self.environment(**environ), fresh=not self.forked)

    def run_ok(self, *words: str, **options: Any) -> CliResult:
        """Like :meth:`run`, but assert exit code 0."""
        result = self.run(*words, **options)
        assert result.code == 0, result.output
        return result

    def check_members(self, **options: Any) -> CliResult:
        """Run ``check-cluster``, which must find no error. The backups may break their promises."""
        result = self.run("check-cluster", **options)
        assert_no_error(result.json, result.code)
        return result

    def bootstrap(self, *words: str, **options: Any) -> CliResult:
        """Run ``bootstrap-cluster``, and assert exit code 0."""
        return self.run_ok("bootstrap-cluster", *words, **options)

    def run_printed_command(self, command: str) -> CliResult:
        """Run a command that the product has printed, without ``--plan`` and with ``--confirm``."""
        program, verb, file, *words = shlex.split(command)
        assert (program, file) == ("etcd-flows", str(self.file)), command
        if verb == "etcdctl":
            return self.run(verb, *words, as_json=False)
        needs_confirmation = verb not in _UNCONFIRMED_FLOWS and "--confirm" not in words
        confirmation = ("--confirm", "prod-a") if needs_confirmation else ()
        return self.run(verb, *(word for word in words if word != "--plan"), *confirmation)

    def follow_advice(self) -> list[str]:
        """Run the commands that check-cluster advises until it advises none, and return them.

        A command that is refused fails the test, and so does the same advice twice. Only a restore may ask which data
        to take: that shows when it has read the data. And a bootstrap may end with what the other hosts still need.
        """
        commands_run: list[str] = []
        followed_advice = set[tuple[str, str]]()
        while (report := self.run("check-cluster").json)["steps"] and report["steps"][-1]["kind"] == "run":
            command = report["command"]
            assert len(commands_run) < 4, f"no end: {commands_run}, {command}"
            assert (report["diagnosis"], command) not in followed_advice, (
                f"advised again: {report['diagnosis']}, {command}"
            )
            followed_advice.add((report["diagnosis"], command))
            commands_run.append(command)
            result = self.run_printed_command(command)
            if result.code and (
                source := re.search(r"Choose the data to restore.*?(etcd-flows .*? --plan)", result.output)
            ):
                result = self.run_printed_command(source[1])
            has_started_some = result.code == 3 and str(result.errors[0]["state"]).startswith("started: ")
            assert result.code == 0 or has_started_some, f"{commands_run}: {result.output}"
        return commands_run


def list_alternatives(report: dict[str, Any]) -> list[str]:
    """Return the commands that a report of check-cluster offers as alternatives."""
    return [step["command"] for step in report["alternatives"]]


def find_alternative(report: dict[str, Any], flow: str) -> str:
    """Return the first alternative in a report of check-cluster that runs this flow."""
    return next(command for command in list_alternatives(report) if command.split()[1] == flow)


def join_advice(report: dict[str, Any]) -> str:
    """Return headline, details, steps and alternatives of a report of check-cluster, one per line, without commands."""
    steps = [step["text"] for step in (*report["steps"], *report["alternatives"])]
    return "\n".join([report["headline"], *report["details"], *steps])


@dataclass
class RunningCluster:
    """A running cluster that the tests of a module share, in the state that the previous test left."""

    product: ClusterCli
    hosts: list[LabHost]

    def others(self, host: LabHost) -> list[LabHost]:
        """Return all hosts except ``host``."""
        return [other for other in self.hosts if other is not host]

    def leader(self) -> LabHost:
        """Return the host of the leader."""
        for host in self.hosts:
            (status,) = json.loads(etcdctl(host, "endpoint status -w json"))
            if status["Status"]["leader"] == status["Status"]["header"]["member_id"]:
                return host
        raise AssertionError("nobody leads")

    def update_etcd_settings(self, **etcd: Any) -> None:
        """Update the ``etcd`` section of the cluster file."""
        content = yaml.safe_load(self.product.file.read_text())
        content["etcd"] |= etcd
        self.product.write(content)


def bootstrap_with_store(product: ClusterCli, hosts: list[LabHost], **keys: Any) -> RunningCluster:
    """Bootstrap a cluster with a store."""
    product.write_cluster_file(hosts, **{"snapshots": product.snapshot_settings, **keys})
    product.bootstrap()
    return RunningCluster(product, hosts)


# --- the state of a host, read without the product --------------------------------------------------------------------


def etcdctl(host: LabHost, command: str, check: bool = True) -> str:
    """Run etcdctl as root on the host, with the installed defaults, and return its stdout."""
    return host.exec(f"etcdctl {command}", check=check)


def assert_healthy(hosts: list[LabHost]) -> None:
    """Assert that all members are healthy, form one cluster, and read what was written to the first."""
    lines = json.loads(etcdctl(hosts[0], "endpoint health --cluster -w json"))
    assert sorted(entry["endpoint"] for entry in lines) == sorted(f"https://{h.address}:2379" for h in hosts)
    assert all(entry["health"] for entry in lines), lines
    value = os.urandom(8).hex()
    assert etcdctl(hosts[0], f"put probe {value}") == "OK\n"
    assert {etcdctl(host, "get probe --print-value-only").strip() for host in hosts} == {value}
    assert len({cluster_id(host) for host in hosts}) == 1


def cluster_id(host: LabHost) -> str:
    """Return etcd's id of the member's cluster, in hex."""
    (status,) = json.loads(etcdctl(host, "endpoint status -w json"))
    return f"{status['Status']['header']['cluster_id']:x}"


#: Names the data directory that the member uses.
STATE_FILE = "/var/lib/etcd-flows/timeline.env"


def read_state_file(host: LabHost) -> dict[str, str]:
    """Return the variables of the host's state file."""
    lines = host.read(STATE_FILE).splitlines()
    return {name: value.strip('"') for name, _, value in (line.partition("=") for line in lines if "=" in line)}


def read_timeline(host: LabHost) -> dict[str, Any]:
    """Return the timeline record of the running member's data directory."""
    record: dict[str, Any] = json.loads(host.read(f"{data_dir(host)}/timeline.json"))
    return record


def data_dir(host: LabHost) -> str:
    """Return the data directory of the running member."""
    return host.exec("tr '\\0' '\\n' </proc/$(pidof etcd)/environ | sed -n s/^ETCD_DATA_DIR=//p").strip()


def lose_data(host: LabHost) -> None:
    """Kill the member and delete all its data, as a replaced disk would."""
    host.exec("systemctl kill -s KILL etcd; systemctl stop etcd; find /var/lib/etcd -mindepth 1 -delete")


def wait_for_crash_loop(host: LabHost) -> None:
    """Wait until systemd has restarted etcd twice."""
    wait_until("etcd fails again", lambda: int(host.exec("systemctl show -p NRestarts --value etcd")) > 1, 90)


def assert_member_is_clean(host: LabHost, member: str = "") -> None:
    """Assert that one enabled etcd runs on the data that the state file names, without leftovers of a run.

    Args:
        member: The member's name, if it differs from the host's.
    """
    assert host.exec("systemctl is-enabled etcd").strip() == "enabled"
    assert len(host.exec("pidof etcd").split()) == 1
    state, record = read_state_file(host), read_timeline(host)
    assert (state["HELD"], state["ETCD_DATA_DIR"], state["TIMELINE"]) == ("", data_dir(host), str(record["number"]))
    assert record["member"] == (member or host.name)
    assert host.exec(f"ls -A {data_dir(host)}").split() == ["member", "timeline.json"]
    assert find_leftovers(host) == []


def main_pid(host: LabHost) -> tuple[str, str]:
    """Return the id of the etcd process, and how often systemd has restarted it."""
    pid, restarts = host.exec("systemctl show etcd -p MainPID -p NRestarts --value").split()
    assert pid != "0", f"etcd does not run on {host.name}"
    return pid, restarts


#: Prints the same as coreutils' sha256sum for a binary file, in a fifth of the CPU time.
SHA256 = "openssl dgst -sha256 -r"


def describe_tree(host: LabHost, *paths: str) -> str:
    """List type, mode, owner, modification time and checksum of all files below ``paths``, for comparing."""
    path_arguments = " ".join(paths)
    return host.exec(
        f"for p in {path_arguments}; do [ -e $p ] || continue; find $p -printf '%p %y %m %u:%g %s %T@ %l\\n';"
        f" find $p -type f -exec {SHA256} {{}} +; done | LC_ALL=C sort",
        timeout=120,
    )


#: The paths that the product writes to on a host.
PRODUCT_PATHS = ("/etc", "/opt", "/usr/local", "/var/lib/etcd", "/var/lib/etcd-flows")


#: The paths of the hosts' packages, which the product never writes to; they contain most files of a host.
PACKAGES = "\\( -path /usr/bin -o -path /usr/lib -o -path /usr/sbin -o -path /usr/share -o -path /var/lib/dpkg \\)"


def describe_footprint(host: LabHost) -> str:
    """List all files that a run could have changed, with mode, owner and time, and all accounts."""
    return host.exec(
        "find / -xdev \\( -path /proc -o -path /sys -o -path /run -o -path /tmp -o -path /var/log -o -path /var/cache"
        " -o -path /var/lib/systemd -o -path /var/lib/private -o -path /dev \\) -prune -o"
        " -printf '%p %y %m %u:%g %s %T@\\n' | LC_ALL=C sort; cat /etc/passwd /etc/group"
    )


def find_leftovers(host: LabHost) -> list[str]:
    """Return the temporary files and processes that a run left on the host.

    Not the partial upload of an interrupted restore: its directory is kept, until the next restore removes it.
    """
    return host.exec(
        f"find / -xdev {PACKAGES} -prune -o -name '.*.etcd-flows-*' -not -path '/proc/*'"
        " -not -path '*/.[0-9]*.part/*' -print\n"
        # The fixed command line of every remote script carries this mark.
        "grep -asl 'etcd-flows.[e]tcd-flows-' /proc/[0-9]*/cmdline | sed 's,/cmdline,,'"
    ).split()


def wait_until_no_downgrade_is_enabled(running_cluster: RunningCluster) -> None:
    """etcd ends one some seconds after its last restart. An upgrade that has planned to cancel it is then refused."""

    def has_ended() -> bool:
        return '"enabled":true' not in etcdctl(running_cluster.hosts[0], "endpoint status --cluster -w json")

    wait_until("etcd has ended the downgrade", has_ended, 30)
