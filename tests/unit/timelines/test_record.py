"""What a host knows about its data: written and read, by Python and by sh; and damaged or hostile."""

import json
import os
import shlex
import subprocess
from dataclasses import fields, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from tasks.machines.hosts.data_dir_files import PREPARED_RECORD_FILE, START_EMPTY_MARKER, TIMELINE_RECORD_FILE
from tasks.machines.hosts.env_file import parse_env_file
from tasks.machines.hosts.kinds.own_setup import start_guard_script
from tasks.machines.timelines.record import (
    StateFile,
    Timeline,
    TimelineSource,
    new_timeline,
    new_timeline_number,
    parse_state_file,
    parse_timeline,
    timeline_data_dir,
    timeline_start_time,
)
from tests.support.config import etcd_specs as specs

NUMBER = 20261222001830
SOURCE = TimelineSource("snapshot", "20261221T000000Z-6f3a9c1e", 20261201000000, 4711)
TIMELINE = new_timeline(specs.make_cluster(), NUMBER, "uuid-1", "token", SOURCE, reason="a 'bad' write: $(x)")
STATE = StateFile(NUMBER, '/srv/my "disk"/$(x)/`y`', TIMELINE.initial_cluster, "token", True, "/srv/my 'disk'", True)


def test_records_and_state_files_are_parsed_as_written() -> None:
    assert parse_timeline(TIMELINE.to_bytes().decode()) == TIMELINE
    assert parse_state_file(STATE.to_bytes().decode()) == STATE
    assert parse_state_file(replace(STATE, held=False, joins=False, data_mount="").to_bytes().decode()) != STATE


@pytest.mark.parametrize(("version", "expected"), [(1, TIMELINE), (2, None)])
def test_a_record_of_a_newer_format_is_not_interpreted(version: int, expected: Timeline | None) -> None:
    record = json.loads(TIMELINE.to_bytes()) | {"format": f"etcd-flows-timeline/{version}"}
    assert parse_timeline(json.dumps(record)) == expected


def test_a_shell_reads_the_state_file_as_systemd_does(tmp_path: Path) -> None:
    file = tmp_path / "timeline.env"
    file.write_bytes(STATE.to_bytes())
    script = f"set -eua; . {shlex.quote(str(file))}; exec env -0"
    process = subprocess.run(["env", "-i", "/bin/sh", "-c", script], capture_output=True, text=True, check=True)
    variables = dict(line.split("=", 1) for line in process.stdout.split("\0") if line)
    expected = parse_env_file(STATE.to_bytes().decode())
    assert {name: variables[name] for name in expected} == expected


#: Values that root of a member could write: for a shell, for a terminal, to fill the memory, and of other types.
HOSTILE = ["$(reboot)", "a\x1b[2Jb", "a\nb", "x" * 5000, -1, 1 << 70, 1.5, "1", None, [], {}, ["a"], [["a", "$(x)"]]]
#: Text that is only shown, and plain words.
TEXT, WORDS = {"requested_by", "reason", "name"}, {"cluster", "uuid", "token", "etcd_id", "member", "version"}


@pytest.mark.parametrize("record_type", [Timeline, TimelineSource])
def test_a_hostile_record_is_unknown(record_type: type[Any]) -> None:
    for name in (field.name for field in fields(record_type)):
        for value in HOSTILE:
            record = json.loads(TIMELINE.to_bytes())
            (record if record_type is Timeline else record["source"])[name] = value
            is_allowed = (name in TEXT and value in ("$(reboot)", "1")) or (name in WORDS and value == "1")
            assert (parse_timeline(json.dumps(record)) is not None) == is_allowed, (name, value)
    for text in ("", "{", "[]", json.dumps({"number": NUMBER}), TIMELINE.to_bytes().decode()[:-9]):
        assert parse_timeline(text) is None


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *(("TIMELINE", value) for value in ("", "$(reboot)", "-1", "0x10", "1.5", "9" * 30)),
        *(("ETCD_DATA_DIR", value) for value in ("", "var/lib/etcd", "$(reboot)", "/a\nb", "/a\x1b[2J")),
        *(("ETCD_INITIAL_CLUSTER", value) for value in ("a=$(reboot)", "a b", "a\nb")),
        *(("ETCD_INITIAL_CLUSTER_TOKEN", value) for value in ("$(reboot)", "a b", "a\n", "x" * 101)),
        *(("DATA_MOUNT", value) for value in ("srv", "/a\nb")),
    ],
)
def test_a_hostile_state_file_is_unknown(name: str, value: str) -> None:
    lines = [line for line in STATE.to_bytes().decode().splitlines() if not line.startswith(f"{name}=")]
    assert parse_state_file("\n".join([*lines, f"{name}={shlex.quote(value)}", ""])) is None


def test_a_rebuilt_member_gets_another_directory_than_its_previous_data() -> None:
    host = specs.make_host()
    assert timeline_data_dir(host, NUMBER) == f"/var/lib/etcd/{NUMBER}"
    assert timeline_data_dir(host, NUMBER, joined=20261223000000) == f"/var/lib/etcd/{NUMBER}-20261223000000"


def test_a_new_number_is_higher_than_all_others_unless_a_clock_was_wrong() -> None:
    now = datetime(2026, 12, 22, 0, 18, 30, tzinfo=UTC)
    assert new_timeline_number(now, ()) == new_timeline_number(now, [20261201000000]) == NUMBER
    assert new_timeline_number(now, [20261222235959]) == 20261223000000
    assert new_timeline_number(now, [20991231235959, 99999999999999]) == NUMBER
    assert new_timeline_number(now, [20261223120000]) == NUMBER
    assert timeline_start_time(NUMBER) == now


@pytest.mark.parametrize(
    ("held", "files_before", "message", "files_after"),
    [
        ("yes", ["member/wal/0.wal"], "held for a restore", None),
        ("", ["member/snap/db"], f"the data of timeline {NUMBER} is missing", None),
        ("", None, f"the data of timeline {NUMBER} is missing", None),
        ("", ["member/wal/0.wal", PREPARED_RECORD_FILE], "", [TIMELINE_RECORD_FILE, "member"]),
        ("", ["member/wal/0.wal", TIMELINE_RECORD_FILE], "", [TIMELINE_RECORD_FILE, "member"]),
        ("", [START_EMPTY_MARKER, PREPARED_RECORD_FILE], "", [START_EMPTY_MARKER, TIMELINE_RECORD_FILE]),
    ],
)
def test_a_member_starts_only_on_its_own_data(
    tmp_path: Path, held: str, files_before: list[str] | None, message: str, files_after: list[str] | None
) -> None:
    data = tmp_path / "my data"
    for name in files_before or ():
        (data / name).parent.mkdir(parents=True, exist_ok=True)
        (data / name).touch()
    state = {"TIMELINE": str(NUMBER), "HELD": held, "ETCD_DATA_DIR": str(data)}
    process = subprocess.run(
        ["sh", "-c", start_guard_script()],
        env=os.environ | state,
        capture_output=True,
        text=True,
        check=False,
    )
    assert (process.returncode != 0) == bool(message), process.stderr
    if message:
        assert message in json.loads(process.stderr)["msg"]
    else:
        assert sorted(path.name for path in data.iterdir()) == sorted(files_after or ())
