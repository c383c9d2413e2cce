"""A model of clusters with timelines, which tries the product's own rules in every order of events.

    python -m tests.support.timelines.model [--hosts 3] [--faults off,cut,late] [--budget 1,2,1,1,0] [--seconds 55]

:mod:`tasks.timelines.rules` decides every step; this module is the hosts, the clients, the operator and bad luck. It
checks, for every order of events within the budget (see :attr:`State.left`):

(a) never do two timelines accept writes, and no command lets an older one serve again after a newer one has;
(b) a timeline that serves has all acknowledged writes, except those that the operator has agreed to lose; no command
    destroys the only copy of one, or discards one while a copy with more can be reached;
(c) from every state, following the advice ends with a healthy cluster, whether missing hosts come back or are given up;
    so does running an interrupted restore again;
(d) an advised command always has something to do, and the advice never is to restore while a majority of hosts serves.

Revisions are sets of writes here, as bits; later writes have higher bits.
"""

from __future__ import annotations

import functools
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from tasks.timelines import rules
from tasks.timelines.rules import HostTimelineState, RestoreAttempt, TimelineStep


class State(NamedTuple):
    """Everything. ``keep``, ``served`` and ``forked`` exist only for the checks."""

    hosts: tuple[HostTimelineState, ...]
    left: tuple[int, ...]  # how many faults, interruptions, restores of an old snapshot, writes, backups may still come
    run: tuple[Any, ...] = ()  # the command in progress: its name, and the restore
    late: tuple[Any, ...] = ()  # a step of an interrupted run that its host has not carried out yet
    store: tuple[rules.DataVersion, ...] = ()
    store_up: bool = True
    clock: int = 2  # the next timeline's number: the time, so that it is new even if nobody knows the last one
    made: tuple[Any, ...] = ()  # the source of the newest timeline, as its directories say
    keep: int = 1  # acknowledged writes that no operator has agreed to lose
    served: int = 1  # the newest timeline that has accepted a write
    forked: bool = False  # a machine was reset to an old image: etcd itself may now lose writes


class InvariantViolation(Exception):
    """The rules do not keep a promise."""


def with_writes(host: HostTimelineState, timeline: int, new: int) -> HostTimelineState:
    """The same member, whose running etcd has these writes now."""
    if host.unsaved:
        return host._replace(unsaved=new)
    return host._replace(data=tuple((t, new if t == timeline else w) for t, w in host.data))


def following(s: State) -> TimelineStep | None:
    """The next step of the command in progress."""
    if s.run[0] == "restore":
        return rules.next_restore_step(s, s.run[1])
    return {"start": rules.next_start_step, "replace": rules.next_replace_step}[s.run[0]](s)


def begin(s: State, source: rules.DataVersion, named: bool, again: bool = True) -> State:
    """Begin a restore on all hosts that respond; the operator has said that the others are lost (--dead)."""
    if not again and s.made == (rules.find_current_timeline(s), source):
        return s._replace(run=("start",))  # without --again: it was interrupted after its commit, or has ended
    off = rules.has_split_brain_risk(s)
    if off:
        s = switched_off(s)
    run = RestoreAttempt(s.clock, source, named, not any(h.held for h in s.hosts if h.reach == "on"))
    seen = rules.state_at_restore_start(rules.ObservedTimelines(s.hosts, s.store, s.store_up), run, all_members=not off)
    return s._replace(hosts=seen.hosts, clock=s.clock + 1, run=("restore", run))


# --- what a host does on its own --------------------------------------------------------------------------------------


