"""Up to which TTL a restore drops leases."""

from dataclasses import replace

import pytest

from tasks.data.copies import RestoreSource
from tasks.machines.hosts.facts import DataDir, HostFacts
from tasks.machines.timelines.record import Timeline, TimelineSource, new_timeline
from tasks.operations.restore.contents import MAX_LEASE_TTL_SECONDS
from tasks.operations.restore.leases import choose_revoked_ttl, get_repeated_revoked_ttl
from tests.support.restore.restores import make_state
from tests.support.restore.sources import (
    SNAPSHOT,
    TIMELINE_NUMBER,
    change_source,
    make_cluster,
    make_source,
)

BELOW_30_MINUTES, TWO_HOURS = 1799, 7200
MEMBER = make_source("etcd-01:/data")
BACKUP = make_source()
FROM_MEMBER = TimelineSource("directory", MEMBER.name, 0, MEMBER.revision)
FROM_BACKUP = TimelineSource("snapshot", SNAPSHOT, 0, BACKUP.revision)
FIRST_REVISION = 1_000_000_100


def make_attempt(source: TimelineSource, revoked_ttl: int) -> Timeline:
    fields = {"revoked_ttl": revoked_ttl, "first_revision": FIRST_REVISION}
    return new_timeline(make_cluster(), TIMELINE_NUMBER, "uuid-1", "token", source, **fields)


def make_host(attempt: Timeline, *, prepared: bool = True) -> HostFacts:
    facts = make_state("runs", "runs", "runs").facts["etcd-01"]
    directory = DataDir("/data/new", prepared=prepared, record=attempt.to_bytes().decode())
    return replace(facts, data_dir=replace(facts.data_dir, all=(directory,)))


@pytest.mark.parametrize(
    ("option", "source", "age", "revoked_ttl"),
    [
        ("", MEMBER, 900, BELOW_30_MINUTES),
        ("", MEMBER, 901, TWO_HOURS),
        ("", BACKUP, 0, TWO_HOURS),
        ("", make_source("file:new.db"), 0, TWO_HOURS),
        ("keep", MEMBER, 0, 0),
        ("drop", MEMBER, 0, MAX_LEASE_TTL_SECONDS),
    ],
)
def test_only_fresh_data_of_a_member_keeps_leases_of_30_minutes(
    option: str, source: RestoreSource, age: int, revoked_ttl: int
) -> None:
    assert choose_revoked_ttl(option, source, (), source.original.taken_at + age) == revoked_ttl


@pytest.mark.parametrize(
    ("attempt", "source", "age", "revoked_ttl"),
    [
        pytest.param(make_attempt(FROM_MEMBER, BELOW_30_MINUTES), MEMBER, 9000, BELOW_30_MINUTES, id="later"),
        pytest.param(make_attempt(FROM_MEMBER, BELOW_30_MINUTES), BACKUP, 9000, BELOW_30_MINUTES, id="stored by now"),
        pytest.param(make_attempt(FROM_BACKUP, BELOW_30_MINUTES), BACKUP, 9000, BELOW_30_MINUTES, id="twice"),
        pytest.param(
            make_attempt(FROM_MEMBER, BELOW_30_MINUTES),
            change_source(MEMBER, revision=FIRST_REVISION),
            9000,
            BELOW_30_MINUTES,
            id="only the prepared data is left",
        ),
        pytest.param(make_attempt(FROM_MEMBER, TWO_HOURS), MEMBER, 0, TWO_HOURS, id="touched by the rollback"),
        pytest.param(
            make_attempt(FROM_MEMBER, BELOW_30_MINUTES),
            change_source(MEMBER, revision=101),
            9000,
            TWO_HOURS,
            id="other data",
        ),
        pytest.param(make_attempt(FROM_BACKUP, TWO_HOURS), MEMBER, 0, BELOW_30_MINUTES, id="it restored a backup"),
        pytest.param(make_attempt(FROM_MEMBER, 0), MEMBER, 9000, TWO_HOURS, id="it had an option"),
    ],
)
def test_the_default_of_an_interrupted_restore_of_the_same_data_is_kept(
    attempt: Timeline, source: RestoreSource, age: int, revoked_ttl: int
) -> None:
    assert choose_revoked_ttl("", source, [make_host(attempt)], source.original.taken_at + age) == revoked_ttl


def test_a_completed_restore_decides_only_for_its_repetition() -> None:
    timeline = make_attempt(FROM_MEMBER, BELOW_30_MINUTES)
    assert (
        choose_revoked_ttl("", MEMBER, [make_host(timeline, prepared=False)], MEMBER.original.taken_at + 9000)
        == TWO_HOURS
    )
    assert [get_repeated_revoked_ttl(option, timeline) for option in ("", "keep")] == [BELOW_30_MINUTES, 0]
