"""How a command reaches Prefect's UI, where people have no shell on the worker.

1. Code puts a ``Command`` or ``Options`` into a ``Message`` (:mod:`tasks.base.messages`). There it stays data, through
   errors, findings, plans and reports.
2. Whatever is sent to Prefect (log lines, states, artifacts, events, the overview page, the approval form) becomes text
   in ``format_message`` of the current run (:class:`tasks.base.run.Run`).
3. If the run's cluster has deployments, that is :meth:`DeployedCluster.format_message`: a command becomes a deployment
   to run, and an option a field of its form. Otherwise, it is the command line that a terminal shows. On the
   overview page, a deployment is also a link to its form.

Messages to receivers, files on hosts, and the reports and errors that callers get, keep their command lines.
"""

import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import PurePath
from typing import Any, get_origin
from uuid import uuid4

import httpx
from prefect.client.orchestration import SyncPrefectClient, get_client
from prefect.context import FlowRunContext
from prefect.exceptions import ObjectNotFound

from flows.declarations import FLOWS
from flows.declarations.clusters import CheckCluster
from flows.declarations.deployments import DEFAULT_WORK_POOL, deployment_name
from flows.declarations.options import FlowOption, format_field_title
from flows.runtime.prefect.links import format_form_page, format_relative_link
from tasks.base.config.load import find_cluster_file
from tasks.base.messages import Command, Message, Options, Wording
from tasks.base.output.blocks import Block, map_texts
from tasks.base.output.markdown import escape_markdown, format_markdown
from tasks.errors import InputError, to_single_line


@dataclass(frozen=True)
class DeployedCluster:
    """A cluster that has deployments.

    Args:
        name: Name of its file, without the suffix.
        pool: Its work pool.
        flow: Name of the flow that is running; a flag may stand for different parameters in different flows.
    """

    name: str
    pool: str
    flow: str = ""

    def format_message(self, message: Wording) -> str:
        """Return a message with deployments instead of this cluster's commands, and parameters instead of options."""
        return "".join(map(self._format_part, Message(message).parts))

    def format_command_lines(self, message: Wording) -> str:
        """Return a message whose commands have this cluster's name: the path of its file is that on one worker."""
        return "".join(
            str(Command(part.name, *part.words, cluster=self.name))
            if isinstance(part, Command) and _get_file_name(part.cluster) == self.name
            else str(part)
            for part in Message(message).parts
        )

    def format_with_links(self, client: SyncPrefectClient, blocks: Iterable[Block]) -> str:
        """Return blocks as Markdown in which each deployment is a link to its form, with the parameters filled in."""
        links = dict[str, str]()

        def format_part(part: str | Command | Options) -> str:
            text = self._format_part(part)
            if not (isinstance(part, Command) and (page := self._find_form_page(client, part))):
                return text
            # Blocks have no markup, so a word that no other text can contain takes the link's place in them.
            links[placeholder := uuid4().hex] = format_relative_link(escape_markdown(to_single_line(text)), page)
            return placeholder

        markdown = format_markdown(
            map_texts(block, lambda text: "".join(map(format_part, Message(text).parts))) for block in blocks
        )
        for placeholder, link in links.items():
            markdown = markdown.replace(f"`{placeholder}`", link).replace(placeholder, link)
        return markdown

    def _find_form_page(self, client: SyncPrefectClient, command: Command) -> str:
        """Empty if the command has no deployment. A confirmation is left for the person to type."""
        if (parameters := self._list_parameters(command)) is None:
            return ""
        try:
            deployment = client.read_deployment_by_name(deployment_name(command.name, self.name, self.pool))
        except ObjectNotFound:
            return ""
        parameters.pop("confirm", None)
        return format_form_page(deployment.id, parameters)

    def _list_parameters(self, command: Command) -> dict[str, Any] | None:
        """None unless the command is a flow for this cluster, whose form has all that its words say."""
        declaration = next((declared for declared in FLOWS if declared.flow.name == command.name), None)
        if declaration is None or _get_file_name(command.cluster) != self.name:
            return None
        parameters = convert_to_parameters(declaration.options(), command.words)
        return None if parameters is None else {"cluster": self.name, **parameters}

    def _format_part(self, part: str | Command | Options) -> str:
        match part:
            case Options():
                return _format_parameters(self.flow, part)
            case Command() if _get_file_name(part.cluster) == self.name:
                return self._format_command(part)
        return str(part)

    def _format_command(self, command: Command) -> str:
        """The deployment with its parameters. A command that is no flow stays one, with a name instead of a path."""
        if command.name == "snapshots list" and not command.words:
            return f"the page {self.name}-snapshots"
        if (parameters := self._list_parameters(command)) is None:
            return str(Command(command.name, *command.words, cluster=self.name))
        name = deployment_name(command.name, self.name, self.pool)
        return f"deployment {name} with {_format_assignments(parameters)}"