def settle(s: State, before: State | None = None) -> State:
    """Members with a quorum get the same data. Check what clients see, compared to `before` a step; sort the hosts."""
    hosts, serving = s.hosts, []
    for t in {h.etcd for h in hosts if h.etcd}:
        if rules.has_timeline_quorum(s, t):
            serving.append(t)
            full = max(rules.newest_revision_on_host(h, t) for h in hosts if rules.is_serving_timeline(h, t))
            if s.keep & ~full and not s.forked:
                raise InvariantViolation(f"timeline {t} serves clients without acknowledged writes")
            newer = t < s.served and any(one[0] >= s.served for one in everywhere(s, "on", "cut", "off"))
            if before and newer and not rules.has_timeline_quorum(before, t):
                raise InvariantViolation(
                    f"a command lets timeline {t} serve again, after {s.served} has accepted writes"
                )
            hosts = tuple(with_writes(h, t, full) if rules.is_serving_timeline(h, t) else h for h in hosts)
    if len(serving) > 1:
        raise InvariantViolation(f"two timelines serve clients: {serving}")
    return s._replace(hosts=tuple(sorted(hosts)))


def everywhere(s: State, *reach: str) -> list[rules.DataVersion]:
    """All data, also on hosts that do not respond."""
    hosts = tuple(h._replace(reach="on") for h in s.hosts if h.reach in reach)
    return rules.reachable_data_versions(s._replace(hosts=hosts))


def switched_off(s: State) -> State:
    """The operator confirms that all lost hosts are off for good: if they come back, it is as new machines."""
    hosts = tuple(
        h if h.reach == "on" else HostTimelineState(reach="off", votes=h.votes, restore=h.restore) for h in s.hosts
    )
    left = [one for _, one in rules.reachable_data_versions(s._replace(hosts=hosts, store_up=True))]
    return s._replace(hosts=hosts, keep=s.keep & functools.reduce(int.__or__, left, 0))


# --- everything that can happen ---------------------------------------------------------------------------------------


def put(s: State, old: HostTimelineState, new: HostTimelineState, **more: Any) -> State:
    at = s.hosts.index(old)
    return s._replace(hosts=(new, *s.hosts[:at], *s.hosts[at + 1 :]), **more)


def committed(s: State, run: RestoreAttempt, *, late: bool = False) -> State:
    """The operator has been told that everything which is not in the source will be discarded."""
    kept = run.source[1]
    better = any(w & s.keep != kept & s.keep and not kept & s.keep & ~w for _, w in rules.reachable_data_versions(s))
    if better and not run.named and not late and not s.forked:
        raise InvariantViolation("a restore discards writes although there is a newer copy")
    return s._replace(keep=s.keep & kept, made=(run.number, run.source))


def step(s: State) -> tuple[str, State]:
    """The next step of the command in progress; it ends if there is none."""
    found = following(s)
    if found is None:
        return f"{s.run[0]} ends", settle(s._replace(run=()))
    then = put(s, found.host, found.then)
    named = s.run[0] == "restore" and s.run[1].named
    if found.what == "commit":
        then = committed(then, s.run[1])
    elif not named and not s.forked and len(s.hosts) > 1:
        left = {w for _, w in everywhere(then, "on", "cut")}
        if any(all(w & s.keep & ~one for one in left) for _, w in rules.reachable_data_versions(s)):
            raise InvariantViolation(f"the only copy of acknowledged writes is destroyed by: {found.what}")
    return f"{s.run[0]}: {found.what}", settle(then, s)


def command(s: State, name: str) -> list[State]:
    """The states after a command has begun: a restore has several if the operator has to name the source."""
    s = s._replace(late=())  # it takes the lock, without which no late step is carried out
    if name != "restore":
        return [settle(s._replace(run=(name,)))]
    asks = rules.needs_explicit_source(s)
    every = {
        t: max(one for one in rules.reachable_data_versions(s) if one[0] == t)
        for t, _ in rules.reachable_data_versions(s)
    }
    found = every if asks else {0: rules.newest_data_version(s)}
    return [settle(begin(s, one, asks)) for one in found.values()]


def interrupted(s: State) -> State:
    """The run ends. Its next step may already be on its way to a host, where it is carried out at any later time."""
    found = following(s)
    if not found or found.host.votes != found.then.votes:
        return s._replace(run=())
    old, new = found.host, found.then
    changes = tuple((field, value) for field, value in new._asdict().items() if value != getattr(old, field))
    return s._replace(run=(), late=((old.runs, old.held), changes, s.run[1:] if found.what == "commit" else ()))


