"""Every check of the preflight: what is said of good hosts, of bad ones, and of what unknown."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tasks.config.cluster import Cluster
from tasks.errors import HostUnreachable, InputError
from tasks.findings import Finding, FindingLevel, worst_finding_level
from tasks.hosts.facts import DataDirFact, ServiceFact
from tasks.preflight import run
from tasks.preflight.checks import (
    WAIVABLE_CHECKS,
    apply_waivers,
    preflight_errors,
    validate_waiver_names,
    waived_check_notes,
)
from tasks.preflight.probe import ListeningSocket, NameLookup
from tests.support.config import etcd_specs
from tests.support.preflight.host_facts import DISK, GIB, PreflightScenario

RUNNING = ServiceFact(True, "active", True, 77)


def plain() -> Cluster:
    return etcd_specs.cluster()


def named() -> Cluster:
    hosts = [replace(host, peer_address=f"{host.name}.example") for host in plain().hosts]
    return etcd_specs.cluster(*hosts)


def data(kind: str = "absent", free: int | None = 100 * GIB, entries: tuple[str, ...] = ()) -> DataDirFact:
    return DataDirFact(kind, entries, "root", 0o755, False, free)  # type: ignore[arg-type]


def paths(scene: PreflightScenario, path: str, **changes: object) -> None:
    scene.probed("etcd-02", paths={**scene.probes["etcd-02"].paths, path: replace(DISK, **changes)})  # type: ignore[arg-type]


def timings(scene: PreflightScenario, ms: float) -> None:
    scene.outcomes["etcd-02", "etcd-01", "peer"] = {"ms": ms}


def lookup(scene: PreflightScenario, addresses: tuple[str, ...], code: int = 0) -> None:
    scene.probed("etcd-02", names={**scene.probes["etcd-02"].names, "etcd-01.example": NameLookup(addresses, code)})


def unnamed(scene: PreflightScenario) -> None:
    scene.probed("etcd-02", names={})


def taken(address: str, port: int, pid: int = 12, unit: str = "nginx.service") -> Callable[[PreflightScenario], None]:
    return lambda scene: scene.probed("etcd-02", sockets=(ListeningSocket(address, port, pid, "nginx", unit),))


def seen(**changes: object) -> Callable[[PreflightScenario], None]:
    return lambda scene: scene.seen("etcd-02", **changes)


def probed(**changes: object) -> Callable[[PreflightScenario], None]:
    return lambda scene: scene.probed("etcd-02", **changes)


def knock(kind: str, outcome: str) -> Callable[[PreflightScenario], None]:
    def change(scene: PreflightScenario) -> None:
        scene.outcomes["etcd-02", "etcd-03", kind] = {"outcome": outcome, "ms": None}

    return change


BAD: list[tuple[FindingLevel, str, str, Callable[[PreflightScenario], None]]] = [
    ("warning", "cpu", "1 CPU", seen(cpus=1)),
    ("warning", "cpu", "unknown", seen(cpus=0)),
    ("warning", "memory", "less than 2 GiB", seen(memory_bytes=GIB)),
    ("warning", "memory", "etcd.quota is 8.0 GiB", seen(memory_bytes=4 * GIB)),
    ("warning", "memory", "unknown", seen(memory_bytes=0)),
    ("error", "sudo", "can't become root", probed(root=False)),
    ("error", "tools", "missing: tar", seen(missing_tools=("tar",))),
    ("error", "systemd", "is not running", seen(systemd=None)),
    ("warning", "systemd", "systemd 239 supports only some", seen(systemd=239)),
    ("warning", "os", "unknown", seen(os_id="")),
    ("warning", "clock", "0.6 s ahead of", seen(clock_offset=0.65)),
    ("error", "clock", "40.0 s behind", seen(clock_offset=-39.99)),
    ("warning", "clock", "could not be read", seen(clock_offset=None)),
    ("warning", "clock", "could be measured only to within 3.0 s", seen(clock_error=3.0, clock_offset=2.0)),
    ("warning", "clock", "no time service", probed(timesync=False)),
    ("warning", "clock", "no time service", probed(timesync=None)),
    ("error", "disk-space", "100 MiB free for /var/lib/etcd; less than 512 MiB", seen(data_dir=data(free=100 << 20))),
    ("warning", "disk-space", "less than etcd.quota", seen(data_dir=data(free=6 * GIB))),
    ("warning", "disk-space", "less than twice etcd.quota", seen(data_dir=data(free=10 * GIB))),
    ("warning", "disk-space", "unknown", seen(data_dir=data(free=None))),
    ("error", "disk-space", "the release needs", lambda s: paths(s, "/opt/bin", free_bytes=50 << 20)),
    ("warning", "disk-space", "unknown", lambda s: paths(s, "/opt/bin", free_bytes=None)),
    ("warning", "disk-speed", "etcd's guide: below 10 ms", probed(fsync_ms=(1.0,) * 98 + (30.0,) * 2)),
    ("warning", "disk-speed", "above etcd.heartbeat_ms (100)", probed(fsync_ms=(1.0,) * 98 + (200.0,) * 2)),
    ("error", "disk-speed", "above half of etcd.election_ms (1000)", probed(fsync_ms=(1.0,) * 98 + (900.0,) * 2)),
    ("error", "disk-speed", "above half of", probed(fsync_ms=(3000.0,))),
    ("warning", "disk-speed", "nothing was measured", probed(fsync_ms=())),
    ("warning", "disk-speed", "no file could be created there", probed(fsync_ms=None, fsync_failed="create")),
    ("warning", "disk-speed", "not measured", seen(data_dir=data("etcd"))),
    (
        "error",
        "data-dir",
        "contains files that are not etcd's: cats",
        seen(data_dir=data("foreign", entries=("cats",))),
    ),
    (
        "error",
        "paths",
        "/etc/etcd/pki: /etc is mounted read-only",
        lambda s: paths(s, "/etc/etcd/pki", options=frozenset({"ro"}), writable=False, mount="/etc"),
    ),
    ("error", "paths", "nothing can be created in /etc", lambda s: paths(s, "/etc/etcd", near="/etc", writable=False)),
    ("error", "paths", "/opt is not a directory", lambda s: paths(s, "/opt/bin", near="/opt", directory=False)),
    ("error", "paths", "noexec", lambda s: paths(s, "/opt/bin", options=frozenset({"rw", "noexec"}))),
    ("error", "ports", "10.0.0.12:2380 is in use by nginx (pid 12, nginx.service)", taken("10.0.0.12", 2380)),
    ("error", "ports", "[::]:2379 is in use", taken("::", 2379)),
    ("error", "ports", "127.0.0.1:2381 is in use by an unknown process", taken("127.0.0.1", 2381, 0, "")),
    ("warning", "ports", "unknown", probed(sockets=None)),
    ("error", "addresses", "10.0.0.12 is not an address", probed(addresses=frozenset({"127.0.0.1", "10.9.9.9"}))),
    ("warning", "addresses", "unknown", probed(addresses=None)),
    ("error", "connectivity", "10.0.0.13:2380 (peers): no response", knock("peer", "timeout")),
    ("error", "connectivity", "10.0.0.13:2380 (peers): refused", knock("peer", "refused")),
    ("warning", "connectivity", "10.0.0.13:2379 (clients): no route", knock("client", "no-route")),
    ("warning", "connectivity", "port for peers is unknown", knock("peer", "unknown")),
    ("warning", "connectivity", "takes 180 ms; etcd.heartbeat_ms is 100", lambda s: timings(s, 180)),
]


@pytest.mark.parametrize(("level", "check", "text", "change"), BAD)
def test_one_fault_gives_one_finding(
    level: FindingLevel, check: str, text: str, change: Callable[[PreflightScenario], None]
) -> None:
    scene = PreflightScenario(plain())
    assert scene.told() == [], "the scene is good to begin with"
    change(scene)
    (finding,) = scene.told()
    assert (finding.level, finding.check) == (level, check)
    assert text in finding.text
    assert finding.host in ("etcd-02", None)
    assert check in WAIVABLE_CHECKS
    assert finding.remedy or level == "warning"


def test_a_file_where_a_directory_belongs_is_to_be_moved_away() -> None:
    scene = PreflightScenario(plain())
    paths(scene, "/opt/bin", near="/opt", directory=False)
    (finding,) = scene.told()
    assert finding.remedy.startswith("move it away")


NAMED: list[tuple[FindingLevel, str, Callable[[PreflightScenario], None]]] = [
    ("error", "etcd-01.example (etcd-01) does not resolve: unknown", lambda s: lookup(s, (), 2)),
    ("error", "did not respond in time", lambda s: lookup(s, (), 124)),
    ("error", "that is this host itself, not etcd-01", lambda s: lookup(s, ("127.0.1.1",))),
    ("warning", "not an address of etcd-01", lambda s: lookup(s, ("10.0.0.44",))),
]


@pytest.mark.parametrize(("level", "text", "change"), NAMED)
def test_names(level: FindingLevel, text: str, change: Callable[[PreflightScenario], None]) -> None:
    scene = PreflightScenario(named())
    assert scene.told() == []
    change(scene)
    (finding,) = scene.told()
    assert (finding.level, finding.check, finding.host) == (level, "names", "etcd-02")
    assert text in finding.text
    assert finding.remedy


def test_without_getent_names_are_unknown_not_ok() -> None:
    scene = PreflightScenario(named())
    unnamed(scene)
    assert {(f.level, f.check, f.host) for f in scene.told()} == {("warning", "names", "etcd-02")}
    assert not [f for f in scene.findings() if f.check == "names" and f.host == "etcd-02" and f.level == "ok"]


def test_a_host_that_knows_itself_as_loopback_is_warned() -> None:
    scene = PreflightScenario(named())
    scene.probed("etcd-01", names={**scene.probes["etcd-01"].names, "etcd-01.example": NameLookup(("127.0.1.1",), 0)})
    assert [(f.level, f.host) for f in scene.told()] == [("warning", "etcd-01")]


def test_a_lone_slow_write_is_no_error() -> None:
    scene = PreflightScenario(plain())
    scene.probed("etcd-02", fsync_ms=(1.0,) * 20 + (900.0,))
    assert [f.level for f in scene.told()] == ["warning"]


def test_timings_that_fit_are_proposed() -> None:
    scene = PreflightScenario(plain())
    timings(scene, 180)
    assert scene.told()[0].remedy == "set etcd.heartbeat_ms: 200, etcd.election_ms: 2000"
    again = PreflightScenario(etcd_specs.cluster(heartbeat_ms=200, election_ms=2000))
    timings(again, 180)
    assert again.told() == []


def test_a_running_member_holds_its_own_ports() -> None:
    scene = PreflightScenario(plain())
    scene.seen("etcd-02", service=RUNNING, data_dir=data("etcd"))
    scene.probed("etcd-02", sockets=(ListeningSocket("10.0.0.12", 2380, 77, "etcd", "etcd.service"),))
    assert {f.check for f in scene.told()} == {"disk-speed"}
    scene.probed("etcd-02", sockets=(ListeningSocket("10.0.0.12", 2380, 78, "etcd", "other.service"),))
    assert {f.check for f in scene.told() if f.level == "error"} == {"ports"}


def test_a_member_that_systemd_was_about_to_start_again_may_hold_its_ports_by_now() -> None:
    scene = PreflightScenario(plain())
    scene.seen("etcd-02", service=ServiceFact(True, "activating"), data_dir=data("etcd"))
    scene.probed("etcd-02", sockets=(ListeningSocket("10.0.0.12", 2380, 78, "etcd", "etcd.service"),))
    assert not [finding for finding in scene.told() if finding.level == "error"]
    scene.probed("etcd-02", sockets=(ListeningSocket("10.0.0.12", 2380, 78, "etcd", "other.service"),))
    assert {f.check for f in scene.told() if f.level == "error"} == {"ports"}


def test_a_worker_whose_clock_is_off_is_told_so_and_no_host_is_blamed() -> None:
    scene = PreflightScenario(plain())
    for name in scene.facts:
        scene.seen(name, clock_offset=-60.0)
    (finding,) = scene.told()
    assert (finding.check, finding.host) == ("clock", None)
    assert "the clock of this machine is 60.0 s ahead" in finding.text


def test_two_clocks_have_the_worker_as_judge() -> None:
    scene = PreflightScenario(etcd_specs.cluster(*plain().hosts[:2]))
    scene.seen("etcd-02", clock_offset=40.0)
    assert [(f.level, f.host) for f in scene.told()] == [("error", "etcd-02")]


def test_a_host_that_could_not_be_asked_hides_nobody_else() -> None:
    scene = PreflightScenario(plain())
    del scene.facts["etcd-01"], scene.probes["etcd-01"]
    scene.errors["etcd-01"] = HostUnreachable("no answer", host="etcd-01", remedy="wake it up")
    taken("10.0.0.12", 2380)(scene)
    errors = {(f.check, f.host) for f in scene.told() if f.level == "error"}
    assert errors == {("reachable", "etcd-01"), ("ports", "etcd-02")}
    reasons = preflight_errors(scene.findings())
    assert [reason.host for reason in reasons] == ["etcd-02"], "the other one is told by its own error"
    unseen = [f for f in scene.told() if f.check == "connectivity"]
    assert {(f.level, f.host) for f in unseen} == {("warning", "etcd-02"), ("warning", "etcd-03")}


def test_a_single_member_needs_to_reach_nobody() -> None:
    scene = PreflightScenario(etcd_specs.cluster(plain().hosts[0]))
    assert scene.told() == []
    assert not [finding for finding in scene.findings() if finding.check == "connectivity"]


def test_members_on_one_machine_have_no_way_between_them() -> None:
    scene = PreflightScenario(plain())
    scene.cluster = plain()
    for name in scene.probes:
        scene.probed(name, timesync=None)
    assert scene.told() == []


def test_an_architecture_that_is_not_released() -> None:
    scene = PreflightScenario(etcd_specs.cluster(plain().hosts[0]))
    scene.seen("etcd-01", arch="armv6l", machine="armv6l")
    (finding,) = scene.told()
    assert (finding.level, finding.check) == ("error", "architecture")
    assert "etcd is released only for amd64" in finding.text
    own = PreflightScenario(etcd_specs.cluster(plain().hosts[0], source="/srv/builds"))
    own.seen("etcd-01", arch="armv6l", machine="armv6l")
    assert own.told() == []


@given(st.sets(st.integers(0, len(BAD) - 1), max_size=6))
def test_faults_on_different_hosts_are_all_told(chosen: set[int]) -> None:
    """Each fault's finding is there whatever else is wrong on other hosts: nothing hides anything."""
    alone, together = PreflightScenario(plain()), PreflightScenario(plain())
    for number in chosen:
        BAD[number][3](alone)
    for number in chosen:
        BAD[number][3](together)
    together.errors["etcd-03"] = HostUnreachable("gone", host="etcd-03", remedy="look")
    del together.facts["etcd-03"], together.probes["etcd-03"]
    of_host = [{(f.level, f.check, f.text) for f in s.told() if f.host == "etcd-02"} for s in (alone, together)]
    separate = {f for f in of_host[0] if f[1] not in ("connectivity", "clock")}
    assert separate <= of_host[1]


