"""The decisions before any member stops (the revision bump, and which sources are accepted), and the verification."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tasks.errors import Refused
from tasks.etcd.members import MemberStatus
from tasks.overrides import Override
from tasks.restore.checks import restore_source_errors
from tasks.restore.revision_bump import MAX_BUMPED_REVISION, WEEK_SECONDS, compute_revision_bump
from tasks.restore.source import RestoreSource
from tasks.restore.verification import (
    ExpectedMemberData,
    RestoredMemberStatus,
    query_restored_member,
    restore_verification_errors,
)
from tasks.snapshots.database.contents import DatabaseContents
from tasks.ssh.shell import ScriptOutput, Shell
from tasks.timelines.record import MIN_REVISION_BUMP
from tests.support.config import etcd_specs as specs
from tests.support.restore.sources import make_cluster, make_restored_data

# --- the bump ---------------------------------------------------------------------------------------------------------


@given(st.integers(0, 1 << 50), st.integers(0, 1 << 50), st.floats(0, 3e8))
def test_no_revision_that_a_client_has_seen_is_reused(snapshot: int, newest: int, age: float) -> None:
    bumped_revision = snapshot + compute_revision_bump(snapshot, newest, age) - max(snapshot, newest)
    assert bumped_revision >= MIN_REVISION_BUMP, "unseen writes, and two restores of the same snapshot"
    assert bumped_revision >= MIN_REVISION_BUMP * (age / WEEK_SECONDS)


def test_the_same_snapshot_can_be_restored_every_night() -> None:
    newest = 0
    for _ in range(10_000):
        newest = 5000 + compute_revision_bump(5000, newest, WEEK_SECONDS)


def test_the_bump_counts_each_started_week() -> None:
    assert compute_revision_bump(1, 1, WEEK_SECONDS) == MIN_REVISION_BUMP
    assert compute_revision_bump(1, 1, WEEK_SECONDS + 1) == 2 * MIN_REVISION_BUMP
    assert compute_revision_bump(1, 1, -5.0) == MIN_REVISION_BUMP, "clocks differ"


def test_a_bump_beyond_the_highest_revision_is_refused() -> None:
    with pytest.raises(Refused, match="would leave no revisions for new writes"):
        compute_revision_bump(MAX_BUMPED_REVISION, 0, 0)


# --- sources ----------------------------------------------------------------------------------------------------------

GOOD = RestoreSource("id", Path("/f"), 20512, "a" * 64, True, 100, None, 0.0, "3.6.16", "prod-a", "uuid-1")
NEWER = DatabaseContents(100, 100, 0, 20, (), (), False, (), (), "3.7", 1, 1, ())


@pytest.mark.parametrize(
    ("changes", "message", "consent"),
    [
        ({"has_checksum": False}, "so damage can't be detected", "no-checksum"),
        ({"cluster": "prod-b"}, "belongs to the cluster 'prod-b'", "other-cluster"),
        ({"uuid": "uuid-2"}, "uuid-2", "other-cluster"),
        ({"version": "3.5.35"}, "from etcd 3.5.35", "other-version"),
        ({"version": "3.7.3", "contents": NEWER}, "can only be read by etcd 3.7 or later", ""),
        ({"version": "", "contents": NEWER}, "can only be read by etcd 3.7 or later", ""),
    ],
)
def test_an_unsuitable_source_is_refused_with_the_override_that_accepts_it(
    changes: dict[str, object], message: str, consent: str
) -> None:
    source = replace(GOOD, **changes)  # type: ignore[arg-type]
    (reason,) = restore_source_errors(make_cluster(), source, "uuid-1", ())
    assert message in reason.message
    assert bool(consent) == (not restore_source_errors(make_cluster(), source, "uuid-1", tuple(Override)))
    if consent:
        assert f"--accept {consent}" in (reason.remedy or "")
        assert restore_source_errors(make_cluster(), source, "uuid-1", [consent]) == ()
    else:
        assert reason.remedy == 'set `version: "3.7.4"` below `etcd` in the cluster file'


def test_a_suitable_source_is_accepted() -> None:
    assert restore_source_errors(make_cluster(), GOOD, "uuid-1", ()) == ()
    assert restore_source_errors(make_cluster(), GOOD, "", ()) == (), "hosts that know nothing any more"
    assert restore_source_errors(make_cluster(), replace(GOOD, cluster="", uuid="", version=""), "uuid-1", ()) == ()
    newer_source = replace(GOOD, version="3.7.3", contents=replace(NEWER, storage_version="3.6"))
    assert restore_source_errors(make_cluster(), newer_source, "uuid-1", ()) == (), (
        "read from a member whose upgrade was undone"
    )


def test_a_version_that_cannot_raise_revisions_is_refused_unless_accepted() -> None:
    old = specs.make_cluster(version="3.5.9")
    (reason,) = restore_source_errors(old, replace(GOOD, version="3.5.9"), "uuid-1", ())
    assert "can't raise revisions" in reason.message
    assert restore_source_errors(old, replace(GOOD, version="3.5.9"), "uuid-1", ["no-bump"]) == ()


def test_a_snapshot_that_is_two_minor_versions_older_is_restored_with_the_override_that_is_named() -> None:
    newest, source = specs.make_cluster(version="3.7.4"), replace(GOOD, version="3.5.36")
    (reason,) = restore_source_errors(newest, source, "uuid-1", ())
    assert reason.remedy == "to restore it with etcd 3.7.4: --accept other-version"
    assert restore_source_errors(newest, source, "uuid-1", ["other-version"]) == ()


# --- verification -----------------------------------------------------------------------------------------------------


def member_status(name: str, **changes: object) -> RestoredMemberStatus:
    status = MemberStatus(name, "", name, "etcd-01", "c", "3.6.16", 1, 1, None, 1, 1, 1, False, 1_000_000_105, ())
    default_status = RestoredMemberStatus(
        status, 1_000_000_100, 77, 1_000_000_100, 20, (), ("etcd-01", "etcd-02", "etcd-03")
    )
    return replace(default_status, **changes)  # type: ignore[arg-type]


def test_verification_reports_each_way_in_which_members_disagree() -> None:
    timeline, expected = make_restored_data(make_cluster()).timeline, ExpectedMemberData(1_000_000_100, 20)
    statuses = [member_status(f"etcd-0{n}") for n in (1, 2, 3)]
    assert restore_verification_errors(timeline, expected, statuses) == []
    assert (
        restore_verification_errors(
            timeline, expected, [replace(entry, members=("", "etcd-01", "etcd-02")) for entry in statuses[:2]]
        )
        == []
    )
    other_cluster_status = replace(statuses[2].status, cluster_id="d")
    old_revision_status = replace(statuses[2].status, revision=5)
    for changes, message in (
        ({"hash": 78}, "do not agree on the hash"),
        ({"compact_revision": 5}, "do not agree on the compact revision"),
        ({"keys": 21}, "do not agree on the number of keys"),
        ({"status": other_cluster_status}, "do not agree on the cluster id"),
        ({"status": old_revision_status}, "below 1000000100"),
        ({"alarms": ("NOSPACE",)}, "NOSPACE"),
        ({"members": ("etcd-03",)}, "has the members etcd-03"),
    ):
        errors = restore_verification_errors(timeline, expected, [*statuses[:2], member_status("etcd-03", **changes)])
        assert any(message in entry for entry in errors), (changes, errors)
    assert restore_verification_errors(timeline, replace(expected, keys=19), statuses) == [
        "the members have 20 keys, expected 19"
    ]
    assert restore_verification_errors(timeline, replace(expected, keys=None), statuses) == []


def test_the_output_of_etcdctl_gives_hash_and_keys_unless_the_revision_is_compacted() -> None:
    status = (
        '[{"Endpoint":"https://a","Status":{"header":{"cluster_id":1,"member_id":2,"revision":9},"version":"3.6.16"}}]'
    )
    members = '{"members":[{"ID":2,"name":"a"}]}'
    hash_output = '[{"Endpoint":"https://a","HashKV":{"header":{},"hash":5,"compact_revision":7}}]'
    view = f"{status}\n----\n{members}\n----\nmemberID:2 alarm:NOSPACE\n----\n----\n"

    def query(*answers: str, error: str = "") -> RestoredMemberStatus:
        outputs = [ScriptOutput(0, text.encode(), "", 0.0) for text in (status, view, *answers)]
        outputs.append(ScriptOutput(1, b"", error, 0.0))
        with patch.object(Shell, "run", side_effect=outputs):
            return query_restored_member(Shell(specs.make_host("a")), 1.0, 7)

    member = query(hash_output, '"ClusterID" : 1\n"Count" : 9\n')
    assert (member.hash, member.compact_revision, member.keys, member.members) == (5, 7, 9, ("a",))
    assert (member.revision, member.status.revision, member.alarms) == (7, 9, ("memberID:2 alarm:NOSPACE",))
    compacted_error = "Error: etcdserver: mvcc: required revision has been compacted"
    assert query(error=f"Failed to get the hash ({compacted_error})").hash is None
    assert query(hash_output, error=compacted_error).hash is None
