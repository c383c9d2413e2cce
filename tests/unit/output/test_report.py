"""A report is its JSON and its schema, and renders to plain text and Markdown."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from markdown_it import MarkdownIt

from flows.declarations.clusters import CheckCluster
from flows.runtime.cluster_flow import DirectFlow
from tasks.base.messages import NO_CLUSTER, Command
from tasks.base.output.blocks import Block, CommandLine, Headline, Notes, Table, Text, Verbatim
from tasks.base.output.errors import render_error
from tasks.base.output.markdown import format_markdown
from tasks.base.output.plain import format_plain
from tasks.base.output.report import FlowFailed, RenderOnly, Report, Seconds
from tasks.errors import EtcdFlowsError, MultipleErrors, Refused
from tests.support.cli.subprocess_runner import VALID_CLUSTER_FILE
from tests.support.prefect.recording_run import RecordingRun


class SampleReport(Report):
    seconds: Seconds
    note: str | None = None
    secret: RenderOnly[object]

    def render(self) -> Iterator[Block]:
        yield Headline("prod-a: done")
        yield Notes([], title="nothing")
        yield Table.of(("store", "size", "where"), [("a|b", "1 MiB", "/srv")], narrow_columns=("store", "size"))
        yield Notes(["one", "  detail"], title="steps:")
        yield CommandLine("", "not shown")
        yield CommandLine("etcd-flows status", "next")


REPORT = SampleReport(seconds=1.23456, secret=object())


def test_json_and_schema_have_all_fields_but_those_for_rendering() -> None:
    assert REPORT.to_json() == {"ok": True, "seconds": 1.235, "note": None}
    schema = SampleReport.model_json_schema(mode="serialization")
    assert schema["required"] == [*schema["properties"]] == ["seconds", "note"]


def test_text_leaves_out_empty_blocks() -> None:
    assert str(REPORT).splitlines() == [
        "prod-a: done",
        "",
        "store  size   where",
        "-----  -----  -----",
        "a|b    1 MiB  /srv",
        "",
        "steps:",
        "  one",
        "    detail",
        "next: etcd-flows status",
    ]


def test_markdown_has_the_narrow_columns_nested_lists_and_commands_as_code() -> None:
    html = MarkdownIt().enable("table").render(format_markdown(REPORT.render())).replace("\n", "")
    assert "<tr><td>a|b</td><td>1\u00a0MiB</td></tr>" in html
    assert "<li>one<ul><li>detail</li></ul></li>" in html
    assert "<p><code>etcd-flows status</code></p>" in html


@pytest.mark.parametrize("command", ["get 'a`b'", "get ``<img src=x>`", "``` [a](http://b)"])
def test_a_command_is_inline_code_with_exactly_its_text(command: str) -> None:
    _, paragraph, _ = MarkdownIt().parse(format_markdown([CommandLine(command)]))
    assert [(token.type, token.content) for token in paragraph.children or ()] == [("code_inline", command)]


def test_no_block_lets_a_key_name_become_a_link_or_a_tag() -> None:
    key = "<img src=x> [a](http://b) ![c](http://d)"
    fenced = f"```\n{key}"
    blocks: list[Block] = [Headline(key), Text(key), Notes([key], key), Table.of([key], [[key]], title=key)]
    html = MarkdownIt().enable("table").render(format_markdown([*blocks, CommandLine(fenced, key), Verbatim(fenced)]))
    assert "<img" not in html
    assert "<a " not in html


BUSY = Refused("it is busy", host="etcd-01", remedy="wait")
BUSY.command = Command("status", cluster=NO_CLUSTER)


@pytest.mark.parametrize("error", [EtcdFlowsError("it failed"), BUSY, MultipleErrors("2 failed", [BUSY, BUSY])])
def test_the_blocks_of_an_error_say_the_same_as_its_text_in_a_log(error: EtcdFlowsError) -> None:
    assert format_plain(render_error(error)) == str(error)


def test_a_flow_publishes_its_report_as_an_artifact(tmp_path: Path) -> None:

    file = tmp_path / "prod-a.yaml"
    file.write_text(VALID_CLUSTER_FILE)
    with RecordingRun() as run:
        DirectFlow(CheckCluster, lambda _cluster, _options: REPORT).run(str(file), CheckCluster(deep=False))
    assert run.artifacts == {"prod-a-check-cluster": format_markdown(REPORT.render())}


class FailedReport(SampleReport):
    @property
    def exit_code(self) -> int:
        return 1


def test_a_flow_whose_report_shows_a_failure_raises_it_after_publishing_it(tmp_path: Path) -> None:
    file = tmp_path / "prod-a.yaml"
    file.write_text(VALID_CLUSTER_FILE)
    report = FailedReport(seconds=1, secret=None)
    with RecordingRun() as run, pytest.raises(FlowFailed) as failure:
        DirectFlow(CheckCluster, lambda _cluster, _options: report).run(str(file), CheckCluster(deep=False))
    assert (failure.value.report, failure.value.exit_code, str(failure.value)) == (report, 1, str(report))
    assert run.artifacts == {"prod-a-check-cluster": format_markdown(report.render())}
