"""What a cluster consists of, and how each part is broken while the members keep running.

The parts are listed on a real cluster, so that a new file, setting or port is included by itself.
"""

import posixpath
import re
import shlex
import shutil
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from tasks.machines.etcd.client import connect_etcd
from tasks.machines.etcd.rpc import import_etcd3
from tests.lab.hosts import LabHost
from tests.support.cli.cluster_cli import PRODUCT_PATHS, ROOT, STATE_FILE
from tests.support.etcd.members import raw_client
from tests.support.robustness.site import Site, run_on_hosts, wait_for_etcd

#: Has copies of the member's files from before the cluster's past, below their own paths.
OLDER_FILES_DIR = "/root/older"
LIST_FILES = f"find {' '.join(PRODUCT_PATHS)} -path '*etcd*' -not -name lost+found 2>/dev/null || :"
_UNIT_FILE = "/etc/systemd/system/etcd.service"
_DROP_IN = "/etc/systemd/system/etcd.service.d/local.conf"
_FIRST_HOST, _LAST_HOST, _ALL_HOSTS = range(1), range(2, 3), range(3)
_SECOND_ADDRESS = "198.18.0.200"
#: What a report may say instead of naming a file of the database or the log, or of a key pair.
_DATA_CUES = ("deleted data", "lost its data", "has no data")
_KEY_PAIR_CUES = ("private key", "certificate")


@dataclass(frozen=True)
class Fault:
    """One way to break one part.

    Args:
        part: A path, or the name of something else.
        cues: A report has the true cause if it has one of these texts.
        hosts: The indexes of those that it may hit.
        is_removal: Whether the part is gone, with all that is in it.
    """

    part: str
    way: str
    apply: Callable[[Site], object]
    cues: tuple[str, ...]
    hosts: range = _ALL_HOSTS
    is_removal: bool = False

    def removes(self, other: Fault) -> bool:
        """Whether the other fault's part is gone after this one."""
        return self.is_removal and f"{other.part}/".startswith(f"{self.part}/")

    def excludes(self, other: Fault) -> bool:
        """Whether one of the two would hide the other, or keep it from being applied."""
        is_same_part = self.part == other.part or self.removes(other) or other.removes(self)
        return is_same_part and not set(self.hosts).isdisjoint(other.hosts)

    @property
    def name(self) -> str:
        """Unique in its table."""
        return f"{self.part}: {self.way}"


def _run_script(script: str, hosts: range, site: Site) -> None:
    def run(host: LabHost) -> None:
        host.exec(f"set -e; {script}")
        host.sync_disks()

    run_on_hosts([site.hosts[index] for index in hosts], run)


def _on_one_and_all(part: str, way: str, script: str, cues: tuple[str, ...]) -> Iterator[Fault]:
    yield Fault(part, f"{way}, on one host", partial(_run_script, script, _FIRST_HOST), cues)
    yield Fault(part, f"{way}, on all hosts", partial(_run_script, script, _ALL_HOSTS), cues)


def _replace_file(path: str, source: str) -> str:
    """Tools replace a file; a change in place would also reach the process that has it open."""
    return f"cp -a {path} {path}.new; cat {source} >{path}.new; mv {path}.new {path}"


def list_file_faults(site: Site) -> Iterator[Fault]:
    """Delete each file and directory of a member, empty it, give it another owner, or an older version."""
    host = site.hosts[0]
    for path in sorted(host.exec(LIST_FILES).split()):
        word, older = shlex.quote(path), shlex.quote(OLDER_FILES_DIR + path)
        cues: tuple[str, ...] = (posixpath.basename(path), posixpath.dirname(path))
        if path.startswith("/var/lib/etcd/"):
            cues += _DATA_CUES
        elif path.endswith(".wants/etcd.service") or path == _UNIT_FILE:
            cues += ("at boot", "its unit")
        elif path in (STATE_FILE, posixpath.dirname(STATE_FILE)):
            cues += ("state file",)
        elif path.endswith((".crt", ".key", ".pem")):
            cues += _KEY_PAIR_CUES
        is_mounted = host.exec_result(f"mountpoint -q {word}").returncode == 0
        removal = f"find {word} -mindepth 1 -delete" if is_mounted else f"rm -r {word}"
        is_everywhere = all(other.exec_result(f"test -e {word}").returncode == 0 for other in site.hosts)
        # So a directory can be deleted on one host while the files in it are broken on another.
        is_directory = host.exec_result(f"test -d {word}").returncode == 0
        removals = {"on all hosts": _ALL_HOSTS} if is_everywhere else {}
        removals["on one host"] = _LAST_HOST if is_directory and is_everywhere else _FIRST_HOST
        for way, hosts in removals.items():
            yield Fault(path, f"deleted, {way}", partial(_run_script, removal, hosts), cues, hosts, is_removal=True)
        scripts = {"of another owner": f"chown -h nobody:nogroup {word}"}
        if host.exec_result(f"test -f {word} -a -s {word} -a ! -L {word}").returncode == 0:
            scripts["emptied"] = _replace_file(word, "/dev/null")
            if host.exec_result(f"test -f {older} && ! cmp -s {word} {older}").returncode == 0:
                scripts["older"] = _replace_file(word, older)
        for way, script in scripts.items():
            yield Fault(path, f"{way}, on one host", partial(_run_script, script, _FIRST_HOST), cues, _FIRST_HOST)


