"""Generates the parts of docs/ that come from the code: ``make docs`` writes them, and a test compares them.

In a flow's page, the hand-written text above :data:`MARK` is kept; the text below it comes from the flow's declaration
and from its example plans in ``tests/support/plans/examples.py``.
``cluster-file.md`` is generated entirely from the models.
"""

import json
import re
from collections.abc import Iterable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import click
from markdown_it import MarkdownIt

from deployments.cli.commands.schema import JsonSchema, build_cluster_file_schema
from deployments.cli.main import main
from deployments.server.automations import (
    APPROVAL_AUTOMATIONS,
    AutomationSpec,
    crash_automations,
    recorder_automations,
)
from flows.declarations import FLOWS
from flows.declarations.deployments import deployment_name
from flows.declarations.options import FlowOption, FlowOptions
from flows.runtime.prefect.audiences import AUTOMATION_PREFIX as OURS
from tasks.base.config.cluster import Cluster
from tasks.base.config.load import parse_cluster
from tasks.base.output.events import EVENT_DESCRIPTIONS, EVENT_NAME_PREFIX, INCIDENT_KINDS
from tasks.base.output.units import format_duration
from tasks.health.advice.diagnoses import DIAGNOSES_BY_SUBJECT
from tasks.machines.plans.diagram import format_mermaid
from tasks.operations.monitoring.rules import ALERT_RUNBOOK_FILE
from tests.support.plans.examples import EXAMPLE_PLANS
from tools.stability import EXPERIMENTAL_COMMANDS, get_stability

ROOT = Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"
MARK = "<!-- from here on made by `make docs` -->"
#: Flows that lock no host, so that several runs can be active at the same time.
UNLOCKED = frozenset({"preflight-cluster", "prune-snapshots", "check-cluster", "restore-drill"})
#: Sections of the cluster file whose keys are listed in another place.
_REPEATED_SECTION = re.compile(
    r".+\.ssh|monitoring\.\w+\.release"
    r"|monitoring\.receivers\[]|snapshots\.stores\[]\.retention|restore\.after_verification\[]"
)


def pages() -> dict[Path, str]:
    """Return the full text of all generated pages, by path."""
    flows = {DOCS / "flows" / f"{declaration.flow.name}.md": _flow_page(declaration) for declaration in FLOWS}
    generated = {DOCS / "cluster-file.md": cluster_file_page(), DOCS / "events.md": _events_page()}
    generated[DOCS / "diagnoses.md"] = _diagnoses_page()
    generated[DOCS / "limits.md"] = _limits_page()
    generated[ROOT / "tasks" / "operations" / "monitoring" / ALERT_RUNBOOK_FILE] = _runbook()
    return {**generated, DOCS / "flows" / "README.md": _index(), **flows}


def _runbook() -> str:
    """Return docs/alerts.md as one page without links, since Prometheus serves none of our other pages."""
    parser = MarkdownIt()
    tokens = parser.parse((DOCS / "alerts.md").read_text())
    for heading, text in pairwise(tokens):
        if heading.type == "heading_open":
            heading.attrSet("id", text.content.lower())
        if text.type == "inline":
            text.children = [child for child in text.children or () if not child.type.startswith("link_")]
    body = parser.renderer.render(tokens, parser.options, {})
    style = "body{max-width:45em;margin:auto;padding:1em;font:16px/1.5 sans-serif}pre{overflow:auto}"
    return (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8"><title>Alerts about etcd</title>\n'
        f'<meta name="viewport" content="width=device-width">\n<style>{style}</style></head>\n'
        f"<body>\n{body}</body></html>\n"
    )


