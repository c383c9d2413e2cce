"""Building the same cluster with a plain Ansible playbook; Ansible is installed next to the cached releases."""

import json
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from tests.lab import releases
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.lab.system import hold_file_lock

PLAYBOOK = Path(__file__).parent / "playbook/etcd.yml"


def ensure_ansible() -> Path:
    """Return the directory of Ansible's programs; install them with pip if they are missing."""
    home = releases.cache_dir() / "ansible"
    with hold_file_lock(releases.cache_dir() / "ansible.lock"):
        if not (home / "bin/ansible-playbook").exists():
            subprocess.run([sys.executable, "-m", "venv", "--clear", home], check=True)
            subprocess.run([home / "bin/pip", "install", "-q", "ansible-core"], check=True)
    return home / "bin"


@dataclass(frozen=True)
class Ansible:
    """An operator who uses Ansible with its defaults, except that host keys are not checked.

    Args:
        home: An empty directory.
        tarball: The release.
    """

    lab: Lab
    programs: Path
    home: Path
    tarball: Path

    def write_inventory(self, hosts: list[LabHost]) -> None:
        """Write the inventory."""
        entries = {host.name: {"ansible_host": host.address} for host in hosts}
        login = {"ansible_user": "root", "ansible_ssh_private_key_file": str(self.lab.client_key)}
        login["ansible_ssh_common_args"] = "-o UserKnownHostsFile=/dev/null"  # ssh ignores $HOME
        inventory = {"etcd": {"hosts": entries, "vars": login}}
        (self.home / "inventory.json").write_text(json.dumps(inventory))

    def play(self) -> str:
        """Run the playbook, and return its stdout."""
        environ = {
            "HOME": str(self.home),
            "PATH": f"{self.programs}:{os.environ['PATH']}",
            "LANG": "C.UTF-8",
            "ANSIBLE_HOST_KEY_CHECKING": "false",
        }
        argv = ["ansible-playbook", "-i", "inventory.json", str(PLAYBOOK)]
        argv += ["-e", json.dumps({"release": str(self.tarball), "pki": str(self.home / "pki")})]
        result = subprocess.run(
            argv, cwd=self.home, env=environ, capture_output=True, text=True, timeout=600, check=False
        )
        assert result.returncode == 0, result.stdout[-3000:] + result.stderr[-1000:]
        return result.stdout
