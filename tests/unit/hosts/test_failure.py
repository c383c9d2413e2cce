"""Finding the log line that explains why a service does not run."""

import json

import pytest

from tasks.machines.hosts.service_logs import explain_service_failure, find_needed_version, has_rejected_data

LOADED = "LoadState=loaded\nActiveState=activating\nResult=exit-code\nExecMainStatus=203\nDropInPaths="
NOISE = """Starting etcd.service - etcd member etcd-01 of cluster prod-a...
etcd.service: Main process exited, code=exited, status=1/FAILURE
etcd.service: Failed with result 'exit-code'.
Failed to start etcd.service - etcd member etcd-01 of cluster prod-a.
etcd.service: Scheduled restart job, restart counter is at 3."""


def etcd_log_line(level: str, msg: str, **extra: str) -> str:
    return json.dumps({"level": level, "msg": msg, **extra})


@pytest.mark.parametrize(
    ("lines", "reason"),
    [
        (["etcd.service: Failed to execute /opt/bin/etcd: Permission denied"], "Failed to execute /opt/bin/etcd: Perm"),
        (
            [etcd_log_line("warn", "slow"), etcd_log_line("fatal", "discovery failed", error="address in use")],
            "discovery failed: address",
        ),
        ([etcd_log_line("fatal", "no space left"), etcd_log_line("error", "and then")], "no space left"),
        (["panic: freepages: failed to get all reachable pages", "goroutine 1 [running]:"], "panic: freepages"),
        (
            ["etcd.service: A process of this unit has been killed by the OOM killer."],
            "A process of this unit has been",
        ),
        (["sh: 1: exec: /srv/opt/bin/etcd: not found"], "sh: 1: exec: /srv/opt/bin/etcd: not found"),
        (
            ["etcd was skipped because of an unmet condition check (ConditionPathExists=/x)."],
            "etcd was skipped because",
        ),
        (
            [etcd_log_line("fatal", "open peer.key: permission denied"), 'avc:  denied  { read } for comm="etcd"'],
            'open peer.key: permission denied: avc:  denied  { read } for comm="etcd"',
        ),
        (
            ["etcd.service: Main process exited, code=exited, status=217/USER"],
            "Main process exited, code=exited, status=217",
        ),
        (
            [
                f"etcd.service: Failed to {operation}: No such file"
                for operation in ("load environment files", "run 'start' task")
            ],
            "Failed to load environment files: No such file",
        ),
        ([etcd_log_line("warn", "simple token is not cryptographically signed")], "it logged nothing"),
        ([], "it logged nothing; systemd's result is exit-code, exit status 203"),
    ],
)
def test_the_most_severe_log_line_is_the_reason(lines: list[str], reason: str) -> None:
    report = "\n".join([LOADED, "", *lines, NOISE])
    assert explain_service_failure(report).startswith(reason)


def test_errors_before_a_clean_stop_are_ignored() -> None:
    old = etcd_log_line("fatal", "an old story")
    log = (
        f"{old}\netcd.service: Deactivated successfully.\nStarting "
        f"etcd.service...\n{etcd_log_line('warn', 'no leader')}"
    )
    assert explain_service_failure(f"{LOADED}\n\n{log}") == "no leader"


def test_masked_invalid_and_overridden_units_are_explained() -> None:
    assert "masked" in explain_service_failure("LoadState=masked\nActiveState=inactive\n\nan old line: not found")
    invalid_unit = (
        'LoadState=bad-setting\nLoadError=org.freedesktop.systemd1.BadUnitSetting "Unit has a bad setting."\n\n'
    )
    assert "Unit has a bad setting" in explain_service_failure(invalid_unit)
    overridden_unit = (
        LOADED + "/etc/systemd/system/etcd.service.d/x.conf /etc/systemd/system/etcd.service.d/50-etcd-flows-hold.conf"
    )
    assert explain_service_failure(f"{overridden_unit}\n\n").endswith(
        "(the unit is changed by /etc/systemd/system/etcd.service.d/x.conf)"
    )


def test_the_client_error_is_used_if_the_service_logged_nothing() -> None:
    assert explain_service_failure(f"\n\n{NOISE}", "context deadline exceeded") == "context deadline exceeded"


@pytest.mark.parametrize(
    ("message", "fields", "version"),
    [
        (
            "invalid downgrade; server version is lower than determined cluster version",
            {"current-server-version": "3.5.36", "determined-cluster-version": "3.6"},
            "3.6",
        ),
        ("discovery failed", {"error": 'cannot create migration plan: version "3.7.0" is not supported'}, "3.7"),
        ("discovery failed", {"error": "address in use"}, ""),
    ],
)
@pytest.mark.parametrize("is_repeated", [False, True])
def test_the_error_of_programs_that_are_too_old_names_the_needed_version(
    message: str, fields: dict[str, str], version: str, *, is_repeated: bool
) -> None:
    lines = [etcd_log_line("panic", message, **fields)]
    if is_repeated:
        lines.append(etcd_log_line("panic", "execute job failed", panic=message))
    assert find_needed_version(explain_service_failure("\n".join([LOADED, "", *lines]))) == version


CRC_MISMATCH = etcd_log_line("fatal", "discovery failed", error="walpb: crc mismatch")


@pytest.mark.parametrize(
    ("lines", "is_rejected"),
    [
        ([CRC_MISMATCH], True),
        ([etcd_log_line("fatal", "discovery failed", error="proto:\xa0cannot parse invalid wire-format data")], True),
        ([etcd_log_line("fatal", "discovery failed", error="proto: Record: illegal tag 0 (wire type 0)")], True),
        (["panic: freepages: failed to get all reachable pages"], True),
        ([etcd_log_line("panic", "tocommit(40) is out of range [lastIndex(9)]")], True),
        ([CRC_MISMATCH, "Starting etcd"], True),
        ([CRC_MISMATCH, "Starting etcd", "etcd.service: Main process exited, code=killed, status=9/KILL"], False),
        ([etcd_log_line("fatal", "failed to read WAL", error="open 0.wal: permission denied")], False),
        ([etcd_log_line("warn", "failed to unmarshal a message")], False),
        ([etcd_log_line("fatal", "a message that nobody has seen before")], False),
    ],
)
def test_data_is_rejected_only_if_the_last_start_has_ended_because_of_its_content(
    lines: list[str], is_rejected: bool
) -> None:
    assert has_rejected_data("\n".join([LOADED, "", "Starting etcd", *lines])) is is_rejected
