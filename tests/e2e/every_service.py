"""Beyond one machine, as docs/operations.md says: Prefect's server on PostgreSQL behind nginx, two workers elsewhere.

Not part of the suite: its image takes a minute to make, and its backups wait for their schedule. `make interruptions`,
or ``pytest tests/e2e/every_service.py``; 15 minutes.
"""

import json
import re
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path
from uuid import uuid4

import pytest

from tests.lab.base import Image
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.lab.releases import cache_dir
from tests.lab.system import run_outside_lab, wait_until
from tests.support.ci.wheel import build_wheel
from tests.support.prefect.operator_host import HOME, PACKAGES, OperatorHost
from tests.support.skips import NOT_RUN, needs_real_power_cuts

pytestmark = needs_real_power_cuts()

NAME = "prefect.example.com"
AUTHORIZED_KEYS = "/root/.ssh/authorized_keys"
CLUSTERS = "/etc/etcd-flows/clusters"
LOGIN = "admin:of-the-server"
SETTINGS = f"""\
PREFECT_SERVER_DATABASE_CONNECTION_URL=postgresql+asyncpg://prefect:of-postgres@127.0.0.1:5432/prefect
PREFECT_SERVER_API_AUTH_STRING={LOGIN}
PREFECT_SERVER_UI_API_URL=https://{NAME}/api
"""
WORKER_SETTINGS = f"""\
PREFECT_API_URL=https://{NAME}:4443/api
PREFECT_API_AUTH_STRING={LOGIN}
PREFECT_API_SSL_CERT_FILE=/etc/etcd-flows/prefect-ca.crt
"""
#: A version of Prefect whose database has an older schema than that of the one in constraints.txt.
OLDER = "3.9.4"
UNFINISHED_STATES = {"SCHEDULED", "PENDING", "RUNNING"}
NEW_KEY = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes"
CERTIFICATES = f"""\
openssl req -x509 {NEW_KEY} -days 9 -subj /CN=ca -addext keyUsage=keyCertSign -keyout /root/ca.key -out /root/ca.crt
openssl req {NEW_KEY} -subj /CN={NAME} -keyout /etc/nginx/prefect.key -out /root/prefect.csr
printf subjectAltName=DNS:{NAME} >/root/names
openssl x509 -req -in /root/prefect.csr -CA /root/ca.crt -CAkey /root/ca.key -CAcreateserial -days 9 \
  -extfile /root/names -out /etc/nginx/prefect.crt
"""
PROXY = f"""\
for user in alice oncall looker; do echo "$user:$(openssl passwd -apr1 of-$user)"; done >/etc/nginx/prefect.users
sed -e "s/BASE64_OF_THE_FILE_AUTH/$(printf {LOGIN} | base64 -w0)/; s#10.0.0.0/24#198.18.0.0/24#" \
  /root/etcd-flows/docs/units/nginx-prefect.conf >/etc/nginx/conf.d/prefect.conf
nginx -t && systemctl restart nginx
"""


def serve_prefect(machine: OperatorHost) -> None:
    machine.run_documented_commands("server")
    machine.host.write("/etc/etcd-flows/server.env", SETTINGS, 0o600)
    machine.host.exec(f"set -e\n{CERTIFICATES}{PROXY}", timeout=120)
    machine.run_documented_commands("database", stdin="of-postgres\n" * 2)
    wait_for_server(machine.host)


def wait_for_server(server: LabHost) -> str:
    """Wait until Prefect's server responds, and return its version."""
    wait_until("Prefect answers", lambda: http_status(server, "http://127.0.0.1:4200/api/health") == "200", 300, 1)
    return str(json.loads(query_api(server, "admin/version")))


def http_status(host: LabHost, url: str, *words: str, user: str = LOGIN) -> str:
    """Return the HTTP status of a request; "000" if there is no response."""
    trust = f"--cacert /root/ca.crt --resolve {NAME}:443:127.0.0.1 --resolve {NAME}:4443:{host.address}"
    command = f"curl -s -o /dev/null -w '%{{http_code}}' {trust} -u {user} {' '.join(words)} {url}"
    return host.exec(command, check=False).strip()


def backup_run_ids(server: LabHost, state: str) -> list[str]:
    """Ids of the backups' runs in a state."""
    query = {"flows": {"name": {"any_": ["snapshot-backup"]}}, "flow_runs": {"state": {"type": {"any_": [state]}}}}
    return [flow_run["id"] for flow_run in json.loads(query_api(server, "flow_runs/filter", json.dumps(query)))]


def run_state_type(server: LabHost, run: str) -> str:
    """The type of a run's state."""
    return str(json.loads(query_api(server, f"flow_runs/{run}"))["state"]["type"])


def query_api(server: LabHost, path: str, body: str = "") -> str:
    """Return the body of the API's response."""
    data = "-H 'content-type: application/json' -d @-" if body else ""
    return server.exec(f"curl -s -u {LOGIN} http://127.0.0.1:4200/api/{path} {data}", stdin=body)