def format_option_help(text: Wording, flow: str) -> str:
    """Return the help text of an option for the form of this flow, with parameters instead of options."""
    parts = Message(text).parts
    return "".join(_format_parameters(flow, part) if isinstance(part, Options) else str(part) for part in parts)


def _format_parameters(flow: str, options: Options) -> str:
    """Options as the parameters of this flow; if it lacks them, as those of the first flow that has them."""
    for declaration in sorted(FLOWS, key=lambda declared: declared.flow.name != flow):
        parameters = convert_to_parameters(declaration.options(), options.words)
        if parameters is None:
            continue
        (name, value), *_ = parameters.items()
        names_field = len(options.words) == 1 and value is not False
        return f'"{format_field_title(name)}"' if names_field else _format_assignments(parameters)
    return str(options)


def find_deployed_cluster(cluster_argument: str) -> DeployedCluster | None:
    """Return the cluster of the current flow run; None if it has no deployments, or if that is unknown.

    Args:
        cluster_argument: The run's parameter ``cluster``: a name, or the path of a file.
    """
    context = FlowRunContext.get()
    flow_run = context.flow_run if context else None
    flow = context.flow.name if context and context.flow else ""
    name = _get_file_name(cluster_argument)
    if flow_run and flow_run.deployment_id and flow_run.work_pool_name:
        return DeployedCluster(name, flow_run.work_pool_name, flow)
    try:
        # Another file with the same name is another cluster.
        if not find_cluster_file(name, os.environ).samefile(find_cluster_file(cluster_argument, os.environ)):
            return None
        with get_client(sync_client=True) as client:
            deployment = client.read_deployment_by_name(deployment_name(CheckCluster.flow.name, name))
    except InputError, OSError, ObjectNotFound, httpx.HTTPError:
        return None
    return DeployedCluster(name, deployment.work_pool_name or DEFAULT_WORK_POOL, flow)


def _get_file_name(cluster_argument: str) -> str:
    return PurePath(cluster_argument).name.removesuffix(".yaml").removesuffix(".yml")


def convert_to_parameters(options: Sequence[FlowOption], words: Iterable[str]) -> dict[str, Any] | None:
    """Return the parameters that mean the same as these words of a command line; None if a word has none."""
    options_by_flag = {flag: option for option in options for flag in option.cli_flags}
    arguments = (option for option in options if option.argument)
    parameters: dict[str, Any] = {}
    remaining_words = iter(words)
    for word in remaining_words:
        option = options_by_flag.get(word) if word.startswith("-") else next(arguments, None)
        if option is None:
            return None
        if option.type is bool:
            parameters[option.name] = not option.default
            continue
        value = word if option.argument else next(remaining_words, "")
        if get_origin(option.type) is tuple:
            parameters.setdefault(option.name, []).append(value)
        else:
            parameters[option.name] = int(value) if option.type in (int, float) and value.isdecimal() else value
    return parameters


def _format_assignments(parameters: Mapping[str, object]) -> str:
    return ", ".join(f"{format_field_title(name)}: {_format_value(value)}" for name, value in parameters.items())


def _format_value(value: object) -> str:
    """What to do with a field. The quotes show where a text ends; the form also accepts it with them."""
    if isinstance(value, bool):
        return "on" if value else "off"
    if isinstance(value, list):
        return " and ".join(map(_format_value, value))
    return str(value) if len(str(value).split()) == 1 else f'"{value}"'
