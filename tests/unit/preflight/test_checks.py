"""Every preflight check, with suitable hosts, faulty hosts, and unknown facts."""

from collections.abc import Callable
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tasks.base.config.cluster import Cluster
from tasks.base.findings import FindingLevel
from tasks.errors import HostUnreachable, Refused
from tasks.health.preflight import check_preflight_passed, list_blocking_checks
from tasks.machines.hosts.facts import DataDirFact, ServiceFact
from tasks.machines.preflight import run
from tasks.machines.preflight.probe import ListeningSocket, NameLookup
from tests.support.config import etcd_specs
from tests.support.preflight.host_facts import DISK, GIB, PreflightScenario

RUNNING = ServiceFact(True, "active", True, 77)


def cluster_by_address() -> Cluster:
    return etcd_specs.make_cluster()


def cluster_by_name() -> Cluster:
    hosts = [replace(host, peer_address=f"{host.name}.example") for host in cluster_by_address().hosts]
    return etcd_specs.make_cluster(*hosts)


def make_data_dir(kind: str = "absent", free: int | None = 100 * GIB, entries: tuple[str, ...] = ()) -> DataDirFact:
    return DataDirFact(kind, entries, "root", 0o755, False, free)  # type: ignore[arg-type]


def set_path_facts(scenario: PreflightScenario, path: str, **changes: object) -> None:
    scenario.set_probe("etcd-02", paths={**scenario.probes["etcd-02"].paths, path: replace(DISK, **changes)})  # type: ignore[arg-type]


def set_peer_latency(scenario: PreflightScenario, ms: float) -> None:
    scenario.outcomes["etcd-02", "etcd-01", "peer"] = {"ms": ms}


def set_name_lookup(scenario: PreflightScenario, addresses: tuple[str, ...], code: int = 0) -> None:
    scenario.set_probe(
        "etcd-02", names={**scenario.probes["etcd-02"].names, "etcd-01.example": NameLookup(addresses, code)}
    )


def clear_name_lookups(scenario: PreflightScenario) -> None:
    scenario.set_probe("etcd-02", names={})


def port_in_use(
    address: str, port: int, pid: int = 12, unit: str = "nginx.service"
) -> Callable[[PreflightScenario], None]:
    return lambda scenario: scenario.set_probe("etcd-02", sockets=(ListeningSocket(address, port, pid, "nginx", unit),))


def with_facts(**changes: object) -> Callable[[PreflightScenario], None]:
    return lambda scenario: scenario.set_facts("etcd-02", **changes)


def with_probe(**changes: object) -> Callable[[PreflightScenario], None]:
    return lambda scenario: scenario.set_probe("etcd-02", **changes)


def with_connection_result(kind: str, outcome: str) -> Callable[[PreflightScenario], None]:
    def change(scenario: PreflightScenario) -> None:
        scenario.outcomes["etcd-02", "etcd-03", kind] = {"outcome": outcome, "ms": None}

    return change


