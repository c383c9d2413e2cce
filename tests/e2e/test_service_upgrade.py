"""A cluster and its service from release 0.3.0, set up as that release's README says, and upgraded by the changelog.

The tests share the hosts, and run in order.
"""

import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import yaml

from tests.lab.base import Image
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.lab.system import wait_until
from tests.support.ci.first_release import extract_release
from tests.support.ci.wheel import build_wheel
from tests.support.cli.cluster_cli import assert_healthy, lose_data, main_pid
from tests.support.monitoring.sinks import WebhookSink, webhook_sink
from tests.support.prefect.operator_host import PACKAGES, OperatorHost
from tests.support.timelines.splits import count_keys, write_keys

# Extended: test_first_release.py has the hosts and stores of an earlier release.
pytestmark = [pytest.mark.extended, pytest.mark.timeout(1200)]

#: This machine, for lab hosts.
GATEWAY = "198.18.0.1"
UNIT = "etcd-flows-serve"
#: The new checkout, and its virtual environment.
NEW = "etcd-flows-new"
PASSWORD = "set-by-the-old-release"
TEST_MESSAGE = "Test message from etcd-flows (prod-a)"


@dataclass
class Site:
    """The machine with the service, the members, a receiver of messages, and what there was before the upgrade."""

    machine: OperatorHost
    members: list[LabHost]
    sink: WebhookSink
    processes: list[tuple[str, str]] = field(default_factory=list)
    old_backup: str = ""

    def run(self, script: str, checkout: str = NEW) -> str:
        output = self.machine.run(
            f"export HOOK={self.sink.url}/hook APP_PASSWORD={PASSWORD}\n{script}", checkout=checkout
        )
        print(f"$ {script}\n{output}")
        return output

    def list_alarms(self) -> list[str]:
        messages = list(self.sink.pages.get("/hook", ()))
        return [
            f"{message['subject']}: {message['body']}" for message in messages if message["subject"] != TEST_MESSAGE
        ]

    def wait_for_scheduled_backup(self) -> None:
        before = self.machine.snapshot_ids()
        wait_until("a backup by schedule", lambda: self.machine.snapshot_ids()[0] not in before, 300, max_interval=2)


def set_up_with_old_release(site: Site) -> None:
    logins = " ".join(f"root@{member.address}" for member in site.members)
    site.run(f"mkdir /srv/backups; yes | etcd-flows init prod-a {logins} --backups /srv/backups", "etcd-flows")
    content = yaml.safe_load(site.machine.host.read("/root/prod-a.yaml").replace("# copied_keys:", "copied_keys:"))
    content["snapshots"] |= {"schedule": "*/2 * * * *", "continuous": {"interval": "10s"}}
    content["clients"] = {"app": {"prefixes": ["/app/"], "password": "env:APP_PASSWORD"}}
    content["receivers"] = [{"name": "oncall", "webhook": {"secret_url": "env:HOOK"}}]
    site.machine.host.write("/root/prod-a.yaml", yaml.safe_dump(content))
    site.run("etcd-flows bootstrap-cluster prod-a", "etcd-flows")
    write_keys(site.members[0], "old", 3)
    site.run("etcd-flows service install prod-a", "etcd-flows")
    site.old_backup = site.machine.snapshot_ids()[0]
    site.run(f"etcd-flows snapshots pin prod-a {site.old_backup} --reason upgrade", "etcd-flows")
    write_keys(site.members[0], "later", 2)
    site.processes = [main_pid(member) for member in site.members]


@pytest.fixture(scope="module")
def site(lab: Lab, etcd_release_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    source = extract_release("0.3.0", tmp_path_factory.mktemp("source"))
    *members, host = lab.boot_fresh_hosts(4, (*3 * [Image()], Image(extra_packages=PACKAGES)))
    machine = OperatorHost(host)
    machine.install(build_wheel(tmp_path_factory.mktemp("old"), source), etcd_release_dir, source=source)
    machine.check_out(build_wheel(tmp_path_factory.mktemp("new")), NEW)
    for member in members:
        machine.allow_login(member)
    with webhook_sink(GATEWAY) as sink:
        site = Site(machine, members, sink)
        set_up_with_old_release(site)
        assert site.list_alarms() == []
        yield site


def test_the_upgrade_restarts_no_member_and_calls_nobody(site: Site) -> None:
    site.run("etcd-flows service install")
    site.run("etcd-flows test-receivers prod-a")
    site.run("etcd-flows snapshot-backup prod-a")
    site.run("etcd-flows check-cluster prod-a")
    site.run("etcd-flows bootstrap-cluster prod-a")
    assert json.loads(site.machine.run_cli("bootstrap-cluster", "prod-a", "--plan", "--json"))["plan"]["empty"]
    site.wait_for_scheduled_backup()
    for flow in ("check-cluster", "verify-snapshots", "restore-drill"):
        site.run(f"etcd-flows trigger {flow} prod-a")
    assert "nothing was changed" in site.run("etcd-flows service install")
    assert [main_pid(member) for member in site.members] == site.processes
    assert site.list_alarms() == []


def test_an_old_backup_is_restored_after_all_data_was_lost(site: Site) -> None:
    site.machine.host.exec(f"systemctl stop {UNIT}", timeout=150)
    for member in site.members:
        lose_data(member)
    site.run(f"etcd-flows disaster-restore prod-a --snapshot {site.old_backup} --confirm prod-a")
    assert [count_keys(site.members[0], prefix) for prefix in ("old", "later")] == [3, 0]
    assert_healthy(site.members)
    site.members[0].exec(f"etcdctl --user app:{PASSWORD} put /app/key value")
