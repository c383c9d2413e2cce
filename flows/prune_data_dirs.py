"""prune-data-dirs: remove data directories that are no longer in use, after storing their data as snapshots."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Annotated, Any, TypedDict

from flows.declarations.backups import PruneDataDirs
from flows.reports.common import PlannedJson, PlannedResult
from flows.restoring.joining import store_data_dirs_as_snapshots
from flows.runtime.approval import check_confirmation
from flows.runtime.cluster_flow import cluster_flow
from flows.steps.runner import Change, Draft, apply_change, one_for_all
from tasks.cluster.facts import gather_facts, warn_unreachable_hosts
from tasks.cluster.inspect import advise_from_live_state, inspect_members
from tasks.cluster.metrics import publish_host_metrics
from tasks.cluster.state import ClusterState
from tasks.config.cluster import Cluster
from tasks.errors import Refused
from tasks.etcd.data_dirs import RemoveOldDataDirs
from tasks.hosts.facts import HostFacts
from tasks.members.old_data_dirs import (
    FLOW,
    OldDataDir,
    describe_old_data_dir,
    list_old_data_dirs_task,
    plan_data_dir_pruning,
    require_verified_backup,
)
from tasks.members.plan import StoreDataDirAsSnapshot
from tasks.output.outputs import From, picked
from tasks.plans.executor import run_phase
from tasks.plans.model import RunContext, make_plan
from tasks.plans.render import publish_plan
from tasks.preflight.run import check_no_host_errors
from tasks.snapshots.catalog.repository import open_repository
from tasks.ssh.parallel import run_task_on_hosts


class OldDirJson(TypedDict):
    """An old data directory."""

    host: str
    path: str
    bytes: int
    last_written: Annotated[float, From("changed")]
    timeline: Annotated[int, "Number of its timeline; 0 if unknown."]
    source: Annotated[str, "What it was made from."]


class PruneDirsJson(PlannedJson):
    """Output of prune-data-dirs."""

    found: Annotated[list[OldDirJson], "Old data directories before the run."]


@dataclass(frozen=True)
class PruneDirsResult(PlannedResult):
    """Result of prune-data-dirs."""

    shape = PruneDirsJson
    found: Mapping[str, tuple[OldDataDir, ...]]

    def as_text(self) -> str:
        """Human-readable text."""
        if self.applied:
            removed = [step for step in self.plan.steps if isinstance(step.action, RemoveOldDataDirs)]
            return self.summary("\n".join(["done", *(f"  {step.host}: {step.summary}" for step in removed)]))
        lines = ["old data directories:"]
        lines += [f"  {name}: {describe_old_data_dir(one)}" for name, old in self.found.items() for one in old]
        if len(lines) == 1:
            lines = ["there are no old data directories"]
        return "\n".join([*lines, "", self.summary()])

    def as_json(self) -> dict[str, Any]:
        """For ``--json``; keys are stable."""
        found = [picked(OldDirJson, one, host=name) for name, old in self.found.items() for one in old]
        return picked(PruneDirsJson, self, found=found)


@cluster_flow(PruneDataDirs)
def prune_data_dirs(cluster: Cluster, options: PruneDataDirs) -> PruneDirsResult:
    spec = cluster
    if not options.plan_only:
        check_confirmation(spec, options.confirm)
    spec, facts, unreachable = gather_facts(spec)
    check_no_host_errors((), {} if facts else unreachable)
    warn_unreachable_hosts(unreachable)
    draft = partial(_draft, spec, keep=options.keep)
    shown = draft(facts)
    publish_plan(shown.plan)
    if options.plan_only or shown.plan.empty:
        return PruneDirsResult(shown.plan, False, shown.found)
    apply = partial(_apply, accept=options.accept)
    done = apply_change(Change(spec.with_only_hosts(facts), shown, draft, apply, exact=True)) or shown
    publish_host_metrics(spec, [*facts])
    return PruneDirsResult(done.plan, True, done.found)


@dataclass(frozen=True)
class PruneDirsDraft(Draft):
    """A plan, and the old data directories by host."""

    found: Mapping[str, tuple[OldDataDir, ...]] = field(kw_only=True)
    around: ClusterState = field(kw_only=True)


def _apply(draft: PruneDirsDraft, materials: RunContext, accept: Collection[str]) -> PruneDirsDraft:
    """Store the data that is not in any snapshot, then remove the directories."""
    for phase in draft.plan.phases:
        if any(isinstance(step.action, StoreDataDirAsSnapshot) for step in phase.steps):
            with one_for_all(phase, materials):
                store_data_dirs_as_snapshots(draft.around, phase, accept)
        else:
            run_phase(phase, materials)
    return draft


def _draft(spec: Cluster, facts: Mapping[str, HostFacts], keep: int) -> PruneDirsDraft:
    """Find old data directories, and plan which ones to remove."""
    around, here = inspect_members(spec, facts), spec.with_only_hosts(facts)
    held = [host.name for host in around.observed.hosts if host.held]
    if held:
        message = f"a restore is unfinished on {', '.join(held)}, so its previous data may still be needed"
        raise Refused(message, remedy=spec.command("check-cluster"))
    found = run_task_on_hosts(
        here.hosts,
        lambda host: list_old_data_dirs_task.submit(host, facts[host.name]),
        "looking for old data directories",
    )
    if not any(found.values()):
        return PruneDirsDraft(make_plan(FLOW, spec.name, ()), found=found, around=around)
    if around.quorum is None:
        raise advise_from_live_state(around).to_error()
    with open_repository(spec) as library:
        library.check_any_store_readable()
        entries = [entry for catalog in library.catalogs for entry in catalog.entries]
    newest = require_verified_backup(entries, around.current_timeline_number)
    notes = [f"snapshot {newest.id} in {newest.store}, verified, has the data in use"]
    return PruneDirsDraft(plan_data_dir_pruning(here, found, keep, entries, notes), found=found, around=around)
