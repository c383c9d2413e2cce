"""A lab host that runs etcd-flows as a service, installed as docs/operations.md says.

Hosts can't reach a package index, so the tests' own packages and their Python are mounted read-only. Our own package is
installed by `pip` from the wheel.
"""

from __future__ import annotations

import re
import sys
import sysconfig
from dataclasses import dataclass
from pathlib import Path

import yaml

from tests.lab.hosts import LabHost
from tests.lab.system import run
from tests.support.ci.wheel import ROOT

OPERATIONS = (ROOT / "docs/operations.md").read_text()
PACKAGES = ("python3-venv",)
HOME = "/var/lib/etcd-flows-operator"
_LENT = "/srv/packages"
_OTHERS = "/srv/other-packages"
_PYTHON = "/srv/python"
_BASE = Path(sys.base_prefix)
_MIRROR = "/srv/etcd"


def documented_commands(mark: str) -> list[str]:
    """Return root's commands in the block after ``<!-- on a host: MARK -->``, except ``pip install``."""
    block = re.search(rf"<!-- on a host: {mark} -->\n```console\n(.*?)```", OPERATIONS, re.DOTALL)
    assert block, f"docs/operations.md has no block {mark!r}"
    lines = [re.sub(r"\s+#\s.*", "", line[2:]) for line in block[1].splitlines() if line.startswith("# ")]
    return [line for line in lines if "pip install" not in line]


@dataclass(frozen=True)
class OperatorHost:
    """A lab host on which etcd-flows is installed."""

    host: LabHost

    def install(self, wheel: Path, mirror: Path, packages: Path | None = None) -> None:
        """Install the wheel into a virtual environment, and mount the release mirror.

        Args:
            packages: A directory of packages that take precedence over the tests' own.
        """
        self.host.share_directory(Path(sysconfig.get_path("purelib")), _LENT)
        self.host.share_directory(mirror, _MIRROR)
        if packages:
            self.host.share_directory(packages, _OTHERS)
        if Path("/usr") != _BASE:
            self.host.share_directory(_BASE, _PYTHON)
            # In case Python links a shared libpython.
            self.host.write("/etc/ld.so.conf.d/lent.conf", f"{_PYTHON}/lib\n")
            self.host.exec("ldconfig")
        self.check_out(wheel, "etcd-flows", *([_OTHERS] if packages else []))

    def check_out(self, wheel: Path, name: str, *first: str) -> None:
        """Create a checkout in /root and its virtual environment in /opt, both with this name."""
        prefix = "/usr" if Path("/usr") == _BASE else _PYTHON  # the hosts run the same Debian release as this machine
        self.host.exec(f"{prefix}/bin/python3 -m venv /opt/{name}", timeout=300)
        python = f"python{sys.version_info.major}.{sys.version_info.minor}"
        self.host.write(f"/opt/{name}/lib/{python}/site-packages/lent.pth", "\n".join((*first, _LENT)))
        program = Path(sys.executable).with_name("prefect").read_text().partition("\n")[2]
        self.host.write(f"/opt/{name}/bin/prefect", f"#!/opt/{name}/bin/python\n{program}", 0o755)
        checkout = self.host.root / "root" / name
        checkout.mkdir()
        run("cp", "-r", ROOT / "docs", wheel, checkout)
        # The lent packages include the tests' editable installation, which may have the wheel's version.
        install = f"/opt/{name}/bin/pip install --no-index --no-deps --ignore-installed *.whl"
        self.host.exec(f"cd /root/{name} && {install}", timeout=300)

    def run_documented_commands(
        self, mark: str, *members: LabHost, checkout: str = "etcd-flows", stdin: str = ""
    ) -> None:
        """Run the documented commands with the addresses of ``members``; ``stdin`` is their standard input."""
        for line in documented_commands(mark):
            command = line.replace("10.0.0.11 10.0.0.12 10.0.0.13", " ".join(member.address for member in members))
            self.host.exec(f"cd /root/{checkout} && {command}", stdin=stdin, timeout=400)

    def run_cli(self, *words: str, code: int = 0) -> str:
        """Run ``etcd-flows`` through the wrapper, as an administrator does."""
        result = self.host.exec_result(f"etcd-flows {' '.join(words)}", timeout=300)
        assert result.returncode == code, result.stdout + result.stderr
        return result.stdout

    def mount_shared_store(self, directory: Path) -> None:
        """Mount a directory as the store that several operators share."""
        self.host.share_directory(directory, "/srv/backups", writable=True)

    def write_cluster_file(self, member: LabHost, schedule: str) -> None:
        """Write a cluster file for one member, reached with the operator's key, with a writable store."""
        self.host.write(
            "/etc/etcd-flows/clusters/prod-a.yaml",
            yaml.safe_dump(
                {
                    "name": "prod-a",
                    "hosts": [{"name": member.name, "address": member.address}],
                    "ssh": {"user": "root"},
                    "etcd": {"release": {"source": _MIRROR}},
                    "pki": {"shared": True},
                    "snapshots": {"schedule": schedule, "stores": [{"name": "local", "directory": "/srv/backups"}]},
                }
            ),
        )
        member.exec("cat >>/root/.ssh/authorized_keys", stdin=self.host.read(f"{HOME}/.ssh/id_ed25519.pub"))
        self.host.write(f"{HOME}/.ssh/known_hosts", member.known_hosts_lines())
        self.host.exec("install -d -m 700 -o etcd-flows -g etcd-flows /srv/backups")

    def snapshot_ids(self) -> list[str]:
        """Return the ids of the stored snapshots, newest first; read from the store's files to save CPU time."""
        names = self.host.exec("find /srv/backups -path '*/manifests/*.json' -printf '%f\\n'").split()
        return sorted((name.removesuffix(".json") for name in names), reverse=True)

    def exposure(self, unit: str) -> float:
        """Return the rating of `systemd-analyze security` for a unit, from 0 (confined) to 10."""
        output = self.host.exec(f"systemd-analyze security --no-pager {unit}")
        match = re.search(r"Overall exposure level for \S+: ([\d.]+)", output)
        assert match, output
        return float(match[1])