def list_setting_faults(site: Site) -> Iterator[Fault]:
    """Give each setting that names a path, an address or a cluster another value on the disk."""
    host = site.hosts[0]
    env_file = host.exec("systemctl show -p EnvironmentFiles --value etcd").splitlines()[-1].split()[0]
    for line in host.exec("tr '\\0' '\\n' </proc/$(pidof etcd)/environ").splitlines():
        name, _, value = line.partition("=")
        if not name.startswith("ETCD_") or not ("/" in value or "CLUSTER_TOKEN" in name or name == "ETCD_NAME"):
            continue
        other_value = re.sub(r":23(\d\d)\b", r":24\1", value) if "://" in value else f"{value}-other"
        script, cues = f"echo {name}={other_value} >>{env_file}", (name, other_value, env_file)
        yield Fault(name, "changed, on one host", partial(_run_script, script, _FIRST_HOST), cues)
        yield Fault(name, "changed, and restarted", partial(_change_and_restart, script), cues)


def _change_and_restart(script: str, site: Site) -> None:
    _run_script(f"{script}; systemctl kill -s KILL etcd; systemctl restart --no-block etcd", _FIRST_HOST, site)
    wait_for_etcd(site.hosts[0])


def list_unit_faults(site: Site) -> Iterator[Fault]:
    """Disable or mask the unit, add a drop-in with and without a reload, and remove etcd's user."""
    reload = "systemctl daemon-reload"
    yield from _on_one_and_all("unit", "disabled", "systemctl -q disable etcd", ("at boot",))
    yield from _on_one_and_all(
        "unit", "masked", f"ln -sf /dev/null {_UNIT_FILE}; {reload}", ("at boot", "etcd.service")
    )
    for setting in ("ExecStart=\\nExecStart=/bin/false", "ExecStartPre=/bin/false", "User=nobody"):
        script = f"mkdir -p {posixpath.dirname(_DROP_IN)}; printf '[Service]\\n{setting}\\n' >{_DROP_IN}"
        way = f"drop-in with {setting.partition('=')[0]}"
        yield from _on_one_and_all("unit", way, script, (_DROP_IN,))
        yield from _on_one_and_all("unit", f"{way}, reloaded", f"{script}; {reload}", (_DROP_IN,))
    if (user := site.hosts[0].exec("systemctl show -p User --value etcd").strip()) not in ("", "root"):
        yield from _on_one_and_all("user", "removed", f"sed -i '/^{user}:/d' /etc/passwd", (f"user {user}",))


def list_port_faults(site: Site) -> Iterator[Fault]:
    """Refuse new connections from other machines to each port of etcd; those that are open stay."""
    host = site.hosts[0]
    sockets = host.exec("ss -Hltnp | grep '\"etcd\"'")
    for port in sorted(set(re.findall(rf"{re.escape(host.address)}:(\d+)", sockets))):
        for way, host_count in (("on one host", 1), ("on all hosts", 3)):
            refuse = partial(_refuse_new_connections, int(port), host_count)
            yield Fault(f"port {port}", f"closed for new connections, {way}", refuse, (port,))


def _refuse_new_connections(port: int, host_count: int, site: Site) -> None:
    for host in site.hosts[:host_count]:
        host.refuse_new_connections(port)


def list_cluster_faults(_site: Site) -> Iterator[Fault]:
    """Set each state of the whole cluster that outlasts its command."""
    stranger = "stranger --peer-urls https://192.0.2.1:2380"
    scripts = {
        "a learner": (f"until etcdctl member add {stranger} --learner; do sleep 1; done", "learner"),
        "a voter": (f"until etcdctl member add {stranger}; do sleep 1; done", "has a vote"),
        "authentication": ("etcdctl user add root:pw; etcdctl user grant-role root root; etcdctl auth enable", "user"),
        "a downgrade": ("until etcdctl downgrade enable 3.6; do sleep 1; done", "downgrade"),
    }
    for way, (script, cue) in scripts.items():
        yield Fault("cluster", f"has {way}", partial(_run_script, script, _FIRST_HOST), (cue,))
    for alarm in ("NOSPACE", "CORRUPT"):
        yield Fault("cluster", f"has the alarm {alarm}", partial(_raise_alarm, alarm), (alarm,))


