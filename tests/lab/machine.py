"""The machine under a lab host: a Debian with its own systemd, sshd, name, disk and two network cards.

A host is a systemd-nspawn container in a network namespace of its own, on an overlay over the shared base image. A
power cut kills its processes. With ``has_real_power_cuts``, its disks also lose everything that was not synced.
"""

import os
import secrets
import shlex
import shutil
import socket
import subprocess
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.lab import cgroups
from tests.lab.disks import Disk, detach
from tests.lab.system import (
    NETNS_DIR,
    LabError,
    Process,
    delete_namespace,
    find_init,
    mounts_below,
    processes_in,
    run,
    run_in_namespace,
    thaw_below,
    unmount_below,
    wait_until,
)

NICS = ("eth0", "eth1")
#: On this host, ``sh`` is bash, as on RHEL, SUSE and Amazon Linux. On the others, it is Debian's dash.
BASH_HOST_NUMBER = 2
_SYSTEM_DISK_MIB = 8192
_CLEAN = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/root", "LANG": "C.UTF-8"}
# Timers and consoles that a test host does not need; they slow down the boot.
_MASKED = (
    "apt-daily.timer", "apt-daily-upgrade.timer", "dpkg-db-backup.timer", "e2scrub_all.timer", "fstrim.timer",
    "e2scrub_reap.service", "console-getty.service", "getty@tty1.service", "systemd-networkd-wait-online.service",
)  # fmt: skip


@dataclass(frozen=True)
class LabContext:
    """The properties of a lab that its hosts need.

    Args:
        id: The lab's id, unique on this machine.
        namespace: Network namespace with the lab's switches; tests run in it.
        client_key: Private key that every host authorizes for root and for added users.
        on_change: Called whenever a process was started or stopped, so that the lab can save its state.
    """

    id: str
    directory: Path
    namespace: str
    client_key: Path
    on_change: Callable[[], None]


