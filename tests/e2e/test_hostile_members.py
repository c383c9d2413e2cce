"""Attacks by users of a member, and by the root of one member, while the flows run as usual.

``tests/component/hosts/test_privileges.py`` tries a link at every name, step by step.
"""

import json
from dataclasses import replace
from typing import Any

import pytest

from deployments.cli.discover import discover_etcd
from tasks.base.config.load import load_cluster
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.support.cli.cluster_cli import (
    STATE_FILE,
    RunningCluster,
    assert_healthy,
    bootstrap_with_store,
    data_dir,
    describe_tree,
    etcdctl,
    read_state_file,
    read_timeline,
)
from tests.support.cli.fixtures import MakeProduct
from tests.support.existing_clusters import kubeadm
from tests.support.existing_clusters.adoption import CONFIRM, VERSION, AdoptableCluster, Binaries
from tests.support.existing_clusters.external_cluster import ExternalCluster

pytestmark = pytest.mark.extended  # each test needs hosts of its own; the component tests have the same attacks

FUTURE = 20990101000000
COPIES = "/var/lib/etcd-flows/timelines"


def run_as(host: LabHost, user: str, script: str) -> None:
    host.exec(f"runuser -u {user} -- sh -e", stdin=script)


@pytest.fixture(scope="module")
def cluster(lab: Lab, make_product: MakeProduct) -> RunningCluster:
    return bootstrap_with_store(make_product(), lab.boot_fresh_hosts(3))


def back_up(cluster: RunningCluster) -> dict[str, Any]:
    """Take a backup, and return the timeline in its manifest."""
    manifests = cluster.product.store_dir / "prod-a/manifests"
    before = set(manifests.glob("*.json"))
    cluster.product.run_ok("snapshot-backup")
    (path,) = set(manifests.glob("*.json")) - before
    record: dict[str, Any] = json.JSONDecoder().raw_decode(path.read_text())[0]["timeline"]
    return record


def test_the_unit_moves_no_file_as_root(cluster: RunningCluster) -> None:
    host = cluster.hosts[0]
    directory = data_dir(host)
    host.exec("mkdir -p /etc/systemd/system-generators")
    attack = "mv timeline.json kept; echo id >prepared.json; ln -s /etc/systemd/system-generators timeline.json"
    run_as(host, "etcd", f"cd {directory}; {attack}")
    host.exec(f"systemctl restart etcd; mv -T {directory}/kept {directory}/timeline.json")
    assert host.exec("ls /etc/systemd/system-generators") == ""


@pytest.mark.parametrize("attacker", ["etcd", "root"])
@pytest.mark.parametrize("forgery", ["future", "large"])
def test_the_record_of_one_member_is_not_signed(cluster: RunningCluster, attacker: str, forgery: str) -> None:
    host = cluster.hosts[0]
    genuine, path = read_timeline(host), f"{data_dir(host)}/timeline.json"
    host.exec(f"cp -a {path} {STATE_FILE} /root/")
    changes = {"number": FUTURE} if forgery == "future" else {"members": [["a", "https://a:1"]] * 60_000}
    host.exec(f"cat >{path}", stdin=json.dumps(genuine | changes))
    if attacker == "root":
        host.exec(f"mkdir -p {COPIES}; cp {path} {COPIES}/$(sha256sum <{path} | cut -c 1-64).json")
        host.exec(f"sed -i s/^TIMELINE=.*/TIMELINE={(genuine | changes)['number']}/ {STATE_FILE}")
    try:
        assert back_up(cluster) == genuine
    finally:
        host.exec(f"cp -a /root/timeline.json {path}; cp -a /root/timeline.env {STATE_FILE}")


def test_a_restore_ignores_a_timeline_that_etcd_made_up_and_records_any_reason(cluster: RunningCluster) -> None:
    host, product = cluster.hosts[1], cluster.product
    back_up(cluster)
    forged_record = json.dumps(read_timeline(host) | {"number": FUTURE})
    directory = f"/var/lib/etcd/{FUTURE}"
    run_as(host, "etcd", f"cp -a {data_dir(host)} {directory}; echo '{forged_record}' >{directory}/timeline.json")
    product.run_ok("disaster-restore", "--snapshot", "latest", "--reason", "disk lost\nticket 12", *CONFIRM)
    assert_healthy(cluster.hosts)
    assert {read_state_file(host)["TIMELINE"] for host in cluster.hosts} == {str(read_timeline(host)["number"])}
    assert read_timeline(host)["reason"] == back_up(cluster)["reason"] == "disk lost ticket 12"
    host.exec(f"rm -r {directory}")
    assert product.follow_advice() == []


