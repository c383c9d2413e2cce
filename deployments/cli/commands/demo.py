"""``etcd-flows demo``: build, break, back up and restore an etcd cluster of three members on this machine.

The demo runs the commands that an operator would type, and shows the main parts of their reports. Only the hosts are
special: all are this machine (``connection: local``), and supervisor replaces systemd, so that no root is needed. Tests
use it, too.
"""

import importlib.util
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import click
from pydantic_core import from_json

from deployments.cli.command_builder import CommandWithProgress
from deployments.cli.commands.demo_release import choose_demo_release
from deployments.cli.commands.demo_server import serve_demo
from deployments.cli.commands.serve import SERVE_READY_MESSAGE
from deployments.cli.output import print_blocks, print_message
from flows.runtime.prefect.links import format_ui_link
from tasks.base.config.load import load_cluster
from tasks.base.config.yaml_reader import format_yaml_value
from tasks.base.messages import NO_CLUSTER, Command, Message
from tasks.base.output.blocks import CommandLine, Headline, Verbatim
from tasks.base.output.errors import render_error
from tasks.base.overrides import Override
from tasks.base.polling import poll_for
from tasks.data.snapshots import Keyring
from tasks.errors import EtcdFlowsError, InputError
from tasks.operations.undo.plan import key_plans_dir

DEMO_CLUSTER_NAME = "demo"
DEMO_MEMBERS = ("etcd-01", "etcd-02", "etcd-03")

_STOP_SECONDS = 15.0  # for supervisord to stop its etcd cleanly, before both are killed
_INSTALL_COMMAND = "in a checkout of etcd-flows, run: make demo"

# -P: do not import Python modules from the demo's directory.
_PROGRAM = (sys.executable, "-P", "-m", "deployments.cli.main")

_KEY_COUNT = 100  # written in one transaction; etcd's limit is 128 operations
_NEEDED_BYTES = 600 << 20  # three installations, the release, three members' write-ahead logs (64 MB each, twice)
_MAX_PATH_LENGTH = 60  # characters: paths of unix sockets below the directory are limited to about 100
_ELECTION_SECONDS = 30.0
_INTERRUPT_SECONDS = 20.0  # for a command to exit cleanly


