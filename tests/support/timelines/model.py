"""A model of clusters with timelines, which tries the product's own rules in every order of events.

    python -m tests.support.timelines.model [--hosts 3] [--faults off,cut,late] [--budget 1,2,1,1,0] [--seconds 55]

:mod:`tasks.machines.timelines.rules` decides every step; this module simulates hosts, clients, the operator and faults.
It checks, for every order of events within the budget (see :attr:`State.budget`):

(a) never do two timelines accept writes, and no command lets an older one serve again after a newer one has;
(b) a timeline that serves has all acknowledged writes, except those that the operator has agreed to lose; no command
    destroys the only copy of one, or discards one while a copy with more can be reached;
(c) from every state, following the advice ends with a healthy cluster, whether missing hosts come back or are given up;
    so does running an interrupted restore again;
(d) an advised command always has something to do, and the advice never is to restore while a majority of hosts serves.

Revisions are sets of writes here, as bits; later writes have higher bits.
"""

import functools
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from tasks.machines.timelines import rules
from tasks.machines.timelines.rules import HostTimelineState, RestoreAttempt, TimelineStep


class State(NamedTuple):
    """The hosts, the store and the running command. ``keep``, ``served`` and ``forked`` exist only for the checks."""

    hosts: tuple[HostTimelineState, ...]
    # How many faults, interruptions, restores of an old snapshot, writes, backups may still come.
    budget: tuple[int, ...]
    run: tuple[Any, ...] = ()  # the command in progress: its name, and the restore
    late: tuple[Any, ...] = ()  # a step of an interrupted run that its host has not run yet
    store: tuple[rules.DataVersion, ...] = ()
    store_up: bool = True
    clock: int = 2  # the next timeline's number: the time, so it is new even if the last one is unknown
    last_restore: tuple[Any, ...] = ()  # the source of the newest timeline, according to its directories
    keep: int = 1  # acknowledged writes that no operator has agreed to lose
    served: int = 1  # the newest timeline that has accepted a write
    forked: bool = False  # a machine was reset to an old image: etcd itself may now lose writes


class InvariantViolation(Exception):
    """The rules violate one of the invariants in the module's docstring."""


def with_writes(host: HostTimelineState, timeline: int, new: int) -> HostTimelineState:
    """Return the host with these writes in its running etcd."""
    if host.unsaved:
        return host._replace(unsaved=new)
    return host._replace(data=tuple((t, new if t == timeline else version) for t, version in host.data))


def has_committed(state: State) -> bool:
    """Whether the running restore is past its commit. A run never goes back, whatever happens to the hosts."""
    return bool(state.last_restore[:1] == (state.run[1].number,))


def next_step_of(state: State) -> TimelineStep | None:
    """Return the next step of the running command."""
    if state.run[0] == "restore":
        return (rules.next_step_after_commit if has_committed(state) else rules.next_restore_step)(state, state.run[1])
    return {"start": rules.next_start_step, "replace": rules.next_replace_step}[state.run[0]](state)


def start_restore(state: State, source: rules.DataVersion, named: bool, again: bool = True) -> State:
    """Start a restore on all hosts that respond; the operator has declared the others lost (--dead)."""
    if not again and state.last_restore == (rules.find_current_timeline(state), source):
        return state._replace(run=("start",))  # without --again: it was interrupted after its commit, or has ended
    off = rules.has_split_brain_risk(state)
    if off:
        state = confirm_lost_hosts(state)
    is_free = not any(host.held for host in state.hosts if host.reach == "on")
    is_down = not any(host.reach == "on" and rules.has_timeline_quorum(state, host.etcd) for host in state.hosts)
    run = RestoreAttempt(state.clock, source, named, is_free, majority_first=is_down)
    observed = rules.state_at_restore_start(
        rules.ObservedTimelines(state.hosts, state.store, state.store_up), run, all_members=not off
    )
    return state._replace(hosts=observed.hosts, clock=state.clock + 1, run=("restore", run))


