"""Findings as blocks: a table of what was found, and a list of what to do."""

from collections import defaultdict
from collections.abc import Collection, Iterable

from tasks.base.findings import Finding, FindingLevel
from tasks.base.host_names import format_host_names
from tasks.base.messages import Message, Wording
from tasks.base.output.blocks import Table, Tone

#: The tone of each level, the most severe level first.
_TONES: dict[FindingLevel, Tone] = {
    "error": "error",
    "waived": "warning",
    "warning": "warning",
    "skipped": "neutral",
    "ok": "ok",
}


def findings_table(findings: Iterable[Finding], place: str = "host", all_hosts: Collection[str] = ()) -> Table:
    """Create a table of findings, the most severe first. The same finding on several hosts is one row.

    Args:
        place: Heading of the column with the hosts.
        all_hosts: Names of all hosts that were checked; if there are several, a finding on each says "all hosts".
    """
    findings = sorted(findings, key=lambda finding: list(_TONES).index(finding.level))
    hosts_by_result = defaultdict[tuple[FindingLevel, str, Wording], list[str]](list)
    for finding in findings:
        hosts_by_result[finding.level, finding.check, finding.text].append(finding.host or "")
    rows = []
    for (level, check, text), hosts in hosts_by_result.items():
        is_everywhere = len(all_hosts) > 1 and set(all_hosts) <= set(hosts)
        rows.append((level, check, "all hosts" if is_everywhere else format_host_names(hosts), text))
    tones = [_TONES[level] for level, _check, _text in hosts_by_result]
    return Table.of(("", "check", place, "result"), rows, row_tones=tones)


def format_remedies(cluster_name: str, findings: Iterable[Finding]) -> list[Wording]:
    """Return one indented line for each different remedy: ``  etcd-01..03: clock: start chrony``.

    Args:
        cluster_name: Stands in for the host of a finding that has none.
    """
    hosts_by_remedy = defaultdict[tuple[str, Wording], list[str]](list)
    for finding in findings:
        if finding.level != "ok" and finding.remedy:
            hosts_by_remedy[finding.check, finding.remedy].append(finding.host or cluster_name)
    return [
        Message(f"  {format_host_names(dict.fromkeys(hosts))}: {check}: ", remedy)
        for (check, remedy), hosts in hosts_by_remedy.items()
    ]
