"""Plans: what a flow will do, as data.

A plan is computed by pure functions from the cluster file and the observed facts. ``--plan`` prints the same object
that a run applies; there is no second code path.

A *step* is one action on one host. The steps of a host run in order; the hosts of a *phase* run in parallel; phases run
one after the other. Every step is idempotent: it can be interrupted at any point and run again.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass, field, fields
from typing import Protocol, runtime_checkable

from tasks.config.cluster import Cluster, Host
from tasks.hosts.lock import ClusterLock
from tasks.releases.fetch import CachedRelease
from tasks.ssh.shell import Shell


class Action(Protocol):
    """What a step does. Actions are frozen dataclasses and contain no secrets, so that a plan can be shown and stored.

    An action that is neither a :class:`HostAction` nor a removal from a store concerns the whole cluster (hooks,
    verification): the flow applies it once for all steps of its phase.
    """

    def fingerprint(self) -> str:
        """A text without secrets that is equal for two actions if and only if they do the same."""


@runtime_checkable
class HostAction(Action, Protocol):
    """An action on one host, which can be interrupted at any point and applied again."""

    def apply(self, shell: Shell, host: Host, materials: RunContext) -> None:
        """Change the host.

        Args:
            shell: A shell on that host; it refuses to work once the cluster's lock is lost.
        """


class RunContext:
    """What actions need in addition to their own fields.

    Not a dataclass, since Prefect inspects those, and this contains the CA's key.

    Args:
        releases: Verified releases by version and architecture; on a monitoring host, by the product's name.
        authority: The CA (:class:`tasks.pki.authority.CertificateAuthority`), None if no certificate has to be issued.
        stored: Whether this run has stored and verified a snapshot of the members' current data.
    """

    __slots__ = ("authority", "cluster", "lock", "releases", "stored")

    def __init__(
        self,
        cluster: Cluster,
        releases: Mapping[str, CachedRelease],
        authority: object | None,
        lock: ClusterLock,
        *,
        stored: bool = False,
    ) -> None:
        self.cluster = cluster
        self.lock = lock
        self.releases = releases
        self.authority = authority
        self.stored = stored

    def only(self, names: Container[str]) -> RunContext:
        """The same for only these of the hosts."""
        cluster = self.cluster.with_only_hosts(names)
        return RunContext(cluster, self.releases, self.authority, self.lock, stored=self.stored)

    def __repr__(self) -> str:
        return f"<materials for {self.cluster.name}>"


def fingerprint(*parts: object) -> str:
    """SHA-256 over the text forms of the parts, for :meth:`Action.fingerprint`."""
    return hashlib.sha256(json.dumps([str(part) for part in parts]).encode()).hexdigest()


@dataclass(frozen=True)
class PlainAction:
    """An action whose effect depends only on its fields."""

    def fingerprint(self) -> str:
        """See :class:`Action`."""
        return fingerprint(type(self).__name__, *(getattr(self, each.name) for each in fields(self)))


@dataclass(frozen=True)
class Step:
    """One idempotent action on one host."""

    host: str
    name: str  # short name, unique for the host within its phase ("release", "pki", "config", "start")
    summary: str  # what will be done, in one line
    action: Action
    why: str = ""  # the observed reason ("etcd 3.5.16 is installed, 3.6.16 is wanted")
    changes: tuple[str, ...] = ()  # lines in diff style ("+ ETCD_NAME=etcd-01", "- ..."), secrets left out
    destructive: bool = False  # whether it stops a running member, or deletes its data or its installation

    @property
    def key(self) -> str:
        """Stable identity within a phase, used by kill-point tests and reports."""
        return f"{self.host}/{self.name}"


@dataclass(frozen=True)
class Phase:
    """Steps that may run in parallel on different hosts; the steps of one host run in the order given here."""

    name: str
    steps: tuple[Step, ...]
    undo: tuple[Step, ...] = ()  # run in order if the phase fails; only for members that were healthy before

    def of(self, host: str) -> tuple[Step, ...]:
        """The steps of one host, in order."""
        return tuple(step for step in self.steps if step.host == host)

    @property
    def hosts(self) -> tuple[str, ...]:
        """The hosts that have steps in this phase, in the order of first appearance."""
        return tuple(dict.fromkeys(step.host for step in self.steps))


@dataclass(frozen=True)
class Plan:
    """Everything that one run will do."""

    flow: str
    cluster: str
    phases: tuple[Phase, ...]
    notes: tuple[str, ...] = field(default=())  # warnings and consequences, shown before approval

    @property
    def empty(self) -> bool:
        """True if there is nothing to do: the hosts already match the cluster file."""
        return not self.phases

    @property
    def steps(self) -> tuple[Step, ...]:
        """All steps in order."""
        return tuple(step for phase in self.phases for step in phase.steps)

    @property
    def digest(self) -> str:
        """SHA-256 over everything that would be done; equal digests mean equal plans."""
        text = hashlib.sha256()
        for phase in self.phases:
            for step in phase.steps:
                text.update(f"{phase.name}\0{step.key}\0{step.action.fingerprint()}\0".encode())
        return text.hexdigest()


def make_plan(flow: str, cluster: str, phases: Iterable[Phase], notes: Iterable[str] = ()) -> Plan:
    """Build a plan without the phases that have no steps."""
    return Plan(flow, cluster, tuple(phase for phase in phases if phase.steps), tuple(notes))