def cluster_file_page() -> str:
    """Return the page with every key of the cluster file, in one table per section."""
    schema = build_cluster_file_schema()
    sections: dict[str, list[tuple[str, str, str, str]]] = {}
    for key, default, example, meaning in reference_rows(schema):
        name = key.strip("`")
        section, _, last = name.rpartition(".")
        sections.setdefault(section, []).append((f"`{last}`", default, example, meaning))
    lines = [
        "# The cluster file",
        "",
        "This page lists all keys of the cluster file. The [glossary](glossary.md) explains terms such as worker,",
        "store and drill.",
        "",
        "- A key is either required or has a default. If the default is not a fixed value, the table has *see text*,",
        "  and the last column describes it.",
        "- `[]` after a key means that its value is a list, and `{}` that it has an entry for each name.",
        "- A duration has a unit: `10s`, `30min`, `36h`, `14d`, `6w`, `6mo`, `2y`, or in words, `30 days`. A month",
        "  counts as 31 days and a year as 366, so that neither ends early. Where something is kept or locked, `6m`",
        "  is refused, since it could mean months or minutes. Keys that take seconds also take a duration.",
        "- A size has a unit of 1024 or of 1000: `1.5GiB`, `512Mi`, `10GB`.",
        "- A schedule is `never`, a name such as `@daily`, or [cron's fields](automation.md#change-the-schedule).",
        "- A path on the worker starts at the file's directory, unless it starts with `/` or `~`. It can't be a URL.",
        "- `${NAME}` in a value is replaced with the environment variable `NAME`.",
        "- Secrets are not written into the file, but set **by reference**: `env:NAME` is an environment variable,",
        "  `file:PATH` a file on the worker, and `block:secret/NAME` a",
        "  [block in Prefect](prefect.md#credentials-from-blocks).",
        "- Sections with the same keys are listed only once. For those of any `ssh`, `jump`, `release`, `retention` or",
        "  `receivers`, see [`ssh`](#ssh), [`ssh.jump`](#sshjump), [`etcd.release`](#etcdrelease),",
        "  [`snapshots.retention`](#snapshotsretention) and [`receivers`](#receivers). `restore.after_verification`",
        "  has the keys of `restore.before_stop`.",
        "",
        "`etcd-flows validate FILE` reports all problems in one run, and warns about settings that have no effect. It",
        "also checks the keys and certificates for etcd and the stores that this machine has, but connects to nothing.",
        "`etcd-flows schema` prints the JSON Schema for",
        "your editor; `deployments/clusters/full.yaml` shows all keys in place.",
    ]
    for section, rows in sections.items():
        lines += ["", f"## `{section}`" if section else "## Top level", ""]
        lines += ["| key | default | example | meaning |", "|---|---|---|---|"]
        lines += [f"| {' | '.join(row)} |" for row in rows]
    return "\n".join(lines) + "\n"


def reference_rows(schema: JsonSchema) -> Iterator[tuple[str, str, str, str]]:
    """Return all keys as Markdown, each with its default, example and meaning."""
    return _rows(schema, schema, "")


def _rows(group: JsonSchema, schema: JsonSchema, prefix: str) -> Iterator[tuple[str, str, str, str]]:
    required = group.get("required", ())
    for name, value in group["properties"].items():
        inner, suffix = _group_inside(value, schema)
        key = f"{prefix}{name}{suffix}"
        default = "required" if name in required else "" if inner else _cell(value["default"])
        example = "" if inner else _cell(value["examples"][0])
        default, meaning = _state_default_once(default, value["description"])
        yield f"`{key}`", default, example, meaning.replace("|", "\\|")
        if inner and inner is not group:  # a jump host's own jump host has the same keys again
            yield from _rows(inner, schema, f"{key}.") if not _REPEATED_SECTION.fullmatch(key) else ()


def _state_default_once(cell: str, description: str) -> tuple[str, str]:
    """Return both without a last sentence that only repeats the default, which an editor needs and a table does not."""
    meaning, _, stated = description.rpartition(" Default: ")
    if stated == "none." and cell in ("see text", "", "``", "`[]`", "`{}`"):
        return "none", meaning
    is_repeated = stated.replace("`", "").removesuffix(".") == cell.strip("`").removesuffix(".0")
    return cell, meaning if is_repeated else description


def _group_inside(value: JsonSchema, schema: JsonSchema) -> tuple[JsonSchema | None, str]:
    for choice in value.get("anyOf", [value]):
        by_name = choice.get("additionalProperties") or {}
        for candidate, suffix in ((choice, ""), (choice.get("items", {}), "[]"), (by_name, "{}")):
            if "$ref" in candidate:
                return schema["$defs"][candidate["$ref"].rpartition("/")[2]], suffix
    return None, ""


