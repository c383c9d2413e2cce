"""What check-cluster prints: what is wrong first, and one piece of advice."""

from dataclasses import replace

import pytest

from flows.reports.checks import CheckReport
from tasks.base.findings import Finding
from tasks.base.messages import Command
from tasks.base.next_steps import NextStep, run_step
from tasks.base.output.errors import render_error
from tasks.base.output.plain import format_plain
from tasks.errors import CommandFailed, HostUnreachable
from tasks.health.advice.evidence import Evidence
from tasks.health.advice.model import Advice
from tasks.machines.etcd.errors import QuorumMissing
from tests.support.config import etcd_specs as specs
from tests.support.members.verdicts import make_verdict

STOPPED = Finding("error", "service", "etcd is inactive", "etcd-02", "read the log")
OVERDUE = Finding("warning", "backups", "the backup is overdue", None, "take one")
FULL = Finding("error", "disk", "1 MiB free", "etcd-02", "free up disk space")
START = Advice("etcd-02 stopped.", (run_step("Start etcd", Command("bootstrap-cluster", cluster="prod-a")),))
BRING_BACK = Advice("etcd-02 unreachable.", (NextStep("bring-back", "Bring it back"),))
REJOIN = Advice("etcd-02 was reset.", (NextStep("join", "Join it with kubeadm"),), ("etcd-02",))
CLOCKS = Finding("ok", "clock", "clocks agree")


@pytest.mark.parametrize(
    ("advice", "first", "remedies"),
    [
        (START, "prod-a: etcd-02 stopped.", [STOPPED, FULL]),
        (BRING_BACK, "prod-a: etcd-02 unreachable.", [STOPPED, OVERDUE, FULL]),
        (REJOIN, "prod-a: etcd-02 was reset.", [OVERDUE]),
        (Advice("healthy", diagnosis="healthy"), "prod-a: etcd-02: etcd is inactive", [STOPPED, OVERDUE, FULL]),
    ],
)
def test_no_remedy_contradicts_the_advised_command(advice: Advice, first: str, remedies: list[Finding]) -> None:
    report = CheckReport.from_findings("prod-a", (STOPPED, OVERDUE, FULL, CLOCKS), advice, ())
    text = str(report)
    assert text.splitlines()[0] == first
    assert [finding for finding in (STOPPED, OVERDUE, FULL) if str(finding.remedy) in text] == remedies
    assert (str(CLOCKS.text) in text, str(CLOCKS.text) in format_plain(report.render_details())) == (False, True)


def test_the_log_of_a_member_that_only_lacks_a_quorum_is_not_recommended() -> None:
    errors = {
        "etcd-01": QuorumMissing("no response to a read", remedy="its log shows the reason"),
        "etcd-02": HostUnreachable("unreachable", remedy="check the network"),
        "etcd-03": CommandFailed("its certificate is unknown", remedy="renew it"),
    }
    verdict = make_verdict(Evidence.from_client_ports(specs.make_cluster(specs.make_host()), {}, errors))
    advice = replace(BRING_BACK, members=("etcd-02",))
    vars(verdict.observation)["advice"] = advice
    text = str(CheckReport.from_findings("prod-a", verdict.findings, advice, (), verdict.minor_findings))
    assert [name for name, error in errors.items() if str(error.remedy) in text] == ["etcd-02", "etcd-03"]


def test_a_finding_on_some_hosts_is_not_reported_for_all() -> None:
    serving = Finding("ok", "service", "etcd is running", "etcd-01")
    findings = (serving, STOPPED, replace(STOPPED, host="etcd-03"))
    assert "all hosts" not in str(CheckReport.from_findings("prod-a", findings, START, ()))


def test_causes_come_first_and_then_one_numbered_line_for_each_step() -> None:
    advice = START.with_steps(NextStep("space", "Free up disk space")).with_steps(*BRING_BACK.steps)
    advice = advice.with_details("etcd-02: no space\n1. left").with_alternatives(
        run_step("If it is lost", Command("locks"))
    )
    steps = [
        "  1. Bring it back",
        "  2. Free up disk space",
        "  3. Start etcd: etcd-flows bootstrap-cluster prod-a",
        "  Or: If it is lost: etcd-flows locks prod-a",
    ]
    report = CheckReport.from_findings("prod-a", (), advice, ())
    lines = str(report).splitlines()
    assert (lines[:3], lines[-4:]) == (["prod-a: etcd-02 stopped.", "", "  - etcd-02: no space | 1. left"], steps)
    refusal = format_plain(render_error(advice.to_error()))
    assert refusal.splitlines()[2:] == ["  what to do:", *(f"  {step}" for step in steps)]
