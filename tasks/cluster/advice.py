"""The next step for a cluster. Pure; all commands use this advice, so none refuses what another one recommends.

:func:`tasks.timelines.rules.advise_recovery` decides. This module adds what the rules don't know (hosts of others,
disks that are not mounted, full databases), and says it in words.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Literal

from tasks.cluster.state import UNMANAGED_TIMELINE, ClusterState, from_data_dir_args
from tasks.config.cluster import Cluster
from tasks.errors import Refused
from tasks.etcd.members import ClusterView
from tasks.output.units import format_age, plural
from tasks.timelines import rules
from tasks.timelines.record import timeline_start_time

#: The safety check to override to create an empty cluster although there may be backups of this one.
ACCEPT_EMPTY_CLUSTER = "empty-cluster"


@dataclass(frozen=True)
class NewestBackup:
    """The newest backup.

    Args:
        name: Of the state, as a value for ``--snapshot``; empty if there is none.
        age_seconds: Its age.
        verified: Whether it was opened or restored, and found valid.
        data_position: Timeline and revision of its data.
        problem: Why no backup is known: the stores do not respond, or have none.
        stores_empty: Whether all stores were read, and never had a snapshot.
        unreadable_reason: Why a store, which may have newer data, can't be read; empty if all were.
    """

    name: str = ""
    age_seconds: float = 0.0
    verified: bool = False
    data_position: rules.DataVersion = (0, 0)
    problem: str = ""
    stores_empty: bool = False
    unreadable_reason: str = ""

    @property
    def text(self) -> str:
        """Its age, whether it is verified, and whether there may be a newer one."""
        said = f"{format_age(max(0.0, self.age_seconds))} old, {'verified' if self.verified else 'not verified yet'}"
        return f"{said}; there may be a newer one: {self.unreadable_reason}" if self.unreadable_reason else said


AdvisedAction = Literal[
    "none",  # the cluster is healthy
    "wait",  # until another run has ended
    "fix",  # needs a manual correction
    "mount",
    "start",
    "repair",  # etcd runs, but does not serve
    "respond",  # hosts have to be brought back
    "replace",
    "restore",
    "bootstrap",
]


@dataclass(frozen=True)
class Advice:
    """The next step.

    Args:
        command: The command to run next; empty if the headline describes a manual step.
    """

    action: AdvisedAction
    headline: str
    command: str = ""
    members: tuple[str, ...] = ()

    @property
    def text(self) -> str:
        """Headline and command in one line."""
        return f"{self.headline} Run: {self.command}" if self.command else self.headline

    def to_error(self, state: str = "nothing was changed", otherwise: str = "") -> Refused:
        """The same as an error, for a command that must not continue."""
        remedy = "; ".join(part for part in (self.command, otherwise) if part)
        return Refused(self.headline.rstrip("."), state=state, remedy=remedy or None)


def advise_next_step(found: ClusterState, backup: NewestBackup | None = None) -> Advice:
    """Decide the next step.

    Args:
        backup: The newest backup; None if no store is configured, or if it was not read.
    """
    cluster, seen = found.cluster, found.quorum
    if given := _obstacles(found):
        return given
    action = rules.advise_recovery(
        found.observed._replace(store=_store(backup), store_up=not (backup and backup.problem))
    )
    if action == "start":
        return _start(found)
    if action in ("healthy", "bring hosts back") and seen:
        return _serving(found) or _missing(found)
    if action == "replace":
        return _replace(found)
    if action == "healthy":
        names = tuple(one.name for one in found.observed.hosts if one.etcd)
        said = f"No quorum, although etcd runs on {_all(names)}. The next command starts again, and reports the reason."
        return Advice("repair", _lost(found, said), cluster.command("bootstrap-cluster"), names)
    if action == "bring hosts back":
        return _missing(found)
    return _restore(found, backup)


def advise_from_endpoints(cluster: Cluster, views: Mapping[str, ClusterView], silent: tuple[str, ...]) -> Advice:
    """The next step for a cluster that another tool manages.

    Args:
        views: Of the members that respond, even without a quorum.
        silent: The other members.
    """
    if not views:
        said = "No member responds on its client port, so the state of the cluster is unknown. Check the network of "
        return Advice("respond", f"{said}this machine, and whether etcd is running.", members=silent)
    if all(view.status.leader_id == "0" for view in views.values()):
        said = f"QUORUM LOST: {_all(views)} can only be read. Store the newest data, then start the other members."
        return Advice("respond", said, cluster.command("snapshot-backup"), silent)
    if silent:
        return Advice("respond", f"{_all(silent)} unreachable; the other members still serve clients.", members=silent)
    return Advice("none", f"healthy ({len(views)}/{plural(len(cluster.endpoints), 'member')})")


def _store(backup: NewestBackup | None) -> tuple[rules.DataVersion, ...]:
    return (backup.data_position,) if backup and backup.name else ()


def _all(names: Iterable[str]) -> str:
    return ", ".join(names)


def _lost(found: ClusterState, said: str) -> str:
    """A headline; it starts with QUORUM LOST if clients can't write."""
    unseen = any(host.reach == "cut" for host in found.observed.hosts)
    return said if found.quorum or unseen or not found.current_timeline_number else f"QUORUM LOST: {said}"