def unanswered(s: State) -> State | None:
    """The host that is switched first stops responding, so the run switches another one: all are held by then.

    Nobody knows whether the first one was switched: it may be at any later time.
    """
    found = following(s)
    others = [h for h in s.hosts if found and h is not found.host and h.restore == s.run[1].number]
    if not found or found.what != "commit" or 2 * len(others) <= sum(s.run[1].number in h.votes for h in s.hosts):
        return None
    late = interrupted(s).late
    then = put(s, found.host, found.host._replace(reach="off"), late=late)
    then = put(then, others[0], others[0]._replace(runs=s.run[1].number, held=False))
    return settle(committed(then, s.run[1]), s)


def arrives(s: State) -> Iterator[tuple[str, Callable[[], State]]]:
    """The late step is carried out on its host, if the state file there is still the one that the run has read."""
    target, changes, commit = s.late
    for h in dict.fromkeys(s.hosts):
        if h.reach == "on" and (h.runs, h.held) == target:
            new = h._replace(**dict(changes))
            if "etcd" in dict(changes):  # it starts what the state file says by then, or stops what runs by then
                new = rules.state_after_start(h._replace(held=new.held)) if new.etcd else h._replace(etcd=0, unsaved=0)
            then = put(s, h, new, late=())
            then = committed(then, commit[0], late=True) if commit else then
            yield "LATE STEP", lambda then=then: settle(then)  # type: ignore[misc]


def moves(s: State, faults: frozenset[str]) -> Iterator[tuple[str, Callable[[], State]]]:
    """All that can happen next, each with a function that returns the state after it."""
    fault, stop, choice, write, backup = s.left
    less = [tuple(n - (at == kind) for at, n in enumerate(s.left)) for kind in range(5)]
    if s.run:
        yield s.run[0], lambda: step(s)[1]
        if stop:
            then = interrupted(s) if "late" in faults else s._replace(run=())
            yield "INTERRUPTED", lambda: then._replace(left=less[1])
        if fault and "late" in faults and s.run[0] == "restore" and (other := unanswered(s)):
            yield "FAULT: the first host does not answer", lambda: other._replace(left=less[0])
    else:
        yield from by_operator(s, less[2] if choice else None)
    serving = next((t for t in {h.etcd for h in s.hosts} - {0} if rules.has_timeline_quorum(s, t)), 0)
    if serving and write:
        bit = 1 << 8 - write
        hosts = (
            with_writes(h, serving, rules.newest_revision_on_host(h, serving) | bit)
            if rules.is_serving_timeline(h, serving)
            else h
            for h in s.hosts
        )
        after = s._replace(hosts=tuple(hosts), keep=s.keep | bit, served=max(serving, s.served), left=less[3])
        yield f"clients write to timeline {serving}", lambda: settle(after)
    if serving and backup and s.store_up and serving == rules.find_current_timeline(s):
        seen = [
            rules.newest_revision_on_host(h, serving)
            for h in s.hosts
            if h.reach == "on" and rules.is_serving_timeline(h, serving)
        ]
        one = (serving, max(seen, default=0))
        if one[1] and one not in s.store:
            yield "backup", lambda: s._replace(store=(*s.store, one), left=less[4])
    if s.late:
        yield from arrives(s)
    if not s.store_up:
        yield "the store is back", lambda: s._replace(store_up=True)
    yield from accidents(s, faults, less[0] if fault else None)


def by_operator(s: State, after_choice: tuple[int, ...] | None) -> Iterator[tuple[str, Callable[[], State]]]:
    """The operator follows the advice, or restores an old snapshot by choice."""
    advice: str = rules.advise_recovery(s)
    advice = "restore" if advice == "bring hosts back" and rules.can_skip_unreachable_hosts(s) else advice
    for then in command(s, advice) if advice in COMMANDS else ():
        yield f"operator: {advice}", lambda then=then: then  # type: ignore[misc]
    if after_choice and s.store_up and any(h.reach == "on" for h in s.hosts):
        now = command(s._replace(left=after_choice), "start")[0]  # any command takes the lock
        yield "operator: restore the first backup", lambda: settle(begin(now, s.store[0], True, again=False))


