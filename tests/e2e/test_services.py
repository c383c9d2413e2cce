"""The service of docs/operations.md on a real host: installed, confined, back after a power cut, and uninstalled."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from deployments.cli.commands.serve import SERVE_READY_MESSAGE
from tests.lab.base import Image
from tests.lab.lab import Lab
from tests.lab.system import wait_until
from tests.support.ci.wheel import build_wheel
from tests.support.prefect.operator_host import HOME, PACKAGES, OperatorHost
from tests.support.skips import needs_real_power_cuts

# Extended: tests/component/test_serve.py serves, and test_cluster.py cuts the power.
pytestmark = [pytest.mark.extended, *needs_real_power_cuts()]

UNIT = "etcd-flows-serve"


def test_serve_backs_up_by_schedule_before_and_after_a_power_cut(
    lab: Lab, etcd_release_dir: Path, tmp_path: Path
) -> None:
    member, host = lab.boot_fresh_hosts(2, (Image(), Image(extra_packages=PACKAGES)), real_power_cuts=True)
    machine = OperatorHost(host)
    machine.install(build_wheel(tmp_path), etcd_release_dir)
    machine.run_documented_commands("serve")
    machine.write_cluster_file(member, "* * * * *")
    host.exec(f"rm {HOME}/.ssh/known_hosts")  # created by the guide's commands
    machine.run_documented_commands("start", member)
    host.sync_disks()  # systemctl enable does not
    assert machine.exposure(UNIT) < 2.0

    def journal() -> str:
        return host.exec(f"journalctl -b -u {UNIT} --no-pager")

    wait_until("the journal has it", lambda: SERVE_READY_MESSAGE in journal(), 30)
    password = host.read(f"{HOME}/.local/state/etcd-flows.server/auth").strip().partition(":")[2]
    assert password not in journal(), "whoever may read the journal is not meant to have it"
    assert host.exec(f"ps -o user= -p $(systemctl show {UNIT} -p MainPID --value)").strip() == "etcd-flows"
    wait_until("a backup by schedule", lambda: bool(machine.snapshot_ids()), 240, max_interval=2)

    host.power_cycle()
    before = machine.snapshot_ids()
    listing = json.loads(machine.run_cli("snapshots", "list", "prod-a", "--json"))["snapshots"]
    assert [snapshot["id"] for snapshot in listing] == before
    wait_until("it serves again", lambda: SERVE_READY_MESSAGE in journal(), 300, max_interval=1)
    wait_until("a backup by schedule", lambda: machine.snapshot_ids()[0] not in before, 240, max_interval=2)

    host.exec(f"systemctl stop {UNIT}", timeout=150)
    assert host.exec(f"systemctl show {UNIT} -p Result --value").strip() == "success"
    assert host.exec("pgrep -u etcd-flows", check=False) == ""

    machine.run_documented_commands("uninstall")
    machine.run_documented_commands("remove environment")
    assert "prod-a/ca.key" in host.exec("tar -tzf /root/etcd-flows-keys.tar.gz")
    assert host.exec("find /etc /opt /usr/local /var/lib -name 'etcd-flows*' -prune") == ""
    assert member.exec("systemctl is-active etcd").strip() == "active"