def assert_roles_are_enforced(host: LabHost) -> None:
    filters = ("-X POST", "-H 'content-type: application/json'", "-d '{}'")
    public_api_url = f"https://{NAME}/api"
    assert http_status(host, f"{public_api_url}/flow_runs/filter", *filters, user="looker:of-looker") == "200"
    assert http_status(host, f"{public_api_url}/block_documents/filter", *filters, user="looker:of-looker") == "403"
    assert http_status(host, f"{public_api_url}/block_documents/filter", *filters, user="alice:of-alice") == "200"
    assert http_status(host, f"{public_api_url}/flow_runs/filter", *filters, user="looker:wrong") == "401"
    start = f"{public_api_url}/deployments/{uuid4()}/create_flow_run"
    assert http_status(host, start, *filters, user="looker:of-looker") == "403"
    assert http_status(host, start, *filters, user="oncall:of-oncall") == "404", "there is no such deployment"
    assert http_status(host, f"{public_api_url}/automations/", *filters, user="oncall:of-oncall") == "403"
    assert http_status(host, f"https://{NAME}:4443/api/flow_runs/filter", *filters, user="looker:of-looker") == "401"


def set_up_worker(worker: OperatorHost, server: OperatorHost, member: LabHost) -> None:
    """Make a machine one of the workers. The first one builds the cluster."""
    worker.host.exec("install -d /etc/etcd-flows")
    worker.write_cluster_file(member, "* * * * *")
    worker.host.exec("cat >>/etc/hosts", stdin=f"{server.host.address} {NAME}\n")
    worker.host.write("/etc/etcd-flows/prefect-ca.crt", server.host.read("/root/ca.crt"))
    worker.host.write("/etc/etcd-flows/worker.env", WORKER_SETTINGS, 0o600)
    worker.run("set -a; . /etc/etcd-flows/worker.env; etcd-flows bootstrap-cluster prod-a")
    worker.run_documented_commands("install")
    assert f"https://{NAME}:4443/api (from PREFECT_API_URL) responds" in " ".join(worker.run_cli("doctor").split())


def set_up_machines(lab: Lab, mirror: Path, tmp_path: Path, packages: Path | None = None) -> tuple[OperatorHost, ...]:
    """An empty host for a member, the running server, and two machines for workers, which share a store."""
    images = (
        Image(),
        Image(extra_packages=(*PACKAGES, "postgresql", "nginx-light")),
        *2 * [Image(extra_packages=PACKAGES)],
    )
    member, server, worker, second = (
        OperatorHost(host) for host in lab.boot_fresh_hosts(4, images, real_power_cuts=True)
    )
    wheel, backups = build_wheel(tmp_path), tmp_path / "backups"
    backups.mkdir()
    for machine in (server, worker, second):
        machine.install(wheel, mirror, packages)
    for machine in (worker, second):
        machine.mount_shared_store(backups)
    serve_prefect(server)
    return member, server, worker, second


def test_server_and_workers_as_services_survive_power_cuts(lab: Lab, etcd_release_dir: Path, tmp_path: Path) -> None:
    member, server, worker, second = set_up_machines(lab, etcd_release_dir, tmp_path)
    assert_roles_are_enforced(server.host)

    set_up_worker(worker, server, member.host)
    for machine in (server, worker):
        machine.host.sync_disks()  # the installation, but nothing that a flow writes
    wait_until("a backup by schedule", lambda: len(worker.snapshot_ids()) > 1, 240, max_interval=2)
    for unit, machine in (("prefect-server", server), ("etcd-flows-worker", worker)):
        print(unit, "is exposed", machine.exposure(unit))
        assert machine.exposure(unit) < 2.0

    server.host.power_cycle()
    before = worker.snapshot_ids()
    wait_until(
        "a backup after the server's power cut", lambda: worker.snapshot_ids()[0] not in before, 400, max_interval=2
    )
    member.host.block_ssh()
    wait_until(
        "a backup waits for the member", lambda: bool(backup_run_ids(server.host, "RUNNING")), 180, max_interval=0.5
    )
    before = worker.snapshot_ids()
    worker.host.power_cycle()
    member.host.unblock_ssh()
    wait_until("the next backup", lambda: worker.snapshot_ids()[0] not in before, 600, max_interval=2)
    events = "-X POST -H 'content-type: application/json' http://127.0.0.1:4200/api/events/filter"
    query = '{"filter": {"event": {"name": ["etcd-flows.snapshot.completed"]}}}'
    assert "prod-a" in server.host.exec(f"curl -s -u {LOGIN} {events} -d '{query}'"), "events come by websockets"

    run = worker.run_cli("trigger", "disaster-restore", "prod-a", "-p", "snapshot=latest", "--detach").strip()
    wait_until(
        "the restore has a plan", lambda: run_state_type(server.host, run) not in UNFINISHED_STATES, 300, max_interval=1
    )
    assert run_state_type(server.host, run) == "PAUSED", query_api(server.host, f"flow_runs/{run}")
    worker.host.power_cut()
    set_up_worker(second, server, member.host)
    assert f"etcd-flows@{worker.host.name}" in member.host.read(AUTHORIZED_KEYS), "it may only be out of reach"
    second.run(f"etcd-flows service install prod-a --confirm {worker.host.name}")
    assert {*re.findall(r"etcd-flows@(\S+)", member.host.read(AUTHORIZED_KEYS))} == {second.host.name}
    approval = json.dumps({"run_input": {"cluster": "prod-a", "reason": "disks lost", "requested_by": "on call"}})
    assert '"ACCEPT"' in query_api(server.host, f"flow_runs/{run}/resume", approval)
    wait_until(
        "the other worker restores",
        lambda: run_state_type(server.host, run) not in {*UNFINISHED_STATES, "PAUSED"},
        300,
        max_interval=1,
    )
    assert run_state_type(server.host, run) == "COMPLETED", query_api(server.host, f"flow_runs/{run}")
    listing = json.loads(second.run_cli("snapshots", "list", "prod-a", "--json"))
    assert listing["snapshots"]
    assert not listing["ignored"], "all workers sign with one key"
    second.run(f"rm {CLUSTERS}/prod-a.yaml")  # as for cluster files in Git
    second.run(f"sed 's/prod-a/prod-b/; s/{member.host.address}/{server.host.address}/' prod-a.yaml >prod-b.yaml")
    second.allow_login(server.host)
    assert "remove the service's keys" not in second.run("etcd-flows service install prod-b --plan")
    for unit, machine in (("etcd-flows-worker", second), ("prefect-server", server)):
        machine.host.exec(f"systemctl stop {unit}", timeout=150)
        assert machine.host.exec(f"systemctl show {unit} -p Result --value").strip() == "success"


