"""A cluster and its service from release 0.2.0, set up as that release's manual says, and upgraded by the changelog.

The tests share the hosts, and run in order.
"""

import json
from dataclasses import dataclass
from pathlib import Path

import pytest
import yaml

from tasks.base.config.release import RELEASES_VARIABLE
from tests.lab.base import Image
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.lab.system import wait_until
from tests.support.ci.first_release import extract_release
from tests.support.ci.wheel import build_wheel
from tests.support.cli.cluster_cli import assert_healthy, lose_data, main_pid
from tests.support.prefect.operator_host import HOME, PACKAGES, OperatorHost, documented_commands
from tests.support.snapshots.encryption import IDENTITY, RECIPIENT
from tests.support.timelines.splits import count_keys, write_keys

# Extended: test_first_release.py has the hosts and stores of an earlier release.
pytestmark = pytest.mark.extended

UNIT = "etcd-flows-serve"
CLUSTERS = "/etc/etcd-flows/clusters"
FILE = f"{CLUSTERS}/prod-a.yaml"
STATE = ".local/state/etcd-flows"
#: The new checkout, and its virtual environment.
NEW = "etcd-flows-new"


@dataclass
class Site:
    """The machine with the service, the members, and what they had before the upgrade."""

    machine: OperatorHost
    members: list[LabHost]
    processes: list[tuple[str, str]]
    old_backup: str

    def list_runs(self, state: str, **conditions: object) -> set[str]:
        auth = f"$(cat {HOME}/.local/state/etcd-flows.server/auth)"
        request = f"curl -sf -u {auth} --json @- http://127.0.0.1:4200/api/flow_runs/filter"
        query = json.dumps({"flow_runs": {"state": {"type": {"any_": [state]}}}, **conditions})
        return {run["id"] for run in json.loads(self.machine.host.exec(request, stdin=query))}

    def list_recorders(self) -> set[str]:
        return self.list_runs("RUNNING", flows={"name": {"any_": ["continuous-backup"]}})

    def wait_for_scheduled_backup(self) -> None:
        before = self.machine.snapshot_ids()
        wait_until("a backup by schedule", lambda: self.machine.snapshot_ids()[0] not in before, 300, max_interval=2)


def build_cluster(machine: OperatorHost, members: list[LabHost]) -> None:
    """Follow the README and encryption.md."""
    logins = " ".join(f"root@{member.address}" for member in members)
    machine.run(f"mkdir /srv/backups; yes | etcd-flows init prod-a {logins} --backups /srv/backups")
    content = yaml.safe_load(machine.host.read("/root/prod-a.yaml"))
    encryption = {"recipients": [RECIPIENT], "identity": "file:age.key"}
    content["snapshots"] |= {"schedule": "* * * * *", "encryption": encryption, "continuous": {"interval": "10s"}}
    content.get("ssh", {}).pop("key", None)
    machine.host.write("/root/prod-a.yaml", yaml.safe_dump(content))
    machine.host.write("/root/age.key", IDENTITY, 0o600)
    machine.run("etcd-flows bootstrap-cluster prod-a")


def install_service_by_hand(machine: OperatorHost, members: list[LabHost], source: Path) -> None:
    """Follow operations.md. The cluster file is private, and the unit gets a setting of the operator's."""
    host = machine.host
    machine.run("cd etcd-flows\n" + "\n".join(documented_commands("serve", source)))
    machine.run(
        f"""
        echo {RELEASES_VARIABLE}=${RELEASES_VARIABLE} >>/etc/etcd-flows/secrets.env
        install -m 600 -o etcd-flows prod-a.yaml age.key {CLUSTERS}
        mkdir -p {HOME}/{STATE}; cp -r {STATE}/prod-a {HOME}/{STATE}
        chown -R etcd-flows: {HOME}/.local /srv/backups
        sed -i 's/^UMask=/Nice=1\\n&/' /etc/systemd/system/{UNIT}.service
        """
    )
    for member in members:
        member.exec("cat >>/root/.ssh/authorized_keys", stdin=host.read(f"{HOME}/.ssh/id_ed25519.pub"))
        host.exec(f"cat >>{HOME}/.ssh/known_hosts", stdin=member.known_hosts_lines())
    machine.run_cli("doctor")
    machine.run(f"systemctl daemon-reload && systemctl enable --now {UNIT}")


