"""What a restore reports: the current state, and one command to be pasted."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from unittest.mock import Mock

import pytest

from flows.reports.restore import RestoreResult
from flows.restoring import plan
from flows.restoring.plan import RestoreProgress, apply_restore
from tasks.cluster.member_status import MEMBER_SUMMARY_COLUMNS
from tasks.errors import HealthCheckFailed
from tasks.output.outputs import as_report
from tasks.output.plain import format_state_message
from tasks.output.tables import make_table
from tasks.plans.model import make_plan
from tests.support.restore.sources import cluster, restoration

TIMELINE = replace(restoration(cluster()).timeline, requested_by="J. Doe", reason="a bad write")


@pytest.mark.parametrize(
    ("course", "held", "state", "remedy"),
    [
        (RestoreProgress(), (), "no member was stopped", "look there"),
        (RestoreProgress(stopped_at=1.0), (), "the members run on their previous data", "look there"),
        (
            RestoreProgress(stopped_at=1.0),
            ("etcd-02",),
            "the members stay stopped, since etcd-02",
            "check-cluster prod-a",
        ),
        (
            RestoreProgress(stopped_at=1.0, committed=True),
            (),
            "the restored data may be in use",
            "bootstrap-cluster prod-a",
        ),
    ],
)
def test_the_state_after_a_failure(
    monkeypatch: pytest.MonkeyPatch, course: RestoreProgress, held: Sequence[str], state: str, remedy: str
) -> None:
    monkeypatch.setattr(plan, "trial_start", lambda *_: None)
    monkeypatch.setattr(plan, "_run", Mock(side_effect=HealthCheckFailed("no", remedy="look there")))
    monkeypatch.setattr(plan, "gather_reachable_facts", lambda _: ({}, {}))
    monkeypatch.setattr(plan, "_back", lambda *_, **__: "the members run on their previous data")
    hosts = [Mock(held=host.name in held) for host in cluster().hosts]
    for seen, host in zip(hosts, cluster().hosts, strict=True):
        seen.name = host.name
    with pytest.raises(HealthCheckFailed) as failed:
        apply_restore(Mock(found=Mock(now=Mock(hosts=hosts))), Mock(cluster=cluster()), course)
    assert state in (failed.value.state or "")
    assert remedy in str(failed.value)


def test_the_report_says_first_what_people_ask_first() -> None:
    """What was restored, who and why, when clients could write, the members; in Prefect, tables come last."""
    course = RestoreProgress(stopped_at=1.0, writable_at=21.5, verified_at=30.0, phases=[("stop and hold", 3.25)])
    course.hooks_failed = {"start-api": "on cp-1: exit code 1"}
    members = make_table(
        ("member", "id", *MEMBER_SUMMARY_COLUMNS[1:]), [("etcd-01", "f4aa", "leader", "3.6.16", "1 GiB", "2027-11-28")]
    )
    result = RestoreResult(make_plan("disaster-restore", "prod-a", []), True, TIMELINE, course, table=members)
    told = replace(result, undo="etcd-flows disaster-restore --from-data-dir etcd-01:/old").as_markdown()
    order = [
        "restored from",
        "J. Doe: a bad write",
        "write 20.5 s after",
        "to undo this",
        "## Members",
        "leader",
        "3.2",
    ]
    assert [told.index(words) for words in order] == sorted(told.index(words) for words in order)
    assert "f4aa" not in told, "a table that is wider than the view runs into what stands beside it"
    shown = format_state_message(as_report(result).render(), failed=True)
    assert shown.index("hook start-api FAILED on cp-1: exit code 1") < shown.index("etcd-01")
    assert result.exit_code == 1
