"""A host below a directory of this machine, whose data belongs to a hostile user."""

import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from tasks.base.config.cluster import Host
from tasks.machines.plans.model import HostAction, NoLock, Outcome, RunContext, make_plan
from tasks.machines.ssh.shell import Shell
from tests.support.config import etcd_specs

USER, SECRET = "daemon", b"only root may read this"
OLD = "20200101000000"
#: What ``sh`` is: on Debian and Ubuntu; on RHEL, SUSE and Amazon Linux.
SHELLS = ("dash", "bash")

#: Exchanges two names as fast as it can (renameat2(2), RENAME_EXCHANGE), until its standard input is closed.
_SWAP_NAMES = """
import ctypes, os, sys, threading
threading.Thread(target=lambda: (sys.stdin.read(), os._exit(0))).start()
renameat2, first, second = ctypes.CDLL(None).renameat2, *map(os.fsencode, sys.argv[1:])
print(renameat2(-100, first, -100, second, 2), flush=True)
while True:
    renameat2(-100, first, -100, second, 2)
"""


def write_file(path: Path, content: str | bytes = "", mode: int = 0o644) -> None:
    """Write a file, and create its directory."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    path.chmod(mode)


def give_to_user(path: Path) -> None:
    """Give a file or a tree to the hostile user."""
    subprocess.run(["chown", "-hR", f"{USER}:", path], check=True)


@dataclass
class HostileHost:
    """A host below a directory, with root's programs and secrets, and data that belongs to the hostile user."""

    root: Path
    host: Host

    @property
    def data(self) -> Path:
        return Path(self.host.paths.data_dir)

    @property
    def secrets(self) -> Path:
        return self.root / "secrets"

    def reset(self) -> None:
        """Re-create the data, and root's directory, which contains every name that a script might access."""
        for directory in (self.data.parent, self.secrets, Path(self.host.paths.record_dir)):
            shutil.rmtree(directory, ignore_errors=True)
        for name in ("member/wal/0.wal", "member/snap/db", "prepared.json", "start-empty"):
            write_file(self.data / OLD / name, name)
        give_to_user(self.data.parent)
        for name in ("file", "db", "snap/db", "wal/0.wal", "data/file", "member/wal/0.wal", "member/snap/db"):
            write_file(self.secrets / name, SECRET, 0o600)
            write_file(self.secrets / OLD / name, SECRET, 0o600)
        write_file(self.secrets / "prepared.json", SECRET, 0o600)
        write_file(Path(self.host.paths.state_file), f"TIMELINE={OLD}\nHELD=\nETCD_DATA_DIR={self.data / OLD}\n")

    def plant_link(self, name: str, target: Path) -> None:
        """Replace a name in the data directory with a symbolic link that the hostile user owns."""
        link = self.data / name
        link.parent.mkdir(parents=True, exist_ok=True)
        subprocess.run(["rm", "-rf", link], check=True)
        link.symlink_to(target)
        give_to_user(self.data.parent)

    @contextmanager
    def race_with_link(self, name: str, target: Path) -> Iterator[None]:
        """During the block, the hostile user keeps swapping a name in the data directory with a link."""
        entry = self.data / name
        link = entry.with_name(".link")
        link.symlink_to(target)
        give_to_user(link)
        words = ["/usr/bin/python3", "-I", "-c", _SWAP_NAMES, str(entry), str(link)]
        with subprocess.Popen(words, user=USER, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as attacker:
            assert attacker.stdout
            assert attacker.stdout.readline() == b"0\n"
            yield

    def describe_secrets(self) -> list[tuple[Path, int, int, int, int]]:
        statuses = {path: path.lstat() for path in (self.secrets, *self.secrets.rglob("*"))}
        return sorted((path, s.st_uid, s.st_mode, s.st_size, s.st_mtime_ns) for path, s in statuses.items())

    def apply(self, action: HostAction, host: Host | None = None) -> None:
        host = host or self.host
        cluster = etcd_specs.make_cluster(host)
        cluster = replace(cluster, etcd=cluster.etcd.model_copy(update={"user": USER}))
        plan = make_plan("test", cluster.name, [])
        action.apply(Shell(host), host, RunContext(cluster, NoLock(plan), Outcome(plan)))

    @property
    def with_existing_setup(self) -> Host:
        return replace(self.host, existing="etcd-flows-test-none.service")

    @property
    def without_systemd(self) -> Host:
        return replace(self.host, service="supervisor")


@contextmanager
def create_hostile_host(shell: str = SHELLS[0]) -> Iterator[HostileHost]:
    """Create a hostile host on which ``sh`` is this shell, and remove it when the block ends."""
    # The user can't enter tmp_path.
    with tempfile.TemporaryDirectory(dir="/tmp") as directory, pytest.MonkeyPatch.context() as monkeypatch:
        root = Path(directory)
        root.chmod(0o755)
        (root / "shell").mkdir()
        (root / "shell/sh").symlink_to(f"/bin/{shell}")
        monkeypatch.setenv("PATH", str(root / "shell"), prepend=":")
        paths = replace(etcd_specs.make_paths(directory), data_dir=f"{directory}/etcd/default")
        ssh = etcd_specs.LOCAL.model_copy(update={"sudo": "none"})
        machine = HostileHost(root, etcd_specs.make_host(paths=paths, ssh=ssh))
        Path(paths.install_dir).mkdir(parents=True)
        machine.reset()
        yield machine
