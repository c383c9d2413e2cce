"""What the adoption of another tool's cluster refuses, and what keeps all other flows away from that cluster."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from flows.destroy_cluster import plan_destroy
from tasks.cluster.advice import advise_next_step
from tasks.config.cluster import Host
from tasks.errors import EtcdFlowsError
from tasks.etcd.previous_setup import (
    PREVIOUS_SETUP_FORMAT,
    SavePreviousSetup,
    cluster_with_previous_units,
    previous_setup_path,
)
from tasks.etcd.unit import MANAGED_FILE_HEADER
from tasks.hosts.env_file import parse_env_file
from tasks.hosts.facts import DataDir, DataDirFact, DataDirProcess, ServiceFact
from tasks.members.adoption import find_previous_units, plan_adoption
from tasks.members.bootstrap import ClusterIdentity
from tasks.pki.authority import parse_ca
from tasks.plans.model import Plan
from tasks.timelines.record import StateFile
from tests.support.config import etcd_specs as specs
from tests.support.existing_clusters import etcdadm
from tests.support.hosts.simulation import FIRST, SimulatedHosts

VERSION = "3.5.35"
Files = dict[str, dict[str, tuple[bytes, int]]]
Differ = Callable[[SimulatedHosts, Host], None]
authority = cache(etcdadm.EtcdadmAuthority)


@pytest.fixture(scope="module")
def material() -> Files:
    """etcdadm's files on each host; the keys are made once."""
    ca, hosts = authority(), specs.cluster().hosts
    there = [(member.name, member.address) for member in hosts]
    return {host.name: etcdadm.etcdadm_files(ca, host.name, host.address, there, "token") for host in hosts}


@pytest.fixture
def hosts(material: Files, tmp_path: Path) -> SimulatedHosts:
    """etcdadm's cluster, whose CA and key the operator has."""
    plain = specs.cluster(version=VERSION)
    etcd = plain.etcd.model_validate({"auto_compaction": {"retention": "0"}})
    ca = parse_ca(material["etcd-01"][f"{etcdadm.PKI}/ca.crt"][0], "ca.crt")
    hosts = SimulatedHosts(replace(plain, etcd=etcd, pki=plain.pki.replace(state_dir=tmp_path)), ca)
    hosts.authority = replace(ca, has_key_file=True)
    for host in hosts.cluster.hosts:
        for path, (content, mode) in material[host.name].items():
            hosts.put(host, path, content, mode)
        path = host.paths.data_dir
        used: dict[str, Any] = {"users": (DataDirProcess(3, "/opt/bin/etcd", "/system.slice/etcd.service", path),)}
        used |= {"base_owner": "root", "all": (DataDir(path, log=True, database=True),)}
        data = DataDirFact("etcd", ("member",), "root", 0o700, False, 1 << 40, path, **used)
        running = parse_env_file(material[host.name][etcdadm.ENV][0].decode())
        service = ServiceFact(True, "active", enabled=True, main_pid=3, environ=running, exe_replaced=False)
        change(hosts, host, etcd_version=VERSION, data_dir=data, service=service)
    hosts.answers("etcd-01", "etcd-02", "etcd-03", leader="etcd-01")
    return hosts


def change(hosts: SimulatedHosts, host: Host, **changes: Any) -> None:
    hosts.facts[host.name] = replace(hosts.facts[host.name], **changes)


def adoption(hosts: SimulatedHosts) -> Plan:
    cluster = hosts.cluster
    hosts.cluster = cluster_with_previous_units(cluster, find_previous_units(cluster, hosts.facts))
    found, hosts.cluster = hosts.found(), cluster
    return plan_adoption(cluster, hosts.facts, found, hosts.authority, ClusterIdentity(FIRST, "uuid", "token"))[1]


def refusal(plan: Callable[[], object]) -> str:
    with pytest.raises(EtcdFlowsError) as caught:
        plan()
    assert caught.value.exit_code == 3
    return str(caught.value)