FAULTS: list[tuple[FindingLevel, str, str, Callable[[PreflightScenario], None]]] = [
    ("warning", "cpu", "1 CPU", with_facts(cpus=1)),
    ("warning", "cpu", "unknown", with_facts(cpus=0)),
    ("warning", "memory", "less than 2 GiB", with_facts(memory_bytes=GIB)),
    ("warning", "memory", "etcd.quota is 8.0 GiB", with_facts(memory_bytes=4 * GIB)),
    ("warning", "memory", "unknown", with_facts(memory_bytes=0)),
    ("error", "sudo", "can't become root", with_probe(root=False)),
    ("error", "tools", "missing: tar", with_facts(missing_tools=("tar",))),
    ("error", "systemd", "is not running", with_facts(systemd=None)),
    ("warning", "systemd", "systemd 239 supports only some", with_facts(systemd=239)),
    ("warning", "os", "unknown", with_facts(os_id="")),
    ("warning", "clock", "0.6 s ahead of", with_facts(clock_offset=0.65)),
    ("error", "clock", "40.0 s behind", with_facts(clock_offset=-39.99)),
    ("warning", "clock", "could not be read", with_facts(clock_offset=None)),
    ("warning", "clock", "could be measured only to within 3.0 s", with_facts(clock_error=3.0, clock_offset=2.0)),
    ("warning", "clock", "no time service", with_probe(timesync=False)),
    ("warning", "clock", "no time service", with_probe(timesync=None)),
    (
        "error",
        "disk-space",
        "100 MiB free for /var/lib/etcd; less than 512 MiB",
        with_facts(data_dir=make_data_dir(free=100 << 20)),
    ),
    ("warning", "disk-space", "less than etcd.quota", with_facts(data_dir=make_data_dir(free=6 * GIB))),
    ("warning", "disk-space", "less than twice etcd.quota", with_facts(data_dir=make_data_dir(free=10 * GIB))),
    ("warning", "disk-space", "unknown", with_facts(data_dir=make_data_dir(free=None))),
    ("error", "disk-space", "the release needs", lambda s: set_path_facts(s, "/opt/bin", free_bytes=50 << 20)),
    ("warning", "disk-space", "unknown", lambda s: set_path_facts(s, "/opt/bin", free_bytes=None)),
    ("warning", "disk-speed", "etcd's guide: below 10 ms", with_probe(fsync_ms=(1.0,) * 98 + (30.0,) * 2)),
    ("warning", "disk-speed", "above etcd.heartbeat_ms (100)", with_probe(fsync_ms=(1.0,) * 98 + (200.0,) * 2)),
    ("error", "disk-speed", "above half of etcd.election_ms (1000)", with_probe(fsync_ms=(1.0,) * 98 + (900.0,) * 2)),
    ("error", "disk-speed", "above half of", with_probe(fsync_ms=(3000.0,))),
    ("warning", "disk-speed", "nothing was measured", with_probe(fsync_ms=())),
    ("warning", "disk-speed", "no file could be created there", with_probe(fsync_ms=None, fsync_failed="create")),
    ("warning", "disk-speed", "not measured", with_facts(data_dir=make_data_dir("etcd"))),
    (
        "error",
        "data-dir",
        "contains files that are not etcd's: cats",
        with_facts(data_dir=make_data_dir("foreign", entries=("cats",))),
    ),
    (
        "error",
        "paths",
        "/etc/etcd/pki: /etc is mounted read-only",
        lambda s: set_path_facts(s, "/etc/etcd/pki", options=frozenset({"ro"}), writable=False, mount="/etc"),
    ),
    (
        "error",
        "paths",
        "nothing can be created in /etc",
        lambda s: set_path_facts(s, "/etc/etcd", existing_path="/etc", writable=False),
    ),
    (
        "error",
        "paths",
        "/opt is not a directory",
        lambda s: set_path_facts(s, "/opt/bin", existing_path="/opt", directory=False),
    ),
    ("error", "paths", "noexec", lambda s: set_path_facts(s, "/opt/bin", options=frozenset({"rw", "noexec"}))),
    ("error", "ports", "10.0.0.12:2380 is in use by nginx (pid 12, nginx.service)", port_in_use("10.0.0.12", 2380)),
    ("error", "ports", "[::]:2379 is in use", port_in_use("::", 2379)),
    ("error", "ports", "127.0.0.1:2381 is in use by an unknown process", port_in_use("127.0.0.1", 2381, 0, "")),
    ("warning", "ports", "unknown", with_probe(sockets=None)),
    ("error", "addresses", "10.0.0.12 is not an address", with_probe(addresses=frozenset({"127.0.0.1", "10.9.9.9"}))),
    ("warning", "addresses", "unknown", with_probe(addresses=None)),
    ("error", "connectivity", "10.0.0.13:2380 (peers): no response", with_connection_result("peer", "timeout")),
    ("error", "connectivity", "10.0.0.13:2380 (peers): refused", with_connection_result("peer", "refused")),
    ("warning", "connectivity", "10.0.0.13:2379 (clients): no route", with_connection_result("client", "no-route")),
    ("warning", "connectivity", "port for peers is unknown", with_connection_result("peer", "unknown")),
    ("warning", "connectivity", "takes 180 ms; etcd.heartbeat_ms is 100", lambda s: set_peer_latency(s, 180)),
]


