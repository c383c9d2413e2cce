"""Histories as data: their events, their text format, generating and shrinking them. Nothing here runs one.

A history is written like ``backup; empty 1 2; restore @hold; empty 3``. Numbers are hosts. ``@`` kills a flow: before
the step with that name, or at its n-th event. A fault with ``@`` comes last, and hits at that point of the first
command that the operator is advised to run; ``@0`` is between the advice and the command.

Its conditions come first, as in ``large; compactions; partition 3; reset 1 2``; :class:`Condition` lists them.
"""

import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from enum import StrEnum

from tests.lab.hosts import LabHost
from tests.support.robustness import faults
from tests.support.robustness.site import Site

_ANY_HOSTS = (1, 1, 2, 2, 3)
#: With five hosts, the numbers of hosts that a fault hits instead: a minority, a majority, or all.
_HOSTS_OF_FIVE = {2: (2, 3), 3: (4, 5)}
#: About how many events the commands have that are advised most often.
_ADVISED_EVENT_COUNT = 30


class Condition(StrEnum):
    """Something that is true of a whole history."""

    #: Five hosts instead of three.
    FIVE_MEMBERS = "five-members"
    #: Another tool manages the cluster (``etcd.existing``).
    EXISTING = "existing"
    #: With ``existing``: members without data are started as kubeadm's manifests say, the first as a cluster alone.
    KUBELET = "kubelet"
    #: The cluster starts with etcd 3.6 instead of the default version, so that it can be upgraded.
    ETCD_3_6 = "etcd-3.6"
    #: The product takes every database for a large one.
    LARGE = "large"
    #: The client compacts every few seconds.
    COMPACTIONS = "compactions"


@dataclass(frozen=True)
class FaultKind:
    """A kind of fault, which occurs without etcd-flows.

    Args:
        host_counts: How many hosts it may hit; a number that is repeated is more likely.
        weight: How likely it is, compared with other events.
        is_traceless: Whether it can undo writes without leaving any evidence of them.
        is_power_cut: Whether it destroys only what was not synced.
    """

    apply: Callable[[Site, list[LabHost]], None]
    host_counts: tuple[int, ...]
    weight: int
    is_traceless: bool = False
    is_power_cut: bool = False


@dataclass(frozen=True)
class FlowKind:
    """A run of etcd-flows.

    Args:
        words: Its command line without the cluster file; empty for the command that check-cluster advises.
        event_count: With three hosts, about how many events it has at which it can be killed.
    """

    words: tuple[str, ...]
    event_count: int
    weight: int
    host_counts: tuple[int, ...] = (0,)


