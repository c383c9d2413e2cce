"""A Patroni pair with PostgreSQL keeps its primary while the etcd cluster behind it is worked on."""

import json
import shutil
import ssl
import subprocess
import tempfile
import time
from base64 import b64encode
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest
import yaml

from tasks.base.config.release import DEFAULT_ETCD_VERSION
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.lab.system import run_outside_lab, wait_until
from tests.support.cli.cluster_cli import ROOT, ClusterCli, assert_healthy, lose_data
from tests.support.cli.fixtures import MakeProduct
from tests.support.etcd.go_client import run_go_client
from tests.support.etcd.patroni import PatroniPair, install_patroni, run_patroni_pair, start_system_python
from tests.support.existing_clusters.other_units import WITHOUT_TLS
from tests.support.existing_clusters.password_cluster import build_password_cluster, lose_member
from tests.support.kubernetes.apiserver import run_api_server
from tests.support.restore.scenario import fetch_snapshot

pytestmark = pytest.mark.extended  # test_members.py and test_maintenance.py, with a real client

#: Writes continuously through the current primary, until its standard input ends; a transaction may be tried twice.
WRITER = """
import json, psycopg, select, sys, time
url = "host=127.0.0.1,127.0.0.1 port=5501,5502 user=postgres password=x dbname=postgres target_session_attrs=read-write"
connection, done, failed, longest = None, 0, [], 0.0
while not select.select([sys.stdin], [], [], 0)[0]:
    began = time.monotonic()
    for attempt in (1, 2):
        try:
            connection = connection or psycopg.connect(url, autocommit=True, connect_timeout=5)
            connection.execute("create table if not exists t (n int)")
            connection.execute("insert into t values (%s)", [done])
            break
        except psycopg.Error as error:
            connection = None
            if attempt == 2:
                failed.append(str(error))
    done, longest = done + 1, max(longest, time.monotonic() - began)
    time.sleep(0.02)
print(json.dumps({"done": done, "failed": failed, "longest": longest}))
"""


