"""The one type of all results: its fields are ``--json`` and the schema, and it renders itself to blocks."""

from collections.abc import Iterator
from typing import Annotated, Any, TypeVar

from pydantic import BaseModel, ConfigDict, Field, GetPydanticSchema, PlainSerializer

from tasks.base.output.blocks import Block
from tasks.base.output.plain import format_plain
from tasks.errors import EtcdFlowsError

# For aliases with a Field, which pydantic would ignore in a `type` statement.
_Value = TypeVar("_Value")

#: Type of a field that only ``render`` needs, as in ``plan: RenderOnly[Plan]``. It may hold any object, is not
#: validated, and is neither in the JSON nor in the schema.
RenderOnly = Annotated[_Value, GetPydanticSchema(lambda _type, handler: handler(Any)), Field(exclude=True)]

#: Type of a field that is ``keys`` in the JSON. In a flow's report it needs another name in Python: Prefect looks into
#: results with ``dict(model)``, which would call it.
NamedKeys = Annotated[_Value, Field(serialization_alias="keys")]

#: A duration or an age; the JSON has it to the millisecond.
Seconds = Annotated[float, PlainSerializer(lambda seconds: round(seconds, 3), return_type=float)]


class ReportPart(BaseModel):
    """An object in a report's JSON. The docstring below a field is its description in ``etcd-flows schema``."""

    model_config = ConfigDict(
        frozen=True,
        json_schema_serialization_defaults_required=True,  # the output has every key
        serialize_by_alias=True,  # for keys that are keywords of Python
        defer_build=True,  # a command creates only a few of the models that it imports
    )


class Report(ReportPart):
    """The result of a flow or a command. ``str(report)`` is the text that a pipe gets."""

    def render(self) -> Iterator[Block]:
        """Yield what people see: on the terminal, in the run's artifact, and in the message of its state."""
        raise NotImplementedError

    def render_details(self) -> Iterator[Block]:
        """Yield what only ``--verbose`` and the artifact show."""
        yield from ()

    @property
    def exit_code(self) -> int:
        """0, or the exit code if something has failed; a flow then raises :class:`FlowFailed`."""
        return 0

    @property
    def is_degraded(self) -> bool:
        """Whether it shows a problem that is no reason for an exit code, but for a run that is not green."""
        return False

    @property
    def artifact_name(self) -> str:
        """Key of a flow's artifact, after the cluster's name; empty for the name of the flow."""
        return ""

    def to_json(self) -> dict[str, Any]:
        """Return the document that ``--json`` prints: ``ok``, and the fields."""
        return {"ok": self.exit_code == 0, **self.model_dump(mode="json")}

    def __str__(self) -> str:
        return format_plain(self.render())


class FlowFailed(EtcdFlowsError):
    """A flow has run to its end, and its report shows a failure, such as a store that a backup has missed.

    Attributes:
        report: What the flow would have returned. Its text is the message, and its exit code that of the error.
    """

    has_multiline_message = True

    def __init__(self, report: Report) -> None:
        super().__init__(str(report))
        self.report = report
        self.exit_code = report.exit_code
