"""A repeated request succeeds only while the cluster is as that request would leave it."""

import json
import shlex
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from deployments.cli.commands import demo
from tests.support.etcd.loopback import NAMES, LoopbackCluster
from tests.support.prefect.restore_deployment import kept_values

pytestmark = [pytest.mark.component, pytest.mark.timeout(600)]


def read_refusal(members: LoopbackCluster, *words: str) -> tuple[str, str]:
    """Run a command that has to be refused, and return its message and remedy."""
    (error,) = members.run(*words, code=3)["errors"]
    return error["message"], error["remedy"]


@pytest.mark.extended  # tests/unit/restore/test_checks.py has each rule; test_point_in_time.py has the writes
def test_a_repeated_request_is_refused_unless_the_cluster_is_as_requested(
    members: LoopbackCluster, tmp_path: Path
) -> None:
    lease = json.loads(members.etcdctl(NAMES[0], "lease grant 90000 -w json"))["ID"]
    members.etcdctl(NAMES[0], f"put token x --lease={lease:x}")
    members.etcdctl(NAMES[0], "put kept good")
    snapshot = members.run("snapshot-backup")["snapshot"]
    after_snapshot = datetime.now(UTC) + timedelta(seconds=1)  # times are given in whole seconds
    may_start = tmp_path / "may-start"
    hooks = f'restore:\n  after_verification: [{{name: start-clients, command: "test -e {may_start}"}}]\n'
    members.file.write_text(members.file.read_text() + hooks)
    restore = ("disaster-restore", "--snapshot", snapshot, "--leases", "drop", "--confirm", "demo")

    assert list(members.run(*restore, code=1)["hooks_failed"]) == ["start-clients"]
    message, remedy = read_refusal(members, *restore)
    assert "clients may still be stopped" in message
    assert "`etcd-flows bootstrap-cluster" in remedy.partition("Or: ")[0]
    may_start.touch()
    members.run("bootstrap-cluster")
    assert members.run(*restore)["applied"] is False

    message, _ = read_refusal(members, "disaster-restore", "--snapshot", snapshot, "--confirm", "demo")
    assert "has kept other leases" in message
    members.etcdctl(NAMES[0], "user add intruder --no-password")
    message, _ = read_refusal(members, *restore)
    assert message.endswith("but its users or roles are not those of that data")

    members.etcdctl(NAMES[0], "put kept bad")
    assert_bootstrap_accepts_only(members, (snapshot, f"before {after_snapshot:%Y-%m-%dT%H:%M:%S}"), tmp_path)

    demo.kill_processes_under(members.root / NAMES[2])
    message, remedy = read_refusal(members, *restore)
    assert f"was last restored from {snapshot}" in message
    assert "interrupted" not in message
    assert members.run("disaster-restore", "--snapshot", snapshot, "--plan")["plan"]["phases"]
    _, verb, _, *words = shlex.split(remedy.partition("restore again, run: ")[2])
    members.run(verb, *words)
    assert kept_values(members) == {"good"}


def assert_bootstrap_accepts_only(members: LoopbackCluster, same_sources: tuple[str, ...], directory: Path) -> None:
    for source in (*same_sources, "latest"):
        assert members.run("bootstrap-cluster", "--from-snapshot", source)["applied"] is False
    file = directory / "other.db"
    members.etcdctl(NAMES[0], f"snapshot save {file}")
    for source in ("20200101T000000Z-00000000", str(file), f"before {datetime.now(UTC):%Y-%m-%dT%H:%M:%S}"):
        _, remedy = read_refusal(members, "bootstrap-cluster", "--from-snapshot", source)
        assert "disaster-restore" in remedy
