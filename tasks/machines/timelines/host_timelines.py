"""The timelines on one host, from its facts. Pure."""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import replace
from importlib.metadata import version as installed_version

from tasks.base.config.cluster import Cluster
from tasks.errors import Refused
from tasks.machines.hosts.facts import DataDir, HostFacts
from tasks.machines.timelines.record import StateFile, Timeline, has_newer_format, parse_state_file, parse_timeline


def get_state_file(facts: HostFacts) -> StateFile | None:
    """The host's state file; None if there is none, or if it is damaged."""
    return parse_state_file(facts.state) if facts.state else None


def get_data_dir_timeline(directory: DataDir | None) -> Timeline | None:
    """The timeline of a data directory; None if that is unknown."""
    return parse_timeline(directory.record) if directory and directory.record else None


def check_record_formats(facts: Mapping[str, HostFacts], quorum: int) -> None:
    """Refuse hosts with a record of a newer format: without its timeline, their data might seem old, or foreign.

    As with any record, one that only etcd's user vouches for counts only on a majority of the hosts.

    Raises:
        Refused: This release is too old for them.
    """
    directories = [(name, directory) for name, host_facts in facts.items() for directory in host_facts.data_dir.all]
    confirmed = {name for name, directory in directories if has_newer_format(directory.record)}
    claimed = {name for name, directory in directories if has_newer_format(directory.unconfirmed_record)}
    if confirmed or len(claimed) >= quorum:
        raise Refused(
            f"a newer release has written the timeline of the data on {', '.join(sorted(confirmed | claimed))}: "
            f"etcd-flows {installed_version('etcd-flows')} is too old to read it",
            state="no data is changed or removed; backups are still taken",
            remedy="upgrade etcd-flows on this machine",
        )


def confirm_records(facts: Mapping[str, HostFacts], quorum: int) -> dict[str, HostFacts]:
    """Let records count that the root of their own host has no copy of, if a majority of all hosts has that timeline.

    That is so if system disks were reset to images, and the data disks were not. The record of another member that
    still has it, too, came with a copy of its directory. It counts as this host's; the ids in the log show the rest
    (:mod:`tasks.data.cluster.member_ids`).

    Args:
        facts: The facts, by host name.
        quorum: Number of hosts that are a majority.
    """
    votes = Counter[Timeline]()
    for host_facts in facts.values():
        votes.update({timeline.shared_part for timeline in claimed_timelines(host_facts)})

    def confirm(name: str, directory: DataDir) -> DataDir:
        timeline = parse_timeline(directory.unconfirmed_record)
        if timeline is None or votes[timeline.shared_part] < quorum:
            return directory
        record = directory.unconfirmed_record
        owner_facts = facts.get(timeline.member)
        if timeline.member != name and owner_facts and get_timeline_in_use(owner_facts) == timeline:
            record = timeline.for_member(name).to_bytes().decode()
        return replace(directory, record=record, unconfirmed_record="")

    confirmed_facts = dict[str, HostFacts]()
    for name, host_facts in facts.items():
        data_dir = replace(
            host_facts.data_dir, all=tuple(confirm(name, directory) for directory in host_facts.data_dir.all)
        )
        confirmed_facts[name] = replace(host_facts, data_dir=data_dir)
    return confirmed_facts


def claimed_timelines(facts: HostFacts) -> list[Timeline]:
    """The timelines in all records on a host, confirmed or not."""
    records = (directory.record or directory.unconfirmed_record for directory in facts.data_dir.all)
    return [timeline for record in records if (timeline := parse_timeline(record))]


def get_timeline_at(facts: HostFacts, path: str) -> Timeline | None:
    """The timeline of the data directory with this path; None if there is none, or if that is unknown."""
    return get_data_dir_timeline(next((other for other in facts.data_dir.all if other.path == path), None))


def get_timeline_in_use(facts: HostFacts) -> Timeline | None:
    """The timeline of the data directory that the member uses; None if it has no data, or if that is unknown."""
    return get_data_dir_timeline(facts.data_dir.in_use)


def find_majority_timeline(cluster: Cluster, facts: Mapping[str, HostFacts]) -> Timeline | None:
    """The timeline that the state files and records of a majority of all hosts agree on; None if there is none."""
    timelines = list[Timeline]()
    for host_facts in facts.values():
        state_file, timeline = get_state_file(host_facts), get_timeline_in_use(host_facts)
        if state_file and timeline and (timeline.number, timeline.cluster) == (state_file.timeline, cluster.name):
            timelines.append(timeline.shared_part)
    for timeline, votes in Counter(timelines).items():
        if votes >= cluster.quorum:
            return timeline.with_members_of(cluster)
    return None


def find_timeline_record(host_facts: Iterable[HostFacts], number: int) -> Timeline | None:
    """The record of a timeline as most hosts have it; None if no host has one."""
    timelines = list[Timeline]()
    for facts in host_facts:
        own_timelines = filter(None, map(get_data_dir_timeline, facts.data_dir.all))
        timelines += [timeline for timeline in own_timelines if timeline.number == number][:1]
    votes = Counter(timeline.shared_part for timeline in timelines)
    return max(timelines, key=lambda timeline: votes[timeline.shared_part], default=None)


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