def _obstacles(found: ClusterState) -> Advice | None:
    """What has to be corrected by hand first."""
    cluster, seen = found.cluster, found.quorum
    if found.blocking_errors:
        same = dict[str | None, list[str]]()
        for name, one in found.blocking_errors.items():
            same.setdefault(one.remedy, []).append(name)
        parts = []
        for remedy, (first, *more) in same.items():
            also = f" (also {_all(more)})" if more else ""
            parts.append(f"{first}: {found.blocking_errors[first].message}{also}. What to do: {remedy}.")
        # A host without data comes first: it keeps the others from continuing.
        first = min(found.blocking_errors, key=lambda name: name in found.facts and found.facts[name].data_dir.has_wal)
        return Advice("fix", " ".join(parts), found.blocking_errors[first].command, tuple(found.blocking_errors))
    if seen and seen.unlisted_voters:
        others = _all(one.name or one.member_id for one in seen.unlisted_voters)
        if idle := [one.member_id for one in seen.unlisted_voters if not one.client_urls]:
            remove = cluster.command("etcdctl", "--", "member", "remove", idle[0])
            left = max(0, len(seen.voters) - len(idle) - seen.majority)
            said = (
                f"{_all(idle)} has a vote, but has never started: the cluster tolerates {plural(left, 'failure')} now. "
            )
            said += f"To remove it: {remove}. To keep it, add its host "
            return Advice("fix", f"{said}to the cluster file, and replace it.")
        said = f"The cluster has members that are not in the cluster file: {others}. Add them to the file"
        name = seen.unlisted_voters[0].name
        remove = (
            f". To remove {name}, add it, then run: {cluster.member_change_command('remove-member', name)}"
            if name
            else "."
        )
        return Advice("fix", f"{said}{remove}")
    if found.unmounted:
        names = tuple(found.unmounted)
        said = (
            f"DATA DISK NOT MOUNTED on {_all(names)} ({_all(dict.fromkeys(found.unmounted.values()))}). Its data may "
        )
        said += "be the newest: mount it. If the disk is broken, mount a new, empty one there. Then start etcd."
        return Advice("mount", said, cluster.command("bootstrap-cluster"), names)
    return None


def _start(found: ClusterState) -> Advice:
    """Members have data of the current timeline, or have it prepared, and only have to be started."""
    steps, _ = rules.sequence(found.observed, rules.next_start_step)
    names = tuple(dict.fromkeys(step.host.name for step in steps))
    switched = [step.host.name for step in steps if step.what == "switch"]
    held = [step.host.name for step in steps if step.what == "lift the hold"]
    if switched:
        said = f"A restore was interrupted after the first member was switched to its data. Left: {_all(switched)}."
    elif held:
        said = f"A restore was interrupted before it changed anything, and {_all(held)} is still held."
    elif not any(one.service.known for one in found.facts.values()):
        said = f"etcd is not installed, but its data is still on {_all(names)}. If the cluster was destroyed on "
        said += f"purpose, {found.cluster.unregister_hint}. Otherwise, install etcd again; it will serve that data."
    else:
        said = f"{_all(names)} stopped, but the data is still there. Start etcd"
        # After --force-new-cluster, its peers would be told that they were removed, and exit.
        said += ", unless it has run with --force-new-cluster: then use replace-member." if found.quorum else "."
    return Advice("start", _lost(found, said), found.cluster.command("bootstrap-cluster"), names)


