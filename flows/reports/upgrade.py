"""The report of upgrade-cluster."""

from collections.abc import Iterator

from flows.reports.common import PlannedReport
from tasks.base.output.blocks import Block, Headline


class UpgradeReport(PlannedReport):
    """Output of upgrade-cluster."""

    version: str
    """The version of etcd in the cluster file; all members run it if the plan was applied."""

    def render(self) -> Iterator[Block]:
        """See :class:`~tasks.base.output.report.Report`."""
        if self.applied:
            yield Headline(f"{self.plan.cluster}: all members run etcd {self.version}", "ok")
        else:
            yield from super().render()
