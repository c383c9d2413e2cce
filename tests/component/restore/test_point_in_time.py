"""Point-in-time recovery: changes are stored, a mistake is found, and the state before it is restored."""

import secrets
import shlex
import shutil
import sys
import time
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tasks.data.snapshots import open_repository
from tasks.machines.etcd.connect import connect_to_members
from tests.lab.system import wait_until
from tests.support.etcd.loopback import NAMES, LoopbackCluster
from tests.support.prefect.restore_deployment import kept_values
from tests.support.prefect.server import PrefectServer, query_api

pytestmark = [pytest.mark.component, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def continuously_backed_up(members: LoopbackCluster) -> LoopbackCluster:
    text = members.file.read_text()
    members.file.write_text(text.replace("snapshots:\n", "snapshots:\n  continuous: {interval: 1s}\n"))
    return members


def stored_revision(members: LoopbackCluster) -> int:
    """The newest revision that the store has."""
    with open_repository(members.cluster) as library:
        (catalog,) = library.catalogs
        return max((segment.until for segment in catalog.segments), default=0)


def newest_snapshot_revision(members: LoopbackCluster) -> int:
    """The revision of the newest snapshot in the store."""
    with open_repository(members.cluster) as library:
        (catalog,) = library.catalogs
        return max(entry.manifest.revision_min for entry in catalog.entries)


def put(members: LoopbackCluster, value: str, key: str = "kept") -> int:
    """Write the key; returns the revision."""
    members.etcdctl(NAMES[0], f"put {key} {value}")
    return int(members.etcdctl(NAMES[0], f"get {key} -w fields").split('"Revision" :')[1].split()[0])


def wait_until_changes_are_watched(members: LoopbackCluster) -> None:
    """Wait for the watch that starts after the first snapshot. A write just before it is stored without its time."""
    log = members.root / "follow.log"
    wait_until("the first snapshot is complete", lambda: "reading the changes after" in log.read_text(), 120)
    revision = put(members, "yes", key="watched")
    wait_until("a change is stored", lambda: stored_revision(members) >= revision, 60)


def find_known_state(members: LoopbackCluster, unknown_time: str) -> str:
    """Return the state that is offered instead of a time at which no changes were recorded."""
    (error,) = members.run("disaster-restore", "--snapshot", f"at {unknown_time}", "--plan", code=3)["errors"]
    assert "only known approximately" in error["message"]
    return str(error["remedy"].partition("--snapshot ")[2].partition(";")[0])


def read_snapshot_page(server: PrefectServer) -> str:
    """The page with the cluster's snapshots; empty if there is none yet."""
    pages = query_api(server, "/artifacts/latest/filter", {"artifacts": {"key": {"any_": ["demo-snapshots"]}}})
    return str(pages[0]["data"]) if pages else ""


def test_a_mistake_is_undone_to_the_second(continuously_backed_up: LoopbackCluster, server: PrefectServer) -> None:
    members = continuously_backed_up
    with members.continuous_backup():
        wait_until_changes_are_watched(members)
        good_revision = put(members, "good")
        wait_until("it is stored", lambda: stored_revision(members) >= good_revision, 60)
        time.sleep(1.1)
        before = datetime.now(UTC)
        time.sleep(1.1)
        bad_revision = put(members, "bad")
        wait_until("it is stored as well", lambda: stored_revision(members) >= bad_revision, 60)
        wait_until("the running flow lists its snapshot", lambda: "continuous-backup" in read_snapshot_page(server), 60)
    versions = members.run("history", "kept")["versions"]
    assert [(version["revision"], version["what"]) for version in versions] == [
        (bad_revision, "changed"),
        (good_revision, "created"),
    ]
    assert versions[1]["at"] < before.isoformat() < versions[0]["at"]

    latest = members.run("disaster-restore", "--snapshot", "latest", "--plan")["plan"]["notes"]
    assert any(f"revision {stored_revision(members)}, the state at" in note for note in latest), latest

    plan_report = members.run("restore-keys", "--undo", str(bad_revision))
    members.run("restore-keys", "--apply", plan_report["plan"], "--confirm", "demo")
    assert kept_values(members) == {"good"}

    put(members, "worse")
    restore = ("disaster-restore", "--snapshot", f"at {before:%Y-%m-%d %H:%M:%S}", "--confirm", "demo")
    members.run(*restore)
    assert kept_values(members) == {"good"}
    assert_repetition_is_harmless(members, restore)

    # Unlike a young one, the database of a member that was stopped has the version of its format.
    previous_dir = min(Path(members.cluster.hosts[0].paths.data_dir).glob("[0-9]*"))
    shutil.rmtree(previous_dir / "member/wal")
    source = f"{NAMES[0]}:{previous_dir}"
    members.run("disaster-restore", "--from-data-dir", source, "--accept", "no-checksum", "--plan")


def assert_repetition_is_harmless(members: LoopbackCluster, restore: tuple[str, ...]) -> None:
    """A restore that has just succeeded succeeds again only while it is verified that no client has written."""
    pids = members.pids()
    assert members.run(*restore)["applied"] is False

    members.etcdctl(NAMES[0], f"compact {put(members, 'newer')}")
    (error,) = members.run(*restore, code=3)["errors"]
    assert error["message"].endswith("but clients have written since")
    assert error["remedy"].endswith(f"{shlex.join(restore[1:])} --again")
    assert (members.pids(), kept_values(members)) == (pids, {"newer"})


@pytest.mark.extended  # tests/unit/snapshots has where to resume; the test before restores what was followed
def test_continuous_backup_resumes_after_a_kill_and_a_restore(continuously_backed_up: LoopbackCluster) -> None:
    """No gap where it was killed; a new timeline, with a snapshot of its own, after a restore."""
    members = continuously_backed_up
    with members.continuous_backup():
        wait_until_changes_are_watched(members)  # killed before its first snapshot, it would have nothing to resume
        first = put(members, "first")
        wait_until("the new timeline is stored", lambda: stored_revision(members) >= first, 120)
    second = put(members, "second")
    time.sleep(2)
    unwatched_time = f"{datetime.now(UTC):%Y-%m-%d %H:%M:%S}"
    third = put(members, "third")
    with members.continuous_backup():
        wait_until("it has caught up", lambda: stored_revision(members) >= third, 120)
    backups = members.root / "backups"
    with members.continuous_backup():
        moved_dir = backups.rename(members.root / "away")
        backups.write_text("the store is away")
        waits = put(members, "waits")
        time.sleep(10)
        backups.unlink()
        moved_dir.rename(backups)
        wait_until("the store gets what has waited for it", lambda: stored_revision(members) >= waits, 120)
    missed_revision = put(members, "missed")
    members.etcdctl(NAMES[0], f"compact {put(members, 'third')}")
    with members.continuous_backup():
        last = put(members, "last")
        wait_until("it goes on after a gap", lambda: stored_revision(members) >= last, 120)
        # Changes are already stored while that snapshot is being taken.
        wait_until("a snapshot follows the gap", lambda: newest_snapshot_revision(members) > missed_revision, 120)
    refusal = members.run("disaster-restore", "--snapshot", f"at revision {missed_revision}", "--plan", code=2)
    assert "had compacted it" in refusal["errors"][0]["message"]
    times = {version["revision"]: version["at"] for version in members.run("history", "kept")["versions"]}
    assert times[second] is times[third] is None, "nobody was there to see when they were written"
    known_state = find_known_state(members, unwatched_time)
    notes = members.run("disaster-restore", "--snapshot", known_state, "--plan")["plan"]["notes"]
    (data_note,) = (note for note in notes if note.endswith("is restored"))
    assert f"at revision {second - 1}," in data_note
    assert data_note.partition("as of ")[2] < unwatched_time, "it lacks a write from before that time"
    plan_report = members.run("disaster-restore", "--snapshot", f"at revision {second}", "--plan")
    assert any(f"revision {second}" in note for note in plan_report["plan"]["notes"]), plan_report
    members.run("disaster-restore", "--snapshot", f"at revision {second}", "--confirm", "demo")
    assert kept_values(members) == {"second"}


#: The command line, with a run that dies after its first segment, which has only one message of the member.
DYING_CLI = """
import os, sys
from deployments.cli.main import main
from tasks.machines.etcd import watch
from tasks.data.snapshots.capture.segment_backlog import SegmentWriter
watch.MAX_WATCH_BUFFER_BYTES = 1
write = SegmentWriter.write
def write_and_die(writer, segment):
    write(writer, segment)
    os._exit(1)
SegmentWriter.write = write_and_die
main(sys.argv[1:])
"""


def put_many(members: LoopbackCluster, count: int) -> int:
    """Write one key ``count`` times, and return the last revision."""
    with connect_to_members(members.cluster) as clients:
        return clients.call_with_failover(lambda client: max(client.put(b"often", b"x") for _ in range(count)))


def plan_data_time(members: LoopbackCluster, source: str) -> str:
    """Return the time that the plan of a restore gives for its data."""
    notes = members.run("disaster-restore", "--snapshot", source, "--plan")["plan"]["notes"]
    (data_note,) = (note for note in notes if note.endswith("is restored"))
    return str(data_note.partition("as of ")[2][: len("2026-12-01 14:30:00")])


@pytest.mark.extended  # it needs thousands of revisions: a message of the member has up to 1000
def test_an_interrupted_catch_up_does_not_make_the_backup_look_newer(continuously_backed_up: LoopbackCluster) -> None:
    """The snapshot is from the outage, and has more than the first part: only the second one is replayed."""
    members = continuously_backed_up
    members.run("snapshot-backup")
    with members.continuous_backup():
        before_outage = put(members, "before")
        wait_until("it is stored", lambda: stored_revision(members) >= before_outage, 120)
    put_many(members, 1500)
    time.sleep(1.1)
    before_snapshot = f"{datetime.now(UTC):%Y-%m-%d %H:%M:%S}"
    members.run("snapshot-backup")
    time.sleep(1.1)
    after_snapshot = datetime.now(UTC)
    newest = put_many(members, 1000)
    time.sleep(1.1)
    snapshot_time_limit, in_outage = f"{after_snapshot:%Y-%m-%d %H:%M:%S}", f"{datetime.now(UTC):%Y-%m-%d %H:%M:%S}"
    for _ in range(2):
        members.run("continuous-backup", program=(sys.executable, "-c", DYING_CLI), code=1)
    assert newest_snapshot_revision(members) < stored_revision(members) < newest

    assert before_snapshot <= plan_data_time(members, "latest") < snapshot_time_limit
    assert plan_data_time(members, find_known_state(members, in_outage)) < snapshot_time_limit
    seconds_since_snapshot = time.time() - after_snapshot.timestamp()
    (overview,) = members.run("status", code=1)["clusters"]  # its signing key is not listed
    assert overview["lost_seconds"] > seconds_since_snapshot
    with open_repository(members.cluster) as repository:
        assert all(end < after_snapshot.timestamp() for _, end in repository.catalogs[0].recovery_windows)

    with members.continuous_backup():
        wait_until("it has caught up", lambda: stored_revision(members) >= newest, 120)
    assert plan_data_time(members, "latest") >= in_outage


#: The command line, with a run whose clock is ten times as fast, and for which a few changes are many.
ACCELERATED_CLI = """
import importlib, sys, time, types
from deployments.cli.main import main
from tasks.operations.backup import resume_point
flow = importlib.import_module("flows.continuous_backup")
flow.time = importlib.import_module("tasks.operations.backup.continuous").time = types.SimpleNamespace(
    monotonic=lambda: 10 * time.monotonic(), time=time.time, sleep=lambda seconds: time.sleep(seconds / 10)
)
resume_point.MIN_BYTES_FOR_NEW_BASE = 0
main(sys.argv[1:])
"""


@pytest.mark.extended  # tests/unit/snapshots has when a snapshot is needed
def test_many_changes_end_in_a_new_snapshot(continuously_backed_up: LoopbackCluster) -> None:
    members = continuously_backed_up
    members.run("snapshot-backup")
    for number in range(20):
        members.etcdctl(NAMES[0], f"put many/{number} {secrets.token_hex(10_000)}")
    result = members.run("continuous-backup", "--minutes", "1", program=(sys.executable, "-c", ACCELERATED_CLI))
    with open_repository(members.cluster) as library:
        newest = library.catalogs[0].newest_backup
    assert newest
    assert (result["snapshots"], newest.kind) == ([newest.id], "scheduled")