def accidents(
    s: State, faults: frozenset[str], less: tuple[int, ...] | None
) -> Iterator[tuple[str, Callable[[], State]]]:
    """Faults, and hosts that come back."""
    if less and "store" in faults and s.store_up:
        yield "FAULT: store", lambda: s._replace(store_up=False, left=less)
    if less and "clone" in faults and s.store_up:  # a test restore with the same UUID has made a backup
        cloned = s._replace(store=(*s.store, (s.clock, 1)), clock=s.clock + 1, left=less)
        yield "FAULT: clone", lambda: cloned
    for h in dict.fromkeys(s.hosts):
        if h.reach != "on":
            yield (
                f"host is back from {h.reach}",
                lambda h=h: settle(put(s, h, rules.state_after_start(h._replace(reach="on")))),  # type: ignore[misc]
            )
            continue
        if less and "old-disk" in faults:
            # It gets an old disk with a higher number, from a test restore, or made while a clock was wrong.
            old = HostTimelineState(runs=s.clock, etcd=s.clock, data=((s.clock, 1),), votes=h.votes, restore=h.restore)
            hosts = tuple(o._replace(votes=(*o.votes, s.clock)) for o in put(s, h, old).hosts)
            after = s._replace(hosts=hosts, clock=s.clock + 1, left=less)
            yield "FAULT: old-disk", lambda after=after: settle(after)  # type: ignore[misc]
        for kind in faults & set(FAULTS) if less else ():
            if (new := FAULTS[kind](h, s.made)) != h:
                then = put(s, h, new, left=less, forked=s.forked or "reset" in kind)
                yield f"FAULT: {kind}", lambda then=then: settle(then)  # type: ignore[misc]


def _held_in_restore(h: HostTimelineState, made: tuple[Any, ...]) -> HostTimelineState:
    """The host, reset to an image from the middle of the last restore, whose number and source are in ``made``."""
    if not made:
        return h
    ready = (made[0], *made[1][::-1])
    return HostTimelineState(runs=1, held=True, data=((1, 1),), ready=ready, votes=h.votes, restore=h.restore)


#: What can happen to a host.
FAULTS: dict[str, Callable[[HostTimelineState, tuple[Any, ...]], HostTimelineState]] = {
    "off": lambda h, made: h._replace(reach="off", etcd=0, unsaved=0),
    "cut": lambda h, made: h._replace(reach="cut"),
    "reboot": lambda h, made: rules.state_after_start(h._replace(etcd=0, unsaved=0)),
    "new": lambda h, made: HostTimelineState(votes=h.votes, restore=h.restore),  # a new machine, or all disks lost
    "emptied": lambda h, made: h._replace(
        data=(), ready=(), unsaved=rules.newest_revision_on_host(h, h.etcd) if h.etcd else 0
    ),
    "reinstalled": lambda h, made: h._replace(runs=0, held=False, etcd=0, unsaved=0),  # the data disk is kept
    "reset": lambda h, made: rules.state_after_start(
        HostTimelineState(runs=1, data=((1, 1),), votes=h.votes, restore=h.restore)
    ),
    "reset-held": _held_in_restore,
}
COMMANDS = ("start", "replace", "restore")


# --- exploring --------------------------------------------------------------------------------------------------------


def settles(s: State, known: dict[State, bool]) -> None:
    """Check that without further faults, the operator reaches a healthy cluster by following the advice."""
    todo: list[State | None] = [s._replace(left=(0,) * 5, late=(), keep=0, served=0, forked=True)]
    path: list[State] = []
    while todo:
        now = todo.pop()
        if now is None:
            known[path.pop()] = True
        elif now not in known:
            known[now] = False
            path.append(now)
            todo += [None, *continued(now)]
        elif not known[now]:
            raise InvariantViolation("following the advice leads back to the same state")