@pytest.mark.parametrize(("level", "check", "text", "change"), FAULTS)
def test_one_fault_gives_one_finding(
    level: FindingLevel, check: str, text: str, change: Callable[[PreflightScenario], None]
) -> None:
    scenario = PreflightScenario(cluster_by_address())
    assert scenario.problems() == [], "the scenario is good to begin with"
    change(scenario)
    (finding,) = scenario.problems()
    assert (finding.level, finding.check) == (level, check)
    assert text in finding.text
    assert finding.host in ("etcd-02", None)
    assert check in list_blocking_checks()
    assert finding.remedy or level == "warning"


def test_a_file_where_a_directory_belongs_is_to_be_moved_away() -> None:
    scenario = PreflightScenario(cluster_by_address())
    set_path_facts(scenario, "/opt/bin", existing_path="/opt", directory=False)
    (finding,) = scenario.problems()
    assert str(finding.remedy).startswith("move it away")


NAMED: list[tuple[FindingLevel, str, Callable[[PreflightScenario], None]]] = [
    ("error", "etcd-01.example (etcd-01) does not resolve: unknown", lambda s: set_name_lookup(s, (), 2)),
    ("error", "did not respond in time", lambda s: set_name_lookup(s, (), 124)),
    ("error", "that is this host itself, not etcd-01", lambda s: set_name_lookup(s, ("127.0.1.1",))),
    ("warning", "not an address of etcd-01", lambda s: set_name_lookup(s, ("10.0.0.44",))),
]


@pytest.mark.parametrize(("level", "text", "change"), NAMED)
def test_a_wrongly_resolved_name_is_reported(
    level: FindingLevel, text: str, change: Callable[[PreflightScenario], None]
) -> None:
    scenario = PreflightScenario(cluster_by_name())
    assert scenario.problems() == []
    change(scenario)
    (finding,) = scenario.problems()
    assert (finding.level, finding.check, finding.host) == (level, "names", "etcd-02")
    assert text in finding.text
    assert finding.remedy


def test_without_getent_names_are_unknown_not_ok() -> None:
    scenario = PreflightScenario(cluster_by_name())
    clear_name_lookups(scenario)
    assert {(finding.level, finding.check, finding.host) for finding in scenario.problems()} == {
        ("warning", "names", "etcd-02")
    }
    assert not [
        finding
        for finding in scenario.findings()
        if finding.check == "names" and finding.host == "etcd-02" and finding.level == "ok"
    ]


def test_a_host_that_resolves_its_own_name_to_loopback_gets_a_warning() -> None:
    scenario = PreflightScenario(cluster_by_name())
    scenario.set_probe(
        "etcd-01", names={**scenario.probes["etcd-01"].names, "etcd-01.example": NameLookup(("127.0.1.1",), 0)}
    )
    assert [(finding.level, finding.host) for finding in scenario.problems()] == [("warning", "etcd-01")]


def test_a_lone_slow_write_is_no_error() -> None:
    scenario = PreflightScenario(cluster_by_address())
    scenario.set_probe("etcd-02", fsync_ms=(1.0,) * 20 + (900.0,))
    assert [finding.level for finding in scenario.problems()] == ["warning"]


def test_a_long_election_timeout_is_not_lowered() -> None:
    scenario = PreflightScenario(etcd_specs.make_cluster(heartbeat_ms=250, election_ms=5000))
    set_peer_latency(scenario, 400)
    assert scenario.problems()[0].remedy == "set etcd.heartbeat_ms: 400, etcd.election_ms: 5000"


def test_timings_that_fit_are_proposed() -> None:
    scenario = PreflightScenario(cluster_by_address())
    set_peer_latency(scenario, 180)
    assert scenario.problems()[0].remedy == "set etcd.heartbeat_ms: 200, etcd.election_ms: 2000"
    tuned_scenario = PreflightScenario(etcd_specs.make_cluster(heartbeat_ms=200, election_ms=2000))
    set_peer_latency(tuned_scenario, 180)
    assert tuned_scenario.problems() == []