# --- what a host does on its own --------------------------------------------------------------------------------------


def settle(state: State, before: State | None = None) -> State:
    """Replicate data among members with a quorum, check the invariants against `before`, and sort the hosts."""
    hosts, serving = state.hosts, []
    for timeline in {host.etcd for host in hosts if host.etcd}:
        if rules.has_timeline_quorum(state, timeline):
            serving.append(timeline)
            full = max(
                rules.newest_revision_on_host(host, timeline)
                for host in hosts
                if rules.is_serving_timeline(host, timeline)
            )
            if state.keep & ~full and not state.forked:
                raise InvariantViolation(f"timeline {timeline} serves clients without acknowledged writes")
            newer = timeline < state.served and any(
                version[0] >= state.served for version in data_versions_on(state, "on", "cut", "off")
            )
            if before and newer and not rules.has_timeline_quorum(before, timeline):
                raise InvariantViolation(
                    f"a command lets timeline {timeline} serve again, after {state.served} has accepted writes"
                )
            hosts = tuple(
                with_writes(host, timeline, full) if rules.is_serving_timeline(host, timeline) else host
                for host in hosts
            )
    if len(serving) > 1:
        raise InvariantViolation(f"two timelines serve clients: {serving}")
    return state._replace(hosts=tuple(sorted(hosts)))


def data_versions_on(state: State, *reach: str) -> list[rules.DataVersion]:
    """Return all versions of the data on the hosts, including unreachable ones."""
    hosts = tuple(host._replace(reach="on") for host in state.hosts if host.reach in reach)
    return rules.reachable_data_versions(state._replace(hosts=hosts))


def confirm_lost_hosts(state: State) -> State:
    """The operator confirms that the lost hosts are permanently off: they can only return as new machines."""
    hosts = tuple(
        host if host.reach == "on" else HostTimelineState(reach="off", votes=host.votes, restore=host.restore)
        for host in state.hosts
    )
    remaining_writes = [
        writes for _, writes in rules.reachable_data_versions(state._replace(hosts=hosts, store_up=True))
    ]
    return state._replace(hosts=hosts, keep=state.keep & functools.reduce(int.__or__, remaining_writes, 0))


# --- events -----------------------------------------------------------------------------------------------------------


def with_host(state: State, old: HostTimelineState, new: HostTimelineState, **changes: Any) -> State:
    """Return the state with the host ``old`` replaced by ``new``."""
    at = state.hosts.index(old)
    return state._replace(hosts=(new, *state.hosts[:at], *state.hosts[at + 1 :]), **changes)


def commit_restore(state: State, run: RestoreAttempt, *, late: bool = False) -> State:
    """Commit a restore; the operator has been warned that all writes that the source lacks will be discarded."""
    source_writes = run.source[1]
    has_better_copy = any(
        version & state.keep != source_writes & state.keep and not source_writes & state.keep & ~version
        for _, version in rules.reachable_data_versions(state)
    )
    if has_better_copy and not run.named and not late and not state.forked:
        raise InvariantViolation("a restore discards writes although there is a newer copy")
    return state._replace(keep=state.keep & source_writes, last_restore=(run.number, run.source))


def apply_next_step(state: State) -> tuple[str, State]:
    """Return the state after the next step of the running command; the command ends if there is none."""
    next_step = next_step_of(state)
    if next_step is None:
        return f"{state.run[0]} ends", settle(state._replace(run=()))
    next_state = with_host(state, next_step.host, next_step.then)
    named = state.run[0] == "restore" and state.run[1].named
    if next_step.what == "commit":
        next_state = commit_restore(next_state, state.run[1])
    elif not named and not state.forked and len(state.hosts) > 1:
        remaining_writes = {version for _, version in data_versions_on(next_state, "on", "cut")}
        if any(
            all(version & state.keep & ~writes for writes in remaining_writes)
            for _, version in rules.reachable_data_versions(state)
        ):
            raise InvariantViolation(f"the only copy of acknowledged writes is destroyed by: {next_step.what}")
    return f"{state.run[0]}: {next_step.what}", settle(next_state, state)


