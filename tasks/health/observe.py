"""What checks judge: the hosts and members as they were read, and further facts, each read once when it is needed."""

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import cached_property, wraps
from typing import Any

from tasks.base.config.cluster import Cluster, Host
from tasks.base.findings import Finding
from tasks.data.cluster.state import ClusterState
from tasks.data.snapshots import Catalog
from tasks.errors import EtcdFlowsError
from tasks.health.advice.evidence import Evidence
from tasks.health.advice.model import Advice
from tasks.machines.etcd.members import ClusterView
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.preflight.connectivity import ConnectionResult
from tasks.machines.preflight.probe import HostProbe
lazy from tasks.health.advice.diagnoses import diagnose


@dataclass(frozen=True)
class Observation:
    """What hosts and members have reported. All mappings are by the member's name.

    Args:
        evidence: All that the diagnosis rests on, as far as the checks have come.
        cert_expiries: When each certificate expires, by its file name without ``.crt``; None if it can't be read.
            ``client`` is the cluster file's ``client_certificate``, with which this machine logs in at that member.
        restart_hook_findings: Read together with the facts, since a run that is restarting members may end soon.
        catalogs: The catalogs of the stores that could be read, with this cluster's snapshots.
        probes: Only for a preflight; likewise ``connections``, each host's attempts to reach the others.
        is_deep: Compare all data, even if that stalls the clients of a large database.
        accept: The risks that the operator accepts: the words of ``--accept``.
        known_facts: The result of each :func:`fact` that was read.
    """

    evidence: Evidence
    cert_expiries: Mapping[str, Mapping[str, datetime | None]] = field(default_factory=dict)
    restart_hook_findings: tuple[Finding, ...] = ()
    catalogs: Sequence[Catalog] = ()
    probes: Mapping[str, HostProbe] = field(default_factory=dict)
    connections: Mapping[str, Sequence[ConnectionResult]] = field(default_factory=dict)
    is_deep: bool = False
    accept: tuple[str, ...] = ()
    known_facts: dict[Callable[..., Any], Any] = field(default_factory=dict)
    fact_locks: dict[Callable[..., Any], threading.Lock] = field(default_factory=dict)

    @classmethod
    def of_cluster_file(cls, cluster: Cluster) -> Observation:
        """Return the observation of a cluster of which nothing was read yet."""
        return cls(Evidence.from_client_ports(cluster, {}, {}))

    @property
    def cluster(self) -> Cluster:
        """The cluster, with its version of etcd determined."""
        return self.evidence.cluster

    @property
    def state(self) -> ClusterState | None:
        """The cluster's state; None if the cluster file has only endpoints, and no hosts."""
        return self.evidence.state if self.evidence.has_hosts else None

    @property
    def facts(self) -> Mapping[str, HostFacts]:
        """Facts of the hosts that have responded."""
        return self.evidence.state.facts

    @property
    def views(self) -> Mapping[str, ClusterView]:
        """The views of the members that have responded."""
        return self.evidence.state.views

    @property
    def member_errors(self) -> Mapping[str, EtcdFlowsError]:
        """The errors of the running members that have not responded."""
        return self.evidence.state.member_errors

    @property
    def member_count(self) -> int:
        """The number of members in etcd's list; only if that is unknown, in the cluster file."""
        return self.evidence.member_count

    @cached_property
    def advice(self) -> Advice:
        """What to do next, according to the evidence."""
        return diagnose(self.evidence)

    @property
    def readable_cert_expiries(self) -> dict[str, dict[str, datetime]]:
        """The expiries in ``cert_expiries``, without the certificates that can't be read."""
        return {
            member_name: {cert_name: expiry for cert_name, expiry in expiries.items() if expiry}
            for member_name, expiries in self.cert_expiries.items()
        }

    def with_evidence(self, **fields: Any) -> Observation:
        """Return the observation with these fields of its evidence replaced."""
        return replace(self, evidence=replace(self.evidence, **fields))


def fact[T](read: Callable[[Observation], T]) -> Callable[[Observation], T]:
    """Make a function a fact: it is called once for an observation, however many checks ask."""

    @wraps(read, updated=())
    def read_once(observation: Observation) -> T:
        with observation.fact_locks.setdefault(read_once, threading.Lock()):
            if read_once not in observation.known_facts:
                observation.known_facts[read_once] = read(observation)
        value: T = observation.known_facts[read_once]
        return value

    return read_once


def everything(observation: Observation) -> Iterator[tuple[Observation]]:
    """Yield the observation itself, for a check that always applies, and reads facts of its own."""
    yield (observation,)


def each_host(observation: Observation) -> Iterator[tuple[Host, HostFacts]]:
    """Yield each host that has responded."""
    for host in observation.cluster.hosts:
        if host.name in observation.facts:
            yield host, observation.facts[host.name]


def each_probed_host(observation: Observation) -> Iterator[tuple[Cluster, Host, HostFacts, HostProbe]]:
    """Yield each host that a preflight has probed."""
    for host, facts in each_host(observation):
        if host.name in observation.probes:
            yield observation.cluster, host, facts, observation.probes[host.name]


def responding_members(observation: Observation) -> Iterator[tuple[Cluster, Mapping[str, ClusterView]]]:
    """Yield the views of the members together, if any responds."""
    if observation.views:
        yield observation.cluster, observation.views


def healthy_state(observation: Observation) -> Iterator[tuple[ClusterState]]:
    """Yield the state of the hosts, unless the members have a more urgent problem."""
    if observation.state and observation.advice.is_healthy:
        yield (observation.state,)


def stored_catalogs(observation: Observation) -> Iterator[tuple[Cluster, Sequence[Catalog]]]:
    """Yield the catalogs of the stores together, if any could be read."""
    if observation.catalogs:
        yield observation.cluster, observation.catalogs


def cluster_with_stores(observation: Observation) -> Iterator[tuple[Cluster]]:
    """Yield the cluster file, if it has a store."""
    if observation.cluster.snapshots.stores:
        yield (observation.cluster,)
