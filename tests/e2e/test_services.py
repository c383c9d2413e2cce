"""The service of docs/operations.md on real hosts, from a new user's first command to its removal.

The tests share the hosts, and run in order.
"""

import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from deployments.cli.commands.serve import SERVE_READY_MESSAGE
from tests.lab.base import Image
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.lab.system import wait_until
from tests.support.ci.wheel import build_wheel
from tests.support.monitoring.sinks import WebhookSink, webhook_sink
from tests.support.prefect.operator_host import HOME, PACKAGES, OperatorHost
from tests.support.skips import needs_real_power_cuts

# Extended: tests/component/test_serve.py serves, and test_cluster.py cuts the power.
pytestmark = [pytest.mark.extended, *needs_real_power_cuts()]

UNIT = "etcd-flows-serve"
FILE = "/etc/etcd-flows/clusters/prod-a.yaml"
STORE = f"{HOME}/backups"


@dataclass
class Site:
    """A user's machine, a host for a member, and a receiver of messages."""

    machine: OperatorHost
    member: LabHost
    sink: WebhookSink

    def journal(self) -> str:
        return self.machine.host.exec(f"journalctl -b -u {UNIT} --no-pager")


@pytest.fixture(scope="module")
def site(lab: Lab, etcd_release_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    member, host = lab.boot_fresh_hosts(2, (Image(), Image(extra_packages=PACKAGES)), real_power_cuts=True)
    for machine in (member, host):
        machine.add_user("ubuntu")
    host.exec("chmod 700 /home/ubuntu")
    operator = OperatorHost(host, "ubuntu")
    operator.install(build_wheel(tmp_path_factory.mktemp("wheel")), etcd_release_dir)
    operator.allow_login(member, "ubuntu")
    host.sync_disks()
    with webhook_sink("198.18.0.1") as sink:
        yield Site(operator, member, sink)


def test_a_new_user_gets_encrypted_backups_and_a_test_message_also_after_a_kill(site: Site) -> None:
    machine, host = site.machine, site.machine.host
    machine.run(f"yes | etcd-flows init prod-a ubuntu@{site.member.address} --backups /home/ubuntu/backups")
    machine.run("etcd-flows bootstrap-cluster prod-a && etcd-flows snapshot-backup prod-a")
    machine.run(
        "echo 'receivers: [{name: oncall, webhook: {secret_url: env:HOOK}}]' >>prod-a.yaml; cp prod-a.yaml first"
    )
    machine.run("chmod 600 prod-a.yaml")
    assert "needs HOOK" in machine.run("etcd-flows service install prod-a", code=2)
    install = f"HOOK={site.sink.url.rstrip('/')}/hook etcd-flows service install prod-a"
    assert "nothing was changed" in machine.run(f"{install} --plan")
    assert host.exec("find /etc /opt /usr/local /var/lib -name 'etcd-flows*' -prune") == ""

    # The process is killed when the service has the cluster file, and the user still has the originals.
    machine.run(
        f"{install} >log 2>&1 & until [ -e {FILE} ] || ! [ -d /proc/$! ]; do sleep 0.005; done;"
        " sudo kill -9 $(pgrep -P $(pgrep -P $!)); wait"
    )
    output = machine.run(install)
    assert "http://127.0.0.1:4200" in output
    assert "prod-a has broken promises: can be restored" in output, "the age key has no copy"
    assert site.sink.pages or site.sink.received
    assert len(host.exec(f"ls {STORE}/prod-a/data/*/*.age").split()) == 2, "the user's backup, and the service's"
    assert machine.run("cmp first prod-a.yaml; find backups .local -type f") == ""
    assert machine.run("etcd-flows service install prod-a").count("nothing was changed") == 1


def test_the_service_is_confined_and_has_nothing_that_a_user_can_write(site: Site) -> None:
    machine, host = site.machine, site.machine.host
    assert machine.exposure(UNIT) < 2.0
    assert host.exec(f"ps -o user= -p $(systemctl show {UNIT} -p MainPID --value)").strip() == "etcd-flows"
    assert host.exec(f"find -L /opt/etcd-flows-service {FILE} ! -user root -o -perm /022") == ""
    password = host.read(f"{HOME}/.local/state/etcd-flows.server/auth").strip().partition(":")[2]
    journal = host.exec("journalctl -b --no-pager")
    assert password not in journal, "whoever may read the journal is not meant to have it"
    assert f"HOOK={site.sink.url}" not in journal, "sudo logs the variables that it passes on"
    assert host.exec(f"stat -c '%U:%G %a' {FILE}").strip() == "root:etcd-flows 640", "the user's file was private"
    assert host.read(f"{HOME}/.ssh/id_ed25519") != machine.run("cat .ssh/id_ed25519")


@pytest.mark.parametrize("home_mode", ["755", "700"])
def test_doctor_rejects_backups_in_a_home_and_advises_no_chown(site: Site, home_mode: str) -> None:
    machine, host = site.machine, site.machine.host
    content, hidden = host.read(FILE), "/home/ubuntu/shared"
    machine.run(f"mkdir -p -m 777 {hidden}; chmod {home_mode} .")
    host.exec(f"sed -i 's|directory: .*backups|directory: {hidden}|' {FILE}")
    try:
        output = " ".join(machine.run("etcd-flows doctor prod-a", code=1).split())
    finally:
        host.exec(f"cat >{FILE}", stdin=content)
    assert f"scheduled runs can't see {hidden}" in output
    assert "service install prod-a" in output
    assert "chown" not in output


def test_the_users_commands_have_the_services_state_and_the_users_files(site: Site) -> None:
    machine = site.machine
    machine.run("mkdir work; cd work; etcd-flows snapshots fetch prod-a latest snapshot.db")
    machine.run("cd work; etcd-flows client-certificate ../prod-a.yaml billing")
    machine.run("cd work; etcd-flows snapshots import prod-a snapshot.db")
    assert {"snapshot.db", "billing.key"} <= {*machine.run("ls work").split()}
    assert machine.run("find work ! -user ubuntu; find .local -type f") == ""
    assert machine.host.exec(f"find {HOME} /var/tmp -name 'snapshot.db' -o -name 'billing*'") == ""
    assert len(machine.snapshot_ids(STORE)) == 3

    machine.run("""sed -i 's|"H H/6 |"* * |' prod-a.yaml; sync prod-a.yaml .""")  # a power cut follows
    assert "service install prod-a.yaml" in machine.run("etcd-flows check-cluster prod-a", code=3)
    machine.run_documented_commands("install")
    assert '"* * * * *"' in machine.host.read(FILE)
    assert machine.host.exec(f"stat -c %a {FILE} {FILE}.previous").split() == ["640", "640"]


def test_backups_are_scheduled_after_a_power_cut(site: Site) -> None:
    machine = site.machine
    machine.host.power_cycle()
    before = machine.snapshot_ids(STORE)
    listing = json.loads(machine.run_cli("snapshots", "list", "prod-a", "--json"))["snapshots"]
    assert {snapshot["id"] for snapshot in listing} == {*before}
    wait_until("it serves again", lambda: SERVE_READY_MESSAGE in site.journal(), 300, max_interval=1)
    wait_until("a backup by schedule", lambda: machine.snapshot_ids(STORE)[0] not in before, 240, max_interval=2)


def test_uninstalling_returns_the_cluster_to_its_user(site: Site) -> None:
    machine, host = site.machine, site.machine.host
    host.exec("mkdir -p /opt/etcd-flows/prometheus-3")
    before = machine.snapshot_ids(STORE)
    machine.run_documented_commands("uninstall")
    assert host.exec("pgrep -u etcd-flows", check=False) == ""
    assert host.exec("find /etc/systemd /opt /usr/local -name 'etcd-flows*'").split() == ["/opt/etcd-flows"]
    assert "etcd-flows@" not in site.member.read("/home/ubuntu/.ssh/authorized_keys")
    assert machine.run("cat prod-a.yaml") == machine.run("cat first").replace('"H H/6 ', '"* * ')
    assert machine.run("stat -c '%U %a' prod-a.yaml").strip() == "ubuntu 600"
    assert before[0] in machine.snapshot_ids("/home/ubuntu/backups")
    machine.run("etcd-flows restore-drill prod-a && etcd-flows client-certificate prod-a shop")