def start_command(state: State, name: str) -> list[State]:
    """Return the states after a command has started: several for a restore whose source the operator must name."""
    state = state._replace(late=())  # it takes the lock, so no late step can run any more
    if name != "restore":
        return [settle(state._replace(run=(name,)))]
    needs_source = rules.needs_explicit_source(state)
    newest_versions = {
        timeline: max(version for version in rules.reachable_data_versions(state) if version[0] == timeline)
        for timeline, _ in rules.reachable_data_versions(state)
    }
    sources = newest_versions if needs_source else {0: rules.newest_data_version(state)}
    return [settle(start_restore(state, source, needs_source)) for source in sources.values()]


def interrupt_run(state: State) -> State:
    """Interrupt the run. Its next step may already have been sent to a host, which can run it at any later time."""
    next_step = next_step_of(state)
    if not next_step or next_step.host.votes != next_step.then.votes:
        return state._replace(run=())
    old, new = next_step.host, next_step.then
    changes = tuple((field, value) for field, value in new._asdict().items() if value != getattr(old, field))
    return state._replace(
        run=(), late=((old.runs, old.held), changes, state.run[1:] if next_step.what == "commit" else ())
    )


def lose_first_switch(state: State) -> State | None:
    """The host that is switched first stops responding, so the run switches another one: all are held by then.

    It is unknown whether the first host was switched; that may still happen at any later time.
    """
    next_step = next_step_of(state)
    others = [
        host for host in state.hosts if next_step and host is not next_step.host and host.restore == state.run[1].number
    ]
    if (
        not next_step
        or next_step.what != "commit"
        or 2 * len(others) <= sum(state.run[1].number in host.votes for host in state.hosts)
    ):
        return None
    late = interrupt_run(state).late
    next_state = with_host(state, next_step.host, next_step.host._replace(reach="off"), late=late)
    prepared = rules.prepare_step(others[0], state.run[1]).then
    next_state = with_host(next_state, others[0], prepared._replace(runs=state.run[1].number, held=False))
    return settle(commit_restore(next_state, state.run[1]), state)


def other_copy_events(state: State) -> Iterator[tuple[str, Callable[[], State]]]:
    """Prepare another host than the rules name: the survivor is preferred, and a copy may fail."""
    next_step, run = next_step_of(state), state.run[1]
    if next_step and next_step.what == "prepare" and run.majority_first and not has_committed(state):
        for host in dict.fromkeys(state.hosts):
            if host.restore == run.number and host != next_step.host:
                next_state = with_host(state, host, rules.prepare_step(host, run).then)
                yield "restore: prepare another host", lambda next_state=next_state: settle(next_state, state)  # type: ignore[misc]


def late_step_events(state: State) -> Iterator[tuple[str, Callable[[], State]]]:
    """Run the late step on its host, if the state file there is still the one that the run has read."""
    target, changes, commit = state.late
    for host in dict.fromkeys(state.hosts):
        if host.reach == "on" and (host.runs, host.held) == target:
            new = host._replace(**dict(changes))
            # it starts the data that the state file names by then, or stops whatever runs by then
            if "etcd" in dict(changes):
                new = (
                    rules.state_after_start(host._replace(held=new.held))
                    if new.etcd
                    else host._replace(etcd=0, unsaved=0)
                )
            next_state = with_host(state, host, new, late=())
            next_state = commit_restore(next_state, commit[0], late=True) if commit else next_state
            yield "LATE STEP", lambda next_state=next_state: settle(next_state)  # type: ignore[misc]


