"""The life of a service after its first day, for a user with sudo: first all by the manual, then the usual mistakes.

The tests share the hosts, and run in order. The cluster file is in a checkout, and the backups are in S3.
"""

import json
import re
import shlex
import shutil
import tempfile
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
from tests.support.etcd.patroni import PatroniPair, install_patroni, run_patroni_pair
from tests.support.monitoring.sinks import WebhookSink, webhook_sink
from tests.support.prefect.operator_host import HOME, PACKAGES, OperatorHost
from tests.support.skips import NOT_RUN
from tests.support.stores.s3_servers import OWNER, install_s3_servers, run_rclone

# Extended: it takes about ten minutes. tests/unit/test_service.py has the decisions.
pytestmark = [pytest.mark.extended, pytest.mark.timeout(1500)]

#: This machine, for lab hosts.
GATEWAY = "198.18.0.1"
UNIT = "etcd-flows-serve"
FILE = "/etc/etcd-flows/clusters/prod-a.yaml"
INSTALL = "etcd-flows service install prod-a"
BOOTSTRAP = "etcd-flows bootstrap-cluster prod-a --confirm prod-a"
AUTHORIZED_KEYS = "/home/ubuntu/.ssh/authorized_keys"
TEST_MESSAGE = "Test message from etcd-flows (prod-a)"
#: Runs its arguments on a terminal, and answers the questions of `init` and `service install`.
ON_A_TERMINAL = """
import os, pty, sys
output = b""
def read(terminal):
    global output
    output += (data := os.read(terminal, 4096))
    if output.endswith(b"prod-a: ") and b"To go on" in output[-80:]:
        os.write(terminal, b"prod-a\\n")
    if output.endswith(b"Is the copy there? [y/N]: "):
        os.write(terminal, b"y\\n")
    return data
os.dup2(os.pipe()[0], 0)
sys.exit(os.waitstatus_to_exitcode(pty.spawn(sys.argv[1:], read)))
"""


@dataclass
class Site:
    """Five hosts for members, the machine with the service and another one, a bucket, and a receiver of messages."""

    members: list[LabHost]
    machine: OperatorHost
    other_machine: OperatorHost
    wheel: Path
    releases: Path
    endpoint: str
    sink: WebhookSink
    exported: dict[str, str] = field(default_factory=dict)

    def set_up(self, machine: OperatorHost) -> None:
        """Give an empty machine a user with etcd-flows and a login to the members."""
        machine.host.add_user("ubuntu")
        machine.install(self.wheel, self.releases)
        public_key = machine.run("ssh-keygen -q -t ecdsa -N '' -f .ssh/id_ecdsa; cat .ssh/id_ecdsa.pub")
        for member in self.members:
            member.exec(f"cat >>{AUTHORIZED_KEYS}", stdin=public_key)
        machine.run("cat >>.ssh/known_hosts", stdin="".join(member.known_hosts_lines() for member in self.members))

    def run(self, script: str, *, code: int = 0, machine: OperatorHost | None = None) -> str:
        """Run a script in the checkout, with the exported secrets; returns its output on one line."""
        exports = "".join(f"export {name}={shlex.quote(value)}\n" for name, value in self.exported.items())
        started = time.monotonic()
        output = (machine or self.machine).run(
            f'mkdir -p repo; cd repo; eval "$(cat)"\n{script}', code=code, stdin=exports
        )
        print(f"$ {script}\n{output}({time.monotonic() - started:.1f} s)")
        return " ".join(output.split())

    def run_on_terminal(self, command: str) -> str:
        return self.run(f"python3 -c {shlex.quote(ON_A_TERMINAL)} {command}")

    def read_kept_files(self) -> dict[str, str]:
        return {name: self.machine.run(f"cat repo/{name}") for name in ("prod-a.yaml", "prod-a-age.key")}

    def describe_host(self, host: LabHost) -> dict[str, Any]:
        login = {key: value for key, value in self.read_file()["hosts"][0].get("ssh", {}).items() if key != "host_key"}
        return {"name": host.name, "address": host.address, "ssh": login}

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
    run_outside_lab(install_patroni)
    hosts = lab.boot_fresh_hosts(7, (*5 * [Image()], *2 * [Image(extra_packages=PACKAGES)]))
    members, (first, second) = hosts[:5], (OperatorHost(host, "ubuntu") for host in hosts[5:])
    for member in members:
        member.add_user("ubuntu")
    members[4].set_sshd_option("PubkeyAcceptedAlgorithms ecdsa-sha2-nistp256,rsa-sha2-512")  # as in FIPS mode
    second.host.write("/etc/sudoers.d/path", "Defaults secure_path=/sbin:/bin:/usr/sbin:/usr/bin\n", 0o440)
    wheel, home = build_wheel(tmp_path_factory.mktemp("wheel")), tmp_path_factory.mktemp("s3")
    with run_rclone(programs, home, address="0.0.0.0") as server, webhook_sink(GATEWAY) as sink:
        (home / "data/etcd-backups").mkdir()
        site = Site(members, first, second, wheel, etcd_release_dir, f"http://{GATEWAY}:{server.port}", sink)
        site.exported = {"AWS_ACCESS_KEY_ID": OWNER.access_key, "AWS_SECRET_ACCESS_KEY": OWNER.secret_key}
        for machine in (first, second):
            site.set_up(machine)
        yield site


