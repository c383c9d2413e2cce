"""Reading what the fact script prints, without a host."""

import base64
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tasks.base.config.cluster import Host
from tasks.errors import AccessDenied, CommandFailed, EtcdFlowsError
from tasks.machines.hosts.facts import EtcdIds
from tasks.machines.hosts.gather import FactQuery, build_facts_script, parse_host_facts
from tasks.machines.hosts.kinds.base import HostKind
from tasks.machines.hosts.kinds.own_unit import OwnUnitHost
from tasks.machines.hosts.kinds.static_pod import StaticPodHost
from tasks.machines.hosts.kinds.supervisor import SupervisorHost
from tests.support.config.etcd_specs import make_host
from tests.support.hosts.setting_sources import format_process_sources

OWN_UNIT = OwnUnitHost(make_host())
QUERY = FactQuery("h", frozenset({"/b"}), frozenset({"/a"}), "/var/lib/etcd", "/opt/bin/etcd", "etcd", OWN_UNIT)


def encode_base64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


BASE = [
    "begin\t1000.5",
    f"machine\t{encode_base64('aarch64')}",
    f"os\t{encode_base64('ubuntu' + chr(10) + '24.04')}",
    f"systemd\t{encode_base64('systemd 255 (255.4-1ubuntu8)')}",
    "memory_kib\t2048",
    f"etcd\t{encode_base64('etcd Version: 3.6.16')}",
    "user\tyes",
    "missing\ttar",
    "file\t0\tfile\t640 root etcd 3",
    f"content\t0\t{encode_base64('abc')}",
    "sha256\t0\tff",
    "file\t1\tabsent",
    "data_free\t 12345",
    "data_attributes\t700 etcd",
    "data_dir\tetcd",
    f"data_entry\t{encode_base64('member')}",
    "end\t1000.7",
]
UNIT = "LoadState=loaded\nActiveState=activating\nUnitFileState=enabled\nMainPID=77\nNeedDaemonReload=yes\n"
UNIT += 'Environment=ETCD_MAX_TXN_OPS=9 "ETCD_CORS=a b" HOME=/root\n'


def script_output(*extra: str, without: str = "\0") -> bytes:
    return "\n".join([*(line for line in BASE if not line.startswith(without)), *extra]).encode()


@pytest.mark.parametrize(
    ("active", "code", "status", "restarts", "exits"),
    [
        ("activating", 1, 2, 1, True),
        ("activating", 1, 2, 0, False),  # it has crashed once, perhaps after months
        ("activating", 2, 9, 5, False),  # killed
        ("activating", 0, 0, 2, True),  # it is not even executed
        ("inactive", 1, 0, 0, True),  # the others have removed it
        ("inactive", 2, 15, 0, False),  # stopped
        ("inactive", 1, 2, 3, False),  # stopped in a crash loop, perhaps to repair it
    ],
)
def test_only_an_etcd_that_ends_by_itself_counts_as_exiting(
    active: str, code: int, status: int, restarts: int, exits: bool
) -> None:
    unit = f"LoadState=loaded\nActiveState={active}\nExecMainCode={code}\nExecMainStatus={status}\nNRestarts={restarts}"
    assert parse_host_facts(QUERY, script_output(f"service_systemd\t{encode_base64(unit)}")).service.exits == exits


@pytest.mark.parametrize("kind", [OwnUnitHost, StaticPodHost, SupervisorHost])
def test_the_data_is_parsed_without_facts_about_the_service(kind: Callable[[Host], HostKind]) -> None:
    """A backup observes only the data, to name its timeline."""
    facts = parse_host_facts(replace(QUERY, kind=kind(make_host())), script_output())
    assert (facts.data_dir.kind, facts.service.known) == ("etcd", False)


def test_all_facts_are_parsed_from_complete_output() -> None:
    extra = (
        f"service_systemd\t{encode_base64(UNIT)}",
        "service_readable\tyes",
        *format_process_sources(["ETCD_NAME=a=b", "GOMAXPROCS=2"]),
    )
    program = f"service_program\t{encode_base64('/opt/bin/etcd (deleted)')}"
    facts = parse_host_facts(QUERY, script_output(*extra, program), began=1000.0, ended=1000.4)
    assert (facts.arch, facts.machine, facts.os_id, facts.os_version) == ("arm64", "aarch64", "ubuntu", "24.04")
    assert (facts.systemd, facts.etcd_version, facts.etcd_user) == (255, "3.6.16", True)
    assert (facts.memory_bytes, facts.missing_tools) == (2048 * 1024, ("tar",))
    assert facts.clock_offset == pytest.approx(0.4)
    assert facts.clock_error == pytest.approx(0.1)
    file_a, file_b = facts.file("/a"), facts.file("/b")
    assert (file_a.kind, file_a.mode, file_a.owner, file_a.group, file_a.size, file_a.sha256, file_a.content) == (
        "file",
        0o640,
        "root",
        "etcd",
        3,
        "ff",
        b"abc",
    )
    assert not file_b.present
    data = facts.data_dir
    assert (data.kind, data.owner, data.mode, data.free_bytes, data.entries) == (
        "etcd",
        "etcd",
        0o700,
        12345,
        ("member",),
    )
    service = facts.service
    assert (service.known, service.active, service.enabled, service.main_pid) == (True, "activating", True, 77)
    assert (service.stale, service.program, service.exe_replaced) == (True, "/opt/bin/etcd", True)
    assert service.environ == {"ETCD_NAME": "a=b", "GOMAXPROCS": "2"}
    assert service.unit_settings == ("ETCD_MAX_TXN_OPS", "ETCD_CORS")