def _raise_alarm(alarm: str, site: Site) -> None:
    ca, cert, key = (site.client_pki_dir / name for name in ("ca.crt", "client.crt", "client.key"))
    with connect_etcd(f"https://{site.hosts[0].address}:2379", ca, cert, key) as client:
        member_id = int(client.status().member_id, 16)
        request = import_etcd3().etcdrpc.AlarmRequest(action="ACTIVATE", alarm=alarm, memberID=member_id)
        raw_client(client).maintenancestub.Alarm(request, 10)


def list_host_faults(site: Site) -> Iterator[Fault]:
    """Take from a host what the preflight has once checked, and the running member does not miss."""
    for directory in ("/opt", "/var/lib/etcd-flows", "/etc/etcd"):
        script = f"mount --bind {directory} {directory}; mount -o remount,bind,ro {directory}"
        yield Fault(directory, "read-only, on one host", partial(_run_script, script, _FIRST_HOST), ("read-only",))
    script = "mount --bind /opt /opt; mount -o remount,bind,noexec /opt"
    yield Fault("/opt", "noexec, on one host", partial(_run_script, script, _FIRST_HOST), ("noexec", "/opt/bin/etcd"))
    script = "fallocate -l $(($(df -B1 --output=avail /var/lib/etcd | tail -n 1) - 100000000)) /var/lib/etcd/0"
    yield Fault("disk", "nearly full, on one host", partial(_run_script, script, _FIRST_HOST), ("MiB free",))
    routes = [f"ip route add {other.address} dev eth0 src {_SECOND_ADDRESS}" for other in site.hosts[1:]]
    script = "; ".join([f"ip address add {_SECOND_ADDRESS}/24 dev eth0", *routes])
    yield Fault(
        "address", "of new connections, on one host", partial(_run_script, script, _FIRST_HOST), (_SECOND_ADDRESS,)
    )


def list_program_faults(site: Site) -> Iterator[Fault]:
    """Remove each program of the host that starts a command in one of our scripts."""
    scripts = "\n".join(path.read_text() for path in (ROOT / "tasks").rglob("*.sh"))
    code = re.sub(r"(?m)^\s*#.*", "", scripts)
    first_words = set(re.findall(r"(?m)(?:^|[|;&]|\$\()\s*(?:! )?([a-z][a-z0-9-]+)(?= |$)", code))
    for name in sorted(first_words):
        path = site.hosts[0].exec_result(f"command -v {name}").stdout.strip()
        if path.startswith("/usr/") and "etcd" not in name:
            cues = (f"missing: {name}", f"{name}: not found", f"{name}: command not found", f"'{name}'")
            yield Fault(
                f"program {name}", "removed, on one host", partial(_remove_program, path), cues, is_removal=True
            )


def _remove_program(path: str, site: Site) -> None:
    (site.hosts[0].root / path.lstrip("/")).unlink()


def list_worker_faults(site: Site) -> Iterator[Fault]:
    """Remove and empty each file in the worker's state directory and client certificate; lose its store."""
    store_dir = site.product.store_dir
    yield Fault("worker's store", "deleted", partial(_change_worker_file, store_dir, shutil.rmtree), (str(store_dir),))
    directories = {site.product.state_dir, site.client_pki_dir}
    for path in sorted(path for directory in directories for path in directory.rglob("*") if path.is_file()):
        part, cues = f"worker's {path.relative_to(site.product.directory)}", (path.name, str(path.parent), "key")
        yield Fault(part, "deleted", partial(_change_worker_file, path, Path.unlink), cues, is_removal=True)
        yield Fault(part, "emptied", partial(_change_worker_file, path, partial(Path.write_bytes, data=b"")), cues)


def _change_worker_file(path: Path, change: Callable[[Path], object], _site: Site) -> None:
    change(path)


#: Lists the faults of each kind of part.
FAULT_TABLES: Mapping[str, Callable[[Site], Iterator[Fault]]] = {
    "files": list_file_faults,
    "settings": list_setting_faults,
    "unit": list_unit_faults,
    "ports": list_port_faults,
    "cluster": list_cluster_faults,
    "host": list_host_faults,
    "programs": list_program_faults,
    "worker": list_worker_faults,
}