def _cell(value: Any) -> str:
    if value is None:
        return "see text"
    text = value if isinstance(value, str) else json.dumps(value)
    return f"`{text}`".replace("|", "\\|")


def _events_page() -> str:
    rows = [(f"`{EVENT_NAME_PREFIX}{name}`", when, payload) for name, (when, payload) in EVENT_DESCRIPTIONS.items()]
    told_of = [
        (
            automation.name.removeprefix(OURS),
            _describe_trigger(automation),
            automation.subject or getattr(automation.actions[0], "message", ""),
        )
        for automation in (*crash_automations(), *recorder_automations(), *APPROVAL_AUTOMATIONS)
    ]
    incidents = [
        (f"`{EVENT_NAME_PREFIX}{event}`", kind.title, kind.end_title) for event, kind in INCIDENT_KINDS.items()
    ]
    parts = [
        (DOCS / "events.md").read_text().partition(MARK)[0].rstrip(),
        MARK,
        "## The events",
        as_markdown_rows(("event", "when", "payload"), _state_last_column_once(rows)),
        "## The incidents",
        as_markdown_rows(("fault", "first message", "last message"), incidents),
        f"## The automations\n\nTheir names start with `{OURS.strip()}`. There is one `backup missed` for each cluster "
        "whose backups have a schedule, and one `no worker` for each work pool; each has a second automation for its "
        "end. Each receiver has a copy of the others that send a message. Runs send the messages about incidents "
        "themselves.",
        as_markdown_rows(
            ("automation", "reacts to", "message"),
            [
                *_state_last_column_once(told_of),
                ("backup missed", "no `etcd-flows.snapshot.completed` in time", "No etcd backup of ..."),
                ("no worker", "no `prefect.work-pool.ready` in time", "No worker of etcd-flows is running"),
            ],
        ),
    ]
    return "\n\n".join(parts) + "\n"


def _state_last_column_once(rows: Iterable[tuple[str, ...]]) -> Iterator[tuple[str, ...]]:
    previous = ""
    for *cells, last in rows:
        yield (*cells, "as above" if last and last == previous else last)
        previous = last


def _diagnoses_page() -> str:
    parts = [(DOCS / "diagnoses.md").read_text().partition(MARK)[0].rstrip(), MARK]
    for subject, diagnoses in DIAGNOSES_BY_SUBJECT.items():
        parts.append(f"## {subject}")
        for diagnosis in diagnoses:
            parts += [f"### {diagnosis.name}", diagnosis.condition, f"**What to do:** {diagnosis.remedy}"]
    return "\n\n".join(parts) + "\n"


def _limits_page() -> str:
    introduction = (DOCS / "limits.md").read_text().partition(MARK)[0].rstrip()
    names = sorted(name for name in main.commands if get_stability(name) == "experimental")
    rows = [(f"`{name}`", EXPERIMENTAL_COMMANDS[name]) for name in names]
    table = as_markdown_rows(("experimental command", "why"), rows)
    return "\n\n".join([introduction, MARK, table, "All other commands are stable."]) + "\n"


def _describe_trigger(automation: AutomationSpec) -> str:
    if automation.trigger.after:
        return f"no event of the run for {format_duration(automation.trigger.within.total_seconds())}"
    return f"`{min(automation.trigger.expect)}`"


def _index() -> str:
    rows = [(f"[{declaration.flow.name}]({declaration.flow.name}.md)", _summary(declaration)) for declaration in FLOWS]
    head = (
        "# The flows\n\nEach flow is a command and a deployment. You can start it from the command line, from a form "
        "in Prefect's UI, through the API, or with `etcd-flows trigger FLOW CLUSTER -p PARAMETER=VALUE`. Unless its "
        "page says otherwise, a flow is refused while another run [locks](../glossary.md#lock) the hosts.\n\n"
    )
    return f"{head}{as_markdown_rows(('flow', 'does'), rows)}\n"