def list_services(host: LabHost) -> set[str]:
    """Return the machines whose services may log in to a host."""
    return {*re.findall(r"etcd-flows@(\S+)", host.read(AUTHORIZED_KEYS))}


def put_kept_files(machine: OperatorHost, files: dict[str, str]) -> None:
    for name, content in files.items():
        machine.run(f"mkdir -p repo; umask 077; cat >repo/{name}", stdin=content)


def test_by_the_manual_no_command_is_refused_and_nobody_is_called(site: Site) -> None:
    """Each command has to exit with 0."""
    kept_files = build_cluster(site)
    install_service(site)
    service_pid = site.read_service_pid()
    with (
        tempfile.TemporaryDirectory(prefix="efl-keys-") as keys,
        run_patroni_pair(add_patroni(site, Path(keys))) as patroni,
    ):
        patroni.share_setting("failsafe_mode", value=True)
        rotate_password(site, patroni)
        grow_to_five(site)
        apply_file_from_git(site)
        assert site.read_service_pid() == service_pid
        assert site.list_subjects() == [TEST_MESSAGE], site.sink.pages
        replace_lost_machine(site, kept_files)
        site.run(f"{BOOTSTRAP} && etcd-flows check-cluster prod-a")
        patroni.share_setting("master_start_timeout", 124)
    assert site.list_subjects() == 2 * [TEST_MESSAGE], site.sink.pages


def build_cluster(site: Site) -> dict[str, str]:
    logins = " ".join(f"ubuntu@{member.address}" for member in site.members[:3])
    site.run_on_terminal(f"etcd-flows init prod-a {logins} --backups s3://etcd-backups --endpoint {site.endpoint}")
    site.run("etcd-flows bootstrap-cluster prod-a")
    return site.read_kept_files()


def install_service(site: Site) -> None:
    site.exported["HOOK"] = f"{site.sink.url}/hook"
    site.edit_file(
        receivers=[{"name": "oncall", "webhook": {"secret_url": "env:HOOK"}}],
        snapshots=site.read_file()["snapshots"] | {"continuous": {"interval": "10s"}},
    )
    content = site.run("cat prod-a.yaml")
    site.run(INSTALL)
    assert site.run("test ! -L prod-a.yaml; cat prod-a.yaml") == content
    assert "nothing was changed" in site.run(INSTALL)