@pytest.mark.parametrize(
    ("service", "pid", "unit", "is_taken"),
    [
        pytest.param(RUNNING, 77, "etcd.service", False, id="running"),
        pytest.param(RUNNING, 78, "etcd.service", False, id="running as another process by now"),
        pytest.param(RUNNING, 78, "other.service", True, id="running next to another etcd"),
        pytest.param(ServiceFact(True, "activating"), 78, "etcd.service", False, id="started again by now"),
        pytest.param(ServiceFact(True, "activating"), 0, "", False, id="started again, and exiting"),
        pytest.param(ServiceFact(True, "activating"), 78, "other.service", True, id="failing next to another etcd"),
        pytest.param(ServiceFact(True, "inactive"), 0, "", True, id="stopped"),
    ],
)
def test_only_the_port_of_another_process_than_the_member_is_taken(
    service: ServiceFact, pid: int, unit: str, is_taken: bool
) -> None:
    scenario = PreflightScenario(cluster_by_address())
    scenario.set_facts("etcd-02", service=service, data_dir=make_data_dir("etcd"))
    scenario.set_probe("etcd-02", sockets=(ListeningSocket("10.0.0.12", 2380, pid, "etcd" if pid else "", unit),))
    failed_checks = {finding.check for finding in scenario.problems() if finding.level == "error"}
    assert failed_checks == ({"ports"} if is_taken else set())


def test_a_wrong_clock_on_the_worker_is_not_blamed_on_the_hosts() -> None:
    scenario = PreflightScenario(cluster_by_address())
    for name in scenario.facts:
        scenario.set_facts(name, clock_offset=-600.0)
    (finding,) = scenario.problems()
    assert (finding.check, finding.host) == ("clock", None)
    assert "the time on this machine is 10 min ahead of all hosts" in finding.text


def test_two_clocks_are_compared_with_that_of_the_worker() -> None:
    scenario = PreflightScenario(etcd_specs.make_cluster(*cluster_by_address().hosts[:2]))
    scenario.set_facts("etcd-02", clock_offset=40.0)
    assert [(finding.level, finding.host) for finding in scenario.problems()] == [("error", "etcd-02")]


def test_an_unreachable_host_does_not_hide_findings_of_others() -> None:
    scenario = PreflightScenario(cluster_by_address())
    del scenario.facts["etcd-01"], scenario.probes["etcd-01"]
    scenario.errors["etcd-01"] = HostUnreachable("no answer", host="etcd-01", remedy="wake it up")
    port_in_use("10.0.0.12", 2380)(scenario)
    errors = {(finding.check, finding.host) for finding in scenario.problems() if finding.level == "error"}
    assert errors == {("reachable", "etcd-01"), ("ports", "etcd-02")}
    with pytest.raises(Refused) as refusal:
        check_preflight_passed(scenario.findings())
    assert refusal.value.host == "etcd-02", "the other one is told by its own error"
    unseen = [finding for finding in scenario.problems() if finding.check == "connectivity"]
    assert {(finding.level, finding.host) for finding in unseen} == {("warning", "etcd-02"), ("warning", "etcd-03")}


def test_a_single_member_needs_no_connection_check() -> None:
    scenario = PreflightScenario(etcd_specs.make_cluster(cluster_by_address().hosts[0]))
    assert scenario.problems() == []
    assert not [finding for finding in scenario.findings() if finding.check == "connectivity"]


def test_connections_between_local_members_are_not_checked() -> None:
    scenario = PreflightScenario(cluster_by_address())
    scenario.cluster = cluster_by_address()
    for name in scenario.probes:
        scenario.set_probe(name, timesync=None)
    assert scenario.problems() == []


def test_an_architecture_without_an_official_release_is_an_error() -> None:
    scenario = PreflightScenario(etcd_specs.make_cluster(cluster_by_address().hosts[0]))
    scenario.set_facts("etcd-01", arch="armv6l", machine="armv6l")
    (finding,) = scenario.problems()
    assert (finding.level, finding.check) == ("error", "architecture")
    assert "etcd is released only for amd64" in finding.text
    own_source = PreflightScenario(etcd_specs.make_cluster(cluster_by_address().hosts[0], source="/srv/builds"))
    own_source.set_facts("etcd-01", arch="armv6l", machine="armv6l")
    assert own_source.problems() == []