def continued(s: State) -> list[State]:
    """The states to which the operator gets by the next step, or by each way that the advice offers."""
    if s.run:
        return [step(s)[1]]
    advice = rules.advise_recovery(s)
    if advice == "healthy":
        return []
    if advice == "bring the store back" and not s.store_up:
        return [s._replace(store_up=True)]
    if advice == "bring hosts back":
        ways = [settle(s._replace(hosts=tuple(rules.state_after_start(h._replace(reach="on")) for h in s.hosts)))]
        return [*ways, *command(s, "restore")] if rules.can_skip_unreachable_hosts(s) else ways
    free = [h.etcd for h in s.hosts if h.etcd and not h.held and not h.unsaved]
    if advice == "restore" and any(2 * free.count(t) > len(s.hosts) for t in free):
        raise InvariantViolation("a healthy majority would be restored")
    if advice not in COMMANDS or any(step(one)[0].endswith("ends") for one in command(s, advice)):
        raise InvariantViolation(f"this advice leads to nothing: {advice}")
    return command(s, advice)


def show(s: State) -> str:
    """The hosts in one line; ``1:101`` is timeline 1 with the writes 101."""
    text = []
    for h in s.hosts:
        parts = h._asdict() | {"data": " ".join(f"{t}:{w:b}" for t, w in h.data)}
        text.append(" ".join(f"{name} {value}" for name, value in parts.items() if value))
    return " | ".join(text) + f"  keep {s.keep:b}"


def explore(first: State, faults: frozenset[str], seconds: float) -> str:
    """Breadth first, so that the first hole found has the shortest history.

    Returns:
        How much was explored.

    Raises:
        Hole: With the history that leads to it.
    """
    began, level, depth = time.process_time(), [first], 0
    ends: dict[State, bool] = {}
    came: dict[State, tuple[State | None, str]] = {first: (None, "")}
    now, what = first, ""
    try:
        while level:
            later = []
            for now in level:
                if time.process_time() - began > seconds:
                    return f"time is up: {len(came)} states explored, depth {depth}: no hole"
                what = "(following the advice from here)"
                settles(now, ends)
                run = now.run[1] if now.run and now.run[0] == "restore" else None
                source = run.source if run and run.named else rules.newest_data_version(now)
                if run and source != (0, 0) and any(h.reach == "on" for h in now.hosts):
                    what = "(the same command again from here)"
                    settles(settle(begin(now, source, run.named, again=False)), ends)
                for what, result in moves(now, faults):
                    if (then := result()) not in came:
                        came[then] = (now, what)
                        later.append(then)
            level, depth = later, depth + 1
    except InvariantViolation as hole:
        raise InvariantViolation(f"{hole}, after {len(came)} states:\n{history(now, came)}\n  {what}") from None
    return f"all {len(came)} states explored, depth {depth}, {time.process_time() - began:.0f} s: no hole"


def history(at: State, came: dict[State, tuple[State | None, str]]) -> str:
    """What led to a state, in order."""
    lines = list[str]()
    while True:
        before, event = came[at]
        if before and event == (before.run and before.run[0]):
            event = step(before)[0]
        lines.append(f"  {event}\n      {show(at)}")
        if before is None:
            return "\n".join(reversed(lines))
        at = before


def first_state(hosts: int, budget: tuple[int, ...]) -> State:
    """A healthy cluster with one backup."""
    return State((HostTimelineState(runs=1, etcd=1, data=((1, 1),), votes=(1,)),) * hosts, budget, store=((1, 1),))


def main(words: list[str]) -> None:
    """Explore with the options of the command line."""
    options = dict(zip(words[::2], words[1::2], strict=True))
    faults = frozenset(options.get("--faults", ",".join([*FAULTS, "old-disk", "clone", "store", "late"])).split(","))
    budget = tuple(map(int, options.get("--budget", "1,2,1,1,0").split(",")))
    print(explore(first_state(int(options.get("--hosts", 3)), budget), faults, float(options.get("--seconds", 55))))


if __name__ == "__main__":
    main(sys.argv[1:])
