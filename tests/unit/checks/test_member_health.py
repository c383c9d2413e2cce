"""Members are judged the same whoever manages them; remedies name only commands that the cluster supports."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import pytest

from flows.declarations import FLOWS
from tasks.base.config.cluster import Cluster, MemberEndpoint
from tasks.base.findings import Finding
from tasks.errors import HostUnreachable
from tasks.health.advice.diagnoses import diagnose
from tasks.health.advice.evidence import Evidence
from tasks.health.checks.members import CHECKS
from tasks.health.registry import run_checks
from tasks.health.verdict import select_diagnosed_errors
from tasks.machines.etcd.health import MemberMetrics
from tasks.machines.etcd.members import ClusterView, MemberListEntry, MemberStatus
from tests.support.config import etcd_specs as specs
from tests.support.members.verdicts import make_result, make_verdict, member_health_findings, observe_members
from tests.support.members.versions import NEWEST_3_5, NEWEST_3_6

MIB = 1 << 20
#: The hosts have the names of the endpoints, so that the findings can be compared.
HOSTS = tuple(specs.make_host(f"10.0.0.1{number}:2379", f"10.0.0.1{number}") for number in (1, 2, 3))
MANAGED = specs.make_cluster(*HOSTS, version=NEWEST_3_6)
EXISTING = specs.make_cluster(*HOSTS, existing="etcd.service", version=NEWEST_3_6)
ENDPOINTS = replace(MANAGED, hosts=(), endpoints=tuple(MemberEndpoint(host.client_url, None, "") for host in HOSTS))
FIRST, SECOND, THIRD, FOURTH = (
    MemberListEntry(
        f"a{number}", f"cp-{number}", (f"https://10.0.0.1{number}:2380",), (f"https://10.0.0.1{number}:2379",), False
    )
    for number in (1, 2, 3, 4)
)
STATUS = MemberStatus("", "", "", "a1", "c", NEWEST_3_6, 100 * MIB, 90 * MIB, 1000 * MIB, 9000, 9000, 1, False, 1, ())


@dataclass(frozen=True)
class Responses:
    """What the three members of the cluster file report; by default, they are healthy.

    Args:
        responding: How many respond, starting with the first.
        first_status, first_view: What is different in the first member's response.
        quota: From the first member's metrics.
    """

    entries: tuple[MemberListEntry, ...] = (FIRST, SECOND, THIRD)
    responding: int = 3
    first_status: Mapping[str, Any] = field(default_factory=dict)
    first_view: Mapping[str, Any] = field(default_factory=dict)
    quota: int | None = None

    def judge(self, cluster: Cluster) -> list[Finding]:
        """Return the findings, if these are the members of ``cluster``."""
        state = self._ask_members(cluster).state
        return member_health_findings(cluster, state.views, state.member_errors, {cluster.members[0].name: self.quota})

    def gather(self, cluster: Cluster) -> Evidence:
        """Return the evidence for a diagnosis; an error about something else than the members is not a part of it."""
        evidence = self._ask_members(cluster)
        metrics = {cluster.members[0].name: replace(MemberMetrics(None, 0, 0, 0), quota=self.quota)}
        results = run_checks(CHECKS, observe_members(evidence, metrics))
        results.append(make_result("certificates", Finding.error("they expire tomorrow")))
        return replace(evidence, health_errors=select_diagnosed_errors(results))

    def _ask_members(self, cluster: Cluster) -> Evidence:
        names = [member.name for member in cluster.members]
        views = {
            name: ClusterView(replace(STATUS, name=name, member_id=f"a{number}"), self.entries, ())
            for number, name in enumerate(names[: self.responding], 1)
        }
        if first := views.get(names[0]):
            views[names[0]] = replace(first, status=replace(first.status, **self.first_status), **self.first_view)
        errors = {name: HostUnreachable("no response", remedy="start it") for name in names[self.responding :]}
        return Evidence.from_client_ports(cluster, views, errors)


def with_database(size_mib: int, used_mib: int, **changes: Any) -> dict[str, Any]:
    return {"db_bytes": size_mib * MIB, "db_in_use_bytes": used_mib * MIB, **changes}


NO_RESPONSE = "error member: no response"
MISSING = "error membership: not in the member list"
LEARNER = "error membership: still a learner"
NOSPACE = "memberID:161 alarm:NOSPACE"
#: What is observed, and the start of each finding that is not ok.
CASES = {
    "healthy": (Responses(), []),
    "one is down": (Responses(responding=2), [NO_RESPONSE]),
    "all are down": (Responses(responding=0), [NO_RESPONSE] * 3),
    "one is missing": (Responses((FIRST, SECOND), 2), [NO_RESPONSE, MISSING]),
    "a learner": (Responses((FIRST, SECOND, replace(THIRD, learner=True)), 2), [NO_RESPONSE, LEARNER]),
    "a learner, and one is missing": (
        Responses((FIRST, replace(SECOND, learner=True)), 1),
        [NO_RESPONSE, NO_RESPONSE, LEARNER, MISSING],
    ),
    "one has never started": (
        Responses((FIRST, SECOND, replace(THIRD, name="", client_urls=())), 2),
        [NO_RESPONSE, "error membership: listed, but has never started"],
    ),
    "one more": (Responses((FIRST, SECOND, THIRD, FOURTH)), ["warning membership: the member cp-4 ("]),
    "another one instead": (
        Responses((FIRST, SECOND, FOURTH)),
        [MISSING, "warning membership: the member cp-4 ("],
    ),
    "one is a cluster of its own": (
        Responses(first_status={"cluster_id": "d"}, first_view={"members": (FIRST,)}),
        ["error leader: the members form different clusters"],
    ),
    "no leader": (
        Responses(first_status={"leader_id": "0", "errors": ("etcdserver: no leader",)}),
        ["error leader: the members have no common leader", "error leader: etcdserver: no leader"],
    ),
    "lag": (Responses(first_status={"raft_applied": 1}), ["warning raft: 8999 entries behind"]),
    "two versions": (
        Responses(first_status={"version": NEWEST_3_5}),
        [f"warning version: running {NEWEST_3_5}, {NEWEST_3_6}; expected {NEWEST_3_6}"],
    ),
    "a known bug": (Responses(first_status={"version": "3.5.9"}), ["warning version: etcd 3.5.9: data may be"]),
    "fragmented": (Responses(first_status=with_database(200, 1)), ["warning database: 200 MiB, 20% of the quota"]),
    "nearly full": (Responses(first_status=with_database(800, 790)), ["warning database: 800 MiB, 80% of the quota"]),
    "full": (Responses(first_status=with_database(950, 940)), ["error database: 950 MiB, 95% of the quota"]),
    "full, by its metrics": (
        Responses(first_status=with_database(95, 94, quota_bytes=None), quota=100 * MIB),
        ["error database: 95.0 MiB, 95% of the quota"],
    ),
    "NOSPACE": (
        Responses(first_status={"errors": (f"{NOSPACE} ",)}, first_view={"alarms": (NOSPACE,)}),
        [f"error alarms: {NOSPACE}"],
    ),
    "an alarm only in the status": (Responses(first_status={"errors": (NOSPACE,)}), [f"error alarms: {NOSPACE}"]),
    "CORRUPT": (Responses(first_view={"alarms": ("alarm:CORRUPT",)}), ["error alarms: alarm:CORRUPT"]),
    "refused reads": (Responses(first_view={"refused": "permission denied"}), ["error access: it refuses reads"]),
}


def describe_problems(findings: list[Finding]) -> list[str]:
    return [f"{finding.level} {finding.check}: {finding.text}" for finding in findings if finding.level != "ok"]


@pytest.mark.parametrize(("responses", "expected"), CASES.values(), ids=list(CASES))
def test_all_kinds_of_clusters_get_the_same_findings(responses: Responses, expected: list[str]) -> None:
    managed, existing, endpoints = (
        [replace(finding, remedy="") for finding in responses.judge(cluster)]
        for cluster in (MANAGED, EXISTING, ENDPOINTS)
    )
    assert managed == existing == endpoints
    for problem, start in zip(describe_problems(managed), expected, strict=True):
        assert problem.startswith(start)
    membership_levels = [finding.level for finding in managed if finding.check == "membership"]
    assert membership_levels == ["ok"] or "ok" not in membership_levels


@pytest.mark.parametrize("cluster", [MANAGED, EXISTING, ENDPOINTS], ids=["managed", "existing", "endpoints"])
def test_each_problem_has_a_remedy_that_the_cluster_supports(cluster: Cluster) -> None:
    unsupported_flows = [declaration.flow.name for declaration in FLOWS if not cluster.supports(declaration.flow.needs)]
    for responses, _ in CASES.values():
        for finding in responses.judge(cluster):
            assert (finding.level == "ok") is not bool(finding.remedy), finding
            assert not [name for name in unsupported_flows if name in finding.remedy], finding


def test_each_step_for_a_member_that_refuses_our_user_has_one_command() -> None:
    advice = diagnose(Responses(first_view={"refused": "etcdserver: permission denied"}).gather(MANAGED))
    assert [str(step.text).count("`") for step in (*advice.steps, *advice.alternatives)] == [2, 2]


@pytest.mark.parametrize(("responses", "expected"), CASES.values(), ids=list(CASES))
def test_advice_and_verdict_say_healthy_only_without_an_error(responses: Responses, expected: list[str]) -> None:
    is_healthy = not any(problem.startswith("error") for problem in expected)
    verdict = make_verdict(responses.gather(ENDPOINTS))
    assert (verdict.health == "healthy", verdict.advice.is_healthy) == (
        is_healthy and FOURTH not in responses.entries,
        is_healthy,
    )


@pytest.mark.parametrize(
    ("cluster", "level", "remedy"),
    [(MANAGED, "error", "bootstrap-cluster"), (EXISTING, "warning", "correct peer_address")],
)
def test_another_peer_url_is_an_error_only_if_etcd_flows_has_set_it(cluster: Cluster, level: str, remedy: str) -> None:
    moved = replace(THIRD, peer_urls=FOURTH.peer_urls)
    (finding,) = (finding for finding in Responses((FIRST, SECOND, moved)).judge(cluster) if finding.level != "ok")
    assert (finding.level, finding.check, finding.host) == (level, "membership", HOSTS[2].name)
    assert remedy in finding.remedy


@pytest.mark.parametrize(
    ("responding", "expected"),
    [
        (3, []),
        (
            2,
            [
                NO_RESPONSE,
                "warning membership: the member cp-3 (https://10.0.0.13:2380) is not in the cluster file, or does not "
                "respond at its address there",
            ],
        ),
    ],
)
def test_an_endpoint_under_another_name_is_not_reported_as_missing(responding: int, expected: list[str]) -> None:
    entries = (FIRST, SECOND, replace(THIRD, client_urls=("https://cp-3.example.com:2379",)))
    assert describe_problems(Responses(entries, responding).judge(ENDPOINTS)) == expected


def test_two_endpoints_of_one_member_do_not_count_as_two_members() -> None:
    findings = Responses((SECOND, THIRD), first_status={"member_id": "a2"}).judge(
        replace(ENDPOINTS, endpoints=(MemberEndpoint("https://proxy:2379", None, ""), *ENDPOINTS.endpoints[1:]))
    )
    assert describe_problems(findings) == [
        "error membership: the same member responds at another address in the cluster file"
    ]


@pytest.mark.parametrize(("cluster", "text"), [(MANAGED, "% of the quota"), (EXISTING, "quota unknown")])
def test_the_quota_of_the_cluster_file_counts_only_if_etcd_flows_has_set_it(cluster: Cluster, text: str) -> None:
    findings = Responses(first_status={"quota_bytes": None}).judge(cluster)
    assert text in next(finding.text for finding in findings if finding.check == "database")


@pytest.mark.parametrize(
    ("entries", "listed_count", "serves", "survival"),
    [
        ((FIRST, SECOND, THIRD), 3, "3 of 3 members", "not made"),
        ((FIRST, SECOND, THIRD), 1, "1 of 3 members", "unknown"),
        ((FIRST, SECOND, THIRD, FOURTH), 3, "3 of 4 members", "unknown"),
        ((FIRST,), 1, "1 of 1 member", "not made"),
    ],
)
def test_members_are_counted_from_the_member_list(
    entries: tuple[MemberListEntry, ...], listed_count: int, serves: str, survival: str
) -> None:
    cluster = replace(ENDPOINTS, endpoints=ENDPOINTS.endpoints[:listed_count])
    service, survival_promise, *_ = make_verdict(Responses(entries).gather(cluster)).promises
    assert (str(service.evidence).partition(";")[0], survival_promise.state) == (serves, survival)
