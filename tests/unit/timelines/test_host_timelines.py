"""What is concluded from the state files and data directories of hosts."""

from dataclasses import replace

import pytest

from tasks.machines.hosts.facts import DataDir, HostFacts
from tasks.machines.timelines.host_timelines import (
    find_majority_timeline,
    find_prepared_data_dir,
    find_timeline_record,
    known_timeline_numbers,
    running_timeline_number,
)
from tasks.machines.timelines.record import Timeline
from tests.support.members.member_facts import (
    CLUSTER,
    CURRENT_TIMELINE,
    HOSTS,
    OLD_TIMELINE,
    Condition,
    make_cluster_state,
    make_facts,
    make_member_facts,
)

OLD, CURRENT = OLD_TIMELINE.number, CURRENT_TIMELINE.number


def make_host_facts(condition: Condition) -> HostFacts:
    facts = make_facts(HOSTS[0], condition)
    assert isinstance(facts, HostFacts)
    return facts


def with_data_dirs(facts: HostFacts, *directories: DataDir) -> HostFacts:
    return replace(facts, data_dir=replace(facts.data_dir, all=directories))


def make_data_dir(timeline: Timeline, *, prepared: bool) -> DataDir:
    return DataDir(f"/data/{timeline.number}", prepared=prepared, record=timeline.to_bytes().decode())


@pytest.mark.parametrize(
    ("condition", "numbers"),
    [("new", set()), ("emptied", {CURRENT}), ("reinstalled", {CURRENT}), ("prepared", {OLD, CURRENT})],
)
def test_each_number_in_a_state_file_or_data_directory_is_known(condition: Condition, numbers: set[int]) -> None:
    """A new timeline must get a higher number than all of them."""
    assert known_timeline_numbers([make_host_facts(condition)]) == numbers


RUNNING, RUNNING_OLD = make_host_facts("runs"), make_member_facts(HOSTS[0], timeline=OLD_TIMELINE)


@pytest.mark.parametrize(
    ("facts", "number"),
    [
        pytest.param(RUNNING, CURRENT, id="running"),
        pytest.param(replace(RUNNING, service=replace(RUNNING.service, active="failed", main_pid=0)), 0, id="ended"),
        pytest.param(make_host_facts("deleted"), CURRENT, id="its directory was deleted"),
        pytest.param(make_host_facts("by hand"), 0, id="not created by etcd-flows"),
        pytest.param(replace(RUNNING_OLD, state=RUNNING.state), OLD, id="not restarted since the switch"),
        pytest.param(with_data_dirs(replace(RUNNING_OLD, state=RUNNING.state)), 0, id="and its directory was deleted"),
    ],
)
def test_the_running_timeline_is_that_of_the_directory_which_the_process_uses(facts: HostFacts, number: int) -> None:
    assert running_timeline_number(facts) == number


@pytest.mark.parametrize(
    ("is_current_prepared", "number", "expected"),
    [(True, 0, CURRENT), (True, OLD, OLD), (False, 0, OLD), (False, CURRENT, None)],
)
def test_a_directory_that_etcd_has_used_is_not_taken_for_a_prepared_one(
    is_current_prepared: bool, number: int, expected: int | None
) -> None:
    directories = {
        OLD: make_data_dir(OLD_TIMELINE, prepared=True),
        CURRENT: make_data_dir(CURRENT_TIMELINE, prepared=is_current_prepared),
    }
    facts = with_data_dirs(RUNNING, *directories.values())
    assert find_prepared_data_dir(facts, number) == (directories[expected] if expected else None)
    assert find_prepared_data_dir(RUNNING) is None


@pytest.mark.parametrize(
    ("conditions", "number"),
    [
        (("runs", "runs", "old"), CURRENT),
        (("runs", "old", "old"), OLD),
        (("runs", "old", "off"), None),
        (("runs", "reinstalled", "emptied"), None),
        (("runs", "foreign", "foreign"), None),
    ],
)
def test_the_majority_timeline_needs_matching_state_files_and_records_of_this_cluster(
    conditions: tuple[Condition, ...], number: int | None
) -> None:
    timeline = find_majority_timeline(CLUSTER, make_cluster_state(*conditions).facts)
    assert (timeline.number if timeline else None) == number


def test_a_host_cannot_outvote_the_others_with_several_copies_of_a_record() -> None:
    forged = make_data_dir(replace(CURRENT_TIMELINE, uuid="uuid-2"), prepared=False)
    timeline = find_timeline_record([with_data_dirs(RUNNING, forged, forged, forged), RUNNING, RUNNING], CURRENT)
    assert timeline == CURRENT_TIMELINE
