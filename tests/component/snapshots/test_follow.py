"""Following the changes of real members through elections, crashes and compactions."""

import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest

from tasks.data.snapshots import ChangeWatcher, SegmentContents
from tasks.data.snapshots.segments.files import describe_revision_gap
from tasks.errors import AccessDenied, EtcdFlowsError
from tasks.machines.etcd import watch
from tasks.machines.etcd.members import REFUSING_AUTH, UNUSED_AUTH
from tasks.machines.etcd.rpc import import_etcd3
from tasks.machines.etcd.watch import ChangeStream, RevisionCompacted
from tests.support.etcd.members import Member, raw_client

pytestmark = pytest.mark.component
Make = Callable[..., list[Member]]

USERS = (
    "user add root:pw",
    "role add root",
    "user grant-role root root",
    "user add etcdctl-etcd-client --no-password",
    "user grant-role etcdctl-etcd-client root",
    "auth enable",
)


def require_complete(changes: SegmentContents | None, after: int) -> SegmentContents:
    """Return the segment; fail if changes are missing from it."""
    assert changes
    assert changes.after == after
    assert describe_revision_gap(changes.after, changes.until, changes.records) == ""
    return changes


def test_no_change_is_lost_over_an_election_and_thousands_of_deletes(make_members: Make) -> None:
    members = make_members(members=3)
    for member in members:
        member.start(ready=False)
    for member in members:
        member.wait()
    statuses = {}
    for member in members:
        with member.client() as client:
            statuses[client.status().is_leader] = member
    follower_status, leader = statuses[False], statuses[True]
    with (
        follower_status.client(20) as client,
        ChangeWatcher(client, "1", client.newest_revision(), time.time()) as watcher,
    ):
        after = client.newest_revision()
        for batch in range(50):
            puts = [raw_client(client).transactions.put(f"/many/{batch}/{number}", "x" * 1000) for number in range(100)]
            raw_client(client).transaction(compare=[], success=puts, failure=[])
        after = require_complete(watcher.next_segment(), after).until
        leader.stop()
        end = time.monotonic() + 30
        while True:  # no leader for a moment
            try:
                raw_client(client).delete_prefix(b"/many/")
                break
            except import_etcd3().exceptions.Etcd3Exception:
                assert time.monotonic() < end
        segment = require_complete(watcher.next_segment(), after)
        assert segment.until == after + 1
        assert len(segment.records) == 5000


def test_changes_received_before_a_member_died_are_kept(make_members: Make) -> None:
    """The follower asks for a segment only after the last member has died."""
    (member,) = make_members()
    member.start()
    with member.client() as client, ChangeWatcher(client, "1", client.newest_revision(), time.time()) as watcher:
        after, lease = client.newest_revision(), raw_client(client).lease(5000)
        raw_client(client).put("/leased", "x", lease)
        watcher.wait(1.5)
        stopper = threading.Timer(2, member.stop)
        stopper.start()
        with suppress(EtcdFlowsError):
            while True:
                acknowledged, at = client.put(b"/x", b"y"), time.time()
        stopper.join()
        watcher.wait(60)
        assert time.time() - at < 30, "it does not wait until the end of the interval"
        segment = require_complete(watcher.next_segment(), after)
        times_of_missing = [at for at, revision in segment.marks if revision <= acknowledged][-1]
        assert at - times_of_missing < 1
        assert segment.until > after + 10
        assert segment.leases == {lease.id: 5000}
        with pytest.raises(EtcdFlowsError):
            watcher.next_segment()


def test_a_write_while_the_member_stands_still_gets_no_exact_time(make_members: Make) -> None:
    """The other two acknowledge it, and the watch shows no error."""
    members = make_members(members=3)
    for member in members:
        member.start(ready=False)
    is_leader = {}
    for member in members:
        member.wait()
    for member in members:
        with member.client() as client:
            is_leader[client.status().is_leader] = member
    follower, leader = is_leader[False], is_leader[True]
    assert follower.process
    with (
        leader.client(20) as writer,
        follower.client(20) as client,
        ChangeWatcher(client, "1", client.newest_revision(), time.time()) as watcher,
    ):
        after = client.newest_revision()
        follower.process.send_signal(signal.SIGSTOP)
        try:
            revision, written_at = writer.put(b"/x", b"y"), time.time()
            time.sleep(2)
        finally:
            follower.process.send_signal(signal.SIGCONT)
        segment = require_complete(watcher.next_segment(), after)
    assert segment.revision_at(written_at + 1.5) < revision == segment.until
    assert any(begin < written_at and written_at + 1.5 < end for begin, end in segment.unwatched), segment


