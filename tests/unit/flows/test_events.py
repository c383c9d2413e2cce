"""Events: each is declared, documented and really sent; those about failures have messages."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from pkgutil import resolve_name
from typing import get_args

import pytest

from flows.declarations.backups import ContinuousBackup, SnapshotBackup, VerifySnapshots
from flows.declarations.options import FlowOptions
from flows.disaster_restore import plan_restore
from flows.runtime.check_results import publish_health
from flows.runtime.cluster_flow import get_direct_flow
from flows.verify_snapshots import verify_snapshots
from tasks.base.findings import Finding
from tasks.base.output.events import EVENT_DESCRIPTIONS, INCIDENT_KINDS, EventName
from tasks.errors import InputError
from tasks.health.advice.evidence import Evidence
from tasks.machines.plans.model import NoLock, Outcome, RunContext
from tasks.operations.restore.events import publish_completion, publish_start_and_failure
from tests.support.config.cluster_files import MINIMAL
from tests.support.members.member_facts import make_cluster_state
from tests.support.members.verdicts import make_verdict
from tests.support.prefect.recording_run import RecordingRun
from tests.support.restore.restores import make_restore, make_state


def test_each_event_that_can_be_sent_is_described() -> None:
    """mypy accepts only these names for ``publish_event``."""
    assert set(get_args(EventName)) == set(EVENT_DESCRIPTIONS)


def verify_empty_store(directory: Path) -> None:
    file = directory / "prod-a.yaml"
    settings = (
        f"pki: {{state_dir: {directory}/state}}\nsnapshots: {{stores: [{{name: local, directory: {directory}}}]}}"
    )
    file.write_text(MINIMAL + settings)
    get_direct_flow(verify_snapshots).run(str(file), VerifySnapshots.from_parameters({}))


def complete_restore(_directory: Path) -> None:
    restore = make_restore(make_state("runs", "runs", "runs"))
    plan = plan_restore(restore)
    context = RunContext(restore.cluster, NoLock(plan), Outcome(plan))
    with publish_start_and_failure(restore, context):
        publish_completion(restore, context)


def check_serving_cluster(_directory: Path, findings: tuple[Finding, ...] = ()) -> None:
    state = make_cluster_state("runs", "runs", "runs")
    publish_health(make_verdict(Evidence(state), *findings))


@pytest.mark.parametrize(
    ("work", "events"),
    [
        (verify_empty_store, ["verification.completed"]),
        (complete_restore, ["restore.started", "restore.completed"]),
        (check_serving_cluster, ["cluster.healthy"]),
        (partial(check_serving_cluster, findings=(Finding("warning", "data", "not compared"),)), ["cluster.unhealthy"]),
    ],
)
def test_work_that_succeeds_sends_its_events(work: Callable[[Path], None], events: list[str], tmp_path: Path) -> None:
    """test_notifications.py has each event about a failure sent; the tests of backups and drills have theirs."""
    with RecordingRun() as run:
        work(tmp_path)
    assert run.events == events


def test_each_event_about_a_failure_has_its_messages() -> None:
    failures = {
        name
        for name in EVENT_DESCRIPTIONS
        if name.endswith((".failed", ".interrupted", ".unhealthy", ".late", ".replaced", ".lost"))
    }
    assert INCIDENT_KINDS.keys() == failures


STORE = "stores: [{name: local, directory: /srv/backups}]"


@pytest.mark.parametrize(
    ("options", "event", "settings", "reason"),
    [
        (SnapshotBackup(kind="scheduled"), "snapshot.failed", "", "no store"),
        (ContinuousBackup(minutes=60), "changes.late", f"{STORE}, signing: {{private_key: 'env:NO_KEY'}}", "NO_KEY"),
    ],
)
def test_a_run_that_can_not_start_sends_an_event(
    options: FlowOptions, event: str, settings: str, reason: str, tmp_path: Path
) -> None:
    """A worker was replaced without its secrets: every scheduled run fails, which only an event makes visible."""
    file = tmp_path / "prod-a.yaml"
    flow = get_direct_flow(resolve_name(options.flow.entrypoint))
    hosts = "hosts: [{name: etcd-01, address: 192.0.2.11}]"
    file.write_text(f"name: prod-a\npki: {{state_dir: {tmp_path}}}\n{hosts}\nsnapshots: {{{settings}}}\n")
    with RecordingRun() as run, pytest.raises(InputError, match=reason):
        flow.run(str(file), options)
    assert run.events == [event]
    assert reason in run.payloads[event]["why"]