EVENT_KINDS: dict[str, FaultKind | FlowKind] = {
    "kill": FaultKind(faults.kill, _ANY_HOSTS, 2),
    "power-cycle": FaultKind(faults.power_cycle, _ANY_HOSTS, 2, is_power_cut=True),
    "power-off": FaultKind(faults.power_off, _ANY_HOSTS, 3, is_power_cut=True),
    "partition": FaultKind(faults.partition, (1, 1, 2), 4),
    "unplug": FaultKind(faults.unplug, (1, 1, 2), 1),
    "small-mtu": FaultKind(faults.lower_mtu, _ANY_HOSTS, 2),
    "freeze": FaultKind(faults.freeze, _ANY_HOSTS, 1),
    "take-port": FaultKind(faults.take_peer_port, _ANY_HOSTS, 1),
    "start-by-hand": FaultKind(faults.start_by_hand, (1, 1, 3), 1),
    "copy-neighbor": FaultKind(faults.copy_from_neighbor, (1,), 1, is_traceless=True),
    "new-address": FaultKind(faults.change_addresses, (1, 2, 3, 3), 2, is_power_cut=True),
    "empty": FaultKind(faults.empty_data_disk, _ANY_HOSTS, 6),
    "damage-database": FaultKind(faults.damage_database, _ANY_HOSTS, 2),
    "damage-log": FaultKind(faults.damage_log, _ANY_HOSTS, 2),
    "change-value": FaultKind(faults.change_value, (1,), 4),
    "read-only": FaultKind(faults.make_read_only, _ANY_HOSTS, 2),
    "fill-disk": FaultKind(faults.fill_disk, _ANY_HOSTS, 2),
    "images": FaultKind(faults.take_images, (0,), 1),
    "reset": FaultKind(faults.reset_to_images, _ANY_HOSTS, 5, is_traceless=True),
    "unmount-store": FaultKind(faults.unmount_store, (0,), 2),
    "damage-snapshot": FaultKind(faults.damage_snapshot, (0,), 3),
    "expire": FaultKind(faults.expire_certificates, _ANY_HOSTS, 2),
    "restore-by-hand": FaultKind(faults.restore_by_hand, (1, 1, 2, 3), 3, is_traceless=True),
    "restore-each-alone": FaultKind(faults.restore_each_alone, (1, 2, 3, 3), 1, is_traceless=True),
    "force-new-cluster": FaultKind(faults.force_new_cluster, (1,), 2, is_traceless=True),
    "force-new-cluster-left": FaultKind(faults.leave_force_new_cluster, (1,), 1, is_traceless=True),
    "remove-by-hand": FaultKind(faults.remove_member, (1,), 1),
    "add-again-by-hand": FaultKind(faults.add_member_again, (1,), 1),
    "add-stranger": FaultKind(faults.add_unknown_member, (0,), 1),
    "repair": FaultKind(faults.repair_everything, (0,), 1),
    "advised": FlowKind((), _ADVISED_EVENT_COUNT, 6),
    "backup": FlowKind(("snapshot-backup",), 6, 5),
    "restore": FlowKind(("disaster-restore",), 60, 2),
    "restore-backup": FlowKind(("disaster-restore", "--snapshot", "latest", "--again"), 60, 4),
    "replace": FlowKind(("replace-member",), 30, 2, host_counts=(1,)),
    "add": FlowKind(("add-member", "--accept", "current-data"), 30, 1, host_counts=(1,)),
    "remove": FlowKind(("remove-member",), 12, 1, host_counts=(1,)),
    "bootstrap": FlowKind(("bootstrap-cluster",), 15, 1),
    "upgrade": FlowKind(("upgrade-cluster",), 50, 2),
    "defragment": FlowKind(("maintain-cluster", "--all"), 30, 1),
    "renew": FlowKind(("renew-certificates", "--all"), 15, 1),
    "rotate-ca": FlowKind(("rotate-ca", "--stage", "trust"), 30, 1),
    "verify": FlowKind(("verify-snapshots",), 4, 1),
    "prune": FlowKind(("prune-data-dirs", "--keep", "0"), 11, 1),
}
#: The events that don't happen to an existing cluster: addresses, certificates and programs belong to the other tool.
_ONLY_IN_OWN_CLUSTERS = frozenset({"start-by-hand", "new-address", "expire", "remove", "upgrade", "renew", "rotate-ca"})


@dataclass(frozen=True)
class Event:
    """One of :data:`EVENT_KINDS`, by its name.

    Args:
        hosts: Their numbers, from 1.
        point: The name of a step, or the number of an event: where a flow is killed, or where a fault hits the advised
            command. Empty if a flow runs to its end, or a fault occurs before the advice.
    """

    name: str
    hosts: tuple[int, ...] = ()
    point: str = ""

    def __str__(self) -> str:
        words = [self.name, *map(str, self.hosts)]
        if self.point:
            words.append(f"@{self.point}")
        return " ".join(words)


@dataclass(frozen=True)
class EventHistory:
    """Events that happen to a cluster, in order."""

    events: tuple[Event, ...]
    conditions: frozenset[Condition] = frozenset()

    @property
    def host_count(self) -> int:
        """How many hosts the cluster has."""
        return _count_hosts(self.conditions)

    @property
    def late_fault(self) -> Event | None:
        """The fault that occurs while the advice is followed, if there is one."""
        return self.events[-1] if _is_late_fault(self.events[-1]) else None


def _count_hosts(conditions: frozenset[Condition]) -> int:
    return 5 if Condition.FIVE_MEMBERS in conditions else 3


def _list_event_names(conditions: frozenset[Condition]) -> list[str]:
    excluded_names = _ONLY_IN_OWN_CLUSTERS if Condition.EXISTING in conditions else frozenset()
    return [name for name in EVENT_KINDS if name not in excluded_names]


def _is_late_fault(event: Event) -> bool:
    return bool(event.point) and isinstance(EVENT_KINDS[event.name], FaultKind)


def format_history(history: EventHistory) -> str:
    """Write a history as :func:`parse_history` reads it."""
    conditions = [condition for condition in Condition if condition in history.conditions]
    return "; ".join([*conditions, *map(str, history.events)])