def test_records_on_the_data_disks_count_after_the_systems_were_lost(cluster: RunningCluster) -> None:
    """One system was reinstalled, and the others lack root's copies of the records, as older images do."""
    first, *others = cluster.hosts
    etcdctl(first, "put kept newest")
    genuine = read_timeline(first)
    first.exec("systemctl stop etcd; rm -r /var/lib/etcd-flows")
    for host in others:
        host.exec(f"rm -rf {COPIES}")
    assert [command.split()[1] for command in cluster.product.follow_advice()] == ["bootstrap-cluster"]
    assert back_up(cluster) == genuine
    assert etcdctl(first, "get kept --print-value-only") == "newest\n"


def start_impostor(host: LabHost, *properties: str) -> None:
    """Run a program that looks like etcd, with an etcdctl next to it. Running it again gives it an access time."""
    script = (
        "mkdir /tmp/x; cd /tmp/x; cp /bin/sleep etcd; printf '#!/bin/sh\\ntouch /ran\\n' >etcdctl; chmod +x etcdctl"
    )
    run_as(host, "nobody", script)
    settings = f"-E ETCD_LISTEN_CLIENT_URLS=https://{host.address}:2379 -E ETCD_NAME={host.name}"
    service = "/bin/sh -c 'exec /tmp/x/etc? infinity'"  # root has not named that program
    host.exec(f"systemd-run -q --unit=impostor -p Type=exec {' '.join(properties)} {settings} {service}")
    host.exec("sleep 0.5; touch -a -d @0 /tmp/x/etcd")


def assert_impostor_ignored(host: LabHost) -> None:
    assert host.exec("stat -c %X /tmp/x/etcd; ls /ran 2>/dev/null; systemctl is-active impostor") == "0\nactive\n"
    host.exec("systemctl stop impostor")


def test_no_user_becomes_root_through_the_unit_of_another_tool(
    lab: Lab, make_product: MakeProduct, etcd_binaries: Binaries
) -> None:
    adoption = AdoptableCluster.create("Debian", make_product(), lab.boot_fresh_hosts(1), etcd_binaries(VERSION))
    product, (host,) = adoption.product, adoption.hosts
    host.exec("systemctl stop etcd")
    start_impostor(host, "-p User=nobody")
    product.run("check-cluster")
    (member,) = load_cluster(product.file).cluster.hosts
    login = member.ssh.model_copy(update={"known_hosts": product.directory / ".ssh/known_hosts"})
    assert discover_etcd(replace(member, ssh=login)) is None
    assert_impostor_ignored(host)

    host.exec("systemctl start etcd; mkdir /etc/target")
    adoption.prepare()
    before = describe_tree(host, "/etc/target")
    links = 'for n in $(seq 0 120); do ln -s /etc/target "$(date -u -d "$n seconds" +%Y%m%d%H%M%S)" || :; done'
    run_as(host, "etcd", f"cd /var/lib/etcd/default; {links}")
    product.run("adopt-cluster", *CONFIRM)
    assert describe_tree(host, "/etc/target") == before


def test_a_pod_with_the_hosts_network_is_not_taken_for_the_member(
    lab: Lab, make_product: MakeProduct, etcd_binaries: Binaries
) -> None:
    (host,) = hosts = lab.boot_fresh_hosts(1)
    kubeadm.create_control_plane(hosts, etcd_binaries(VERSION), VERSION)
    external = ExternalCluster.discover(make_product(), hosts, kubeadm.ETCDCTL, "/etc/kubernetes")
    external.product.run_ok("snapshot-backup")
    start_impostor(host, "--slice=kubepods-pod0b5c8f2e_1d3a_4c6b_9e7f_2a4b6c8d0e1f")  # as root, like most pods
    external.product.run_ok("disaster-restore", "--snapshot", "latest", *CONFIRM)
    assert_impostor_ignored(host)