@given(st.sets(st.integers(0, len(FAULTS) - 1), max_size=6))
def test_faults_on_different_hosts_are_all_reported(fault_indexes: set[int]) -> None:
    """Each fault's finding is there whatever else is wrong on other hosts: nothing hides anything."""
    single_fault, all_faults = PreflightScenario(cluster_by_address()), PreflightScenario(cluster_by_address())
    for number in fault_indexes:
        FAULTS[number][3](single_fault)
    for number in fault_indexes:
        FAULTS[number][3](all_faults)
    all_faults.errors["etcd-03"] = HostUnreachable("gone", host="etcd-03", remedy="look")
    del all_faults.facts["etcd-03"], all_faults.probes["etcd-03"]
    of_host = [
        {(finding.level, finding.check, finding.text) for finding in s.problems() if finding.host == "etcd-02"}
        for s in (single_fault, all_faults)
    ]
    separate = {finding for finding in of_host[0] if finding[1] not in ("connectivity", "clock")}
    assert separate <= of_host[1]


def test_only_the_errors_of_an_accepted_check_are_waived() -> None:
    scenario = PreflightScenario(cluster_by_address())
    scenario.set_facts("etcd-02", clock_offset=40.0, systemd=None, cpus=1)
    findings = scenario.findings("clock", "cpu")
    levels = {finding.check: finding.level for finding in findings if finding.level != "ok"}
    assert levels == {"clock": "waived", "cpu": "warning", "systemd": "error"}
    with pytest.raises(Refused, match="systemd is not running") as refusal:
        check_preflight_passed(findings)
    assert "--accept systemd" in str(refusal.value.remedy)
    check_preflight_passed(scenario.findings("clock", "systemd"))


def test_the_documented_checks_can_be_accepted() -> None:
    names = "addresses architecture clock connectivity cpu data-dir disk-space disk-speed firewall memory names os"
    assert sorted(list_blocking_checks()) == [*names.split(), "paths", "ports", "sudo", "systemd", "tools"]


def test_an_unreachable_host_stays_an_error_whatever_is_accepted() -> None:
    scenario = PreflightScenario(cluster_by_address())
    scenario.errors["etcd-01"] = HostUnreachable("no route")
    assert [finding.level for finding in scenario.findings("reachable") if finding.check == "reachable"] == ["error"]


@pytest.mark.parametrize("outcome", ["timeout", "no-route", "refused"])
def test_blocked_peer_ports_are_refused(outcome: str) -> None:
    """A restore or a replacement would fail after it has stopped members. One that refuses all has only stopped."""
    scenario = PreflightScenario(cluster_by_address())
    for kind in ("peer", "client"):
        for host in ("etcd-02", "etcd-01"):
            scenario.outcomes[host, "etcd-03", kind] = {"outcome": "refused", "ms": None}
    assert run.blocked_connection_errors(scenario.cluster, scenario.connection_results()) == []
    scenario = PreflightScenario(cluster_by_address())
    with_connection_result("peer", outcome)(scenario)
    for member in ("", "etcd-02", "etcd-03"):
        messages = [
            error.message
            for error in run.blocked_connection_errors(scenario.cluster, scenario.connection_results(), member)
        ]
        assert [str(text).partition(" at ")[0] for text in messages] == ["does not reach etcd-03"]
    assert run.blocked_connection_errors(scenario.cluster, scenario.connection_results(), "etcd-01") == []


def test_a_full_disk_does_not_keep_a_member_from_the_change_that_frees_it() -> None:
    scenario = PreflightScenario(cluster_by_address())
    scenario.set_facts("etcd-02", data_dir=make_data_dir("etcd", free=100 << 20))
    assert [finding.level for finding in scenario.problems() if finding.check == "disk-space"] == ["warning"]