class Demo:
    """A cluster file and everything that belongs to it, in one directory."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.file = root / "demo.yaml"
        self.environment = {
            # The user's own clusters, Prefect server and notifications are not used.
            **{name: value for name, value in os.environ.items() if not name.startswith(("PREFECT_", "ETCD_FLOWS_"))},
            "PREFECT_API_URL": "",  # use no server, not even the one of `etcd-flows serve`
        }

    def run_scenario(self) -> None:
        """Run all parts of the demo.

        Raises:
            EtcdFlowsError: A command did not have the expected result.
        """
        self._build_cluster()
        keys = self._lose_leader()
        self._back_up()
        self._undo_deletion()
        self._lose_all_members()
        self._restore(keys)
        self._check()

    def run_command(self, verb: str, *options: str, code: int = 0, paragraphs: Sequence[int] = (0,)) -> None:
        """Print a command of etcd-flows, run it, and print parts of its report.

        Args:
            code: The expected exit code.
            paragraphs: The parts of the report to print, counted from 0; -1 is the last.

        Raises:
            EtcdFlowsError: The command had another exit code; all of its output was printed.
        """
        words = [verb, self.file.name, *options]
        click.echo()
        print_blocks([CommandLine(Message("$ ", Command(verb, *options, cluster=self.file.name)))])
        # A separate process group: Ctrl-C in the terminal reaches the command only once, from here.
        with subprocess.Popen(  # noqa: S603 - our own Python
            [*_PROGRAM, *words],
            cwd=self.root,
            env=self.environment,
            process_group=0,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        ) as process:
            try:
                report, progress = process.communicate()
            except KeyboardInterrupt:
                process.send_signal(signal.SIGINT)
                with suppress(subprocess.TimeoutExpired):
                    process.communicate(timeout=_INTERRUPT_SECONDS)
                process.kill()
                raise
        if process.returncode != code:
            print_blocks([Verbatim(progress + report)])
            raise EtcdFlowsError(
                f"`etcd-flows {verb}` exited with code {process.returncode} instead of {code}",
                remedy=f"read its output above, and the logs in {self.root}/etcd-0*/var/log",
            )
        parts = report.strip().split("\n\n")
        print_blocks([Verbatim("\n\n".join(parts[number] for number in paragraphs if number < len(parts)))])

    def etcdctl(self, member: str, words: str, stdin: str = "") -> str:
        """Run the etcdctl that was installed for a member; returns its output, empty if it failed."""
        program = self.root / member / "usr/local/bin/etcdctl"
        result = subprocess.run(  # noqa: S603 - what was just installed
            [program, *words.split()], input=stdin, capture_output=True, text=True, check=False
        )
        return result.stdout if result.returncode == 0 else ""

    # --- parts of the demo ---

    def _build_cluster(self) -> None:
        _print_title("Build a cluster")
        self.run_command("bootstrap-cluster", paragraphs=(0, 1))

    def _lose_leader(self) -> int:
        _print_title("Lose the leader")
        self._write_keys("etcd-01", "order")
        status = from_json(self.etcdctl("etcd-01", "endpoint status --cluster -w json"))
        leader_status = next(
            member for member in status if member["Status"]["header"]["member_id"] == member["Status"]["leader"]
        )
        leader = next(
            name for name, address in demo_member_addresses().items() if f"//{address}:" in leader_status["Endpoint"]
        )
        kill_processes_under(self.root / leader)
        print_message(f"kill -9: {leader}, which was the leader", "error")
        follower = next(name for name in DEMO_MEMBERS if name != leader)
        self._write_keys(follower, "invoice")
        self.run_command("check-cluster", code=1, paragraphs=(0, -1))
        print_message("The command that built the cluster also repairs it:")
        self.run_command("bootstrap-cluster")
        return self._count_keys(leader)

    def _back_up(self) -> None:
        _print_title("Back up, and test the backup")
        self.run_command("snapshot-backup")
        self.run_command("restore-drill")

    def _undo_deletion(self) -> None:
        _print_title("Undo a mistake")
        deleted = from_json(self.etcdctl("etcd-01", "del order/ --prefix -w json"))["header"]["revision"]
        print_message("etcdctl del order/ --prefix: all orders are gone", "error")
        self.run_command("history", "order/001", paragraphs=(1,))
        self.run_command("restore-keys", "--undo", str(deleted), paragraphs=(1,))
        plan = next(key_plans_dir(load_cluster(self.file).cluster.pki).glob("*.plan")).stem
        self.run_command("restore-keys", "--apply", plan[:12], "--confirm", DEMO_CLUSTER_NAME)

    def _lose_all_members(self) -> None:
        _print_title("Lose everything, and restore it")
        for name in DEMO_MEMBERS:
            kill_processes_under(self.root / name)
            shutil.rmtree(self.root / name / "var/lib/etcd")
        print_message("kill -9: all members; rm -r: all their data", "error")

    def _restore(self, keys: int) -> None:
        self.run_command("disaster-restore", "--confirm", DEMO_CLUSTER_NAME, paragraphs=(0, 1))
        for name in DEMO_MEMBERS:
            if self._count_keys(name) != keys:
                raise EtcdFlowsError(f"{name} does not have all {keys} keys", remedy=f"see the logs in {self.root}")
        print_message(f"All {keys} keys are back on all members: no client wrote after that backup.", "ok")

    def _check(self) -> None:
        _print_title("Check the cluster")
        print_message("The demo's backups are on the members' own disk, so the check fails unless that is accepted:")
        self.run_command("check-cluster", "--accept", Override.SAME_DISK, paragraphs=(0, 1))

    def _write_keys(self, member: str, prefix: str) -> None:
        """Write keys in one transaction, as soon as there is a leader."""
        puts = "\n".join(f"put {prefix}/{number:03} paid" for number in range(_KEY_COUNT))
        for _ in poll_for(_ELECTION_SECONDS, interval=0):
            if self.etcdctl(member, "txn", f"\n{puts}\n\n\n"):
                print_message(f"A client writes {_KEY_COUNT} keys through {member}.")
                return
        raise EtcdFlowsError(f"{member} accepts no writes", remedy=f"see the logs in {self.root}")

    def _count_keys(self, member: str) -> int:
        return len(self.etcdctl(member, "get / z --keys-only").split())


@click.command("demo", cls=CommandWithProgress)
@click.option("--ui", is_flag=True, help="Show the runs in Prefect's UI, and keep it running until Ctrl-C.")
@click.option("--keep", is_flag=True, help="Leave the demo's cluster running at the end.")
@click.option(
    "--dir", "directory", type=click.Path(path_type=Path), help="Directory of the demo; by default a new one."
)
def run_demo(directory: Path | None, *, keep: bool, ui: bool) -> int:
    """Build, break and restore a cluster on this machine.

    Starts three members with TLS. Takes a minute or two and needs no root.
    """
    try:
        if importlib.util.find_spec("supervisor") is None:
            raise InputError("the demo needs the Python package supervisor", remedy=_INSTALL_COMMAND)
        # SIGTERM and SIGHUP (the terminal was closed) end the demo like Ctrl-C.
        interrupted = _handle_signals(signal.default_int_handler, signal.SIGTERM, signal.SIGHUP)
        with interrupted, _use_directory(directory, keep=keep) as root:
            print_message("Three members on this machine; reports are shortened. This takes a minute or two.")
            print_message(f"Everything is in {root}" + ("." if keep or directory else ", deleted at the end."))
            demo = Demo(root)
            version, source = choose_demo_release(root)
            demo.file.write_text(render_demo_cluster_file(root, version, source))
            list_signing_key(demo.file)
            (root / "backups").mkdir(exist_ok=True)
            if ui:
                _run_with_ui(demo)
            else:
                demo.run_scenario()
        click.echo()
        init = Command("init", "NAME", "HOST", "HOST", "HOST", cluster=NO_CLUSTER)
        print_blocks([CommandLine(init, "Next, on your own hosts")])
        if keep:
            remove = Command("destroy-cluster", "--confirm", DEMO_CLUSTER_NAME, "--delete-data", cluster=str(demo.file))
            print_blocks([CommandLine(remove, "To remove the demo")])
    except KeyboardInterrupt:
        print_message("interrupted" + ("" if keep else ": the demo's processes have been stopped"))
        return 1
    except EtcdFlowsError as error:
        print_blocks(render_error(error, "the demo failed"))
        return error.exit_code
    return 0


def _run_with_ui(demo: Demo) -> None:
    """Run the scenario next to a Prefect server that shows its runs; then wait for Ctrl-C."""
    print_message("Starting Prefect's server and a worker ...")
    with serve_demo(_PROGRAM, demo.root, demo.environment) as server:
        login = f"Open {server.url}, and log in with the line that this prints"
        print_blocks([CommandLine(f"cat {shlex.quote(str(server.auth_file))}", login)])
        demo.environment |= server.client_settings()
        demo.run_scenario()
        _print_title("Look around")
        print_message(f"The cluster's state, with links to its snapshots, runs and forms: {server.find_overview_url()}")
        print_message(f"Runs, with their graphs and reports: {format_ui_link(server.url, 'runs')}")
        print_message("Plans and reports are under each run's Artifacts.")
        print_message("Two earlier checks have failed, as they should: before the cluster existed, and after the kill.")
        print_message(f"Forms that start a backup or a restore: {format_ui_link(server.url, 'deployments')}")
        with suppress(KeyboardInterrupt):
            print_message(f"The cluster and the UI keep running; {SERVE_READY_MESSAGE}.")
            server.wait()


def _print_title(text: str) -> None:
    click.echo()
    print_blocks([Headline(f"== {text} ".ljust(min(96, shutil.get_terminal_size().columns), "="))])


@contextmanager
def _use_directory(directory: Path | None, *, keep: bool) -> Iterator[Path]:
    """The demo's directory. At the end its processes are stopped; a temporary one is deleted unless a step failed.

    Raises:
        InputError: The directory can't be used.
    """
    root = directory.resolve() if directory else Path(tempfile.mkdtemp(prefix="etcd-demo-", dir="/tmp"))
    temporary = directory is None and not keep
    try:
        _check_directory(root)
        yield root
    except EtcdFlowsError:
        temporary = False  # its logs are needed
        raise
    finally:
        # A second Ctrl-C must not stop the cleanup.
        with _handle_signals(signal.SIG_IGN, signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if not keep:
                stop_processes_under(root)
            if temporary:
                shutil.rmtree(root, ignore_errors=True)


def _check_directory(root: Path) -> None:
    try:
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
        used = any(root.iterdir())
    except OSError as error:
        raise InputError(f"{root} can't be used: {error.strerror}", remedy="use another --dir") from error
    if used:
        raise InputError(f"{root} is not empty", remedy="use an empty or a new --dir")
    if len(str(root)) > _MAX_PATH_LENGTH:
        raise InputError(f"{root} is too long a path for unix sockets below it", remedy="use a shorter --dir")
    if shutil.disk_usage(root).free < _NEEDED_BYTES:
        raise InputError(f"less than 600 MiB is free in {root}", remedy="free up disk space, or use another --dir")


@contextmanager
def _handle_signals(handler: Any, *numbers: signal.Signals) -> Iterator[None]:
    previous_handlers = {number: signal.signal(number, handler) for number in numbers}
    try:
        yield
    finally:
        for number, previous_handler in previous_handlers.items():
            signal.signal(number, previous_handler)


# --- cluster file -----------------------------------------------------------------------------------------------------


def demo_member_addresses() -> dict[str, str]:
    """The members' addresses, on a loopback network that only this process uses.

    No other process can take their ports while members are down.
    """
    number = os.getpid() % (64 << 8)
    return {name: f"127.{64 + (number >> 8)}.{number & 255}.{last}" for last, name in enumerate(DEMO_MEMBERS, 2)}


def render_demo_cluster_file(root: Path, version: str, source: str = "./release") -> str:
    """Return the text of the demo's cluster file, for this version of etcd from this source."""
    hosts = "".join(
        f"  - {{name: {name}, address: {address}, prefix: {root / name},\n"
        "     client_port: 12379, peer_port: 12380, metrics_port: 12381,\n"
        "     connection: local, service: supervisor}\n"
        for name, address in demo_member_addresses().items()
    )
    return f"""\
name: {DEMO_CLUSTER_NAME}
hosts:                                # real hosts need only a name and an address
{hosts}ssh: {{sudo: none}}                     # no root in this demo
etcd:
  version: {version}
  release: {{source: {format_yaml_value(source)}, cache: ./cache}}
pki: {{state_dir: ./operator}}          # the CA and its key; members never get that key
snapshots:
  stores: [{{name: local, directory: ./backups}}]
"""


