"""The life of a service after its first day, by the manual, for a user with sudo: no command is refused, nobody called.

The tests share the hosts, and run in order. The cluster file is in a checkout, and the backups are in S3.
"""

import json
import re
import shlex
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.lab.base import Image
from tests.lab.conda import CondaUnavailable
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.lab.system import run_outside_lab
from tests.support.ci.wheel import build_wheel
from tests.support.monitoring.sinks import WebhookSink, webhook_sink
from tests.support.prefect.operator_host import HOME, PACKAGES, OperatorHost
from tests.support.skips import NOT_RUN
from tests.support.stores.s3_servers import OWNER, install_s3_servers, run_rclone

# Extended: it takes about eight minutes. tests/unit/test_service.py has the decisions.
pytestmark = [pytest.mark.extended, pytest.mark.timeout(900)]

#: This machine, for lab hosts.
GATEWAY = "198.18.0.1"
UNIT = "etcd-flows-serve"
FILE = "/etc/etcd-flows/clusters/prod-a.yaml"
INSTALL = "etcd-flows service install prod-a"
BOOTSTRAP = "etcd-flows bootstrap-cluster prod-a --confirm prod-a"
AUTHORIZED_KEYS = "/home/ubuntu/.ssh/authorized_keys"
#: Runs its arguments on a terminal, and types the cluster's name when it is asked for.
ON_A_TERMINAL = """
import os, pty, sys
output = b""
def read(terminal):
    global output
    output += (data := os.read(terminal, 4096))
    if output.endswith(b"prod-a: ") and b"To go on" in output[-80:]:
        os.write(terminal, b"prod-a\\n")
    return data
os.dup2(os.pipe()[0], 0)
sys.exit(os.waitstatus_to_exitcode(pty.spawn(sys.argv[1:], read)))
"""


@dataclass
class Site:
    """Five hosts for members, the operator's machine and its successor, a bucket, and a receiver of messages."""

    members: list[LabHost]
    machine: OperatorHost
    successor: OperatorHost
    endpoint: str
    sink: WebhookSink
    exported: dict[str, str] = field(default_factory=dict)
    kept_files: dict[str, str] = field(default_factory=dict)

    def run(self, script: str, *, code: int = 0, machine: OperatorHost | None = None) -> str:
        """Run a script in the checkout, with the exported secrets; returns its output on one line."""
        exports = "".join(f"export {name}={shlex.quote(value)}\n" for name, value in self.exported.items())
        started = time.monotonic()
        output = (machine or self.machine).run(
            f'mkdir -p repo; cd repo; eval "$(cat)"\n{script}', code=code, stdin=exports
        )
        print(f"$ {script}\n{output}({time.monotonic() - started:.1f} s)")
        return " ".join(output.split())

    def edit_file(self, **sections: object) -> None:
        content = self.read_file() | sections
        self.machine.run("cat >repo/prod-a.yaml", stdin=yaml.safe_dump(content, sort_keys=False))

    def read_file(self) -> Any:
        return yaml.safe_load(self.machine.run("cat repo/prod-a.yaml"))

    def accepts_password(self, password: str) -> bool:
        return self.members[0].exec_result(f"etcdctl --user patroni:{password} get /service/x").returncode == 0

    def list_subjects(self) -> list[str]:
        return [message["subject"] for messages in list(self.sink.pages.values()) for message in messages]

    def list_runs(self, flow: str, state: str) -> list[dict[str, Any]]:
        auth = f"$(cat {HOME}/.local/state/etcd-flows.server/auth)"
        query = {"flows": {"name": {"any_": [flow]}}, "flow_runs": {"state": {"type": {"any_": [state]}}}}
        request = f"curl -sf -u {auth} --json @- http://127.0.0.1:4200/api/flow_runs/filter"
        return list(json.loads(self.machine.host.exec(request, stdin=json.dumps(query))))

    def read_service_pid(self) -> str:
        return self.machine.host.exec(f"systemctl show {UNIT} -p MainPID --value")


