"""A plan as a Mermaid flowchart."""

from dataclasses import replace

from tasks.machines.plans.diagram import format_mermaid
from tasks.machines.plans.model import Stage, Step, make_plan
from tasks.machines.plans.phases import ClusterPhase, HostPhase


def phase(task: str, *hosts: str) -> HostPhase:
    return HostPhase(task, task, tuple(Step(host, task, task) for host in hosts))


def test_each_task_depends_on_all_of_the_phase_before_and_titled_stages_are_boxes() -> None:
    trial = ClusterPhase("trial-start", "trial", (Step("", "trial", "try"),), lambda _: None)
    parts = [
        Stage(replace(phase("copy-data", "a"), meanwhile=trial)),
        Stage(phase("stop-member", "a", "b"), phase("left-out"), title="outage: all are stopped"),
        Stage(phase("start-member", "a"), phase("start-member", "b")),
    ]
    assert format_mermaid(make_plan("a-flow", "prod-a", parts)).splitlines() == [
        "flowchart TD",
        '  n1["copy data a"]',
        '  n2["trial start"]',
        '  subgraph s2 ["outage: all are stopped"]',
        '    n3["stop a"]',
        '    n4["stop b"]',
        "  end",
        '  n5["start a"]',
        '  n6["start b"]',
        "  n1 & n2 --- n7(( )) --> n3 & n4",
        "  n3 & n4 --> n5",
        "  n5 --> n6",
    ]


def test_a_name_cannot_end_its_node_or_add_html() -> None:
    diagram = format_mermaid(make_plan("a-flow", "prod-a", [phase("stop-member", '"]<b>`\n')]))
    assert diagram.splitlines()[1:] == ['  n1["stop #34;#93;#60;b#62;#96;#10;"]']
