"""The report of enable-monitoring."""

from collections.abc import Iterator

from flows.reports.common import PlannedReport
from tasks.base.output.blocks import Block, CommandLine, Headline, Table, Text
from tasks.operations.monitoring.access import MonitoringAccess
from tasks.operations.monitoring.verification import ScrapeTarget


class MonitoringReport(PlannedReport):
    """Output of enable-monitoring."""

    host: str = ""
    """The monitoring host; empty with --plan and with --remove."""
    targets: tuple[ScrapeTarget, ...] = ()
    """The members as Prometheus sees them."""
    access: MonitoringAccess | None = None
    """The URLs of Grafana, Prometheus and Alertmanager, and how to reach them; null with --plan and with --remove."""

    @property
    def exit_code(self) -> int:
        """1 if a member is not scraped or not healthy; all other failures raise an error."""
        return 0 if all(target.is_healthy for target in self.targets) else 1

    def render(self) -> Iterator[Block]:
        """See :class:`~tasks.base.output.report.Report`."""
        if not self.host:
            yield from self.render_summary("monitoring removed")
            return
        result = (
            f"monitored on {self.host}"
            if self.applied
            else f"nothing to do: {self.host} already matches the cluster file"
        )
        yield Headline(f"{self.plan.cluster}: {result}", "warning" if self.exit_code else "ok")
        yield Table.of(
            ("member", "metrics", "state", "health"),
            [(target.member, target.url, target.state, target.health or "not checked") for target in self.targets],
            row_tones=["ok" if target.is_healthy else "error" for target in self.targets],
        )
        yield self.plan.render_notes()
        if self.access:
            yield from _render_access(self.access)


def _render_access(access: MonitoringAccess) -> Iterator[Block]:
    yield Text("")
    for title, url in access.urls.items():
        yield Text(f"{title}: {url}")
    if access.grafana_user:
        yield Text(f"log in to Grafana as {access.grafana_user}, with the password in {access.grafana_password_source}")
    yield CommandLine(access.tunnel, "to reach them from your machine, keep this running")
