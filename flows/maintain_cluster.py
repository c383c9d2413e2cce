"""maintain-cluster: defragment databases, and free up space in a full one so that it accepts writes again.

Manual equivalent: check `etcdctl endpoint status`, and defragment one member after the other, the leader last. With the
alarm NOSPACE, compact first, run `etcdctl alarm disarm` afterwards, then find out what filled the database.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Annotated, TypedDict

from flows.declarations.clusters import MaintainCluster
from flows.reports.common import PlannedJson, PlannedResult
from flows.runtime.cluster_flow import cluster_flow
from flows.steps.runner import Change, Draft, apply_change, run_with_client
from tasks.cluster.facts import add_lost_host_remedies, gather_facts
from tasks.cluster.inspect import advise_from_live_state, inspect_members
from tasks.cluster.locking import cluster_lock
from tasks.cluster.member_status import get_member_statuses
from tasks.config.cluster import Cluster
from tasks.errors import EtcdFlowsError, raise_if_errors
from tasks.hosts.facts import HostFacts
from tasks.keys.apply import connect_to_members
from tasks.keys.compare import format_key
from tasks.keys.keyspace import iter_key_prefixes, prefix_key_range
from tasks.members.defragment import has_only_nospace_alarms, plan_defragmentation, plan_nospace_recovery
from tasks.output import tables
from tasks.output.progress import emit
from tasks.output.tables import make_table
from tasks.output.units import format_size
from tasks.plans.model import make_plan
from tasks.plans.render import publish_plan
from tasks.preflight.run import check_no_host_errors
from tasks.ssh.parallel import ErrorsByHost

FLOW = MaintainCluster.flow.name
#: Maximum number of prefixes to list, and number of their parts: /registry/events/ has two.
MAX_LISTED_PREFIXES, PREFIX_DEPTH = 10, 2


@cluster_flow(MaintainCluster)
def maintain_cluster(cluster: Cluster, options: MaintainCluster) -> MaintenanceResult:
    spec = cluster
    emit("phase", "check the members")
    spec, facts, unreachable = gather_facts(spec)
    reachable = spec.with_only_hosts(facts)
    only_list = options.largest and not options.every
    draft = partial(
        draft_maintenance,
        spec,
        unreachable=unreachable,
        every=options.every,
        only_list=only_list,
        accept=options.accept,
    )

    def sizes() -> dict[str, int]:
        return {name: status.db_bytes for name, status in get_member_statuses(reachable, facts).items()}

    shown = draft(facts)
    publish_plan(shown.plan)
    full = any(step.name == "disarm" for step in shown.plan.steps)
    before = sizes()
    done = None
    if not options.plan_only:
        unlocked: ErrorsByHost = {}

        def again(facts: Mapping[str, HostFacts]) -> Draft:
            """Plan again. Members that serve can't be left out: while their database is full, the alarm returns."""
            needed = {step.host for step in shown.plan.steps if step.name == "defragment"}
            raise_if_errors([error for name, error in unlocked.items() if name in needed])
            return draft(facts)

        lock = cluster_lock(reachable, FLOW, spec.quorum if full else None, unlocked)
        done = apply_change(Change(reachable, shown, again, run_with_client, lock))
    after = sizes() if done else before
    largest: tuple[PrefixJson, ...] = ()
    if options.largest or (full and done):
        try:
            largest = find_largest_prefixes(reachable)
        except EtcdFlowsError as error:  # the other steps need only SSH
            if not done:
                raise
            emit("warning", f"the maintenance is done, but the largest prefixes are unknown: {error.message}")
    databases = tuple(
        DatabaseJson(member=name, bytes_before=count, bytes_after=after[name])
        for name, count in before.items()
        if name in after
    )
    return MaintenanceResult(shown.plan, done is not None, databases, largest)