def list_signing_key(file: Path) -> None:
    """Add this machine's key to a cluster file that ends with the section ``snapshots``, as ``init`` does."""
    public_key = Keyring(load_cluster(str(file)).cluster).ensure_public_key()
    file.write_text(f"{file.read_text()}  signing: {{trusted_keys: [{public_key}]}}\n")


# --- processes --------------------------------------------------------------------------------------------------------


def find_processes_under(root: Path) -> dict[int, str]:
    """Processes that run a program below ``root``, or a supervisord with its configuration there: name by PID."""
    processes = {}
    for entry in Path("/proc").iterdir():
        if entry.name.isdecimal() and (name := _identify_program(entry, root)):
            processes[int(entry.name)] = name
    return processes


def _identify_program(entry: Path, root: Path) -> str | None:
    prefix = f"{root}/"
    try:
        words = (entry / "cmdline").read_bytes().decode(errors="replace").split("\0")
        if any(word.endswith("supervisord") for word in words[:2]) and any(
            argument.startswith(prefix) for argument in words[1:]
        ):
            return "supervisord"
        program = os.readlink(entry / "exe")  # noqa: PTH115 - Path.readlink would drop " (deleted)"
        return Path(program).name if program.startswith(prefix) else None
    except OSError:  # it has ended, or belongs to another user
        return None


def kill_processes_under(prefix: Path, *numbers: signal.Signals) -> None:
    """Kill all processes below a directory, like a power failure, or send them the given signals one by one."""
    for number in numbers or (signal.SIGKILL,):
        processes = find_processes_under(prefix)
        for pid in sorted(processes, key=lambda pid: processes[pid] != "supervisord"):  # it would restart etcd
            with suppress(ProcessLookupError):
                os.kill(pid, number)
        for _ in poll_for(_STOP_SECONDS, interval=0.05):
            if not find_processes_under(prefix):
                break


def stop_processes_under(root: Path) -> None:
    """Stop all processes below ``root``; kill those that do not stop in time."""
    kill_processes_under(root, signal.SIGTERM, signal.SIGKILL)
