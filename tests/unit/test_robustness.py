"""The pure parts of ``make robustness``: histories as text, from seeds and shortened, and commands in messages."""

from collections import Counter

import pytest

from tests.support.robustness.histories import (
    EVENT_KINDS,
    Condition,
    EventHistory,
    format_history,
    generate_history,
    parse_history,
    shrink_history,
)
from tests.support.robustness.operator import find_commands


def test_the_history_of_a_seed_can_be_replayed_from_the_seed_and_from_its_text() -> None:
    for seed in range(200):
        history = generate_history(seed)
        assert history == generate_history(seed) == parse_history(format_history(history))


def test_seeds_make_two_to_four_events_of_every_kind() -> None:
    histories = [generate_history(seed) for seed in range(500)]
    assert {len(history.events) for history in histories} == {2, 3, 4}
    assert {event.name for history in histories for event in history.events} == set(EVENT_KINDS)
    variants = {(history.host_count, history.late_fault is not None) for history in histories}
    assert variants == {(3, False), (3, True), (5, False), (5, True)}


def test_most_seeds_make_large_and_compacted_databases_and_some_an_existing_cluster() -> None:
    counts = Counter(condition for seed in range(200) for condition in generate_history(seed).conditions)
    assert 100 < counts[Condition.LARGE] < 180
    assert 100 < counts[Condition.COMPACTIONS] < 180
    assert 10 < counts[Condition.KUBELET] < counts[Condition.EXISTING] < 50


def test_an_existing_cluster_is_not_upgraded() -> None:
    with pytest.raises(ValueError, match="upgrade is none of"):
        parse_history("existing; upgrade")


@pytest.mark.parametrize("text", ["flood 1", "empty", "empty 4", "backup 1", "empty 1 @3; kill 2", "large"])
def test_a_history_that_can_not_happen_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=text.split()[0]):
        parse_history(text)


def test_shrinking_leaves_only_what_the_failure_needs() -> None:
    def fails(history: EventHistory) -> bool:
        is_emptied = any(event.name == "empty" and 2 in event.hosts for event in history.events)
        is_restored = any(event.name == "restore" for event in history.events)
        return is_emptied and is_restored and Condition.LARGE in history.conditions

    history = parse_history("large; compactions; backup; empty 1 2 3; restore @7; kill 1")
    assert format_history(shrink_history(history, fails)) == "large; empty 2; restore"


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ("run: etcd-flows replace-member /a.yaml etcd-01", ["replace-member /a.yaml etcd-01"]),
        ("Run etcd-flows snapshots list /a.yaml. Or wait.", ["snapshots list /a.yaml"]),
        ("`etcd-flows disaster-restore /a.yaml --plan` shows it", ["disaster-restore /a.yaml"]),
        (
            "etcd-flows disaster-restore /a.yaml --snapshot 1 (old); or etcd-flows snapshot-backup /a.yaml",
            ["disaster-restore /a.yaml --snapshot 1", "snapshot-backup /a.yaml"],
        ),
        ("(or: etcd-flows bootstrap-cluster /a.yaml --accept empty-cluster)", []),
    ],
)
def test_the_operator_finds_the_commands_in_a_message(message: str, expected: list[str]) -> None:
    assert [" ".join(words) for words in find_commands(message)] == expected
