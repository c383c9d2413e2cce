"""Parsing the output of the preflight's scripts."""

import base64
import socket
import subprocess
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tasks.errors import CommandFailed, HostError
from tasks.machines.preflight.connectivity import (
    ConnectionOutcome,
    ConnectionResult,
    MemberPort,
    classify_connection_attempt,
    connectivity_script,
)
from tasks.machines.preflight.connectivity import parse_connection_results as parse_knocks
from tasks.machines.preflight.probe import (
    HostProbe,
    ListeningSocket,
    ProbeQuery,
    dirs_to_be_written,
    parse_host_probe,
    parse_proc_net_address,
)
from tasks.machines.preflight.probe import host_probe_script as probe_script
from tests.support.config import etcd_specs

HOST = etcd_specs.make_host()
QUERY = ProbeQuery(HOST, dirs_to_be_written(HOST), (), measure_fsync=True, big_endian=False)
TARGET = MemberPort("etcd-02", "peer", "10.0.0.12", 2380, is_listening=False)


def b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def script_output(*extra_lines: str) -> bytes:
    count = len(QUERY.paths)
    rows = [f"path\t{number}\tdir\tyes" for number in range(count)]
    rows += [f"near\t{b64(chr(10).join(['/'] * count))}", "mount\t/\trw,relatime", "uid\t0", "end\tyes"]
    rows.append(f"disks\t{b64('Avail Mounted on' + chr(10) + chr(10).join(['1000 /'] * count))}")
    return "\n".join([*rows, *extra_lines, ""]).encode()


def test_minimal_probe_output_leaves_other_facts_unknown() -> None:
    probe = parse_host_probe(QUERY, script_output())
    assert [probe.sockets, probe.addresses, probe.fsync_ms, probe.timesync] == [None] * 4
    assert probe.paths["/opt/bin"].options == {"rw", "relatime"}
    assert probe.paths["/opt/bin"].free_bytes == 1000
    assert probe.root


def test_complete_output_is_parsed() -> None:
    holder = f"holder\t4711\t12\t{b64('nginx')}\t{b64('nginx.service')}"
    probe = parse_host_probe(
        QUERY,
        script_output(
            *(
                "sockets\tknown",
                "socket\t0B0012C6\t094C\t4711",
                "socket\t0000000000000000FFFF00000100007F\t094B\t9",
                holder,
            ),
            *("addresses\tknown", "address\t10.0.0.11", f"address6\tfd{'0' * 29}1"),
            *("fsync\t 0.0145442  0.001", "timesync\tactive", "container\tyes", "selinux\t1"),
        ),
    )
    assert probe.sockets == (
        ListeningSocket("198.18.0.11", 2380, 12, "nginx", "nginx.service"),
        ListeningSocket("127.0.0.1", 2379),
    )
    assert probe.addresses == frozenset({"10.0.0.11", "fd00::1"})
    assert probe.fsync_ms == pytest.approx((14.5442, 1.0))
    assert (probe.timesync, probe.container, probe.selinux) == (True, True, "enforcing")


def test_addresses_are_parsed_in_both_byte_orders() -> None:
    assert parse_proc_net_address("0100007F", big_endian=False) == "127.0.0.1"
    assert parse_proc_net_address("7F000001", big_endian=True) == "127.0.0.1"
    assert parse_proc_net_address("980100FD000018000000000011000000", big_endian=False) == "fd00:198:18::11"


@given(st.integers(0, 5000))
def test_truncated_output_is_never_taken_for_a_partial_result(cut: int) -> None:
    complete_output = script_output("fsync\t 0.001")
    try:
        probe = parse_host_probe(QUERY, complete_output[:cut])
    except HostError:
        return
    assert isinstance(probe, HostProbe)
    assert len(probe.paths) == len(QUERY.paths)


def test_damaged_output_is_an_error() -> None:
    with pytest.raises(CommandFailed):
        parse_host_probe(QUERY, script_output("sockets\tknown", "socket\tnonsense"))
    with pytest.raises(CommandFailed):
        parse_host_probe(QUERY, script_output("fsync\tx"))


BASH: list[tuple[int, str, ConnectionOutcome]] = [
    (0, "microseconds 412", "connected"),
    (1, "bash: connect: Connection refused\nbash: /dev/tcp/10.0.0.12/2380: Connection refused", "refused"),
    (1, "bash: connect: No route to host", "no-route"),
    (1, "bash: connect: Network is unreachable", "no-route"),
    (1, "bash: two.example: Name or service not known\nbash: /dev/tcp: Invalid argument", "unresolved"),
    (1, "bash: two.example: Temporary failure in name resolution", "unresolved"),
    (124, "", "timeout"),
    (1, "bash: connect: Connection timed out", "timeout"),
    (1, "something else", "failed"),
]


@pytest.mark.parametrize(("code", "message", "outcome"), BASH)
def test_messages_of_bash_are_classified(code: int, message: str, outcome: ConnectionOutcome) -> None:
    result = classify_connection_attempt("etcd-01", replace(TARGET, is_listening=True), code, message)
    assert result.outcome == outcome
    assert result.ms == (0.412 if outcome == "connected" else None)
    if outcome != "refused":
        assert classify_connection_attempt("etcd-01", TARGET, code, message) == replace(result, target=TARGET)


def test_where_no_member_runs_a_refusal_shows_that_the_host_is_reached() -> None:
    listener = socket.create_server(("127.0.0.1", 0))
    port = listener.getsockname()[1]
    local_target = replace(TARGET, address="127.0.0.1", port=port)

    def connection_result(target: MemberPort) -> ConnectionResult:
        process = subprocess.run(
            ["sh", "-c", connectivity_script((target,))], capture_output=True, timeout=30, check=True
        )
        return parse_knocks(HOST, (target,), process.stdout)[0]

    assert connection_result(replace(local_target, is_listening=True)).outcome == "connected"
    listener.close()
    assert connection_result(replace(local_target, is_listening=True)).outcome == "refused"
    refused_result = connection_result(local_target)
    assert refused_result.outcome == "connected"
    assert refused_result.ms


def test_without_bash_nothing_is_known() -> None:
    assert [result.outcome for result in parse_knocks(HOST, (TARGET,), b"")] == ["unknown"]


def test_scripts_quote_what_they_are_given() -> None:
    odd_host = replace(HOST, paths=replace(HOST.paths, data_dir="/srv/it's here; rm -rf $HOME"))
    script = probe_script(replace(QUERY, host=odd_host, paths=dirs_to_be_written(odd_host), names=("a'b",)))
    assert "'/srv/it'\"'\"'s here; rm -rf $HOME'" in script
    assert "look_name 0 'a'\"'\"'b' &" in script
    six = connectivity_script((replace(TARGET, address="fd00::2"),))
    assert "knock 0 fd00::2 2380 3 3 &" in six


def test_the_disk_of_a_running_member_is_not_measured() -> None:
    script_without_fsync = probe_script(replace(QUERY, measure_fsync=False))
    calls = script_without_fsync.rpartition("\n}\n")[2]
    assert "look_rest" in calls
    assert "look_fsync" not in calls
