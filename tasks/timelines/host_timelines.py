"""The timelines on one host, from its facts. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from tasks.hosts.facts import DataDir, HostFacts
from tasks.timelines.record import StateFile, Timeline, parse_state_file, parse_timeline


def get_state_file(facts: HostFacts) -> StateFile | None:
    """The host's state file; None if there is none, or if it is damaged."""
    return parse_state_file(facts.state) if facts.state else None


def get_data_dir_timeline(directory: DataDir | None) -> Timeline | None:
    """The timeline of a data directory; None if that is unknown."""
    return parse_timeline(directory.record) if directory and directory.record else None


def get_timeline_in_use(facts: HostFacts) -> Timeline | None:
    """The timeline of the data directory that the member uses; None if it has no data, or if that is unknown."""
    return get_data_dir_timeline(facts.data_dir.in_use)


def find_prepared_data_dir(facts: HostFacts, number: int = 0) -> DataDir | None:
    """The prepared directory of a timeline, by default of the newest one; None if there is none."""
    prepared = {}
    for directory in facts.data_dir.all:
        if directory.prepared and (timeline := get_data_dir_timeline(directory)):
            prepared[timeline.number] = directory
    return prepared.get(number or max(prepared, default=0))


def known_timeline_numbers(host_facts: Iterable[HostFacts]) -> set[int]:
    """Return the numbers of all timelines in the state files and data directories of these hosts."""
    numbers = set[int]()
    for facts in host_facts:
        if state := get_state_file(facts):
            numbers.add(state.timeline)
        for directory in facts.data_dir.all:
            if timeline := get_data_dir_timeline(directory):
                numbers.add(timeline.number)
    return numbers


def running_timeline_number(facts: HostFacts) -> int:
    """Number of the timeline that the running etcd uses; 0 if none runs, or if it is unknown."""
    path = (facts.service.environ or {}).get("ETCD_DATA_DIR")
    if not facts.service.running:
        return 0
    directory = next((data_dir for data_dir in facts.data_dir.all if data_dir.path == path), None)
    if timeline := get_data_dir_timeline(directory):
        return timeline.number
    state = get_state_file(facts)  # the directory was deleted
    return state.timeline if state and state.data_dir == path else 0