@pytest.fixture(scope="module")
def site(lab: Lab, etcd_release_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    try:
        programs = run_outside_lab(install_s3_servers)
    except CondaUnavailable as error:
        pytest.skip(f"{NOT_RUN}{error}")
    hosts = lab.boot_fresh_hosts(7, (*5 * [Image()], *2 * [Image(extra_packages=PACKAGES)]))
    for host in hosts:
        host.add_user("ubuntu")
    members, machines = hosts[:5], [OperatorHost(host, "ubuntu") for host in hosts[5:]]
    members[4].set_sshd_option("PubkeyAcceptedAlgorithms ecdsa-sha2-nistp256,rsa-sha2-512")  # as in FIPS mode
    machines[1].host.write("/etc/sudoers.d/path", "Defaults secure_path=/sbin:/bin:/usr/sbin:/usr/bin\n", 0o440)
    wheel, home = build_wheel(tmp_path_factory.mktemp("wheel")), tmp_path_factory.mktemp("s3")
    for machine in machines:
        machine.install(wheel, etcd_release_dir)
        public_key = machine.run("ssh-keygen -q -t ecdsa -N '' -f .ssh/id_ecdsa; cat .ssh/id_ecdsa.pub")
        for member in members:
            member.exec(f"cat >>{AUTHORIZED_KEYS}", stdin=public_key)
    for machine, known in zip(machines, (members[:4], members), strict=True):
        machine.run("cat >>.ssh/known_hosts", stdin="".join(member.known_hosts_lines() for member in known))
    with run_rclone(programs, home, address="0.0.0.0") as server, webhook_sink(GATEWAY) as sink:
        (home / "data/etcd-backups").mkdir()
        yield Site(members, machines[0], machines[1], f"http://{GATEWAY}:{server.port}", sink)


def test_the_file_stays_in_its_checkout_and_temporary_credentials_are_not_taken(site: Site) -> None:
    site.exported |= {"AWS_ACCESS_KEY_ID": OWNER.access_key, "AWS_SECRET_ACCESS_KEY": OWNER.secret_key}
    site.exported["HOOK"] = f"{site.sink.url}/hook"
    logins = " ".join(f"ubuntu@{member.address}" for member in site.members[:3])
    init = f"etcd-flows init prod-a {logins} --backups s3://etcd-backups --endpoint {site.endpoint} --key-copied"
    site.run(init, code=3)  # the first run only creates the key that has to be copied
    site.run(f"{init} && etcd-flows bootstrap-cluster prod-a")
    site.kept_files = {name: site.machine.run(f"cat repo/{name}") for name in ("prod-a.yaml", "prod-a-age.key")}
    site.edit_file(
        receivers=[{"name": "oncall", "webhook": {"secret_url": "env:HOOK"}}],
        snapshots=site.read_file()["snapshots"] | {"continuous": {"interval": "10s"}},
    )
    content = site.run("cat prod-a.yaml")
    assert "temporary" in site.run(f"AWS_SESSION_TOKEN=x {INSTALL} --plan", code=3)
    site.run(INSTALL)
    assert site.run("test ! -L prod-a.yaml; cat prod-a.yaml") == content
    assert site.list_subjects() == ["Test message from etcd-flows (prod-a)"]
    assert "nothing was changed" in site.run(INSTALL)


def test_patroni_is_added_and_its_password_rotated_without_a_restart(site: Site) -> None:
    service_pid = site.read_service_pid()
    site.edit_file(clients={"patroni": {"prefixes": ["/service/"], "password": "env:PATRONI_ETCD_PASSWORD"}})
    site.exported["PATRONI_ETCD_PASSWORD"] = "the-first-one"
    assert "service install prod-a.yaml" in site.run(f"{BOOTSTRAP} --plan", code=3)
    output = site.run(INSTALL)
    assert "add PATRONI_ETCD_PASSWORD" in output
    assert not re.search("back up|check prod-a|test message", output)
    site.run(f"{BOOTSTRAP} && etcd-flows client-certificate prod-a patroni --for patroni --dir keys")
    assert site.accepts_password("the-first-one")

    site.exported["PATRONI_ETCD_PASSWORD"] = "the-second-one"
    for command in (f"{BOOTSTRAP} --plan", f"sudo {BOOTSTRAP} --plan"):
        output = site.run(command, code=3)
        assert "PATRONI_ETCD_PASSWORD in your shell differs" in output
        assert INSTALL in output
    assert "PATRONI_ETCD_PASSWORD in your shell differs" in site.run("etcd-flows locks prod-a")
    site.run(f"{INSTALL} && {BOOTSTRAP}")
    assert (site.accepts_password("the-first-one"), site.accepts_password("the-second-one")) == (False, True)
    assert site.read_service_pid() == service_pid
    assert "the-second-one" not in site.machine.host.exec("journalctl -b --no-pager; ps -eww -o args")


def test_a_check_calls_nobody_for_new_hosts_and_its_remedy_gives_access_to_them(site: Site) -> None:
    hosts = site.read_file()["hosts"]
    login = {key: value for key, value in hosts[0].get("ssh", {}).items() if key != "host_key"}
    new_hosts = [{"name": member.name, "address": member.address, "ssh": login} for member in site.members[3:]]
    site.machine.run(f"sudo tee {FILE}.new >/dev/null", stdin=_with_hosts(site.machine.host.read(FILE), new_hosts))
    site.run(f"sudo mv {FILE}.new {FILE}")  # as sudoedit would

    advice = site.run("etcd-flows trigger check-cluster prod-a", code=1)
    remedy = re.search(r"trust the keys: `(.*?)`", advice)
    assert remedy, advice
    site.run(remedy[1])
    assert all("etcd-flows@" in member.read(AUTHORIZED_KEYS) for member in site.members)
    assert len(site.list_subjects()) == 1, site.sink.pages


def test_two_hosts_are_added_in_one_run(site: Site) -> None:
    assert "are full members now" in site.run("etcd-flows add-member prod-a --confirm prod-a")
    assert site.members[0].exec("etcdctl member list").count("started") == 5
    assert len(site.list_subjects()) == 1, site.sink.pages


def _with_hosts(text: str, new_hosts: list[dict[str, Any]]) -> str:
    content = yaml.safe_load(text)
    return yaml.safe_dump(content | {"hosts": [*content["hosts"], *new_hosts]}, sort_keys=False)


def test_a_version_from_git_is_applied_by_ci_and_undoes_no_edit_by_accident(site: Site) -> None:
    assert "has changes that" in site.run(INSTALL), "the checkout lacks the new hosts"
    site.edit_file(maintenance={"schedule": "H 2 * * 6"})
    assert f"-- name: {site.members[4].name}" in site.run(INSTALL, code=3)

    site.edit_file(hosts=yaml.safe_load(site.machine.host.read(FILE))["hosts"])
    ci = site.machine.host
    ci.add_user("ci", key=False)
    ci.write("/home/ci/prod-a.yaml", site.machine.run("cat repo/prod-a.yaml"))
    print(ci.exec("cd /home/ci; runuser -u ci -- etcd-flows service install prod-a.yaml --confirm prod-a 2>&1"))
    assert "H 2 * * 6" in ci.read(FILE)
    assert "nothing was changed" in site.run(INSTALL)


def test_a_restarted_service_has_a_recorder_at_once(site: Site) -> None:
    old_ids = {run["id"] for run in site.list_runs("continuous-backup", "RUNNING")}
    site.machine.host.exec(f"systemctl restart {UNIT}", timeout=300)
    assert any(
        run["id"] not in old_ids and not run["auto_scheduled"]
        for state in ("SCHEDULED", "PENDING", "RUNNING")
        for run in site.list_runs("continuous-backup", state)
    )


def test_a_removed_host_keeps_no_key(site: Site) -> None:
    assert INSTALL in site.run(f"etcd-flows remove-member prod-a {site.members[4].name} --confirm prod-a")
    site.edit_file(hosts=site.read_file()["hosts"][:4])
    site.run(f"{INSTALL} && {BOOTSTRAP}")
    assert ["etcd-flows@" in member.read(AUTHORIZED_KEYS) for member in site.members] == [True] * 4 + [False]


def test_a_lost_machine_is_replaced_with_one_command_and_its_keys_are_removed(site: Site) -> None:
    site.run("etcd-flows trigger snapshot-backup prod-a")  # as the schedule would, after the changes
    lost, successor, members = site.machine.host, site.successor, site.members[:4]
    for name, content in site.kept_files.items():
        successor.run(f"mkdir -p repo; umask 077; cat >repo/{name}", stdin=content)
    secrets = {name: site.exported.pop(name) for name in sorted(site.exported) if not name.startswith("AWS_")}
    output = site.run(f"{INSTALL} --plan", code=2, machine=successor)
    assert f"needs {', '.join(secrets)}" in output
    assert "would be removed" not in output, "the first machine is still in use"
    ca = lost.read(f"{HOME}/.local/state/etcd-flows/prod-a/ca.key")

    lost.disconnect()  # the network of a lab host that is off still refuses connections
    lost.power_cut()
    site.exported |= secrets
    output = site.run(f"python3 -c {shlex.quote(ON_A_TERMINAL)} {INSTALL}", machine=successor)
    assert re.search(r"signed by ed25519:\S+, which your file lists as ubuntu@", output)
    assert "+receivers:" in output
    assert output.count("To go on") == 1
    assert successor.host.read(f"{HOME}/.local/state/etcd-flows/prod-a/ca.key") == ca
    for member in members:
        assert {*re.findall(r"etcd-flows@(\S+)", member.read(AUTHORIZED_KEYS))} == {successor.host.name}
    key = site.run("sudo etcd-flows snapshots key prod-a", machine=successor)
    assert key in yaml.safe_load(successor.host.read(FILE))["snapshots"]["signing"]["trusted_keys"]
    assert "nothing was changed" in site.run(INSTALL, machine=successor)
    assert site.list_subjects() == 2 * ["Test message from etcd-flows (prod-a)"], site.sink.pages


def test_the_new_machine_changes_the_cluster_and_finds_it_healthy(site: Site) -> None:
    site.run(f"{BOOTSTRAP} && etcd-flows check-cluster prod-a", machine=site.successor)
    assert site.accepts_password("the-second-one")
    assert len(site.list_subjects()) == 2, site.sink.pages
