"""A lab host with faults that tests can inject into its logins, network and disk."""

import contextlib
import shlex
import shutil
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

from tests.lab.machine import NICS, Machine
from tests.lab.system import LabError, Process, run, thaw_below, unmount_below, wait_until

Sudo = Literal["none", "nopasswd", "password"]
_RELAY = Path(__file__).with_name("relay.py")


#: fsfreeze(8) in one process: on a busy machine, a hundred writes would pass while a new process starts.
_STALL = """
import fcntl, os, sys, time
place, stall, free = os.open(sys.argv[1], os.O_RDONLY), float(sys.argv[2]), float(sys.argv[3])
FREEZE, THAW = 0xC0045877, 0xC0045878
fcntl.ioctl(place, FREEZE, 0)
os.close(1)
while True:
    time.sleep(stall)
    fcntl.ioctl(place, THAW, 0)
    time.sleep(free)
    fcntl.ioctl(place, FREEZE, 0)
"""


@dataclass(frozen=True)
class DiskImage:
    """The disks of a host at one moment, like the snapshot of a virtual machine.

    Args:
        layers: The changes to the installed system, as overlay layers, topmost first.
        disks: A directory with the files of its other disks.
        mount_points: The mount points of those disks on the host.
    """

    layers: tuple[Path, ...]
    disks: Path
    mount_points: tuple[str, ...]


