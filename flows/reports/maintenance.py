"""The report of maintain-cluster."""

from collections.abc import Iterator, Mapping

from flows.reports.common import PlannedReport
from tasks.base.output.blocks import Block, Table, Text
from tasks.base.output.report import ReportPart
from tasks.base.output.units import format_size
from tasks.operations.maintenance.largest_prefixes import PrefixUsage


class DatabaseSize(ReportPart):
    """The size of a member's database before and after the run."""

    member: str
    bytes_before: int
    bytes_after: int


def compare_database_sizes(sizes_before: Mapping[str, int], sizes_after: Mapping[str, int]) -> list[DatabaseSize]:
    """Combine sizes in bytes by member; members that were measured only once are left out."""
    return [
        DatabaseSize(member=name, bytes_before=size, bytes_after=sizes_after[name])
        for name, size in sizes_before.items()
        if name in sizes_after
    ]


class MaintenanceReport(PlannedReport):
    """Output of maintain-cluster."""

    databases: list[DatabaseSize]
    largest: list[PrefixUsage]
    """The largest prefixes; they are listed with --largest, or if the database was full."""

    def render(self) -> Iterator[Block]:
        """See :class:`~tasks.base.output.report.Report`."""
        yield from super().render()
        if self.applied:
            sizes = [
                (size.member, format_size(size.bytes_before), format_size(size.bytes_after)) for size in self.databases
            ]
            yield Table.of(("member", "before", "after"), sizes)
        if self.largest:
            prefixes = [
                (usage.prefix, usage.key_count, format_size(usage.bytes), usage.writes) for usage in self.largest
            ]
            yield Table.of(("prefix", "keys", "data", "writes"), prefixes)
            yield Text("etcd keeps the previous values of a key until they are compacted (etcd.auto_compaction).")