def possible_events(state: State, faults: frozenset[str]) -> Iterator[tuple[str, Callable[[], State]]]:
    """Yield each possible next event, with a function that returns the state after it."""
    fault, stop, choice, write, backup = state.budget
    reduced_budgets = [tuple(n - (at == kind) for at, n in enumerate(state.budget)) for kind in range(5)]
    if state.run:
        yield state.run[0], lambda: apply_next_step(state)[1]
        if state.run[0] == "restore":
            yield from other_copy_events(state)
        if stop:
            next_state = interrupt_run(state) if "late" in faults else state._replace(run=())
            yield "INTERRUPTED", lambda: next_state._replace(budget=reduced_budgets[1])
        if fault and "late" in faults and state.run[0] == "restore" and (other := lose_first_switch(state)):
            yield "FAULT: the first host does not answer", lambda: other._replace(budget=reduced_budgets[0])
    else:
        yield from operator_events(state, reduced_budgets[2] if choice else None)
    serving = next(
        (
            timeline
            for timeline in {host.etcd for host in state.hosts} - {0}
            if rules.has_timeline_quorum(state, timeline)
        ),
        0,
    )
    if serving and write:
        bit = 1 << 8 - write
        hosts = (
            with_writes(host, serving, rules.newest_revision_on_host(host, serving) | bit)
            if rules.is_serving_timeline(host, serving)
            else host
            for host in state.hosts
        )
        after = state._replace(
            hosts=tuple(hosts), keep=state.keep | bit, served=max(serving, state.served), budget=reduced_budgets[3]
        )
        yield f"clients write to timeline {serving}", lambda: settle(after)
    if serving and backup and state.store_up and serving == rules.find_current_timeline(state):
        revisions = [
            rules.newest_revision_on_host(host, serving)
            for host in state.hosts
            if host.reach == "on" and rules.is_serving_timeline(host, serving)
        ]
        version = (serving, max(revisions, default=0))
        if version[1] and version not in state.store:
            yield "backup", lambda: state._replace(store=(*state.store, version), budget=reduced_budgets[4])
    if state.late:
        yield from late_step_events(state)
    if not state.store_up:
        yield "the store is back", lambda: state._replace(store_up=True)
    yield from fault_events(state, faults, reduced_budgets[0] if fault else None)


def operator_events(state: State, after_choice: tuple[int, ...] | None) -> Iterator[tuple[str, Callable[[], State]]]:
    """Yield the operator's events: following the advice, or choosing to restore an old snapshot."""
    advice: str = rules.advise_recovery(state)
    advice = "restore" if advice == "bring hosts back" and rules.can_skip_unreachable_hosts(state) else advice
    for next_state in start_command(state, advice) if advice in COMMANDS else ():
        yield f"operator: {advice}", lambda next_state=next_state: next_state  # type: ignore[misc]
    if after_choice and state.store_up and any(host.reach == "on" for host in state.hosts):
        now = start_command(state._replace(budget=after_choice), "start")[0]  # any command takes the lock
        yield (
            "operator: restore the first backup",
            lambda: settle(start_restore(now, state.store[0], True, again=False)),
        )


