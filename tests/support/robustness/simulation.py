"""Hosts and a store that exist only as observations, so that a test can act the part of a product for the judge."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from tests.support.robustness.judge import Judge, OutsideChange
from tests.support.robustness.observations import Copy, MemberReport, SiteObservation, Write, WriteTimes, compute_values

HOSTS = ("etcd-01", "etcd-02", "etcd-03")


def build_copy(name: str, writes: Sequence[Write], **fields: Any) -> Copy:
    """Return a copy in which these writes have the revisions from 1 on."""
    revisions = {write: revision for revision, write in enumerate(writes, 1)}
    return Copy(name, len(writes), revisions, compute_values(writes), **fields)


class Simulation:
    """Three members that another tool manages, on the timeline 1, with ten writes; the snapshot ``backup`` has them.

    Attributes:
        copies: All readable copies by name; tests may change them.
        unreachable: The places that the product can't reach.
        files: What shows a change of each file, by ``PLACE:PATH``; tests may change them.
    """

    def __init__(self) -> None:
        self.copies = {f"{host}:/1": build_copy(f"{host}:/1", [], is_in_use=True) for host in HOSTS}
        self.unreachable: set[str] = set()
        self.files: dict[str, str] = {}
        self._acknowledged: dict[Write, WriteTimes] = {}
        self._judge = Judge(HOSTS, is_existing=True)
        self.write(10)
        self.store("backup", "etcd-01:/1")

    def write(self, count: int, hosts: Sequence[str] = HOSTS) -> None:
        """Let the members of these hosts acknowledge writes together."""
        first_number = len(self._acknowledged) + 1
        writes = {f"{hosts[0]}/{number:06d}": number for number in range(first_number, first_number + count)}
        self._acknowledged |= {write: WriteTimes(number, number + 0.5) for write, number in writes.items()}
        for copy in self._observe().member_copies.values():
            if copy.place in hosts:
                all_writes = [*copy.applied, *writes]
                self.copies[copy.name] = build_copy(copy.name, all_writes, is_in_use=True, compacted=copy.compacted)

    def store(self, snapshot_id: str, source: str) -> None:
        """Store a copy as a snapshot."""
        self.copies[snapshot_id] = build_copy(snapshot_id, [*self.copies[source].applied])

    def switch(self, source: str, directory: str = "/2", hosts: Sequence[str] = HOSTS) -> None:
        """Let these hosts use the data of a copy, in a new directory or instead of one that they have."""
        writes = [*self.copies[source].applied]
        for copy in self._observe().member_copies.values():
            if copy.place in hosts:
                self.change(copy.name, is_in_use=False)
        for host in hosts:
            self.copies[f"{host}:{directory}"] = build_copy(f"{host}:{directory}", writes, is_in_use=True)

    def restore(self, source: str, bump: int = 1000) -> None:
        """Let all hosts use the data of a copy on the timeline 2, with revisions that are marked as compacted."""
        self.switch(source)
        for host in HOSTS:
            self.change(f"{host}:/2", compacted=self.copies[source].revision + bump)

    def change(self, name: str, **fields: Any) -> None:
        """Change some fields of a copy."""
        self.copies[name] = replace(self.copies[name], **fields)

    def delete(self, *names: str) -> None:
        """Delete copies."""
        for name in names:
            del self.copies[name]

    @contextmanager
    def fault(self, **kind: bool) -> Iterator[None]:
        """What the block changes is a fault; the keywords are those of :class:`OutsideChange`."""
        before = self._observe()
        yield
        self._judge.note_fault(OutsideChange((), **kind), before, self._observe())

    @contextmanager
    def run(self, command: str) -> Iterator[dict[str, Any]]:
        """What the block changes is the work of a command; the block fills in its report, unless it is killed."""
        report: dict[str, Any] = {}
        self._judge.note_start(command.split(), self._observe())
        yield report
        self._judge.note_result(report, self._observe())

    def end(self, **fields_of_last_member: Any) -> None:
        """Let the product call the cluster healthy."""
        observation = self._observe()
        members = [
            MemberReport(host, True, HOSTS, "id", len(copy.applied), tuple(copy.applied), copy.values)
            for host, copy in observation.member_copies.items()
        ]
        self._judge.check_end([*members[:-1], replace(members[-1], **fields_of_last_member)], observation)

    def _observe(self) -> SiteObservation:
        return SiteObservation(
            dict(self._acknowledged), dict(self.copies), frozenset(self.unreachable), dict(self.files)
        )