def _serving(found: ClusterState) -> Advice | None:
    """What keeps a cluster with a quorum from accepting writes; None if nothing does."""
    cluster, seen = found.cluster, found.quorum
    if seen is None or not seen.alarms:
        return None
    names = seen.healthy
    if seen.has_any_corrupt_alarm:
        right = next((name for name in names if name not in found.damaged), names[0])
        said = "The cluster refuses writes (alarm CORRUPT), and no majority of its members agrees."
        if found.unreachable_hosts:
            said += f" First bring {_all(found.unreachable_hosts)} back, if possible: then a majority may agree."
        said += " Compare keys that you know (with `etcdctl get` on each member). Then restore the data of a member "
        said += "that has the right values."
        source = from_data_dir_args(right, found.facts[right].data_dir.path)
        words = (*source, *_dead(found.unreachable_hosts), "--accept", "corrupt", "--plan")
        return Advice("fix", said, cluster.command("disaster-restore", *words), names)
    full = tuple(
        name
        for name in names
        if name in seen.membership_by_host and seen.has_nospace_alarm(seen.membership_by_host[name].member_id)
    )
    if cluster.is_externally_managed:
        said = f"DATABASE FULL on {_all(full)}: the cluster refuses writes. Raise --quota-backend-bytes on all members."
        return Advice("repair", said, cluster.command("etcdctl", "--", "alarm", "disarm"), full)
    all_run = len(names) == len(cluster.hosts)
    then = "Raise etcd.quota in the cluster file." if all_run else "The next command frees up space."
    said = f"DATABASE FULL on {_all(full)}: the cluster refuses writes. {then}"
    return Advice("repair", said, cluster.command("bootstrap-cluster" if all_run else "maintain-cluster"), full)


def _missing(found: ClusterState) -> Advice:
    """Hosts do not respond; without any, the cluster is healthy."""
    cluster, silent = found.cluster, found.unreachable_hosts
    if not silent:
        count = len(cluster.hosts)
        return Advice("none", f"healthy ({count}/{plural(count, 'member')})")
    if found.quorum and (apart := _apart(found)):
        said = f"{apart}. {_all(silent)} unreachable: stop their etcd before they can reach the others, and compare."
        return Advice("respond", said, members=silent)
    if found.quorum:
        said = f"{_all(silent)} unreachable; the other members still serve clients. Bring {_all(silent)} back. If "
        said += f"{silent[0]} is permanently lost, put a new machine in its place, and run: "
        return Advice("respond", said + cluster.member_change_command("replace-member", silent[0]), members=silent)
    if any(host.reach == "cut" for host in found.observed.hosts):
        said = f"{_all(silent)} unreachable from here, but the cluster has a quorum and serves clients. Restore the "
        return Advice("respond", f"{said}connection. Do not restore the cluster.", members=silent)
    if len(silent) == len(cluster.hosts):
        said = (
            "No host responds, so the state of the cluster is unknown. Check the network and DNS of this machine. If "
        )
        said += "the hosts are down, bring them back. If they are lost, put new machines in their place."
        return Advice("respond", said, members=silent)
    said = f"{len(silent)} of {plural(len(cluster.hosts), 'host')} unreachable. Bring {_all(silent)} back: the newest "
    said += "data may be there."
    if rules.can_skip_unreachable_hosts(found.observed._replace(store=((1, 1),))):
        restore = cluster.command("disaster-restore", *_dead(silent), "--plan")
        said += f" Only if that is impossible, run: {restore}"
    return Advice("respond", _lost(found, said), members=silent)


def _apart(found: ClusterState) -> str:
    """A warning if hosts that are not in the member list may have formed a cluster of their own; empty if not.

    ``--force-new-cluster`` removes all other members from the list of the member that starts with it. If it runs while
    the others are only unreachable, both halves accept writes.
    """
    seen, hosts = found.quorum, found.cluster.hosts
    out = [host.name for host in hosts if seen and host.name not in seen.membership_by_host]
    with_data = [
        name
        for name in out
        if name in found.unreachable_hosts or dict(found.member(name).data).get(found.current_timeline_number)
    ]
    if len(with_data) <= len(hosts) // 2:
        return ""
    serving = _all(host.name for host in hosts if host.name not in out)
    said = f"TWO CLUSTERS: {serving} serves alone, as after --force-new-cluster, and {_all(with_data)}, which it does "
    return f"{said}not list, may have accepted writes of their own"