def parse_history(text: str) -> EventHistory:
    """Read a written history.

    Raises:
        ValueError: An event is unknown, has the wrong hosts, or is in the wrong place.
    """
    parts = [part.strip() for part in text.split(";")]
    conditions = frozenset(condition for condition in Condition if condition in parts)
    events = tuple(_parse_event(part, conditions) for part in parts[len(conditions) :])
    if not events:
        raise ValueError(f"{text}: name at least one event")
    if any(map(_is_late_fault, events[:-1])):
        raise ValueError(f"{text}: a fault with @ must be the last event")
    return EventHistory(events, conditions)


def _parse_event(text: str, conditions: frozenset[Condition]) -> Event:
    words, _, point = text.partition("@")
    name, *numbers = words.split()
    possible_names = _list_event_names(conditions)
    if name not in possible_names:
        raise ValueError(f"{name} is none of: {', '.join(possible_names)}")
    host_count = _count_hosts(conditions)
    counts, hosts = _list_host_counts(name, host_count), tuple(map(int, numbers))
    if len(hosts) not in counts or not all(1 <= number <= host_count for number in hosts):
        raise ValueError(f"{text}: name {sorted(set(counts))} of the hosts 1 to {host_count}")
    return Event(name, hosts, point)


def _list_host_counts(name: str, host_count: int) -> tuple[int, ...]:
    counts = EVENT_KINDS[name].host_counts
    if host_count == 3:
        return counts
    return tuple(larger for count in counts for larger in _HOSTS_OF_FIVE.get(count, (count,)))


def generate_history(seed: int) -> EventHistory:
    """Generate the history of a seed: two to four events; half of the flows are killed.

    If the last event is a fault, one in three hits while the advice is followed.
    """
    chance = random.Random(seed)
    conditions = _choose_conditions(chance)
    host_count = _count_hosts(conditions)
    names = _list_event_names(conditions)
    weights = [EVENT_KINDS[name].weight for name in names]
    events = []
    for name in chance.choices(names, weights, k=chance.randint(2, 4)):
        kind = EVENT_KINDS[name]
        hosts = chance.sample(range(1, host_count + 1), chance.choice(_list_host_counts(name, host_count)))
        point = ""
        if isinstance(kind, FlowKind) and chance.random() < 0.5:
            point = str(chance.randint(1, kind.event_count * host_count // 3))
        events.append(Event(name, tuple(sorted(hosts)), point))
    if isinstance(EVENT_KINDS[events[-1].name], FaultKind) and chance.random() < 1 / 3:
        events[-1] = replace(events[-1], point=str(chance.randint(0, _ADVISED_EVENT_COUNT)))
    if any(event.name == "upgrade" for event in events):
        conditions |= {Condition.ETCD_3_6}
    return EventHistory(tuple(events), conditions)


def _choose_conditions(chance: random.Random) -> frozenset[Condition]:
    """A fifth have five members, and nearly as many are existing clusters. Most are large, and most are compacted."""
    sites = [[Condition.FIVE_MEMBERS], [Condition.EXISTING], [Condition.EXISTING, Condition.KUBELET], []]
    conditions = chance.choices(sites, weights=[4, 1, 2, 13])[0]
    for condition in (Condition.LARGE, Condition.COMPACTIONS):
        if chance.random() < 3 / 4:
            conditions.append(condition)
    return frozenset(conditions)


def shrink_history(history: EventHistory, still_fails: Callable[[EventHistory], bool]) -> EventHistory:
    """Shrink a failing history until removing any further event, host, kill or condition would make it pass."""
    passing: set[EventHistory] = set()
    while True:
        for candidate in _list_simpler_histories(history):
            if candidate not in passing and still_fails(candidate):
                history = candidate
                break
            passing.add(candidate)
        else:
            return history


def _list_simpler_histories(history: EventHistory) -> Iterator[EventHistory]:
    events = history.events
    if len(events) > 1:
        for index in range(len(events)):
            yield replace(history, events=(*events[:index], *events[index + 1 :]))
    for index, event in enumerate(events):
        for simpler in _list_simpler_events(event):
            yield replace(history, events=(*events[:index], simpler, *events[index + 1 :]))
    # The other conditions need another site.
    for condition in sorted(history.conditions & {Condition.LARGE, Condition.COMPACTIONS}):
        yield replace(history, conditions=history.conditions - {condition})


def _list_simpler_events(event: Event) -> Iterator[Event]:
    if event.point:
        yield replace(event, point="")
    if len(event.hosts) > 1:
        for removed_host in event.hosts:
            yield replace(event, hosts=tuple(number for number in event.hosts if number != removed_host))