@dataclass
class Machine:
    """A host; ``number`` decides its addresses: 198.18.0.(10+number), fd00:198:18::(10+number), the same on eth1.

    Args:
        base: The installed system, the lowest layer of the host's overlay.
        layers: Additional overlay layers after a reset to an image, topmost first.
        has_real_power_cuts: Whether a power cut loses all unsynced data. That includes what a test has written to the
            running host, until :meth:`sync_disks`.
    """

    lab_context: LabContext
    number: int
    base: Path | None = None
    nspawn: Process | None = None
    init: Process | None = None
    _child: subprocess.Popen[bytes] | None = field(default=None, repr=False)
    _ports: dict[str, str] = field(default_factory=dict, repr=False)
    helpers: list[Process] = field(default_factory=list, repr=False)
    used: bool = False
    layers: tuple[Path, ...] = ()
    has_real_power_cuts: bool = False
    _shared_paths: list[str] = field(default_factory=list, repr=False)

    # --- names, addresses and paths -----------------------------------------------------------------------------

    @property
    def name(self) -> str:
        """Host name."""
        return f"etcd-{self.number:02d}"

    @property
    def address(self) -> str:
        """IPv4 on eth0."""
        return f"198.18.0.{10 + self.number}"

    @property
    def address2(self) -> str:
        """IPv4 on the second card, eth1."""
        return f"198.18.1.{10 + self.number}"

    @property
    def address6(self) -> str:
        """IPv6 on eth0."""
        return f"fd00:198:18::{10 + self.number}"

    @property
    def address6_2(self) -> str:
        """IPv6 on eth1."""
        return f"fd00:198:18:1::{10 + self.number}"

    @property
    def namespace(self) -> str:
        """The name of the host's network namespace."""
        return f"{self.lab_context.namespace}-{self.name}"

    @property
    def directory(self) -> Path:
        """The directory on this machine with the host's disk and console log."""
        return self.lab_context.directory / self.name

    @property
    def root(self) -> Path:
        """The host's root directory, as a path on this machine."""
        return self.directory / "root"

    @property
    def changes_dir(self) -> Path:
        """The top layer of the host's overlay, on this machine: all that was written to its root file system."""
        return self._system_disk.mount_point / "up"

    @property
    def _system_disk(self) -> Disk:
        """Has the top layer of the overlay. Without real power cuts, its mount point is an ordinary directory."""
        return Disk(self.directory / "system.img", self.directory / "system")

    def _get_added_disk(self, path: str) -> Disk:
        name = path.strip("/").replace("/", "-")
        return Disk(self.directory / "disks" / f"{name}.img", self.root / path.lstrip("/"))

    def _list_mount_points(self) -> tuple[str, ...]:
        """Return where the added disks are mounted, as paths on the host, the outermost first."""
        paths = (mount.removeprefix(str(self.root)) for mount in reversed(mounts_below(self.root)[:-1]))
        return tuple(path for path in paths if self._get_added_disk(path).image.exists())

    def _get_shared_dir(self, path: str) -> Path:
        return self.directory / "shared" / path.lstrip("/")

    @property
    def host_key(self) -> str:
        """Public host key as a cluster file pins it: ``ssh-ed25519 AAAA...``."""
        return " ".join((self.root / "etc/ssh/ssh_host_ed25519_key.pub").read_text().split()[:2])

    def ssh_spec(self, user: str = "root", **ssh: Any) -> dict[str, Any]:
        """Return an entry for the cluster file's ``hosts``; keywords set keys of its ``ssh`` (None omits a key)."""
        settings = {"user": user, "key": str(self.lab_context.client_key), "host_key": self.host_key} | ssh
        return {
            "name": self.name,
            "address": self.address,
            "ssh": {key: value for key, value in settings.items() if value is not None},
        }

    def known_hosts_lines(self) -> str:
        """Return the lines of a known_hosts file for all addresses of the host."""
        names = ",".join((self.address, self.address2, self.address6, self.address6_2))
        return f"{names} {self.host_key}\n"

    # --- lifecycle ----------------------------------------------------------------------------------------------

    def create(self) -> None:
        """Create the host's disk, identity and network cards, without booting it."""
        self._create_root(layers=())
        etc = self.root / "etc"
        (etc / "hostname").write_text(f"{self.name}\n")
        (etc / "hosts").write_text(f"127.0.0.1 localhost\n::1 localhost ip6-localhost\n127.0.1.1 {self.name}\n")
        (etc / "machine-id").write_text(f"{secrets.token_hex(16)}\n")
        for unit in _MASKED:
            (etc / "systemd/system" / unit).symlink_to("/dev/null")
        if self.number == BASH_HOST_NUMBER:
            (self.root / "bin/sh").unlink()
            (self.root / "bin/sh").symlink_to("bash")
        self.replace_host_key(reload=False)
        self.authorize(self.root / "root", 0, 0)
        self._plug_in()

    def _create_root(self, layers: tuple[Path, ...]) -> None:
        self.layers = layers
        (self.directory / "disks").mkdir(parents=True, exist_ok=True)
        if self.has_real_power_cuts:
            self._system_disk.create(_SYSTEM_DISK_MIB)
        self._mount_root()

    def _mount_root(self) -> None:
        work_dir = self._system_disk.mount_point / "work"
        for directory in (self.changes_dir, work_dir, self.root):
            directory.mkdir(parents=True, exist_ok=True)
        lower = ":".join(map(str, (*self.layers, self.base)))
        options = f"lowerdir={lower},upperdir={self.changes_dir},workdir={work_dir}"
        run("mount", "-t", "overlay", "-o", options, "overlay", self.root)
        run("mount", "--make-shared", self.root)  # so that disks mounted later are visible on the host

    def share_directory(self, directory: Path, path: str, *, writable: bool = False) -> None:
        """Mount a directory of this machine at ``path``. As with NFS, a power cut loses nothing in it."""
        shared_dir = self._get_shared_dir(path)
        shared_dir.mkdir(parents=True)
        run("mount", "--bind", directory, shared_dir)
        if not writable:
            run("mount", "-o", "remount,bind,ro", shared_dir)
        self._shared_paths.append(path)
        self._mount_shared_dir(path)

    def _mount_shared_dir(self, path: str) -> None:
        mount_point = self.root / path.lstrip("/")
        mount_point.mkdir(parents=True, exist_ok=True)
        run("mount", "--bind", self._get_shared_dir(path), mount_point)

    def replace_host_key(self, reload: bool = True) -> None:
        """Give sshd a new host key, as after a reinstallation or in an impersonation attack."""
        key = self.root / "etc/ssh/ssh_host_ed25519_key"
        for old in key.parent.glob("ssh_host_*"):
            old.unlink()
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", self.name, "-f", key)
        if reload:
            self.exec("systemctl reload ssh")

    def _unplug(self) -> None:
        # Connections that are still closing keep the namespace, and so its cards, for a minute.
        for port in self._ports.values():
            run("ip", "-n", self.lab_context.namespace, "link", "del", port, check=False)
        self._ports = {}
        delete_namespace(self.namespace)

    def _plug_in(self) -> None:
        self._unplug()
        run("ip", "netns", "add", self.namespace)
        generation = secrets.token_hex(2)
        self._ports = {nic: f"h{self.number}-{nic[-1]}-{generation}" for nic in NICS}
        lab, host = [], ["link set lo up"]
        for index, nic in enumerate(NICS):
            port = self._ports[nic]
            # A replaced machine keeps its MAC address; otherwise, neighbour tables would be wrong for a minute.
            mac = f"02:00:5e:{index:02x}:00:{self.number:02x}"
            lab += [f"link add {port} type veth peer name {nic} netns {self.namespace} address {mac}"]
            lab += [f"link set {port} master br{index} up"]
            host += [f"addr add 198.18.{index}.{10 + self.number}/24 dev {nic}", f"link set {nic} up"]
            host += [f"addr add {(self.address6, self.address6_2)[index]}/64 dev {nic} nodad"]
        run("ip", "-n", self.lab_context.namespace, "-batch", "-", stdin="\n".join(lab))
        run("ip", "-n", self.namespace, "-batch", "-", stdin="\n".join(host))

    def start(self) -> None:
        """Switch the power on, and return immediately. Disk and network cards are unchanged."""
        self.sync_disks()
        argv = [
            "systemd-nspawn", "-q", "--register=no", "--keep-unit", "--boot", f"--directory={self.root}",
            f"--network-namespace-path={NETNS_DIR / self.namespace}", f"--machine={self.lab_context.id}-{self.name}",
            f"--hostname={self.name}", "--console=pipe", "--resolv-conf=off", "--timezone=off", "--link-journal=no",
        ]  # fmt: skip
        if (self.root / "usr/sbin/runc").exists():  # a host that runs containers itself
            container_options = ("--capability=CAP_NET_ADMIN", "--system-call-filter=@keyring bpf")
            argv = ["env", "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1", *argv, *container_options]
        elif (self.root / "usr/sbin/firewalld").exists():  # it changes the rules of the host's own network namespace
            argv.append("--capability=CAP_NET_ADMIN")
        with (self.directory / "console.log").open("ab") as log:
            self._child = subprocess.Popen(
                cgroups.wrap_in_cgroup(self.lab_context.id, self.name, argv),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.nspawn, self.init = Process.from_pid(self._child.pid), None
        self.lab_context.on_change()

    def wait_ready(self, timeout: float = 60.0) -> None:
        """Wait until users can log in over SSH.

        Raises:
            LabError: ``timeout`` seconds have passed, or the host went down; includes the end of the console log.
        """
        try:
            wait_until(f"{self.name} booted", self._accepts_logins, timeout)
            wait_until(f"{self.name}'s sshd answered", self._sshd_responds, timeout)
        except LabError as error:
            console = (self.directory / "console.log").read_bytes()[-1500:].decode(errors="replace")
            raise LabError(f"{error}\n{console}") from error
        self.lab_context.on_change()

    def _accepts_logins(self) -> bool:
        if self.nspawn is None or not self.nspawn.is_running:
            raise LabError(f"{self.name} is off")
        self.init = self.init if self.init and self.init.is_running else find_init(self.namespace)
        if self.init is None:
            return False
        inner = Path(f"/proc/{self.init.pid}/root")
        # sshd listens before systemd-user-sessions allows users other than root to log in
        return (inner / "run/sshd.pid").exists() and not (inner / "run/nologin").exists()

    def _sshd_responds(self) -> bool:
        def read_banner() -> bool:
            with socket.create_connection((self.address, 22), timeout=1) as connection:
                connection.settimeout(2)
                return connection.recv(4) == b"SSH-"

        def read_banner_inside() -> bool:
            with socket.create_connection(("127.0.0.1", 22), timeout=1) as connection:
                return connection.recv(4) == b"SSH-"

        try:
            # A host that only a bastion may reach does not respond to us, so connect from its own namespace.
            return (
                run_in_namespace(self.namespace, read_banner_inside)
                if self.used
                else run_in_namespace(self.lab_context.namespace, read_banner)
            )
        except OSError:
            return False

    def boot(self, timeout: float = 60.0) -> None:
        """Switch the power on and wait until users can log in."""
        self.start()
        self.wait_ready(timeout)

    @property
    def running(self) -> bool:
        """Whether the power is on and the host's init is running."""
        return self.nspawn is not None and self.nspawn.is_running and self.init is not None and self.init.is_running

    def power_cut(self) -> None:
        """Kill all processes on the host immediately; with ``has_real_power_cuts``, lose all unsynced data."""
        was_on = self.nspawn is not None
        self._kill_processes()
        if was_on and self.has_real_power_cuts:
            self._lose_unsynced_data()

    def _kill_processes(self) -> None:
        init = find_init(self.namespace) or self.init
        for process in (init, self.nspawn):
            if process is not None:
                process.kill()
        wait_until(f"{self.name} is off", lambda: not processes_in(self.namespace), 20)
        if self._child is not None:
            self._child.wait(20)
            self._child = None
        self.nspawn = self.init = None
        cgroups.remove(self.lab_context.id, self.name)
        self.lab_context.on_change()

    def _lose_unsynced_data(self) -> None:
        added_disks = [self._get_added_disk(path) for path in self._list_mount_points()]
        for disk in (self._system_disk, *added_disks):
            disk.shut_down()
        detach(self.root)
        self._system_disk.power_cycle()
        self._mount_root()
        for disk in added_disks:
            disk.wait_until_released()
            disk.mount()
        for path in self._shared_paths:
            self._mount_shared_dir(path)

    def sync_disks(self) -> None:
        """Make all that was written so far survive a power cut, such as what a test has prepared."""
        if self.has_real_power_cuts:
            for disk in (self._system_disk, *map(self._get_added_disk, self._list_mount_points())):
                disk.sync()

    def list_unsynced_paths(self) -> list[str]:
        """Return the paths on the host that a power cut would change now; needs ``has_real_power_cuts``."""
        paths = [
            Path("/", *path.parts[1:])
            for path in self._system_disk.list_unsynced_paths()
            if path.parts[0] == self.changes_dir.name
        ]
        for mount_point in self._list_mount_points():
            paths += [mount_point / path for path in self._get_added_disk(mount_point).list_unsynced_paths()]
        return sorted(map(str, paths))

    def power_cycle(self, timeout: float = 60.0) -> None:
        """Cut the power, then boot from the same disk."""
        self.power_cut()
        self.boot(timeout)

    def stop_helpers(self) -> None:
        """Stop the processes that slow down the host's disk or network, and thaw its disks."""
        for helper in self.helpers:
            helper.kill()
        wait_until("helpers are gone", lambda: not any(helper.is_running for helper in self.helpers), 30)
        self.helpers.clear()
        thaw_below(self.root)

    def destroy(self) -> None:
        """Cut the power, and remove the disk and the network cards."""
        self.stop_helpers()
        self._kill_processes()
        unmount_below(self.directory)
        self._shared_paths.clear()
        self._unplug()
        shutil.rmtree(self.directory)

    def reset(self) -> None:
        """Replace the host with a new machine: same name and addresses, empty disk, new identity. Do not boot it."""
        self.destroy()
        self.create()

    # --- direct access, not through the product -----------------------------------------------------------------

    def exec(self, script: str, *, stdin: str = "", check: bool = True, timeout: float = 60.0) -> str:
        """Run a shell script on the host as root, not over the network, and return its output.

        Raises:
            LabError: The host is off, or the script failed and ``check`` is set.
        """
        result = self.exec_result(script, stdin=stdin, timeout=timeout)
        if check and result.returncode != 0:
            raise LabError(f"{self.name}: exit {result.returncode}: {script}\n{result.stdout}{result.stderr}")
        return result.stdout

    def exec_result(self, script: str, *, stdin: str = "", timeout: float = 60.0) -> subprocess.CompletedProcess[str]:
        """Like :meth:`exec`, but return the exit code, stdout and stderr."""
        if self.init is None or not self.init.is_running:
            raise LabError(f"{self.name} is off")
        argv = ["nsenter", f"--target={self.init.pid}", "--mount", "--uts", "--ipc", "--net", "--pid", "--root"]
        # nsenter is found with our PATH, the shell with the host's
        words = [
            *argv,
            "--",
            "/usr/bin/env",
            "-C",
            "/",
            "-i",
            *(f"{k}={v}" for k, v in _CLEAN.items()),
            "sh",
            "-c",
            script,
        ]
        return subprocess.run(words, input=stdin, capture_output=True, text=True, timeout=timeout, check=False)

    def read(self, path: str) -> str:
        """Return the text of a file on the host."""
        return self.exec(f"cat {shlex.quote(path)}")

    def write(self, path: str, text: str, mode: int = 0o644) -> None:
        """Write a file on the host, and create its directory if necessary."""
        quoted = shlex.quote(path)
        self.exec(f'mkdir -p "$(dirname {quoted})" && cat >{quoted} && chmod {mode:o} {quoted}', stdin=text)

    def authorize(self, home: Path, uid: int, gid: int) -> None:
        """Authorize the lab's SSH key for a user; ``home`` is a path on this machine."""
        directory = home / ".ssh"
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        keys = directory / "authorized_keys"
        keys.write_text(self.lab_context.client_key.with_suffix(".pub").read_text())
        keys.chmod(0o600)
        for path in (directory, keys):
            os.chown(path, uid, gid)