@dataclass
class LabHost(Machine):
    """A host with injectable network and disk faults. A reset removes all faults."""

    _rules: dict[str, list[tuple[str, str]]] = field(default_factory=dict, repr=False)
    _relays: dict[str, tuple[str, Process]] = field(default_factory=dict, repr=False)

    def reset(self) -> None:
        """Replace the host with a new machine: same name and addresses, empty disk, new identity. Do not boot it."""
        self._rules.clear()
        self._relays.clear()
        super().reset()

    # --- logins -------------------------------------------------------------------------------------------------

    def add_user(self, name: str, sudo: Sudo = "nopasswd", password: str | None = None, key: bool = True) -> None:
        """Create a user. ``password`` also enables password login, and ``key`` authorizes the lab's SSH key."""
        # "*" means no password but not locked: sshd refuses locked accounts even with a key
        self.exec(f"useradd --create-home --shell /bin/sh --password '*' {shlex.quote(name)}")
        if password is not None:
            self.exec("chpasswd", stdin=f"{name}:{password}\n")
        if sudo != "none":
            tag = "NOPASSWD: " if sudo == "nopasswd" else ""
            self.write(f"/etc/sudoers.d/{name}", f"{name} ALL=(ALL:ALL) {tag}ALL\n", 0o440)
        if key:
            uid, gid = map(int, self.exec(f"id -u {name}; id -g {name}").split())
            self.authorize(self.root / "home" / name, uid, gid)

    def set_sshd_option(self, line: str) -> None:
        """Set one line of sshd's configuration (``MaxSessions 1``) for new connections."""
        name = line.split()[0].lower()
        self.write(f"/etc/ssh/sshd_config.d/00-{name}.conf", f"{line}\n")
        self.exec("sshd -t && systemctl reload ssh")

    def drop_ssh_sessions(self) -> None:
        """Kill all open SSH sessions; new sessions are still accepted."""
        self.exec(
            "main=$(cat /run/sshd.pid); for p in /proc/[0-9]*; do pid=${p#/proc/};"
            ' [ "$pid" != "$main" ] && [ "$(cat $p/comm 2>/dev/null)" = sshd ] && kill -9 $pid; done; true'
        )

    # --- network ------------------------------------------------------------------------------------------------

    def disconnect(self, *nics: str) -> None:
        """Disconnect the host (or only ``eth0`` or ``eth1``) from its switches; packets are dropped silently."""
        for nic in nics or NICS:
            self._lab_link("set", self._switch_port(nic), "nomaster")

    def partition_from(self, *others: Machine) -> None:
        """Drop all packets from and to some other hosts, until :meth:`reconnect`."""
        for other in others:
            for tool, address in self._addresses(other):
                self._rule("cut_from", tool, f"INPUT -s {address} -j DROP")
                self._rule("cut_from", tool, f"OUTPUT -d {address} -j DROP")

    def drop_large_packets_from(self, *others: Machine) -> None:
        """Drop packets of over 1,400 bytes from some other hosts, as a tunnel may, until :meth:`reconnect`."""
        for other in others:
            for tool, address in self._addresses(other):
                self._rule("cut_from", tool, f"INPUT -s {address} -m length --length 1401:65535 -j DROP")

    def block_client_port(self) -> None:
        """Drop packets to port 2379, except for the loopback address, until :meth:`reconnect`."""
        self._rule("cut_from", "iptables", "INPUT ! -d 127.0.0.1 -p tcp --dport 2379 -j DROP")

    def refuse_new_connections(self, port: int) -> None:
        """Refuse connections from other machines to a port, until :meth:`reconnect`; those that are open stay."""
        self._rule(
            "cut_from", "iptables", f"INPUT ! -i lo -p tcp --syn --dport {port} -j REJECT --reject-with tcp-reset"
        )

    def reconnect(self) -> None:
        """End :meth:`disconnect`, and all that drops packets of etcd."""
        for index, nic in enumerate(NICS):
            self._lab_link("set", self._switch_port(nic), "master", f"br{index}")
        self._drop_rules("cut_from")

    def reset_network(self) -> None:
        """Cut the power, and give the host new network cards with its original addresses and no firewall rules."""
        self.power_cut()
        self._rules.clear()
        self._plug_in()

    def block_ssh(self) -> None:
        """Drop packets to port 22, until :meth:`unblock_ssh`. Open sessions hang; etcd is not affected."""
        for tool in ("iptables", "ip6tables"):
            self._rule("ssh", tool, "INPUT ! -i lo -p tcp --dport 22 -j DROP")

    def refuse_ssh(self) -> None:
        """Kill all SSH sessions and refuse new ones, as a host without sshd does, until :meth:`unblock_ssh`."""
        for tool in ("iptables", "ip6tables"):
            self._rule("ssh", tool, "INPUT ! -i lo -p tcp --dport 22 -j REJECT --reject-with tcp-reset")
        self.drop_ssh_sessions()

    def allow_ssh_only_from(self, bastion: Machine) -> None:
        """Block port 22 for all hosts except a bastion, until :meth:`unblock_ssh`."""
        self.block_ssh()
        for tool, address in self._addresses(bastion):
            self._rule("ssh", tool, f"INPUT -s {address} -p tcp --dport 22 -j ACCEPT")

    def unblock_ssh(self) -> None:
        """End :meth:`block_ssh`, :meth:`refuse_ssh` and :meth:`allow_ssh_only_from`."""
        self._drop_rules("ssh")

    def jump_spec(self, user: str = "root", **ssh: Any) -> dict[str, Any]:
        """Return the cluster file's ``jump`` setting for this host as a jump host."""
        settings = {
            "address": self.address,
            "user": user,
            "key": str(self.lab_context.client_key),
            "host_key": self.host_key,
        }
        return {key: value for key, value in (settings | ssh).items() if value is not None}

    def slow_down_network(self, ms: float, loss: float = 0.0, nic: str = "eth0") -> None:
        """Delay outgoing packets by ``ms`` and drop ``loss`` percent of them, until :meth:`restore_network_speed`.

        Uses the kernel's netem, or :mod:`tests.lab.relay` if the kernel lacks it.
        """
        self.restore_network_speed(nic)
        shape = ["netem", "delay", f"{ms}ms", "loss", f"{loss}%"]
        try:
            run("tc", "-n", self.namespace, "qdisc", "replace", "dev", nic, "root", *shape)
        except LabError:
            self._relay(nic, ms, loss)

    def restore_network_speed(self, nic: str = "eth0") -> None:
        """End :meth:`slow_down_network`."""
        run("tc", "-n", self.namespace, "qdisc", "del", "dev", nic, "root", check=False)
        if nic in self._relays:
            port, relay = self._relays.pop(nic)
            relay.kill()
            self.helpers.remove(relay)
            self._lab_link("del", port)
            self._lab_link("set", self._ports[nic], "master", f"br{NICS.index(nic)}")

    def _relay(self, nic: str, ms: float, loss: float) -> None:
        port = self._ports[nic]
        host_side, switch_side = f"{port}-n", f"{port}-f"
        self._lab_link("set", port, "nomaster", "arp", "off")
        self._lab_link("add", host_side, "type", "veth", "peer", "name", switch_side)
        self._lab_link("set", host_side, "up", "arp", "off")
        self._lab_link("set", switch_side, "master", f"br{NICS.index(nic)}", "up")
        argv = ["ip", "netns", "exec", self.lab_context.namespace, sys.executable]
        argv += [str(_RELAY), port, host_side, str(ms), str(loss), "inf"]
        child = subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, start_new_session=True)
        helper = Process.from_pid(child.pid)
        assert child.stdout is not None
        if helper is None or child.stdout.readline() != b"ready\n":
            raise LabError("the relay that slows the network did not start")
        self.helpers.append(helper)
        self._relays[nic] = (switch_side, helper)
        self.lab_context.on_change()

    def _switch_port(self, nic: str) -> str:
        return self._relays[nic][0] if nic in self._relays else self._ports[nic]

    def _lab_link(self, *words: str) -> None:
        run("ip", "-n", self.lab_context.namespace, "link", *words)

    @staticmethod
    def _addresses(other: Machine) -> list[tuple[str, str]]:
        ipv4_addresses, ipv6_addresses = (other.address, other.address2), (other.address6, other.address6_2)
        return [("iptables", address) for address in ipv4_addresses] + [
            ("ip6tables", address) for address in ipv6_addresses
        ]

    def _rule(self, kind: str, tool: str, rule: str) -> None:
        self.exec(f"{tool} -w -I {rule}")
        self._rules.setdefault(kind, []).append((tool, rule))

    def _drop_rules(self, kind: str) -> None:
        for tool, rule in self._rules.pop(kind, []):
            self.exec(f"{tool} -w -D {rule}")

    # --- disk ---------------------------------------------------------------------------------------------------

    def add_disk(self, mb: int, path: str = "/var/lib/etcd") -> None:
        """Create an ext4 disk of ``mb`` MiB, and mount it at ``path``; it survives power cuts."""
        self._get_added_disk(path).create(mb)  # visible on the host, since its root is a shared mount

    def mount_disk(self, path: str = "/var/lib/etcd") -> None:
        """Mount a disk made by :meth:`add_disk`."""
        self._get_added_disk(path).mount()

    def unmount_disk(self, path: str = "/var/lib/etcd") -> None:
        """Unmount a disk, which must not be in use."""
        run("umount", self.root / path.lstrip("/"))

    def slow_down_disk(self, stall_ms: int, path: str = "/var/lib/etcd", every_ms: int = 0) -> None:
        """Freeze a disk made by :meth:`add_disk` for ``stall_ms``, repeatedly, with pauses of ``every_ms``.

        Ends with :meth:`restore_disk_speed`. Writes and fsyncs wait while it is frozen; reads don't.
        """
        words = (str(self.root / path.lstrip("/")), str(stall_ms / 1000), str(max(every_ms, 1) / 1000))
        child = subprocess.Popen([sys.executable, "-c", _STALL, *words], start_new_session=True, stdout=subprocess.PIPE)
        assert child.stdout is not None
        child.stdout.read()  # returns at the first stall
        helper = Process.from_pid(child.pid)
        if helper is None:
            raise LabError("the disk could not be slowed")
        self.helpers.append(helper)
        self.lab_context.on_change()

    def restore_disk_speed(self, path: str = "/var/lib/etcd") -> None:
        """End :meth:`slow_down_disk`."""
        relays = {relay for _, relay in self._relays.values()}
        stalls = [helper for helper in self.helpers if helper not in relays]
        for helper in stalls:
            helper.kill()
            self.helpers.remove(helper)
        wait_until("the disk is left alone", lambda: not any(helper.is_running for helper in stalls), 30)
        # The loop may just have started another freeze: thaw until the disk is no longer frozen.
        with contextlib.suppress(LabError):
            for _ in range(3):
                run("fsfreeze", "--unfreeze", self.root / path.lstrip("/"))

    # --- images -------------------------------------------------------------------------------------------------

    def save_image(self, directory: Path) -> DiskImage:
        """Copy the host's disks to a new directory, which must exist as long as the image is used.

        The host may be running. Disks made by :meth:`add_disk` are then frozen for the copy; the root file system is
        not.
        """
        mounts = [self._get_added_disk(path).mount_point for path in self._list_mount_points()]
        directory.mkdir(parents=True)
        run("cp", "-a", self.changes_dir, directory)
        try:
            for mount in mounts:
                run("fsfreeze", "--freeze", mount)
            run("cp", "-a", self.directory / "disks", directory)
        finally:
            thaw_below(self.root)
        layers = (directory / self.changes_dir.name, *self.layers)
        return DiskImage(layers, directory / "disks", self._list_mount_points())

    def load_image(self, image: DiskImage) -> None:
        """Cut the power, and reset the disks to an image. The host is not booted, and its network is unchanged."""
        self._kill_processes()
        unmount_below(self.directory)
        for part in ("system", "disks"):
            shutil.rmtree(self.directory / part)
        self._system_disk.image.unlink(missing_ok=True)
        run("cp", "-a", image.disks, self.directory)
        self._create_root(image.layers)
        for mount_point in image.mount_points:
            self.mount_disk(mount_point)
