"""The environment of histories: hosts with a cluster, a store, and the operator's machine.

The cluster is bootstrapped once. Before each history, everything is reset to images of that moment.
"""

import hashlib
import shlex
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import yaml

from tasks.base.config.release import DEFAULT_ETCD_VERSION
from tests.lab.hosts import DiskImage, LabHost
from tests.lab.system import LabError, wait_until
from tests.support.cli.cluster_cli import CLI, PAUSED_CLI, TIMEOUT, CliResult, ClusterCli
from tests.support.robustness.observations import CONSTANT_KEY, CONSTANT_VALUE
from tests.support.robustness.other_tool import install_with_other_tool
from tests.support.robustness.rules import Rule, Violation

DATA_DISK = "/var/lib/etcd"
_DATA_DISK_MIB = 2048
#: Port 2381 in /proc/net/tcp, which etcd opens last.
_METRICS_LISTENER = ":094D 00000000:0000 0A"
#: The unit in which someone has started etcd by hand.
BY_HAND_UNIT = "tmux"
_STOP_ETCD = f"systemctl kill -s KILL etcd || true; systemctl kill -s KILL {BY_HAND_UNIT} || true; systemctl stop etcd"
_OBSERVED_RUN = "tests.support.robustness.observed_run"

Words = tuple[str, ...]


@dataclass(frozen=True)
class Repair:
    """The manual repair of a lasting fault; the operator applies it only when the advice asks for it.

    Args:
        asked_by: The names of the diagnoses, and the kinds of steps, that ask for it.
        cue: A case-insensitive regular expression for the errors and findings that do.
    """

    description: str
    asked_by: tuple[str, ...]
    cue: str
    apply: Callable[[], object]


@dataclass(frozen=True)
class Pause:
    """Something that happens while a command waits at one of its events.

    Args:
        point: See :mod:`tests.support.interruptions.paused_run`.
    """

    point: str
    action: Callable[[], object]


def run_on_hosts(hosts: Iterable[LabHost], action: Callable[[LabHost], object]) -> None:
    """Call ``action`` for each host in parallel."""
    with ThreadPoolExecutor() as pool:
        list(pool.map(action, hosts))


def is_serving(host: LabHost) -> bool:
    """Return whether the host's member responds to a linearizable read."""
    return host.exec_result("etcdctl --dial-timeout 1s --command-timeout 2s get nothing").returncode == 0


def wait_for_etcd(host: LabHost) -> None:
    """Wait until an etcd that systemd starts has opened its ports or has failed; three seconds at most.

    Used to start members in sequence: members that start together wait 7 s for each other's hash.
    """
    host.exec(
        f"for try in $(seq 30); do grep -q '{_METRICS_LISTENER}' /proc/net/tcp && break;"
        " systemctl show etcd -p SubState | grep -q -e auto-restart -e failed && break; sleep 0.1; done"
    )


def boot_in_sequence(hosts: Iterable[LabHost]) -> None:
    """Boot hosts one after the other, each when the previous one's etcd has started."""
    for host in hosts:
        host.boot()
        wait_for_etcd(host)


def has_started(host: LabHost) -> bool:
    """Return whether the host runs an etcd that has opened its ports."""
    if host.init is None or not host.running:
        return False
    return _METRICS_LISTENER in Path(f"/proc/{host.init.pid}/net/tcp").read_text()