def test_many_changes_come_in_few_messages(make_members: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    """The overhead of a message costs more CPU time than its content, on the worker and on the member."""
    messages, add = list[Any](), ChangeStream._buffer_response

    def count_message(stream: ChangeStream, message: Any) -> None:
        messages.append(message)
        add(stream, message)

    monkeypatch.setattr(ChangeStream, "_buffer_response", count_message)
    monkeypatch.setattr(watch, "BATCH_ABOVE_CHANGES_PER_SECOND", 5)  # a busy machine does not reach the real rate
    (member,) = make_members()
    member.start()
    with member.client() as client, ChangeWatcher(client, "1", client.newest_revision(), time.time()) as watcher:
        after = client.newest_revision()
        for _ in range(300):
            client.put(b"/x", b"y")
            if client.newest_revision() % 100 == 0:
                after = require_complete(watcher.next_segment(), after).until
        last_revision = require_complete(watcher.next_segment(), after).until
    assert len(messages) < last_revision / 2


@pytest.mark.extended  # the test before has few changes
def test_after_a_long_time_changes_come_in_parts(make_members: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    """Memory use is bounded, however much has changed; the times of these changes are unknown."""
    monkeypatch.setattr(watch, "MAX_WATCH_BUFFER_BYTES", 200_000)
    (member,) = make_members()
    member.start()
    with member.client() as client:
        begin, since = client.newest_revision(), time.time() - 60
        for number in range(2500):
            client.put(b"/x/%d" % number, bytes(300))
        newest, after = client.newest_revision(), begin
        with ChangeWatcher(client, "1", begin, since) as watcher:
            while after < newest:
                segment = require_complete(watcher.next_segment(), after)
                assert len(segment.records) <= 1000, "a message has up to 1000 revisions"
                ((unwatched_since, unwatched_until),) = segment.unwatched
                assert unwatched_since == since, "any of them may be as old as the outage"
                assert (unwatched_until > segment.ended) == (segment.until < newest), "it lasts while any is missing"
                assert watcher.is_behind == (segment.until < newest)
                after = segment.until
        assert len(client.read_history((b"/x/", b"/x0"), lambda change: change.key != b"/x/7")[1]) == 2499


def test_a_member_that_skips_changes_is_noticed(make_members: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    """As seen with watchers that were behind (etcd-io/etcd#17529): this must not become an unnoticed gap."""
    add = ChangeStream._buffer_response

    def drop_changes(stream: ChangeStream, message: Any) -> None:
        if not any(event.kv.value == b"skipped" for event in message.events):
            add(stream, message)

    monkeypatch.setattr(ChangeStream, "_buffer_response", drop_changes)
    (member,) = make_members()
    member.start()
    with member.client() as client, ChangeWatcher(client, "1", client.newest_revision(), time.time()) as watcher:
        after = client.newest_revision()
        for value in (b"first", b"skipped", b"last"):
            client.put(b"/x", value)
            time.sleep(0.3)
        assert require_complete(watcher.next_segment(), after).until == after + 1
        with pytest.raises(EtcdFlowsError, match="skipped the changes"):
            watcher.next_segment()


def test_changes_that_a_member_sends_twice_are_stored_once(make_members: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    """As a member does that got a snapshot from the leader (etcd-io/etcd#15515)."""
    add, messages = ChangeStream._buffer_response, list[Any]()

    def repeat_changes(stream: ChangeStream, message: Any) -> None:
        messages.append(message)
        for earlier in messages:
            add(stream, earlier)

    monkeypatch.setattr(ChangeStream, "_buffer_response", repeat_changes)
    (member,) = make_members()
    member.start()
    with member.client() as client, ChangeWatcher(client, "1", client.newest_revision(), time.time()) as watcher:
        after = client.newest_revision()
        for number in range(5):
            client.put(b"/x", b"%d" % number)
            time.sleep(0.1)
        assert len(require_complete(watcher.next_segment(), after).records) == 5


def test_changes_that_were_compacted_raise_an_error(make_members: Make) -> None:
    (member,) = make_members()
    member.start()
    with member.client() as client:
        begin = client.newest_revision()
        for number in range(9):
            client.put(b"/x", b"%d" % number)
        raw_client(client).compact(client.newest_revision())
        with ChangeWatcher(client, "1", begin, time.time()) as watcher, pytest.raises(RevisionCompacted):
            watcher.next_segment()


def test_changes_are_read_with_authentication_enabled(make_members: Make) -> None:
    (member,) = make_members()
    member.start()
    for words in USERS:
        assert member.etcdctl(*words.split()).returncode == 0, words
    with member.client() as client:
        after = client.newest_revision()
        with ChangeWatcher(client, "1", after, time.time()) as watcher:
            client.put(b"/x", b"y")
            require_complete(watcher.next_segment(), after)
        assert member.etcdctl("role", "add", "some").returncode == 0
        assert member.etcdctl("user", "grant-role", "etcdctl-etcd-client", "some").returncode == 0
        assert member.etcdctl("user", "revoke-role", "etcdctl-etcd-client", "root").returncode == 0
        with pytest.raises(EtcdFlowsError) as error, ChangeWatcher(client, "1", after, time.time()) as watcher:
            watcher.next_segment()
    assert "role root" in f"{error.value.message} {error.value.remedy}", error.value


def test_authentication_that_locks_the_recorder_out_is_stored_before_it_fails(make_members: Make) -> None:
    """No snapshot can show it, and a restore of the last one would open the cluster."""
    (member,) = make_members()
    member.start()
    with member.client() as client, ChangeWatcher(client, "1", client.newest_revision(), time.time()) as watcher:
        first = require_complete(watcher.next_segment(), client.newest_revision())
        for words in (*USERS[:3], "auth enable"):
            assert member.etcdctl(*words.split()).returncode == 0, words
        last = require_complete(watcher.next_segment(quiet=60.0), first.until)
        assert (first.auth, last.auth, last.ended) == (UNUSED_AUTH, REFUSING_AUTH, first.ended)
        with pytest.raises(AccessDenied):
            watcher.next_segment()