LEVELS = st.sampled_from(["ok", "warning", "error"])
FINDINGS = st.lists(
    st.builds(
        Finding,
        LEVELS,
        st.sampled_from([*WAIVABLE_CHECKS, "reachable"]),
        st.text(max_size=5),
        st.sampled_from(["a", None]),
    ),
    max_size=12,
)


@given(FINDINGS, st.sets(st.sampled_from(WAIVABLE_CHECKS)))
def test_waivers_touch_errors_of_their_checks_and_nothing_else(findings: list[Finding], names: set[str]) -> None:
    result = apply_waivers(findings, names)
    assert len(result) == len(findings)
    for before, after in zip(findings, result, strict=True):
        if before.level == "error" and before.check in names:
            assert after == replace(before, level="waived")
        else:
            assert after == before
    left = [f for f in findings if f.level == "error" and f.check not in names and f.check != "reachable"]
    assert len(preflight_errors(result)) == len(left)
    assert len(waived_check_notes(result)) == sum(f.level == "waived" for f in result)
    assert (worst_finding_level(result) == "error") == any(f.level == "error" for f in result)


def test_unknown_waivers_are_refused() -> None:
    assert validate_waiver_names(["ports", "clock", "ports"]) == {"ports", "clock"}
    with pytest.raises(InputError) as told:
        validate_waiver_names(["disk-sped"])
    assert "did you mean disk-speed?" in str(told.value)
    with pytest.raises(InputError, match="can't be waived"):
        validate_waiver_names(["reachable"])


