"""A lab host that runs etcd-flows as a service, installed as docs/operations.md says.

Hosts can't reach a package index, so the tests' own packages and their Python are mounted read-only. Our own package is
installed by `pip` from the wheel.
"""

import json
import re
import shlex
import sys
import sysconfig
from dataclasses import dataclass
from pathlib import Path

import yaml

from tasks.base.config.release import RELEASES_VARIABLE
from tests.lab.hosts import LabHost
from tests.lab.system import run
from tests.support.ci.wheel import ROOT
from tests.support.cli.checks import assert_no_error

PACKAGES = ("python3-venv",)
HOME = "/var/lib/etcd-flows-operator"
_LENT = "/srv/packages"
_OTHERS = "/srv/other-packages"
_PYTHON = "/srv/python"
_BASE = Path(sys.base_prefix)
_MIRROR = "/srv/etcd"


def documented_commands(mark: str, source: Path = ROOT) -> list[str]:
    """Return the commands in the block after ``<!-- on a host: MARK -->``, except ``pip install``.

    Args:
        source: The checkout with the manual.
    """
    manual = (source / "docs/operations.md").read_text()
    block = re.search(rf"<!-- on a host: {mark} -->\n```console\n(.*?)```", manual, re.DOTALL)
    assert block, f"docs/operations.md has no block {mark!r}"
    lines = [re.sub(r"\s+#\s.*", "", line[2:]) for line in block[1].splitlines() if line.startswith(("# ", "$ "))]
    return [line for line in lines if "pip install" not in line]


@dataclass(frozen=True)
class OperatorHost:
    """A lab host on which etcd-flows is installed."""

    host: LabHost
    user: str = "root"  # who installs it and types the commands; root's environments are in /opt, others' in their home

    @property
    def home(self) -> str:
        """The user's home directory."""
        return "/root" if self.user == "root" else f"/home/{self.user}"

    def environment(self, name: str = "etcd-flows") -> str:
        """The directory of a virtual environment."""
        return f"/opt/{name}" if self.user == "root" else f"{self.home}/venvs/{name}"

    def install(self, wheel: Path, mirror: Path, packages: Path | None = None, source: Path = ROOT) -> None:
        """Install the wheel into a virtual environment, and mount the release mirror.

        Args:
            packages: A directory of packages that take precedence over the tests' own.
            source: The checkout that the wheel was built from.
        """
        self.host.share_directory(Path(sysconfig.get_path("purelib")), _LENT)
        self.host.share_directory(mirror, _MIRROR)
        if packages:
            self.host.share_directory(packages, _OTHERS)
        if Path("/usr") != _BASE:
            self.host.share_directory(_BASE, _PYTHON)
            # Only a shared libpython: the other libraries there, such as OpenSSL, would replace those of the system.
            self.host.exec(f"find {_PYTHON}/lib -maxdepth 1 -name 'libpython*' -exec cp -t /usr/local/lib {{}} +")
            self.host.exec("ldconfig")
        self.check_out(wheel, "etcd-flows", *([_OTHERS] if packages else []), source=source)

    def check_out(self, wheel: Path, name: str, *first: str, source: Path = ROOT) -> None:
        """Create a checkout in the user's home, and its virtual environment, both with this name."""
        prefix = "/usr" if Path("/usr") == _BASE else _PYTHON  # the hosts run the same Debian release as this machine
        environment = self.environment(name)
        self.run(f"{prefix}/bin/python3 -m venv {environment}")
        python = f"python{sys.version_info.major}.{sys.version_info.minor}"
        self.host.write(f"{environment}/lib/{python}/site-packages/lent.pth", "\n".join((*first, _LENT)))
        program = Path(sys.executable).with_name("prefect").read_text().partition("\n")[2]
        self.host.write(f"{environment}/bin/prefect", f"#!{environment}/bin/python\n{program}", 0o755)
        checkout = self.host.root / self.home.lstrip("/") / name
        checkout.mkdir()
        run("cp", "-r", source / "docs", wheel, checkout)
        # The lent packages include the tests' editable installation, which may have the wheel's version.
        self.run(f"pip install --no-index --no-deps --ignore-installed {name}/*.whl", checkout=name)

    def run(self, script: str, *, code: int = 0, checkout: str = "etcd-flows", stdin: str = "") -> str:
        """Run a script as the user, in their home, with a virtual environment activated; returns all its output."""
        path = f"{self.environment(checkout)}/bin:/usr/local/bin:/usr/sbin:/usr/bin"
        script = f"exec 2>&1; set -e; cd; export PATH={path} {RELEASES_VARIABLE}={_MIRROR}\n{script}"
        result = self.host.exec_result(
            f"runuser -u {self.user} -- sh -c {shlex.quote(script)}", stdin=stdin, timeout=600
        )
        assert result.returncode == code, result.stdout + result.stderr
        return result.stdout

    def run_documented_commands(self, mark: str, *, checkout: str = "etcd-flows", stdin: str = "") -> str:
        """Run the documented commands, root's in the checkout, and return their output."""
        lines = documented_commands(mark)
        commands = (line if line.startswith("etcd-flows") else f"cd {checkout} && {line}" for line in lines)
        return "".join(self.run(command, checkout=checkout, stdin=stdin) for command in commands)

    def run_cli(self, *words: str, code: int = 0) -> str:
        """Run the service's ``etcd-flows`` as root, and return its standard output."""
        result = self.host.exec_result(f"etcd-flows {' '.join(words)}", timeout=300)
        assert result.returncode == code, result.stdout + result.stderr
        return result.stdout

    def check_members(self) -> None:
        """Run the service's ``check-cluster``, which must find no error. The backups may break their promises."""
        result = self.host.exec_result("etcd-flows check-cluster prod-a --json", timeout=300)
        assert_no_error(json.loads(result.stdout), result.returncode)

    def allow_login(self, member: LabHost, user: str = "root") -> None:
        """Give the user an SSH key with which they can log in to a host, and that host's keys."""
        self.run("mkdir -p .ssh; [ -e .ssh/id_ed25519 ] || ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519")
        member.exec(f"cat >>~{user}/.ssh/authorized_keys", stdin=self.run("cat .ssh/id_ed25519.pub"))
        self.run("cat >>.ssh/known_hosts", stdin=member.known_hosts_lines())

    def mount_shared_store(self, directory: Path) -> None:
        """Mount a directory as the store that several operators share."""
        self.host.share_directory(directory, "/srv/backups", writable=True)

    def write_cluster_file(self, member: LabHost, schedule: str) -> None:
        """Write a cluster file for one member, reached with the operator's key, with a writable store."""
        self.host.write(
            f"{self.home}/prod-a.yaml",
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
        self.allow_login(member)

    def snapshot_ids(self, store: str = "/srv/backups") -> list[str]:
        """Return the ids of the stored snapshots, newest first; read from the store's files to save CPU time."""
        names = self.host.exec(f"find {store} -path '*/manifests/*.json' -printf '%f\\n'").split()
        return sorted((name.removesuffix(".json") for name in names), reverse=True)

    def exposure(self, unit: str) -> float:
        """Return the rating of `systemd-analyze security` for a unit, from 0 (confined) to 10."""
        output = self.host.exec(f"systemd-analyze security --no-pager {unit}")
        match = re.search(r"Overall exposure level for \S+: ([\d.]+)", output)
        assert match, output
        return float(match[1])
