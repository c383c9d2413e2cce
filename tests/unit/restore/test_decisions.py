"""The decisions before any member stops (the revision bump, and which sources are accepted), and the verification."""

from contextlib import nullcontext
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tasks.base.overrides import Override
from tasks.data.cluster.hashes import HashesByMember
from tasks.data.snapshots.database import DatabaseContents
from tasks.data.snapshots.database.contents import DatabaseDigest
from tasks.errors import HealthCheckFailed, Refused
from tasks.machines.etcd.members import HashKV, MemberStatus
from tasks.machines.timelines.record import MIN_REVISION_BUMP
from tasks.operations.restore.checks import restore_source_errors
from tasks.operations.restore.revision_bump import MAX_BUMPED_REVISION, WEEK_SECONDS, compute_revision_bump
from tasks.operations.restore.verification import (
    ExpectedMemberData,
    RestoredMemberStatus,
    check_restored_cluster,
)
from tests.support.config import etcd_specs as specs
from tests.support.members.versions import NEWEST_3_7
from tests.support.restore.sources import change_source, make_cluster, make_restored_data, make_source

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

GOOD = make_source("id", version="3.6.16", cluster="prod-a", uuid="uuid-1")
NEWER = DatabaseContents(100, 100, 0, 20, (), (), False, (), (), "3.7", 1, 1, ())


@pytest.mark.parametrize(
    ("changes", "message", "consent"),
    [
        ({"known_digest": DatabaseDigest(20480, "a" * 64, False, False)}, "so damage can't be detected", "no-checksum"),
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
    source = change_source(GOOD, **changes)
    (reason,) = restore_source_errors(make_cluster(), source, "uuid-1", ())
    assert message in reason.message
    assert bool(consent) == (not restore_source_errors(make_cluster(), source, "uuid-1", tuple(Override)))
    if consent:
        assert f"--accept {consent}" in (reason.remedy or "")
        assert restore_source_errors(make_cluster(), source, "uuid-1", [consent]) == ()
    else:
        assert reason.remedy == f'set `version: "{NEWEST_3_7}"` below `etcd` in the cluster file'


def test_a_suitable_source_is_accepted() -> None:
    assert restore_source_errors(make_cluster(), GOOD, "uuid-1", ()) == ()
    assert restore_source_errors(make_cluster(), GOOD, "", ()) == (), "hosts that know nothing any more"
    assert (
        restore_source_errors(make_cluster(), change_source(GOOD, cluster="", uuid="", version=""), "uuid-1", ()) == ()
    )
    newer_source = change_source(GOOD, version="3.7.3", contents=replace(NEWER, storage_version="3.6"))
    assert restore_source_errors(make_cluster(), newer_source, "uuid-1", ()) == (), (
        "read from a member whose upgrade was undone"
    )


def test_a_version_that_cannot_raise_revisions_is_refused_unless_accepted() -> None:
    old = specs.make_cluster(version="3.5.9")
    (reason,) = restore_source_errors(old, change_source(GOOD, version="3.5.9"), "uuid-1", ())
    assert "can't raise revisions" in reason.message
    assert restore_source_errors(old, change_source(GOOD, version="3.5.9"), "uuid-1", ["no-bump"]) == ()


def test_a_snapshot_that_is_two_minor_versions_older_is_restored_with_the_override_that_is_named() -> None:
    newest, source = specs.make_cluster(version="3.7.4"), change_source(GOOD, version="3.5.36")
    (reason,) = restore_source_errors(newest, source, "uuid-1", ())
    assert reason.remedy == "to restore it with etcd 3.7.4: --accept other-version"
    assert restore_source_errors(newest, source, "uuid-1", ["other-version"]) == ()


# --- verification -----------------------------------------------------------------------------------------------------


EXPECTED = ExpectedMemberData(1_000_000_100, 20)
STATUS = MemberStatus("etcd-03", "", "3", "1", "c", "3.6.16", 1, 1, None, 1, 1, 1, False, 1_000_000_105, ())
RESTORED = RestoredMemberStatus(STATUS, 20, (), ("etcd-01", "etcd-02", "etcd-03"))
STATUSES = [replace(RESTORED, status=replace(STATUS, name=name)) for name in RESTORED.members]
HASH = HashKV(1_000_000_105, 1_000_000_100, 77)
EQUAL_HASHES = dict.fromkeys(RESTORED.members, HASH)


@pytest.mark.parametrize(
    ("statuses", "hashes", "message"),
    [
        (STATUSES, EQUAL_HASHES, ""),
        ([replace(member, members=("", "etcd-01", "etcd-02")) for member in STATUSES[:2]], EQUAL_HASHES, ""),
        ([replace(member, keys=None) for member in STATUSES], EQUAL_HASHES, ""),
        (STATUSES, None, "could not be compared"),
        (STATUSES, EQUAL_HASHES | {"etcd-03": replace(HASH, hash=78)}, "do not agree on the hash"),
        ([replace(member, keys=19) for member in STATUSES], EQUAL_HASHES, "the members have 19 keys, expected 20"),
        ([*STATUSES[:2], replace(RESTORED, keys=21)], EQUAL_HASHES, "do not agree on the number of keys"),
        ([*STATUSES[:2], replace(RESTORED, status=replace(STATUS, cluster_id="d"))], EQUAL_HASHES, "the cluster id"),
        ([*STATUSES[:2], replace(RESTORED, status=replace(STATUS, revision=5))], EQUAL_HASHES, "below 1000000100"),
        ([*STATUSES[:2], replace(RESTORED, alarms=("NOSPACE",))], None, "etcd-03 reports problems: NOSPACE"),
        ([*STATUSES[:2], replace(RESTORED, members=("etcd-03",))], EQUAL_HASHES, "has the members etcd-03"),
    ],
)
def test_a_restore_is_verified_only_if_the_members_were_seen_to_agree(
    statuses: list[RestoredMemberStatus], hashes: HashesByMember | None, message: str
) -> None:
    timeline = make_restored_data(make_cluster()).timeline
    with pytest.raises(HealthCheckFailed, match=message) if message else nullcontext():
        check_restored_cluster(timeline, EXPECTED, statuses, hashes)