@pytest.mark.parametrize(
    ("setting", "valid"),
    [
        ("ETCD_LISTEN_CLIENT_URLS=https://10.0.0.1:2379, http://[::1]:2379", True),
        ("ETCD_LISTEN_METRICS_URLS=", True),
        ("ETCD_LISTEN_CLIENT_URLS=https://[::1", False),
        ("ETCD_LISTEN_CLIENT_URLS=https://a:99999", False),
        ("ETCD_LISTEN_CLIENT_URLS=https://$(reboot):2379", False),
        ("ETCD_QUOTA_BACKEND_BYTES=8GB", False),
        ("x y=1", False),
    ],
)
def test_settings_with_which_no_etcd_runs_are_refused(setting: str, valid: bool) -> None:
    unit = f"service_systemd\t{encode_base64('LoadState=loaded')}"
    with nullcontext() if valid else pytest.raises(CommandFailed, match="damaged"):
        parse_host_facts(QUERY, script_output(unit, "service_readable\tyes", *format_process_sources([setting])))


def test_a_missing_unit_and_an_unmeasured_clock_are_unknown() -> None:
    assert not parse_host_facts(QUERY, script_output()).service.known
    assert not parse_host_facts(
        QUERY, script_output(f"service_systemd\t{encode_base64('LoadState=not-found')}")
    ).service.known
    assert parse_host_facts(QUERY, script_output(), began=5, ended=5).clock_offset is None


@pytest.mark.parametrize("state", ["disabled", "static", "masked", ""])
def test_only_enabled_unit_states_count_as_enabled(state: str) -> None:
    unit = encode_base64(f"LoadState=loaded\nUnitFileState={state}\n")
    assert not parse_host_facts(QUERY, script_output(f"service_systemd\t{unit}")).service.enabled


@pytest.mark.parametrize("missing", ["begin", "end", "data_dir", "file\t0", "file\t1"])
def test_output_with_missing_lines_is_reported_as_damaged(missing: str) -> None:
    with pytest.raises(CommandFailed, match="damaged"):
        parse_host_facts(QUERY, script_output(without=missing))


def test_an_unreadable_path_raises_access_denied() -> None:
    with pytest.raises(AccessDenied, match="/b can't be read"):
        parse_host_facts(QUERY, script_output("denied\t1", without="file\t1"))
    with pytest.raises(AccessDenied, match="/var/lib/etcd"):
        parse_host_facts(QUERY, script_output("data_dir\tdenied", without="data_dir"))


@pytest.mark.parametrize(
    ("status_line", "active", "pid"),
    [
        ("etcd                             RUNNING   pid 4242, uptime 0:00:05", "active", 4242),
        ("etcd                             STARTING  ", "activating", 0),
        ("etcd                             BACKOFF   Exited too quickly", "activating", 0),
        ("etcd                             FATAL     Exited too quickly", "failed", 0),
        ("etcd                             STOPPED   Nov 24 12:00 AM", "inactive", 0),
        ("unix:///x/s.sock no such file", "inactive", 0),
    ],
)
def test_supervisor_states_are_translated_to_those_of_systemd(status_line: str, active: str, pid: int) -> None:
    query = FactQuery("h", QUERY.stat, QUERY.contents, "/d", "/e", "u", SupervisorHost(make_host()))
    service = parse_host_facts(query, script_output(f"service_supervisor\t{encode_base64(status_line)}")).service
    assert (service.known, service.active, service.main_pid) == (True, active, pid)


@given(st.lists(st.sampled_from(BASE) | st.text(max_size=30), max_size=30))
def test_damaged_output_is_one_clear_error(lines: list[str]) -> None:
    try:
        parse_host_facts(QUERY, "\n".join(lines).encode(errors="replace"))
    except EtcdFlowsError as error:
        assert error.host == "h"  # noqa: PT017 - it may also be read without an error


def test_private_keys_are_never_fetched() -> None:
    with pytest.raises(ValueError, match="private key"):
        FactQuery("h", frozenset(), frozenset({"/etc/etcd/pki/ca.key"}), "/d", "/e", "u", OWN_UNIT)
    with pytest.raises(ValueError, match="absolute"):
        FactQuery("h", frozenset({"x"}), frozenset(), "/d", "/e", "u", OWN_UNIT)


def test_paths_are_quoted() -> None:
    query = FactQuery("h", frozenset({"/a'; rm -rf /; '"}), frozenset(), "/d d", "/e", "u", OWN_UNIT)
    script = build_facts_script(query)
    assert "report_file 0 stat '/a'\"'\"'; rm -rf /; '\"'\"''\n" in script
    assert "report_data_dir '/d d' ''\n" in script


#: The first bytes of a log of etcd 3.6.17; 3.5.36 writes the same.
LOG_HEADER = bytes.fromhex(
    "040000000000008408041000000000001e00000000000082080110c1af95b3051a1408bafe93b5c2b39c8f4e10f1ccafc4fbe7cf9d350000"
)


@pytest.mark.parametrize(
    ("header", "ids"),
    [(LOG_HEADER, EtcdIds("4e1e719c26a4ff3a", "353b3f3fb88be671")), (LOG_HEADER[:50], None), (b"y\n" * 48, None)],
    ids=["complete", "truncated", "overwritten"],
)
def test_the_ids_of_a_member_are_read_from_its_log(header: bytes, ids: EtcdIds | None) -> None:
    line = f"data_log_header\t{base64.b64encode(header).decode()}"
    assert parse_host_facts(QUERY, script_output(line)).data_dir.ids == ids