def test_nothing_is_changed_before_it_is_kept_and_the_leader_is_last(hosts: SimulatedHosts) -> None:
    plan = adoption(hosts)
    assert [step.name for step in plan.phases[0].steps] == ["keep"] * 3
    for name in ("stop", "restart"):
        assert [step.host for step in plan.steps if step.name == name] == ["etcd-02", "etcd-03", "etcd-01"]


def setting(name: str, value: str) -> Differ:
    def apply(hosts: SimulatedHosts, host: Host) -> None:
        service = hosts.facts[host.name].service
        change(hosts, host, service=replace(service, environ=(service.environ or {}) | {name: value}))

    return apply


def run_by(cgroup: str) -> Differ:
    def apply(hosts: SimulatedHosts, host: Host) -> None:
        data = hosts.facts[host.name].data_dir
        change(hosts, host, data_dir=replace(data, users=(DataDirProcess(77, "/usr/bin/etcd", cgroup, data.path),)))

    return apply


def stopped(hosts: SimulatedHosts, host: Host) -> None:
    change(hosts, host, service=ServiceFact(True), data_dir=replace(hosts.facts[host.name].data_dir, users=()))


def other_cluster(hosts: SimulatedHosts, host: Host) -> None:
    assert hosts.statuses
    hosts.statuses[host.name] = replace(hosts.statuses[host.name], cluster_id="d")


def silent(hosts: SimulatedHosts, host: Host) -> None:
    assert hosts.statuses
    del hosts.statuses[host.name]


def without_the_key(hosts: SimulatedHosts, host: Host) -> None:
    assert hosts.authority
    hosts.authority = replace(hosts.authority, has_key_file=False)


def with_other_names(hosts: SimulatedHosts, host: Host) -> None:
    hosts.put(host, f"{etcdadm.PKI}/server.crt", authority().leaf("server", "vip", "10.9.9.9")[0], 0o644)


def with_another_ca(name: str) -> Differ:
    return lambda hosts, host: hosts.put(
        host, f"{etcdadm.PKI}/{name}.crt", etcdadm.EtcdadmAuthority().leaf(name, host.name, host.address)[0], 0o644
    )


POD = run_by(f"/kubepods.slice/pod1.slice/cri-containerd-{'cd' * 32}.scope")
DOCKER = run_by(f"/system.slice/docker-{'ab' * 32}.scope")


@pytest.mark.parametrize(
    ("differ", "said"),
    [
        (silent, "is not healthy"),
        (stopped, "no etcd is running"),
        (other_cluster, "belong to different clusters"),
        (POD, "set `existing: /etc/kubernetes/manifests/etcd.yaml`"),
        (DOCKER, "can't be adopted"),
        (without_the_key, "copy /etc/etcd/pki/ca.crt from a host"),
        (with_another_ca("peer"), "not all signed by the first CA"),
        (with_another_ca("server"), "not all signed by the first CA"),
        (setting("ETCD_LISTEN_CLIENT_URLS", "https://127.0.0.1:4001"), "Other ports are not supported"),
        (with_other_names, "pki: {extra_sans: [vip, 10.9.9.9]}"),
        (lambda hosts, host: change(hosts, host, etcd_version="3.4.23"), "runs etcd 3.4.23"),
        (setting("ETCD_LISTEN_CLIENT_URLS", "https://10.0.0.12:2379,http://127.0.0.1:2379"), "http in ETCD_LISTEN"),
        (setting("ETCD_LISTEN_CLIENT_URLS", "https://0.0.0.0:2379"), "set listen_address"),
        (setting("ETCD_PEER_AUTO_TLS", "true"), "without certificates (ETCD_PEER_AUTO_TLS)"),
        (setting("ETCD_TRUSTED_CA_FILE", ""), "without certificates (no ETCD_TRUSTED_CA_FILE)"),
        (setting("ETCD_MAX_TXN_OPS", "10000"), "etcd: {extra: {ETCD_MAX_TXN_OPS: '10000'}}"),
        (setting("ETCD_HEARTBEAT_INTERVAL", "250"), "etcd: {heartbeat_ms: 250}"),
        (setting("ETCD_ENABLE_V2", "true"), "a restore would lose them"),
        (setting("ETCD_FORCE_NEW_CLUSTER", "true"), "a cluster of its own"),
        (setting("ETCD_DATA_DIR", "/srv/etcd"), "keeps its data in /srv/etcd"),
        (setting("ETCD_WAL_DIR", "/srv/wal"), "write-ahead log in /srv/wal"),
    ],
)
def test_what_would_not_survive_is_refused(hosts: SimulatedHosts, differ: Differ, said: str) -> None:
    differ(hosts, hosts.cluster.host("etcd-02"))
    assert said in refusal(lambda: adoption(hosts))