def draft_maintenance(
    cluster: Cluster,
    facts: Mapping[str, HostFacts],
    unreachable: ErrorsByHost,
    *,
    every: bool,
    only_list: bool = False,
    accept: Collection[str] = (),
) -> Draft:
    """Plan to free up space, unless something else has to be done first. For a full database, a quorum is enough.

    Args:
        only_list: Whether it is enough to list the largest prefixes if a host is unreachable.
    """
    found = inspect_members(cluster, facts, unreachable)
    seen = found.quorum
    if not has_only_nospace_alarms(seen):
        silent = add_lost_host_remedies(cluster, facts, unreachable)
        if seen and silent and only_list:
            notes = [f"no member is defragmented: {error.message}; {error.remedy}" for error in silent.values()]
            return Draft(make_plan(FLOW, cluster.name, (), notes))
        check_no_host_errors((), silent)
    advice = advise_from_live_state(found)
    if seen is None or (advice.action != "none" and not has_only_nospace_alarms(seen)):
        raise advice.to_error()
    statuses = {host.name: found.statuses[host.name] for host in cluster.hosts if host.name in seen.healthy}
    if has_only_nospace_alarms(seen):
        quota = min(status.quota_bytes or 0 for status in statuses.values())
        down = [host.name for host in cluster.hosts if host.name not in statuses]
        again = f"{', '.join(down)}: not changed. If the NOSPACE alarm returns after a restart there, run this again"
        phases = plan_nospace_recovery(cluster, statuses, facts, quota, accept, unchanged=True)
        return Draft(make_plan(FLOW, cluster.name, phases, [again] if down else []))
    phases, notes = plan_defragmentation(cluster, facts, seen, statuses, every)
    return Draft(make_plan(FLOW, cluster.name, phases, notes))


class PrefixJson(TypedDict):
    """What is below a prefix."""

    prefix: str
    keys: int
    bytes: int
    writes: Annotated[int, "How often the keys were written since they were created."]


def find_largest_prefixes(cluster: Cluster) -> tuple[PrefixJson, ...]:
    """The prefixes with the most data, and those that are written most often; reads all keys."""
    emit("phase", "read all keys")
    found: dict[bytes, PrefixJson] = {}
    counts: dict[bytes, list[int]] = defaultdict(lambda: [0, 0, 0])
    with connect_to_members(cluster) as members:
        for item in members.current_keyspace().items([prefix_key_range(b"")]):
            *_, prefix = (item.key, *iter_key_prefixes(item.key, b"", PREFIX_DEPTH))
            for index, more in enumerate((1, len(item.key) + len(item.value), item.version)):
                counts[prefix][index] += more
    for index in (1, 2):
        for prefix in sorted(counts, key=lambda each: -counts[each][index])[: MAX_LISTED_PREFIXES // 2]:
            keys, data, writes = counts[prefix]
            found[prefix] = {"prefix": format_key(prefix), "keys": keys, "bytes": data, "writes": writes}
    return tuple(sorted(found.values(), key=lambda each: -each["bytes"]))


class DatabaseJson(TypedDict):
    """The database of a member."""

    member: str
    bytes_before: int
    bytes_after: int


class MaintenanceJson(PlannedJson):
    """Output of maintain-cluster."""

    databases: list[DatabaseJson]
    largest: Annotated[list[PrefixJson], "With --largest, or if the database was full."]


@dataclass(frozen=True)
class MaintenanceResult(PlannedResult):
    """Result of maintain-cluster."""

    shape = MaintenanceJson
    databases: tuple[DatabaseJson, ...] = ()
    largest: tuple[PrefixJson, ...] = ()

    def as_text(self) -> str:
        """Human-readable text."""
        lines = [self.summary()]
        if self.applied:
            rows = [
                (one["member"], format_size(one["bytes_before"]), format_size(one["bytes_after"]))
                for one in self.databases
            ]
            lines += ["", tables.format_text_table(make_table(("member", "before", "after"), rows))]
        if self.largest:
            found = [(p["prefix"], p["keys"], format_size(p["bytes"]), p["writes"]) for p in self.largest]
            lines += ["", tables.format_text_table(make_table(("prefix", "keys", "data", "writes"), found)), ""]
            lines.append("etcd keeps the previous values of a key until they are compacted (etcd.auto_compaction).")
        return "\n".join(lines)