@pytest.fixture
def older_prefect() -> Path:
    """A directory with Prefect OLDER and what it needs; installed once."""
    target = cache_dir() / f"prefect-{OLDER}-{sys.implementation.cache_tag}"
    if not (target / "prefect").is_dir():
        packages = (f"prefect=={OLDER}", "sqlalchemy<2.1")  # as constraints.txt had it before Prefect 3.9.8
        words = [sys.executable, "-m", "pip", "install", "-q", "--target", str(target), *packages]
        result = run_outside_lab(lambda: subprocess.run(words, capture_output=True, text=True, timeout=600))
        if result.returncode:
            pytest.skip(f"{NOT_RUN}Prefect {OLDER} could not be installed: {result.stderr[-300:]}")
    return target


def test_prefect_is_upgraded_and_rolled_back(
    lab: Lab, etcd_release_dir: Path, tmp_path: Path, older_prefect: Path
) -> None:
    member, server, *workers = set_up_machines(lab, etcd_release_dir, tmp_path, older_prefect)
    first, new = workers[0], "etcd-flows-2"

    def wait_for_backup(prefect: str) -> set[str]:
        """Wait for a scheduled backup, and return all backup runs that Prefect knows."""
        assert wait_for_server(server.host) == prefect
        snapshot_ids, run_count = {*first.snapshot_ids()}, len(backup_run_ids(server.host, "COMPLETED"))
        wait_until(
            "a backup by schedule", lambda: not snapshot_ids.issuperset(first.snapshot_ids()), 300, max_interval=2
        )
        wait_until(
            "its run has ended", lambda: len(backup_run_ids(server.host, "COMPLETED")) > run_count, 120, max_interval=2
        )
        return {*backup_run_ids(server.host, "COMPLETED")}

    def switch(mark: str, checkout: str) -> None:
        for machine in workers:
            machine.host.exec("systemctl stop etcd-flows-worker", timeout=150)
        server.run_documented_commands(mark, checkout=checkout)
        wait_for_server(server.host)
        for machine in workers:
            machine.run_documented_commands("upgrade", checkout=checkout)

    for machine in workers:
        set_up_worker(machine, server, member.host)
    oldest = wait_for_backup(OLDER)

    for machine in (server, *workers):
        machine.check_out(next(tmp_path.glob("*.whl")), new)
    server.run_documented_commands("new version", checkout=new)
    switch("upgrade server", new)
    assert oldest < wait_for_backup(version("prefect"))
    first.run_cli("rotate-ca", "prod-a", "--stage", "trust", "--confirm", "prod-a")
    key = f"{HOME}/.local/state/etcd-flows/prod-a/ca-next.key"
    newer_than_the_copy = first.host.read(key)

    unit = "/root/etcd-flows/docs/units/prefect-server.service"
    server.host.exec(f"cp {unit} /etc/systemd/system/ && systemctl daemon-reload && systemctl restart prefect-server")
    journal = "journalctl -u prefect-server --no-pager"
    wait_until(
        "the older server refuses", lambda: "Can't locate revision" in server.host.exec(journal), 120, max_interval=2
    )
    assert http_status(server.host, "http://127.0.0.1:4200/api/health") == "000"

    switch("roll back server", "etcd-flows")
    assert oldest < wait_for_backup(OLDER)
    for machine in workers:
        machine.check_members()
        assert machine.host.read(key) == newer_than_the_copy