def fault_events(
    state: State, faults: frozenset[str], reduced_budget: tuple[int, ...] | None
) -> Iterator[tuple[str, Callable[[], State]]]:
    """Yield the faults, and the recoveries of hosts."""
    if reduced_budget and "store" in faults and state.store_up:
        yield "FAULT: store", lambda: state._replace(store_up=False, budget=reduced_budget)
    if reduced_budget and "clone" in faults and state.store_up:  # a test restore with the same UUID has made a backup
        cloned = state._replace(store=(*state.store, (state.clock, 1)), clock=state.clock + 1, budget=reduced_budget)
        yield "FAULT: clone", lambda: cloned
    for host in dict.fromkeys(state.hosts):
        if host.reach != "on":
            yield (
                f"host is back from {host.reach}",
                lambda host=host: settle(with_host(state, host, rules.state_after_start(host._replace(reach="on")))),  # type: ignore[misc]
            )
            continue
        if reduced_budget and "old-disk" in faults:
            # It gets an old disk with a higher number, from a test restore, or made while a clock was wrong.
            old = HostTimelineState(
                runs=state.clock, etcd=state.clock, data=((state.clock, 1),), votes=host.votes, restore=host.restore
            )
            hosts = tuple(
                other._replace(votes=(*other.votes, state.clock)) for other in with_host(state, host, old).hosts
            )
            after = state._replace(hosts=hosts, clock=state.clock + 1, budget=reduced_budget)
            yield "FAULT: old-disk", lambda after=after: settle(after)  # type: ignore[misc]
        for kind in faults & set(FAULTS) if reduced_budget else ():
            if (new := FAULTS[kind](host, state.last_restore)) != host:
                next_state = with_host(state, host, new, budget=reduced_budget, forked=state.forked or "reset" in kind)
                yield f"FAULT: {kind}", lambda next_state=next_state: settle(next_state)  # type: ignore[misc]


def _held_in_restore(host: HostTimelineState, last_restore: tuple[Any, ...]) -> HostTimelineState:
    """Return the host as reset to an image from the middle of the last restore (its number and source)."""
    if not last_restore:
        return host
    ready = (last_restore[0], *last_restore[1][::-1])
    return HostTimelineState(runs=1, held=True, data=((1, 1),), ready=ready, votes=host.votes, restore=host.restore)


#: The faults of a host.
FAULTS: dict[str, Callable[[HostTimelineState, tuple[Any, ...]], HostTimelineState]] = {
    "off": lambda host, last_restore: host._replace(reach="off", etcd=0, unsaved=0),
    "cut": lambda host, last_restore: host._replace(reach="cut"),
    "reboot": lambda host, last_restore: rules.state_after_start(host._replace(etcd=0, unsaved=0)),
    "new": lambda host, last_restore: HostTimelineState(
        votes=host.votes, restore=host.restore
    ),  # a new machine, or all disks lost
    "emptied": lambda host, last_restore: host._replace(
        data=(), ready=(), unsaved=rules.newest_revision_on_host(host, host.etcd) if host.etcd else 0
    ),
    "reinstalled": lambda host, last_restore: host._replace(
        runs=0, held=False, etcd=0, unsaved=0
    ),  # the data disk is kept
    "reset": lambda host, last_restore: rules.state_after_start(
        HostTimelineState(runs=1, data=((1, 1),), votes=host.votes, restore=host.restore)
    ),
    "reset-held": _held_in_restore,
}
COMMANDS = ("start", "replace", "restore")


# --- exploring --------------------------------------------------------------------------------------------------------


def check_advice_converges(state: State, known: dict[State, bool]) -> None:
    """Check that without further faults, the operator reaches a healthy cluster by following the advice."""
    pending: list[State | None] = [state._replace(budget=(0,) * 5, late=(), keep=0, served=0, forked=True)]
    path: list[State] = []
    while pending:
        now = pending.pop()
        if now is None:
            known[path.pop()] = True
        elif now not in known:
            known[now] = False
            path.append(now)
            pending += [None, *states_after_advice(now)]
        elif not known[now]:
            raise InvariantViolation("following the advice leads back to the same state")