@pytest.mark.parametrize(
    "same",
    [
        setting("ETCD_WAL_DIR", "/var/lib/etcd/member/wal"),
        setting("ETCD_DATA_DIR", "/var/lib/etcd/"),
        setting("ETCD_ENABLE_V2", "false"),
        setting("ETCD_HEARTBEAT_INTERVAL", "100"),
    ],
)
def test_what_means_the_same_is_adopted(hosts: SimulatedHosts, same: Differ) -> None:
    same(hosts, hosts.cluster.host("etcd-02"))
    assert not adoption(hosts).empty


@pytest.mark.parametrize(
    ("differ", "said"),
    [
        (lambda hosts, host: None, "The data is live: do not move"),
        (stopped, "has the data of etcd.service, which etcd-flows did not set up"),
        (POD, "container cdcdcdcdcdcd"),
        (DOCKER, "in the Docker container abababababab"),
        (run_by("/user.slice/user-0.slice/session-3.scope"), "in the unit session-3.scope"),
    ],
)
def test_no_other_flow_changes_it(hosts: SimulatedHosts, differ: Differ, said: str) -> None:
    for host in hosts.cluster.hosts:
        differ(hosts, host)
    assert said in refusal(hosts.plan)
    assert said in refusal(lambda: plan_destroy(hosts.cluster, hosts.facts, delete_data=True))


def keep(hosts: SimulatedHosts, **changes: Any) -> None:
    """Have the records that the adoption writes first."""
    for step in adoption(hosts).phases[0].steps:
        assert isinstance(step.action, SavePreviousSetup)
        host, setup = hosts.cluster.host(step.host), replace(step.action.setup, **changes)
        hosts.put(host, previous_setup_path(host), PREVIOUS_SETUP_FORMAT.to_json(setup), 0o600)


def test_an_unfinished_adoption_is_finished_or_undone_first(hosts: SimulatedHosts) -> None:
    keep(hosts)
    assert "adopt-cluster" in advise_next_step(hosts.found()).command
    assert "is unfinished" in refusal(hosts.plan)
    assert "is running with this data" in refusal(lambda: plan_destroy(hosts.cluster, hosts.facts, delete_data=True))
    assert "stop" not in {step.name for step in plan_destroy(hosts.cluster, hosts.facts, delete_data=False).steps}


@pytest.mark.parametrize(
    ("then", "said"),
    [
        ({"version": "3.6.1"}, "it has etcd 3.6.1"),
        ({"ca": "0" * 64}, "the CA was replaced"),
        ({"peer_url": "https://10.9.9.9:2380"}, "it has the address"),
        ({"expires": int((datetime.now(UTC) - timedelta(days=1)).timestamp())}, "its certificates expired"),
        ({}, "this host has none"),
    ],
)
def test_a_previous_setup_that_would_not_work_is_not_started(
    hosts: SimulatedHosts, then: dict[str, Any], said: str
) -> None:
    keep(hosts, state="adopted", **then)
    for host in hosts.cluster.hosts:
        hosts.put(host, etcdadm.UNIT_FILE, MANAGED_FILE_HEADER.encode(), 0o644)
    if not then:
        hosts.remove(host, previous_setup_path(host))
        change(
            hosts,
            host,
            state=StateFile(FIRST, host.paths.data_dir, hosts.cluster.initial_cluster, "token").to_bytes().decode(),
        )
    assert said in refusal(lambda: plan_destroy(hosts.cluster, hosts.facts, delete_data=False))
    plan = plan_destroy(hosts.cluster, hosts.facts, delete_data=False, accept=["no-restart"])
    assert {"put-back", "start"} & {step.name for step in plan.steps} == {"put-back"}