@pytest.fixture(scope="module")
def site(lab: Lab, etcd_release_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> Site:
    source = extract_release("0.2.0", tmp_path_factory.mktemp("source"))
    *members, host = lab.boot_fresh_hosts(4, (*3 * [Image()], Image(extra_packages=PACKAGES)))
    machine = OperatorHost(host)
    machine.install(build_wheel(tmp_path_factory.mktemp("old"), source), etcd_release_dir, source=source)
    machine.check_out(build_wheel(tmp_path_factory.mktemp("new")), NEW)
    for member in members:
        machine.allow_login(member)
    build_cluster(machine, members)
    write_keys(members[0], "old", 3)
    install_service_by_hand(machine, members, source)
    wait_until("a backup by schedule", lambda: bool(machine.snapshot_ids()), 300, max_interval=2)
    old_backup = machine.snapshot_ids()[0]
    machine.run_cli("snapshots", "pin", "prod-a", old_backup, "--reason", "upgrade")
    write_keys(members[0], "later", 2)
    return Site(machine, members, [main_pid(member) for member in members], old_backup)


def test_the_service_is_taken_over_with_its_settings_and_its_history(site: Site) -> None:
    machine, host = site.machine, site.machine.host
    wait_until("a run has ended", lambda: bool(site.list_runs("COMPLETED")), 120, max_interval=2)
    old_runs, old_recorders = site.list_runs("COMPLETED"), site.list_recorders()
    machine.run(f"etcd-flows validate {FILE}", checkout=NEW)
    host.exec(f"sed -i 's/^    identity: .*/&\\n    copied_keys: [{RECIPIENT}]/' {FILE}")

    refusal = machine.run("etcd-flows service install", checkout=NEW, code=3)
    machine.run(refusal.partition("run this again: ")[2].partition("\n")[0].replace("sudo ", ""))
    host.exec(f"sed 's/^snapshots:/&\\n  retention: {{max_age: 6m}}/' {FILE} >{CLUSTERS}/prod-b.yaml")
    assert "the backups of prod-b fail" in machine.run("etcd-flows service install --plan", checkout=NEW)
    host.exec(f"rm {CLUSTERS}/prod-b.yaml")
    machine.run_documented_commands("upgrade", checkout=NEW)

    assert host.exec(f"stat -c '%U:%G %a' {FILE}").strip() == "root:etcd-flows 640"
    assert "/opt/etcd-flows-service/" in host.exec(f"ps -o args= -p $(systemctl show {UNIT} -p MainPID --value)")
    assert host.read(f"/etc/systemd/system/{UNIT}.service.d/00-previous-unit.conf").split() == ["[Service]", "Nice=1"]
    assert old_runs < site.list_runs("COMPLETED")
    wait_until("a recorder of the new release runs", lambda: bool(site.list_recorders() - old_recorders), 60, 1)
    host.exec("mv /opt/etcd-flows /opt/unused")
    assert "nothing was changed" in machine.run_cli("service", "install")


def test_the_schedules_go_on_and_no_member_restarts(site: Site) -> None:
    site.machine.run_cli("bootstrap-cluster", "prod-a")
    assert json.loads(site.machine.run_cli("bootstrap-cluster", "prod-a", "--plan", "--json"))["plan"]["empty"]
    site.wait_for_scheduled_backup()
    site.machine.check_members()
    assert [main_pid(member) for member in site.members] == site.processes


def test_an_old_backup_is_restored_after_all_data_was_lost(site: Site) -> None:
    site.machine.host.exec(f"systemctl stop {UNIT}", timeout=150)
    for member in site.members:
        lose_data(member)
    site.machine.run_cli("disaster-restore", "prod-a", "--snapshot", site.old_backup, "--confirm", "prod-a")
    assert [count_keys(site.members[0], prefix) for prefix in ("old", "later")] == [3, 0]
    assert_healthy(site.members)


def test_the_previous_service_runs_again_after_a_rollback(site: Site) -> None:
    machine, database = site.machine, f"{HOME}/.local/state/etcd-flows.server/prefect/prefect"
    machine.host.exec(f"rm {database}.db*; mv {database}-manual.db {database}.db; mv /opt/unused /opt/etcd-flows")
    machine.run_documented_commands("uninstall", checkout=NEW)
    machine.run(
        f"""
        sed -i /copied_keys/d {FILE}
        rm /etc/systemd/system/{UNIT}.service.d/00-previous-unit.conf
        install -m 755 etcd-flows/docs/units/etcd-flows /usr/local/bin/
        install -m 644 etcd-flows/docs/units/{UNIT}.service /etc/systemd/system/
        systemctl daemon-reload && systemctl enable --now {UNIT}
        """
    )
    site.wait_for_scheduled_backup()