def test_no_patroni_transaction_fails_during_maintenance_and_a_restore(lab: Lab, make_product: MakeProduct) -> None:
    run_outside_lab(install_patroni)
    product, hosts = make_product(), lab.boot_fresh_hosts(4)
    product.write_cluster_file(hosts[:3])
    product.bootstrap()
    keys = Path(tempfile.mkdtemp(prefix="efl-keys-"))
    try:
        issue_client_certificate(product, keys)
        places = ",".join(f"{host.address}:2379" for host in hosts[:3])
        files = {"cacert": str(keys / "ca.crt"), "cert": str(keys / "patroni.crt"), "key": str(keys / "patroni.key")}
        with run_patroni_pair({"hosts": places, "protocol": "https", **files}) as postgres:
            writer = start_system_python("-c", WRITER, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            run_all_maintenance(product, hosts, keys)
            assert postgres.is_healthy()
            restore(product, hosts[1:], postgres)
            summary = json.loads(writer.communicate("end\n", timeout=60)[0])
            print(f"{summary['done']} transactions; the longest took {summary['longest']:.2f} s")
            assert summary["failed"] == []
            assert summary["done"] > 100
    finally:
        shutil.rmtree(keys)


def test_patroni_with_a_password_has_its_leader_again_after_a_total_loss(
    lab: Lab, make_product: MakeProduct, etcd_binaries: Callable[[str], Path]
) -> None:
    """Patroni keeps running, and has to log in again as a user that only the snapshot still has."""
    run_outside_lab(install_patroni)
    product, hosts = make_product(), lab.boot_fresh_hosts(3)
    cluster = build_password_cluster(WITHOUT_TLS, hosts, etcd_binaries(DEFAULT_ETCD_VERSION), product, "for-backups")
    for command in (
        "role add patroni",
        "role grant-permission patroni --prefix readwrite /service/",
        "user add patroni:for-patroni",
        "user grant-role patroni patroni",
    ):
        cluster.etcdctl(hosts[0], command)
    for _ in range(100):  # each login is an entry of the log, so the tokens get an index that a new log has not
        cluster.etcdctl(hosts[0], "put filler x")
    addresses = ",".join(f"{host.address}:2379" for host in hosts)
    with run_patroni_pair({"hosts": addresses, "username": "patroni", "password": "for-patroni"}) as postgres:
        postgres.request("config", change={"master_start_timeout": 123})
        snapshot_id = product.run_ok("snapshot-backup").json["snapshot"]
        for host in hosts:
            lose_member(WITHOUT_TLS, host)
            host.exec("rm -rf /var/lib/etcd-flows")
        wait_until("the primary steps down", lambda: postgres.request("primary") is None, 120)

        confirmation = ("--confirm", "prod-a", "--accept", "old-members-off")
        product.run_ok("disaster-restore", "--snapshot", snapshot_id, *confirmation)

        wait_until("Patroni has a leader and a replica again", postgres.has_leader_and_replica, 180)
        (leader,) = set(cluster.value("/service/demo/leader"))
        wait_until("the leader is the primary", lambda: postgres.request("primary", leader) is not None, 60)
        assert postgres.request("config")["master_start_timeout"] == 123
    cluster.assert_unchanged()


def test_declared_clients_work_again_after_the_loss_of_two_members(
    lab: Lab, make_product: MakeProduct, tmp_path: Path
) -> None:
    """Patroni and Kubernetes are set up as in the manual. No client is restarted."""
    run_outside_lab(install_patroni)
    product, hosts = make_product(), lab.boot_fresh_hosts(3)
    product.environ |= {"PATRONI_ETCD_PASSWORD": "for patroni", "JOBS_PASSWORD": "for-jobs"}
    clients = yaml.safe_load((ROOT / "docs/changes.md").read_text().partition("\nclients:")[2].partition("```")[0])
    clients["jobs"] = {"prefixes": ["/jobs/"], "password": "env:JOBS_PASSWORD"}
    product.write_cluster_file(hosts, snapshots=product.snapshot_settings, clients=clients)
    product.bootstrap()
    with ExitStack() as stack:
        keys = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="efl-keys-")))
        etcd3 = read_patroni_settings(product, keys) | {"password": "for patroni"}
        go_client = stack.enter_context(run_go_client(etcd3 | {"username": "jobs", "password": "for-jobs"}, 20_000))
        words = ("client-certificate", "kube-apiserver", "--for", "kubernetes", "--dir", str(tmp_path))
        options = [word for word in product.run_ok(*words, as_json=False).stdout.split() if word.startswith("--etcd")]
        api = stack.enter_context(run_api_server([*options, "--etcd-compaction-interval=3s"], tmp_path))
        postgres = stack.enter_context(run_patroni_pair(etcd3))
        api.create("before")
        first_revision = ("etcdctl", "--", "get", "/", "--rev=2")
        wait_until("Kubernetes compacts", lambda: "compacted" in product.run(*first_revision, as_json=False).output, 60)
        assert [try_key(etcd3, verb, "/service/other") for verb in ("put", "range")] == [200, 200]
        assert [try_key(etcd3, verb, "/registry/x") for verb in ("put", "range", "deleterange")] == [403] * 3

        for host in hosts[1:]:
            lose_data(host)
        wait_until("the primary steps down", lambda: postgres.request("primary") is None, 120)
        assert [command.split()[1] for command in product.follow_advice()] == ["disaster-restore"]

        go_client.wait_for_next_write()
        wait_until("Patroni has a leader and a replica again", postgres.has_leader_and_replica, 120)
        wait_until("Kubernetes is ready", lambda: api.client.get("/readyz").is_success, 120)
        api.create("after")
        assert {"before", "after"} <= api.names()
        writer = start_system_python("-c", WRITER, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        time.sleep(2)
        summary = json.loads(writer.communicate("end\n", timeout=60)[0])
        assert (summary["failed"], summary["done"] > 0) == ([], True)
        assert try_key(etcd3, "range", "/registry/x") == 403
        assert all(process.poll() is None for process in postgres.running.values())


def read_patroni_settings(product: ClusterCli, keys: Path) -> dict[str, str]:
    """Issue Patroni's certificate, and return the section that the command prints."""
    output = product.run_ok("client-certificate", "patroni", "--for", "patroni", "--dir", str(keys), as_json=False)
    for path in (keys, *keys.iterdir()):
        shutil.chown(path, "nobody", "nogroup")
    return dict(yaml.safe_load(output.stdout.partition("In patroni.yml:")[2])["etcd3"])


def try_key(etcd3: dict[str, str], verb: str, key: str) -> int:
    """Send a request as Patroni does, with its certificate and its password; return the HTTP status."""
    context = ssl.create_default_context(cafile=etcd3["cacert"])
    context.load_cert_chain(etcd3["cert"], etcd3["key"])
    with httpx.Client(base_url=f"https://{etcd3['hosts'].split(',')[0]}/v3", verify=context, trust_env=False) as client:
        login = {"name": etcd3["username"], "password": etcd3["password"]}
        headers = {"authorization": client.post("/auth/authenticate", json=login).json()["token"]}
        return client.post(f"/kv/{verb}", json={"key": b64encode(key.encode()).decode()}, headers=headers).status_code


def restore(product: ClusterCli, hosts: list[LabHost], postgres: PatroniPair) -> None:
    """Restore the cluster as docs/patroni.md describes."""
    snapshot = fetch_snapshot(hosts[0], product.directory)
    postgres.request("config", change={"pause": True})
    wait_until("both are paused", lambda: "pause" in (postgres.request("cluster") or {}), 30)
    postgres.stop()
    confirmation = ("--confirm", "prod-a", "--accept", "no-safety-snapshot")
    product.run_ok("disaster-restore", "--file", str(snapshot), *confirmation)
    postgres.start_both()


def issue_client_certificate(product: ClusterCli, keys: Path) -> None:
    """Give Patroni a new certificate and the current CAs."""
    product.run_ok("client-certificate", "patroni", "--for", "patroni", "--dir", str(keys))
    for path in (keys, *keys.iterdir()):
        shutil.chown(path, "nobody", "nogroup")


def run_all_maintenance(product: ClusterCli, hosts: list[LabHost], keys: Path) -> None:
    """Run every flow that changes a cluster while it serves."""
    confirmation = ("--confirm", "prod-a")
    product.write_cluster_file(hosts)
    product.run_ok("add-member", "etcd-04", *confirmation)
    lose_data(hosts[1])
    product.run_ok("replace-member", "etcd-02", *confirmation)
    product.run_ok("remove-member", "etcd-01", *confirmation)
    product.write_cluster_file(hosts[1:])
    product.bootstrap()
    product.run_ok("maintain-cluster", "--all")
    product.run_ok("renew-certificates", "--all")
    for stage in ("trust", "issue", "retire"):
        product.run_ok("rotate-ca", "--stage", stage, *confirmation)
        issue_client_certificate(product, keys)
        time.sleep(3)
    assert_healthy(hosts[1:])