def add_patroni(site: Site, keys: Path) -> dict[str, str]:
    """Return its section ``etcd3``."""
    site.edit_file(clients={"patroni": {"prefixes": ["/service/"], "password": "env:PATRONI_ETCD_PASSWORD"}})
    site.exported["PATRONI_ETCD_PASSWORD"] = "the-first-one"
    output = site.run(INSTALL)
    assert "add PATRONI_ETCD_PASSWORD" in output
    assert not re.search("back up|check prod-a|test message", output)
    site.run(f"{BOOTSTRAP} && etcd-flows client-certificate prod-a patroni --for patroni --dir keys >printed")
    etcd3 = yaml.safe_load(site.machine.run("cat repo/printed").partition("In patroni.yml:")[2])["etcd3"]
    for name in ("cacert", "cert", "key"):
        (keys / name).write_text(site.machine.host.read(etcd3[name]))
        etcd3[name] = str(keys / name)
    for path in (keys, *keys.iterdir()):
        shutil.chown(path, "nobody", "nogroup")
    return {**etcd3, "password": "the-first-one"}


def rotate_password(site: Site, patroni: PatroniPair) -> None:
    site.exported["PATRONI_ETCD_PASSWORD"] = "the-second-one"
    site.run(INSTALL)
    site.run(BOOTSTRAP)
    patroni.change_password("the-second-one")
    assert "the-second-one" not in site.machine.host.exec("journalctl -b --no-pager; ps -eww -o args")
    assert (site.accepts_password("the-first-one"), site.accepts_password("the-second-one")) == (False, True)
    patroni.share_setting("master_start_timeout", 123)


def grow_to_five(site: Site) -> None:
    site.edit_file(hosts=[*site.read_file()["hosts"], *map(site.describe_host, site.members[3:])])
    site.run(INSTALL)
    assert "are full members now" in site.run("etcd-flows add-member prod-a --confirm prod-a")
    assert site.members[0].exec("etcdctl member list").count("started") == 5


def apply_file_from_git(site: Site) -> None:
    """The job has neither a login to the hosts nor any secret."""
    site.edit_file(maintenance={"schedule": "H 2 * * 6"})
    ci = site.machine.host
    ci.add_user("ci", key=False)
    ci.write("/home/ci/prod-a.yaml", site.machine.run("cat repo/prod-a.yaml"))
    print(ci.exec("cd /home/ci; runuser -u ci -- etcd-flows service install prod-a.yaml --confirm prod-a 2>&1"))
    assert "H 2 * * 6" in ci.read(FILE)
    assert "nothing was changed" in site.run(INSTALL)


def replace_lost_machine(site: Site, kept_files: dict[str, str]) -> None:
    """An empty machine gets the address of the lost one. Either that one or another can take over."""
    site.run("etcd-flows trigger snapshot-backup prod-a")  # as the schedule would, after the changes
    ca_file = f"{HOME}/.local/state/etcd-flows/prod-a/ca.key"
    ca = site.machine.host.read(ca_file)
    rebuilt = site.machine
    site.machine, site.other_machine = site.other_machine, rebuilt
    rebuilt.host.reset()
    rebuilt.host.boot()
    site.set_up(rebuilt)
    for machine in (rebuilt, site.machine):
        put_kept_files(machine, kept_files)
    assert "this machine has its address" in site.run(f"{INSTALL} --plan", machine=rebuilt)

    output = site.run_on_terminal(INSTALL)
    assert re.search(r"signed by ed25519:\S+, which your file lists as ubuntu@", output)
    assert "+receivers:" in output
    assert f"SSH at {rebuilt.host.address} has another host key now" in output
    assert output.count("To go on") == 1
    assert site.machine.host.read(ca_file) == ca
    assert [list_services(member) for member in site.members] == 5 * [{site.machine.host.name}]
    key = site.run("sudo etcd-flows snapshots key prod-a")
    site.run(f"sudo cat {FILE} >prod-a.yaml")
    assert key in site.read_file()["snapshots"]["signing"]["trusted_keys"]