def _replace(found: ClusterState) -> Advice:
    """A member has to be rebuilt, while the others serve."""
    step = rules.next_replace_step(found.observed)
    assert step is not None  # noqa: S101 - that is what the rules have advised
    name, cluster = step.host.name, found.cluster
    member, entry = found.member(name), found.quorum.membership_by_host.get(name) if found.quorum else None
    if why := found.damaged.get(name):
        said = f"{name} can't use its data: {why}"
    elif found.quorum and entry is None:  # during an election, the member list is unknown
        said = f"{name} is not a member. (If that is intended, delete it from the cluster file.) The others serve."
        if apart := _apart(found):
            path = found.facts[name].data_dir.path
            theirs = cluster.command("disaster-restore", *from_data_dir_args(name, path), "--plan")
            said = f"{apart}. To use their data instead: {theirs}. Otherwise add {name}, whose data is kept."
        return Advice("replace", said, cluster.member_change_command("add-member", name), (name,))
    elif member.unsaved:
        said = f"{name} has deleted data, which is only in the running etcd"
    elif entry and entry.learner:
        said = f"{name} is only a learner: adding or replacing it was interrupted"
    elif member.runs == found.current_timeline_number:
        said = f"{name} has lost its data"
    elif member.data or member.ready:
        since = (
            f", from before {timeline_start_time(found.current_timeline_number):%Y-%m-%d %H:%M:%S} UTC"
            if found.current_timeline_number > UNMANAGED_TIMELINE
            else ""
        )
        said = f"{name} has outdated data{since}"
    else:
        said = f"{name} has no data"
    others = (
        "; the other members still serve clients" if not (found.quorum and found.quorum.has_any_corrupt_alarm) else ""
    )
    said = f"{said}{others}."
    return Advice("replace", said, cluster.member_change_command("replace-member", name), (name,))


def _restore(found: ClusterState, backup: NewestBackup | None) -> Advice:
    """No quorum, and no host to wait for."""
    cluster, restore = found.cluster, found.cluster.command("disaster-restore", "--plan")
    have = [
        host.name for host in found.observed.hosts if dict(host.data).get(found.current_timeline_number) or host.unsaved
    ]
    gone = tuple(host.name for host in found.observed.hosts if host.name not in have)
    if have and not gone:
        said = f"A restore was interrupted while it held {_all(have)}. Their data is still there: restore the newest."
        return Advice("restore", _lost(found, said), restore, tuple(have))
    if have:
        said = f"No usable data on {len(gone)} of {plural(len(cluster.hosts), 'member')} ({_all(gone)})."
        if found.damaged:
            said += " " + " ".join(f"{name}: {why}." for name, why in found.damaged.items())
        return Advice(
            "restore", _lost(found, f"{said} Restore the newest data, from {_all(have)} or a backup."), restore, gone
        )
    if found.damaged:
        said = f"No member can use its data: {'; '.join(f'{name}: {why}' for name, why in found.damaged.items())}."
        return Advice("restore", f"QUORUM LOST: {said}{_newest(backup)}", restore, gone)
    new = not (cluster.is_externally_managed or any(host.runs for host in found.observed.hosts))
    if backup is None or backup.stores_empty:
        if new:
            return Advice("bootstrap", "There is no cluster yet.", cluster.command("bootstrap-cluster", "--plan"))
        said = "No member has data, and there are no backups. If there is a snapshot elsewhere, restore it with "
        return Advice("restore", f"QUORUM LOST: {said}--file PATH.", restore, gone)
    if backup.problem:
        said = f"No member has data, and the backups can't be used now: {backup.problem}. Bring the store back."
        return Advice("restore", said, cluster.command("snapshots list"), gone)
    said = f"No member has data.{_newest(backup)}"
    if new:
        empty = cluster.command("bootstrap-cluster", "--accept", ACCEPT_EMPTY_CLUSTER, "--plan")
        said += f" (To create an empty cluster instead: {empty})"
        return Advice(
            "restore", said, cluster.command("bootstrap-cluster", "--from-snapshot", "latest", "--plan"), gone
        )
    return Advice("restore", f"QUORUM LOST: {said}", restore, gone)


def _dead(names: Iterable[str]) -> list[str]:
    return [word for name in names for word in ("--dead", name)]


def _newest(backup: NewestBackup | None) -> str:
    return f" Newest backup: {backup.text}." if backup and backup.name else ""
