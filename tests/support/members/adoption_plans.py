"""A cluster of etcdadm on simulated hosts, and the plan that adopts it."""

from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

from flows.adopt_cluster import plan_adoption
from tasks.base.config.cluster import Host
from tasks.machines.hosts.env_file import parse_env_file
from tasks.machines.hosts.facts import DataDir, DataDirFact, DataDirProcess, ServiceFact
from tasks.machines.pki.authority import parse_ca
from tasks.machines.plans.model import Plan
from tasks.operations.adoption.progress import AdoptionState, find_previous_units, prepare_adoption
from tasks.operations.shared_steps.first_timeline import ClusterIdentity
from tests.support.config import etcd_specs as specs
from tests.support.existing_clusters import etcdadm
from tests.support.hosts.simulation import FIRST_TIMELINE, SimulatedHosts

VERSION = "3.5.35"
Files = dict[str, dict[str, tuple[bytes, int]]]
authority = cache(etcdadm.EtcdadmAuthority)


@cache
def _files_by_host() -> Files:
    """etcdadm's files on each host; the keys are made once."""
    ca, hosts = authority(), specs.make_cluster().hosts
    peers = [(member.name, member.address) for member in hosts]
    return {host.name: etcdadm.etcdadm_files(ca, host.name, host.address, peers, "token") for host in hosts}


def make_etcdadm_hosts(state_dir: Path) -> SimulatedHosts:
    """Return the simulated hosts of an etcdadm cluster; the operator has its CA and key."""
    cluster, files_by_host = specs.make_cluster(version=VERSION), _files_by_host()
    etcd = cluster.etcd.model_validate({"auto_compaction": {"retention": "0"}})
    ca = parse_ca(files_by_host["etcd-01"][f"{etcdadm.PKI}/ca.crt"][0], "ca.crt")
    hosts = SimulatedHosts(replace(cluster, etcd=etcd, pki=cluster.pki.replace(state_dir=state_dir)), ca)
    hosts.authority = replace(ca, has_key_file=True)
    for host in hosts.cluster.hosts:
        for path, (content, mode) in files_by_host[host.name].items():
            hosts.put(host, path, content, mode)
        path = host.paths.data_dir
        usage: dict[str, Any] = {"users": (DataDirProcess(3, "/opt/bin/etcd", "/system.slice/etcd.service", path),)}
        usage |= {"base_owner": "root", "all": (DataDir(path, log=True, database=True),)}
        data = DataDirFact("etcd", ("member",), "root", 0o700, False, 1 << 40, path, **usage)
        running_settings = parse_env_file(files_by_host[host.name][etcdadm.ENV][0].decode())
        service = ServiceFact(True, "active", enabled=True, main_pid=3, environ=running_settings, exe_replaced=False)
        change_facts(hosts, host, etcd_version=VERSION, data_dir=data, service=service)
    hosts.set_responding("etcd-01", "etcd-02", "etcd-03", leader="etcd-01")
    return hosts


def change_facts(hosts: SimulatedHosts, host: Host, **changes: Any) -> None:
    """Replace fields of a host's facts."""
    hosts.facts[host.name] = replace(hosts.facts[host.name], **changes)


def plan_adoption_of(hosts: SimulatedHosts) -> Plan:
    """Check and plan as adopt-cluster does."""
    cluster = hosts.cluster
    units = find_previous_units(cluster, hosts.facts)
    hosts.cluster = cluster.with_other_units(units)
    state = AdoptionState(cluster, hosts.facts, units, hosts.inspect())
    hosts.cluster = cluster
    adoption = prepare_adoption(state, hosts.authority, ClusterIdentity(FIRST_TIMELINE, "uuid", "token"))
    assert adoption
    return plan_adoption(adoption)