def states_after_advice(state: State) -> list[State]:
    """Return the states after the next step, or after each option that the advice offers."""
    if state.run:
        return [apply_next_step(state)[1]]
    advice = rules.advise_recovery(state)
    if advice == "healthy":
        return []
    if advice == "bring the store back" and not state.store_up:
        return [state._replace(store_up=True)]
    if advice == "bring hosts back":
        next_states = [
            settle(
                state._replace(hosts=tuple(rules.state_after_start(host._replace(reach="on")) for host in state.hosts))
            )
        ]
        return (
            [*next_states, *start_command(state, "restore")] if rules.can_skip_unreachable_hosts(state) else next_states
        )
    unheld_timelines = [host.etcd for host in state.hosts if host.etcd and not host.held and not host.unsaved]
    if advice == "restore" and any(
        2 * unheld_timelines.count(timeline) > len(state.hosts) for timeline in unheld_timelines
    ):
        raise InvariantViolation("a healthy majority would be restored")
    if advice not in COMMANDS or any(
        apply_next_step(started)[0].endswith("ends") for started in start_command(state, advice)
    ):
        raise InvariantViolation(f"this advice leads to nothing: {advice}")
    return start_command(state, advice)


def format_state(state: State) -> str:
    """Format the hosts as one line; ``1:101`` is timeline 1 with the writes 101."""
    text = []
    for host in state.hosts:
        parts = host._asdict() | {"data": " ".join(f"{timeline}:{version:b}" for timeline, version in host.data)}
        text.append(" ".join(f"{name} {value}" for name, value in parts.items() if value))
    return " | ".join(text) + f"  keep {state.keep:b}"


def explore(first: State, faults: frozenset[str], seconds: float) -> str:
    """Check all reachable states breadth first, so that the first violation has the shortest history.

    Returns:
        How much was explored.

    Raises:
        InvariantViolation: With the history that leads to it.
    """
    started, level, depth = time.process_time(), [first], 0
    converges: dict[State, bool] = {}
    predecessors: dict[State, tuple[State | None, str]] = {first: (None, "")}
    now, event = first, ""
    try:
        while level:
            next_level = []
            for now in level:
                if time.process_time() - started > seconds:
                    return f"time is up: {len(predecessors)} states explored, depth {depth}: no hole"
                event = "(following the advice from here)"
                check_advice_converges(now, converges)
                run = now.run[1] if now.run and now.run[0] == "restore" else None
                source = run.source if run and run.named else rules.newest_data_version(now)
                if run and source != (0, 0) and any(host.reach == "on" for host in now.hosts):
                    event = "(the same command again from here)"
                    check_advice_converges(settle(start_restore(now, source, run.named, again=False)), converges)
                for event, result in possible_events(now, faults):
                    if (next_state := result()) not in predecessors:
                        predecessors[next_state] = (now, event)
                        next_level.append(next_state)
            level, depth = next_level, depth + 1
    except InvariantViolation as violation:
        raise InvariantViolation(
            f"{violation}, after {len(predecessors)} states:\n{trace_history(now, predecessors)}\n  {event}"
        ) from None
    return f"all {len(predecessors)} states explored, depth {depth}, {time.process_time() - started:.0f} s: no hole"


def trace_history(at: State, predecessors: dict[State, tuple[State | None, str]]) -> str:
    """Return the events that led to a state, in order."""
    lines = list[str]()
    while True:
        before, event = predecessors[at]
        if before and event == (before.run and before.run[0]):
            event = apply_next_step(before)[0]
        lines.append(f"  {event}\n      {format_state(at)}")
        if before is None:
            return "\n".join(reversed(lines))
        at = before


def initial_state(hosts: int, budget: tuple[int, ...]) -> State:
    """Return a healthy cluster with one backup."""
    return State((HostTimelineState(runs=1, etcd=1, data=((1, 1),), votes=(1,)),) * hosts, budget, store=((1, 1),))


def main(words: list[str]) -> None:
    """Explore with the options of the command line."""
    options = dict(zip(words[::2], words[1::2], strict=True))
    faults = frozenset(options.get("--faults", ",".join([*FAULTS, "old-disk", "clone", "store", "late"])).split(","))
    budget = tuple(map(int, options.get("--budget", "1,2,1,1,0").split(",")))
    print(explore(initial_state(int(options.get("--hosts", 3)), budget), faults, float(options.get("--seconds", 55))))


if __name__ == "__main__":
    main(sys.argv[1:])