class Site:
    """A cluster with two backups, which can be reset to that state in seconds.

    Args:
        is_existing: Whether another tool sets the cluster up (``etcd.existing``).
        is_like_kubelet: Whether that tool starts members without data as kubeadm's kubelet does.
        version: Of etcd, at the start of each history.

    Attributes:
        client_pki_dir: Has ``ca.crt``, ``client.crt`` and ``client.key``.
        is_large: Whether the product takes the databases of this history for large ones.
        addresses: The current address of each host, by name.
        images: The newest disk image of each host, by name.
        unplugged: Names of the hosts that are disconnected from the network.
        repairs: The pending repairs of this history's faults.
        started: When this history started, by :func:`time.monotonic`.
        log: The events of this history, one short line each.
        outputs: The output of all commands of this history.
    """

    def __init__(
        self,
        product: ClusterCli,
        host_count: int = 3,
        *,
        is_existing: bool = False,
        is_like_kubelet: bool = False,
        version: str = DEFAULT_ETCD_VERSION,
    ) -> None:
        self.product = product = product.with_real_power_cuts()
        self.is_existing = is_existing
        self.is_large = False
        self.client_pki_dir = product.directory / "client" if is_existing else product.state_dir
        self.hosts = product.lab.boot_fresh_hosts(host_count, real_power_cuts=True)
        self.addresses: dict[str, str] = {}
        self.images: dict[str, DiskImage] = {}
        self.unplugged: set[str] = set()
        self.repairs: list[Repair] = []
        self.log: list[str] = []
        self.outputs: list[str] = []
        self.started = time.monotonic()
        self._help_texts: dict[Words, str] = {}
        self._directory = Path(tempfile.mkdtemp(prefix="images-", dir=product.lab.directory))

        run_on_hosts(self.hosts, lambda host: host.add_disk(_DATA_DISK_MIB, DATA_DISK))
        self._empty_images = self._save_images("empty")
        self._create_cluster(version, is_like_kubelet=is_like_kubelet)
        content = yaml.safe_load(product.file.read_text())
        public_key = product.run_ok("key", program=(*CLI, "snapshots")).json["public_key"]
        content["snapshots"]["signing"] = {"trusted_keys": [public_key]}  # or the cluster is never called healthy
        product.write(content)
        self.hosts[0].exec(f"etcdctl put {CONSTANT_KEY} {CONSTANT_VALUE}")
        for _ in range(2):  # so that one is left if the newest is damaged
            product.run_ok("snapshot-backup")
        self.keep_as_start()

    def keep_as_start(self) -> None:
        """Switch the hosts off, and make their state and that of the operator's machine the one to reset to."""
        run_on_hosts(self.hosts, LabHost.sync_disks)
        run_on_hosts(self.hosts, LabHost.power_cut)
        self._first_images = self._save_images(f"start-{time.monotonic_ns()}")
        shutil.rmtree(self._directory / "operator", ignore_errors=True)
        shutil.copytree(self.product.directory, self._directory / "operator")

    def _create_cluster(self, version: str, *, is_like_kubelet: bool) -> None:
        product = self.product
        # With the default timeouts, most of a run is spent waiting for hosts that are off and members without a quorum.
        timeouts: dict[str, Any] = {"ssh": {"connect_timeout": 3}, "retries": {"attempts": 2}}
        write_cluster_file = partial(
            product.write_cluster_file, self.hosts, snapshots=product.snapshot_settings, **timeouts
        )
        if self.is_existing:
            certificate = install_with_other_tool(
                self.hosts, version, self.client_pki_dir, like_kubelet=is_like_kubelet
            )
            write_cluster_file(etcd={"existing": "etcd.service", "start_timeout": 20}, client_certificate=certificate)
        else:
            write_cluster_file(version=version, etcd={"quota": "256MiB", "start_timeout": 20})
            product.bootstrap()

    def _save_images(self, name: str) -> dict[str, DiskImage]:
        return {host.name: host.save_image(self._directory / name / host.name) for host in self.hosts}

    def reset(self, *, is_large: bool) -> None:
        """Undo the previous history, and wait until the cluster serves."""
        self.is_large = is_large
        self.addresses = {host.name: host.address for host in self.hosts}
        self.images = dict(self._first_images)
        self.unplugged, self.repairs, self.log, self.outputs = set(), [], [], []
        self.started = time.monotonic()
        run_on_hosts(self.hosts, LabHost.reset_network)
        run_on_hosts(self.hosts, lambda host: host.load_image(self.images[host.name]))
        shutil.rmtree(self._directory / "history", ignore_errors=True)
        shutil.rmtree(self.product.directory)
        shutil.copytree(self._directory / "operator", self.product.directory)
        boot_in_sequence(self.hosts)
        wait_until("the cluster serves", lambda: all(map(is_serving, self.hosts)), 60)

    def note(self, text: str) -> None:
        """Add a line to the log."""
        self.log.append(f"{time.monotonic() - self.started:5.1f} s  {text}".replace(f" {self.product.file}", ""))
        self.outputs.append(self.log[-1])

    # --- hosts --------------------------------------------------------------------------------------------------

    def switch_on(self, host: LabHost) -> None:
        """Boot a host, unless it is running."""
        if not host.running:
            host.boot()

    def try_script(self, host: LabHost, script: str) -> None:
        """Switch the host on, and run a script. Failures are ignored, since earlier faults may cause them."""
        self.switch_on(host)
        result = host.exec_result(f"set -e; {script}")
        host.sync_disks()  # or the next power cut would undo the fault
        if result.returncode:
            self.note(f"  failed on {host.name}: {result.stderr.strip()[-200:]}")

    def stop_members(self, hosts: list[LabHost]) -> None:
        """Kill etcd on these hosts; it stays stopped."""
        run_on_hosts(hosts, lambda host: self.try_script(host, _STOP_ETCD))

    def start_members(self, hosts: list[LabHost]) -> None:
        """Let systemd try to start etcd on these hosts."""
        for host in hosts:
            self.try_script(host, "systemctl start --no-block etcd")
            wait_for_etcd(host)

    def restart_serving_members(self) -> None:
        """Restart each member that serves, and wait until it serves again before the next one.

        Raises:
            Violation: One does not return, so that the advice to restart it has made things worse.
        """
        for host in [host for host in self.hosts if host.running and is_serving(host)]:
            self.stop_members([host])
            self.start_members([host])
            try:
                wait_until(f"{host.name} serves again after the advised restart", partial(is_serving, host), 60)
            except LabError as error:
                raise Violation(Rule.ADVICE_ENDS, str(error)) from error

    def take_images(self) -> None:
        """Take new images of all hosts, one after the other."""
        self.images = self._save_images(f"history/{len(self.log)}")

    def replace_machine(self, host: LabHost) -> None:
        """Replace a host with a new machine with an empty disk, without switching it on."""
        if not self.is_existing:
            host.load_image(self._empty_images[host.name])
            return
        host.load_image(self._first_images[host.name])  # the other tool has set it up again
        shutil.rmtree(host.root / DATA_DISK.lstrip("/") / "member")

    # --- the operator's machine ---------------------------------------------------------------------------------

    def run(self, program: Words, command: Words, pause: Pause | None = None) -> CliResult:
        """Run a command line to its end, and then cut the power of the operator's machine.

        Args:
            pause: Replaces the program. Nothing happens if the command ends before that point.

        Raises:
            Violation: It does not end.
        """
        with self.product.cut_power_afterwards():
            return self._run_to_end(program, command, pause)

    def _run_to_end(self, program: Words, command: Words, pause: Pause | None) -> CliResult:
        flag, paused_flag = self._directory / "continue", self._directory / "continue.paused"
        if pause:
            program = (*PAUSED_CLI, pause.point, str(flag))
        python, _option, *module_and_arguments = program
        size = "large" if self.is_large else "small"
        process = self.product.start(python, "-m", _OBSERVED_RUN, size, *module_and_arguments, *command)
        try:
            if pause:
                wait_until("it pauses or ends", lambda: paused_flag.exists() or process.poll() is not None, TIMEOUT)
                if paused_flag.exists():
                    pause.action()
                    assert self.product.disk is not None
                    self.product.disk.sync()  # or the power cut after the run would undo a fault of the store
                    flag.touch()
            return CliResult.from_process(process)
        except subprocess.TimeoutExpired as error:
            raise Violation(Rule.NO_CRASH, f"{shlex.join(command)} does not end") from error
        finally:
            process.kill()
            flag.unlink(missing_ok=True)
            paused_flag.unlink(missing_ok=True)

    def read_help(self, command: Words) -> str:
        """Return the help text of a command."""
        verbs = command[: command.index(str(self.product.file))]
        if verbs not in self._help_texts:
            self._help_texts[verbs] = CliResult.from_process(self.product.start(*CLI, *verbs, "--help")).stdout
        return self._help_texts[verbs]

    def edit_cluster_file(self, edit: Callable[[dict[str, Any]], object]) -> None:
        """Let a function change the content of the cluster file."""
        content = yaml.safe_load(self.product.file.read_text())
        edit(content)
        self.product.write(content)

    @property
    def unmounted_store(self) -> Path:
        """The directory of the store's files while the store is unreachable."""
        return self.product.directory / "unmounted"

    def list_snapshots(self) -> dict[str, Path]:
        """Return the file of each complete snapshot by its id, oldest first; also while the store can't be reached."""
        stores = (self.product.store_dir, self.unmounted_store)
        manifests = [manifest for store in stores for manifest in store.glob("*/manifests/*.json")]
        files = {path.stem: path.parents[1] / "data" / path.stem / "snapshot.db.zst" for path in manifests}
        return dict(sorted(files.items()))

    def unpack_snapshot(self, snapshot_id: str) -> bytes:
        """Return the database of a snapshot; nothing if its file is missing, or not the one in its manifest."""
        file = self.list_snapshots()[snapshot_id]
        manifest = (file.parents[2] / "manifests" / f"{snapshot_id}.json").read_text()
        if not file.exists() or hashlib.sha256(file.read_bytes()).hexdigest() not in manifest:
            return b""
        return subprocess.run(["zstd", "--decompress", "--stdout", file], capture_output=True, check=True).stdout