def test_a_further_machine_lists_all_missing_secrets_and_takes_no_key_that_is_in_use(site: Site) -> None:
    further, name = site.other_machine, site.machine.host.name
    put_kept_files(further, site.read_kept_files())
    output = site.run(f"unset HOOK PATRONI_ETCD_PASSWORD; {INSTALL} --plan", code=2, machine=further)
    assert "needs HOOK, PATRONI_ETCD_PASSWORD" in output
    output = site.run(f"{INSTALL} --confirm prod-a --plan", machine=further)
    assert f"the service on {name} may be in use" in output
    assert "remove the lost machine's keys" not in output
    assert "remove the lost machine's keys" in site.run(f"{INSTALL} --confirm {name} --plan", machine=further)


def test_a_secret_that_differs_from_the_services_is_never_ignored(site: Site) -> None:
    export = "export PATRONI_ETCD_PASSWORD=the-third-one;"
    for command in (f"{BOOTSTRAP} --plan", f"sudo {BOOTSTRAP} --plan"):
        output = site.run(f"{export} {command}", code=3)
        assert "PATRONI_ETCD_PASSWORD in your shell differs" in output
        assert INSTALL in output
    assert "PATRONI_ETCD_PASSWORD in your shell differs" in site.run(f"{export} etcd-flows locks prod-a")
    assert "temporary" in site.run(f"AWS_ACCESS_KEY_ID=other AWS_SESSION_TOKEN=x {INSTALL} --plan", code=3)


def test_a_check_calls_nobody_for_a_new_host_and_its_remedy_gives_access_to_it(site: Site) -> None:
    site.run(INSTALL)  # the copy in the checkout has not been handed over yet
    new_host, content = site.other_machine.host, yaml.safe_load(site.machine.host.read(FILE))
    new_host.exec(f"cat >>{AUTHORIZED_KEYS}", stdin=site.machine.run("cat .ssh/id_ecdsa.pub"))
    content["hosts"].append(site.describe_host(new_host))
    edit = f"sudo cp -p {FILE} {FILE}.new; sudo tee {FILE}.new >/dev/null; sudo mv {FILE}.new {FILE}"  # as sudoedit
    site.machine.run(edit, stdin=yaml.safe_dump(content, sort_keys=False))

    advice = site.run("etcd-flows trigger check-cluster prod-a", code=1)
    remedy = re.search(r"trust the keys: `(.*?)`", advice)
    assert remedy, advice
    site.run(remedy[1])
    assert list_services(new_host) == {site.machine.host.name}
    assert len(site.list_subjects()) == 2, site.sink.pages


def test_an_edit_of_the_services_file_is_undone_only_with_a_confirmation(site: Site) -> None:
    assert "has changes that" in site.run(INSTALL), "the checkout lacks the new host"
    site.edit_file(maintenance={"schedule": "H 3 * * 6"})
    assert "service install prod-a.yaml" in site.run(f"{BOOTSTRAP} --plan", code=3)
    assert f"-- name: {site.other_machine.host.name}" in site.run(INSTALL, code=3)
    site.run(f"{INSTALL} --confirm prod-a")
    assert list_services(site.other_machine.host) == set()


def test_a_removed_member_keeps_no_key(site: Site) -> None:
    assert INSTALL in site.run(f"etcd-flows remove-member prod-a {site.members[4].name} --confirm prod-a")
    site.edit_file(hosts=site.read_file()["hosts"][:4])
    site.run(f"{INSTALL} && {BOOTSTRAP}")
    assert [len(list_services(member)) for member in site.members] == [1, 1, 1, 1, 0]


def test_a_restarted_service_has_a_recorder_at_once_and_calls_nobody(site: Site) -> None:
    old_ids = {run["id"] for run in site.list_runs("continuous-backup", "RUNNING")}
    site.machine.host.exec(f"systemctl restart {UNIT}", timeout=300)
    assert any(
        run["id"] not in old_ids and not run["auto_scheduled"]
        for state in ("SCHEDULED", "PENDING", "RUNNING")
        for run in site.list_runs("continuous-backup", state)
    )
    site.run("etcd-flows trigger check-cluster prod-a")
    assert site.list_subjects() == 2 * [TEST_MESSAGE], site.sink.pages
