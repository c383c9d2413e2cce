"""``etcd-flows logs``: lines of a journal, and of a file."""

import pytest

from deployments.cli.commands.logs import parse_member_log

ETCD = '{"level":"warn","ts":"2026-11-24T16:30:01.5+0200","caller":"a.go:1","msg":"slow","took":"2 s","count":3}'


@pytest.mark.parametrize(
    ("text", "lines"),
    [
        (ETCD, [("2026-11-24T14:30:01.500000+00:00", "warn", "slow took='2 s' count=3")]),
        (
            f"1795530601.250000 node-1 etcd[412]: {ETCD}\n1795530602.000000 node-1 systemd[1]: Stopping etcd...",
            [
                ("2026-11-24T14:30:01.250000+00:00", "warn", "slow took='2 s' count=3"),
                ("2026-11-24T14:30:02.000000+00:00", "", "Stopping etcd..."),
            ],
        ),
        (
            f"{ETCD}\npanic: runtime error",
            [
                ("2026-11-24T14:30:01.500000+00:00", "warn", "slow took='2 s' count=3"),
                ("2026-11-24T14:30:01.500000+00:00", "", "panic: runtime error"),
            ],
        ),
        ('{"msg": "no time"}', [("", "", '{"msg": "no time"}')]),
    ],
    ids=["file", "journal", "panic", "other JSON"],
)
def test_each_line_has_a_time_a_level_and_a_text(text: str, lines: list[tuple[str, str, str]]) -> None:
    assert [(line.time, line.level, line.text) for line in parse_member_log("etcd-01", text)] == lines
