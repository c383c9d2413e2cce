"""A plan as text, as Markdown and as JSON."""

from flows.reports.common import PlanModel, PlannedReport
from tasks.base.output.markdown import format_markdown
from tasks.base.output.plain import format_plain
from tasks.machines.plans.executor import stop_with_state
from tasks.machines.plans.model import Plan, Stage, Step, make_plan
from tasks.machines.plans.phases import ClusterPhase, HostPhase
from tasks.machines.plans.render import render_plan, render_plan_page


def make_example_plan() -> Plan:
    trial = ClusterPhase("trial-start", "try the data", (Step("", "trial", "start a temporary member"),), print)
    prepare_steps = (
        Step("etcd-01", "env", "write env file", changes=("+ ETCD_NAME=x",)),
        Step("etcd-01", "pki", "issue server", why="it is missing"),
    )
    prepare = HostPhase("prepare-host", "prepare", prepare_steps, meanwhile=trial)
    stop = HostPhase(
        "stop-member", "stop", (Step("etcd-01", "hold", "stop etcd"), Step("etcd-02", "hold", "stop etcd"))
    )
    start = HostPhase("start-member", "start", (Step("etcd-01", "start", "start etcd"),))
    outage = Stage(stop, start, title="Outage", on_failure=stop_with_state("the cluster is down"))
    return make_plan("disaster-restore", "prod-a", [prepare, outage], notes=("first", "second"))


def test_text_shows_stages_phases_and_recoveries_and_groups_hosts_with_equal_steps() -> None:
    plan = make_example_plan()
    assert format_plain(render_plan(plan)).splitlines() == [
        f"disaster-restore prod-a: 6 steps on 2 hosts (plan {plan.digest[:12]})",
        "1. prepare",
        "  etcd-01: write env file",
        "     + ETCD_NAME=x",
        "  etcd-01: issue server  (it is missing)",
        "   meanwhile: try the data",
        "  start a temporary member",
        "Outage",
        "2. stop  [2 hosts in parallel]",
        "  etcd-01, etcd-02: stop etcd",
        "3. start",
        "  etcd-01: start etcd",
        "  if this fails: the run stops; the cluster is down  (phases 2 to 3)",
        "",
        "note: first",
        "note: second",
    ]


def test_markdown_has_notes_and_steps_as_lists_and_changes_as_code() -> None:
    markdown = format_markdown(render_plan_page(make_example_plan()))
    assert "* note: first\n* note: second\n" in markdown
    assert "**2\\. stop  \\[2 hosts in parallel\\]**\n\n* etcd-01, etcd-02: stop etcd\n" in markdown
    assert "```\n     + ETCD_NAME=x\n```\n\n* etcd-01: issue server  (it is missing)\n" in markdown


def test_json_has_the_task_and_the_steps_of_each_phase() -> None:
    document = PlannedReport(plan=PlanModel.from_plan(make_example_plan()), applied=False).to_json()
    assert list(document["plan"]) == ["flow", "cluster", "digest", "empty", "notes", "phases"]
    phases = document["plan"]["phases"]
    assert [phase["task"] for phase in phases] == ["prepare-host", "trial-start", "stop-member", "start-member"]
    assert phases[0]["steps"][0] == {
        "host": "etcd-01",
        "name": "env",
        "summary": "write env file",
        "why": "",
        "changes": ["+ ETCD_NAME=x"],
    }


def test_report_shows_the_plan_until_it_is_applied_and_then_only_its_notes() -> None:
    plan = PlanModel.from_plan(make_example_plan())
    assert str(PlannedReport(plan=plan, applied=False)).endswith("run the same command without --plan")
    assert str(PlannedReport(plan=plan, applied=True)) == "prod-a: done\nnote: first\nnote: second"
