"""A run without Prefect that records its events and artifacts."""

from collections.abc import Mapping
from typing import Any

from tasks.base.output.events import EVENT_NAME_PREFIX
from tasks.base.output.incidents import CheckResults
from tasks.base.run import Run


class RecordingRun(Run):
    """Records a flow's events and artifacts: enter it, then call the flow's ``run``.

    Attributes:
        events: Names without their prefix, in order.
        resources, payloads: Of the last event with each name.
        artifacts: The last content, by key.
        check_results: All that it has reported for incidents.
    """

    def __init__(self) -> None:
        super().__init__()
        self.events: list[str] = []
        self.resources: dict[str, Mapping[str, str]] = {}
        self.payloads: dict[str, Mapping[str, Any]] = {}
        self.artifacts: dict[str, str | float] = {}
        self.check_results: list[CheckResults] = []

    def send(self, event: str, resource: Mapping[str, str], payload: Mapping[str, Any]) -> None:
        name = event.removeprefix(EVENT_NAME_PREFIX)
        self.events.append(name)
        self.resources[name] = resource
        self.payloads[name] = payload

    def report_checks(self, results: CheckResults) -> None:
        self.check_results.append(results)

    def publish(self, key: str, data: str | float, description: str) -> None:
        self.artifacts[key] = data
