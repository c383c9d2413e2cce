"""The overview page."""

from datetime import UTC, datetime, timedelta
from typing import get_args
from uuid import uuid4

import pytest

from flows.runtime.overview_line import LinePart, LineSubject
from flows.runtime.prefect.links import format_ui_link
from flows.runtime.prefect.overview_page import render_overview_page
from flows.runtime.prefect.pauses import pause_variable_name
from flows.runtime.prefect.server_state import ServerState, UnapprovedRun
from tasks.base.output.promises import PROMISE_NAMES, PromiseState

NOW = datetime(2026, 11, 24, 14, 30, tzinfo=UTC)


def make_line_part(
    cluster: str, state: str, attention: str = "", hours: float = 0, subject: LineSubject = "members"
) -> LinePart:
    names = (*PROMISE_NAMES[:3], PROMISE_NAMES[4]) if subject == "members" else PROMISE_NAMES[3:]
    first_state: PromiseState = "kept" if state == "healthy" else "broken"
    other_state: PromiseState = "kept"
    return LinePart(
        cluster=cluster,
        subject=subject,
        run=subject,
        observed=NOW - timedelta(hours=hours),
        state=state,
        attention=attention,
        cells={},
        promises=((names[0], first_state), *((name, other_state) for name in names[1:])),
    )


def test_the_overview_page_has_one_row_per_cluster_and_then_what_to_do() -> None:
    parts = [
        make_line_part("a", "healthy"),
        make_line_part("b", "backups degraded", "* not in s3", subject="backups"),
        make_line_part("b", "no quorum", "1. restore it").model_copy(update={"headline": "No member\nhas data."}),
        make_line_part("c", "healthy", hours=2),
        make_line_part("d", "healthy"),
        make_line_part("d", "backups degraded", "* too old", subject="backups"),
        make_line_part("e", "no quorum", "forgotten", hours=200),
        make_line_part("g", "healthy", "* nearly full"),
        make_line_part("h", "healthy").model_copy(update={"promises": ()}),  # as 0.1.0 has written it
        *(make_line_part(cluster, "healthy", subject="backups") for cluster in "acfgh"),
    ]
    states, _legend, *advice, times, _forms, _written = render_overview_page(parts, ServerState(), NOW).split("\n\n")
    assert read_table(states) == [
        ["cluster", "state", *PROMISE_NAMES],
        ["b", "[no quorum](members): No member has data.", *"✗✓✓✗✓"],
        ["c", "[unknown](members)", *"???✓?"],
        ["d", "[backups degraded](backups)", *"✓✓✓✗✓"],
        ["f", "not checked yet", *"???✓?"],
        ["g", "[healthy](members), but see below", *"✓✓✓✓✓"],
        ["h", "[unknown](members)", *"???✓?"],
        ["a", "[healthy](members)", *"✓✓✓✓✓"],
    ]
    assert advice == ["#### b", "1. restore it", "* not in s3", "#### d", "* too old", "#### g", "* nearly full"]
    checked = {row[0]: row[1] for row in read_table(times)}
    assert (checked["b"], checked["c"], checked["f"]) == ("Nov 24 14:30", "Nov 24 12:30, OVERDUE", "-")


def test_a_paused_cluster_needs_attention() -> None:
    parts = [make_line_part(name, "healthy", subject=subject) for name in "ab" for subject in get_args(LineSubject)]
    page = render_overview_page(parts, ServerState({pause_variable_name("b"): NOW + timedelta(hours=2)}), NOW)
    assert read_table(page.split("\n\n")[0])[1][:2] == ["b", "**PAUSED**; [healthy](members)"]
    assert "paused until 2026-11-24 16:30 UTC" in page
    assert "No cluster needs attention" not in page


@pytest.mark.parametrize(
    ("file_name", "flow", "member", "is_advised"),
    [
        ("a", "replace-member", "m1", False),
        ("a", "replace-member", "m2", True),
        ("a", "disaster-restore", "", True),
        ("b", "replace-member", "m1", True),
    ],
)
def test_a_waiting_run_replaces_only_the_advice_to_start_it(
    file_name: str, flow: str, member: str, is_advised: bool
) -> None:
    advice = {"steps": "1. replace it", "commands": (("replace-member", "m1", "--plan"),)}
    run = UnapprovedRun(file_name, "[a](run)", uuid4(), flow, member)
    part = make_line_part("a", "degraded", "* it is empty").model_copy(update=advice)
    page = render_overview_page([part], ServerState(unapproved_runs=[run]), NOW)
    assert "* it is empty" in page
    assert ("1. replace it" in page) == is_advised
    assert (rf"[\[a\](run)](../../runs/flow-run/{run.id})" in page) == (file_name == "a")


def read_table(table: str) -> list[list[str]]:
    headings, _, *rows = table.replace("../../runs/flow-run/", "").replace("\N{NO-BREAK SPACE}", " ").splitlines()
    return [row.strip("| ").split(" | ") for row in (headings, *rows)]


@pytest.mark.parametrize(
    ("ui_url", "link"),
    [
        ("http://127.0.0.1:4200", "http://127.0.0.1:4200/v2/runs"),
        ("https://me:secret@example.com", "https://example.com/v2/runs"),
        ("https://example.com/prefect/v2/", "https://example.com/prefect/v2/runs"),
        ("https://app.prefect.cloud/account/a/workspace/b", "https://app.prefect.cloud/account/a/workspace/b/runs"),
    ],
)
def test_links_open_the_current_ui(ui_url: str, link: str) -> None:
    assert format_ui_link(ui_url, "runs") == link