@pytest.mark.parametrize("outcome", ["timeout", "no-route", "refused"])
def test_members_that_a_firewall_separates(monkeypatch: pytest.MonkeyPatch, outcome: str) -> None:
    """A restore or a replacement would fail after it has stopped members. One that refuses all has only stopped."""
    scene = PreflightScenario(plain())
    for kind in ("peer", "client"):
        for host in ("etcd-02", "etcd-01"):
            scene.outcomes[host, "etcd-03", kind] = {"outcome": "refused", "ms": None}
    monkeypatch.setattr(run, "_knock", lambda *_: scene.knocks())
    assert run.blocked_peer_errors(scene.cluster, scene.facts) == []
    scene = PreflightScenario(plain())
    knock("peer", outcome)(scene)
    monkeypatch.setattr(run, "_knock", lambda *_: scene.knocks())
    for member in ("", "etcd-02", "etcd-03"):
        found = [error.message for error in run.blocked_peer_errors(scene.cluster, scene.facts, member)]
        assert [text.partition(" at ")[0] for text in found] == ["does not reach etcd-03"]
    assert run.blocked_peer_errors(scene.cluster, scene.facts, "etcd-01") == []


def test_a_full_disk_does_not_keep_a_member_from_the_change_that_frees_it() -> None:
    scene = PreflightScenario(plain())
    scene.seen("etcd-02", data_dir=data("etcd", free=100 << 20))
    assert [finding.level for finding in scene.told() if finding.check == "disk-space"] == ["warning"]
