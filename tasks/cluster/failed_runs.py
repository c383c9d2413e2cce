"""The repairs that have just failed, so that the advice does not send the operator into the same failure again.

They are noted on the machine that ran them, until a repair succeeds or check-cluster finds the cluster healthy. The
note only improves the advice: if it can't be written or read, a command is recommended once more. No command
depends on it: one that is advised because of a note gets an option that says the same.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from pydantic import BaseModel, ValidationError

from tasks.config.cluster import Cluster
from tasks.errors import (
    EtcdFlowsError,
    HealthCheckFailed,
    HostUnreachable,
    LockHeld,
    MultipleErrors,
    PkiError,
    SnapshotDamaged,
)
from tasks.local.durable import remove_durably
from tasks.local.state_dir import cluster_state_dir, ensure_state_dir, write_file_atomically
from tasks.messages import Message, join_messages
from tasks.next_steps import NextStep

#: The flows that the advice recommends to get a healthy cluster.
REPAIR_FLOW_NAMES = frozenset(
    {
        "add-member",
        "adopt-cluster",
        "bootstrap-cluster",
        "destroy-cluster",  # the return from an unfinished adoption
        "disaster-restore",
        "maintain-cluster",
        "renew-certificates",
        "replace-member",
        "rotate-ca",
    }
)
#: Seconds after which a failure says nothing about the present.
_MAX_AGE_SECONDS = 3600


@dataclass(frozen=True)
class FailedRun:
    """The last run of a flow, which has failed.

    Args:
        ended: Unix time.
        summary: What has failed, and where.
        remedy: What to correct; empty if that is unknown.
        unready_members: Names of the members that it has waited for in vain.
        damaged_source: The data that a restore could not read, ``HOST:PATH`` or a name; empty if there is none.
        fallback: Name of the newest stored state that does not need the damaged source; empty if there is none.
        choices: The commands to choose from, if it was refused because the operator has to choose.
    """

    flow: str
    ended: float
    summary: str | Message
    remedy: str | Message = ""
    unready_members: tuple[str, ...] = ()
    damaged_source: str = ""
    choices: tuple[NextStep, ...] = ()
    fallback: str = ""


class _Notes(BaseModel):
    """The content of the file."""

    advised_flow: str = ""  # what check-cluster has recommended, until a repair has succeeded or failed
    failed_runs: tuple[FailedRun, ...] = ()


def read_failed_runs(cluster: Cluster) -> tuple[FailedRun, ...]:
    """Return the repairs of the last hour that have failed since the last one succeeded, the newest first.

    There is at most one per flow, and one more for each damaged source.
    """
    return tuple(run for run in _read_notes(cluster).failed_runs if time.time() - run.ended < _MAX_AGE_SECONDS)


def note_advised_flow(cluster: Cluster, flow: str) -> None:
    """Note which flow check-cluster recommends; empty for none."""
    notes = _read_notes(cluster)
    if notes.advised_flow != flow:
        _write_notes(cluster, _Notes(advised_flow=flow, failed_runs=notes.failed_runs))


def forget_failed_runs(cluster: Cluster) -> None:
    """Remove the notes, since the cluster has been repaired."""
    with suppress(OSError, PkiError):
        remove_durably(_notes_path(cluster))


@contextmanager
def noting_outcome(cluster: Cluster, flow: str) -> Iterator[None]:
    """For the block that applies the plan of a flow: if that is a repair, note whether it has failed."""
    try:
        yield
    except EtcdFlowsError as error:
        if flow in REPAIR_FLOW_NAMES:
            _note_failure(cluster, _describe_failure(flow, error))
        raise
    if flow in REPAIR_FLOW_NAMES:
        forget_failed_runs(cluster)


@contextmanager
def noting_refusal(cluster: Cluster, flow: str) -> Iterator[None]:
    """For a whole run: if check-cluster has recommended this flow, note an error from before it has applied a plan.

    Other refusals are not noted: "no restore is needed" must not be quoted once one is needed.
    """
    try:
        yield
    except EtcdFlowsError as error:
        if flow in REPAIR_FLOW_NAMES and not isinstance(error, LockHeld) and _read_notes(cluster).advised_flow == flow:
            _note_failure(cluster, _describe_failure(flow, error))
        raise


def note_damage(cluster: Cluster, source: str, error: EtcdFlowsError, fallback: str = "") -> None:
    """Note that a restore could not read this data. The advice reads neither directories nor snapshots.

    Args:
        source, fallback: See :class:`FailedRun`.
    """
    failed_run = replace(_describe_failure("disaster-restore", error), damaged_source=source, fallback=fallback)
    _note_failure(cluster, failed_run)


@contextmanager
def noting_damage(cluster: Cluster, source: str) -> Iterator[None]:
    """For the block that reads a data directory which the operator has named for a restore: note if it is damaged."""
    try:
        yield
    except SnapshotDamaged as error:
        note_damage(cluster, source, error)
        raise


def find_unready_members(error: EtcdFlowsError) -> tuple[str, ...]:
    """Return the names of the members that did not become healthy, according to the error of a run."""
    errors = error.errors if isinstance(error, MultipleErrors) else (error,)
    return tuple(cause.host for cause in errors if isinstance(cause, HealthCheckFailed) and cause.host)


def _describe_failure(flow: str, error: EtcdFlowsError) -> FailedRun:
    first_error = error.errors[0] if isinstance(error, MultipleErrors) else error
    summary, remedy = first_error.summary, first_error.remedy or ""
    is_choice = [step.kind for step in first_error.steps] == ["choose"]
    if first_error.steps:  # the advice finds the steps that are still needed, and the commands
        remedy = join_messages("; ", (step.text for step in first_error.steps if step.kind == "fix"))
    if isinstance(first_error, HostUnreachable):  # the advice sees whether the host is back
        remedy = ""
    choices = first_error.alternatives if is_choice else ()
    return FailedRun(flow, time.time(), summary, remedy, find_unready_members(error), choices=choices)


def _note_failure(cluster: Cluster, failed_run: FailedRun) -> None:
    key = (failed_run.flow, failed_run.damaged_source)
    other_runs = [run for run in read_failed_runs(cluster) if (run.flow, run.damaged_source) != key]
    _write_notes(cluster, _Notes(failed_runs=(failed_run, *other_runs)))


def _read_notes(cluster: Cluster) -> _Notes:
    try:
        return _Notes.model_validate_json(_notes_path(cluster).read_bytes())
    except (OSError, PkiError, ValidationError):
        return _Notes()


def _write_notes(cluster: Cluster, notes: _Notes) -> None:
    with suppress(PkiError):
        ensure_state_dir(cluster.pki.state_dir)  # a cluster of another tool has no CA here, and so may have none yet
        write_file_atomically(_notes_path(cluster), notes.model_dump_json(round_trip=True).encode(), 0o600)


def _notes_path(cluster: Cluster) -> Path:
    return cluster_state_dir(cluster) / "failed-runs.json"