def _flow_page(declaration: type[FlowOptions]) -> str:
    path = DOCS / "flows" / f"{declaration.flow.name}.md"
    introduction = path.read_text().partition(MARK)[0].rstrip() if path.exists() else ""
    introduction = introduction or f"# {declaration.flow.name}\n\n{_summary(declaration)}"
    return (
        "\n\n".join([introduction, MARK, *_usage(declaration), *_diagrams(declaration), *_options(declaration)]) + "\n"
    )


def _diagrams(declaration: type[FlowOptions]) -> Iterator[str]:
    """Return the diagram of each example plan with its caption; nothing if the flow has no example."""
    examples = EXAMPLE_PLANS.get(declaration.flow.name, ())
    if examples:
        yield "## A typical plan"
    for plan_example in examples:
        yield plan_example.__doc__ or ""
        yield f"```mermaid\n{format_mermaid(plan_example())}\n```"


def _usage(declaration: type[FlowOptions]) -> Iterator[str]:
    command = main.commands[declaration.flow.name]
    context = click.Context(command, info_name=f"etcd-flows {declaration.flow.name}")
    if reason := EXPERIMENTAL_COMMANDS.get(declaration.flow.name):
        yield f"**This flow is [experimental](../limits.md#stable-and-experimental-commands).** {reason}"
    yield "## Use"
    yield f"```console\n$ {context.command_path} {' '.join(command.collect_usage_pieces(context))}\n```"
    yield _join_lines((command.help or "").partition("\n\n")[2])  # the introduction says what the summary does
    name = declaration.flow.name
    sentences = [f"Its [deployment](../automation.md#deployments) is `{deployment_name(name, 'prod-a')}`."]
    if declaration.flow.schedule(_example()):
        sentences.append("It can run on [a schedule](../automation.md#change-the-schedule).")
    if daily_parameters := declaration.flow.daily_parameters:
        sentences.append(f"A second schedule runs it once a day with `{'`, `'.join(daily_parameters)}`.")
    if name in UNLOCKED:
        sentences.append("Several runs can be active at the same time.")
    elif name == "verify-snapshots":  # it locks only the state directory
        sentences.append("A second run on the same machine is refused.")
    elif declaration.flow.always_running:
        sentences.append("A second run is harmless; if the schedule has started it, the first one ends.")
    yield " ".join(sentences)


def _options(declaration: type[FlowOptions]) -> Iterator[str]:
    """Return a table of all options, with their names on the command line and in forms and the API."""
    if not declaration.options():
        return
    command = main.commands[declaration.flow.name]
    context = click.Context(command, info_name=command.name)
    usage = {parameter.name: _parameter_usage(parameter, context) for parameter in command.params}
    rows = [
        (usage.get(option.name, ""), f"`{option.name}`", _default(option), str(option.help))
        for option in declaration.options()
    ]
    yield "## Options"
    yield as_markdown_rows(("command line", "form and API", "default", "meaning"), rows)


def _parameter_usage(parameter: click.Parameter, context: click.Context) -> str:
    if not isinstance(parameter, click.Option):
        return f"`{parameter.make_metavar(context)}`"
    value = "" if parameter.is_flag else f" {parameter.make_metavar(context)}"
    return f"`{', '.join(parameter.opts)}{value}`"


def _default(option: FlowOption) -> str:
    if option.required:
        return "required"
    return f"`{option.default}`" if option.default and option.type is not bool else ""


def _example() -> Cluster:
    file = ROOT / "deployments/clusters/full.yaml"
    return parse_cluster(file.read_bytes(), file, {"HOME": "/root"}).cluster


def _summary(declaration: type[FlowOptions]) -> str:
    return (declaration.__doc__ or "").partition("\n")[0]


def _join_lines(text: str) -> str:
    return re.sub(r"(?<!\n)\n(?!\n)", " ", text)


def as_markdown_rows(headings: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    """Format a Markdown table; double backticks of docstrings become single ones."""
    lines = []
    for row in (headings, ["---"] * len(headings), *rows):
        cells = [cell.replace("``", "`").replace("|", "\\|").replace("\n", " ") for cell in row]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def write() -> None:
    """Write all pages."""
    for path, text in pages().items():
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)


if __name__ == "__main__":
    write()
