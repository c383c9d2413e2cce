"""Common parts of all commands, and the commands that run flows, created from their declarations."""

from __future__ import annotations

import copy
import functools
import inspect
import os
import pkgutil
import sys
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Literal, get_args, get_origin

import click
from click.shell_completion import CompletionItem

from flows.declarations import FLOWS
from flows.declarations.options import FlowOption, FlowOptions

#: Options of many commands. Help lists them last, in this order.
_COMMON = ("--store", "--reason", "--requested-by", "--plan", "--json", "--verbose", "--help")


class CommandWithExamples(click.Command):
    """A command whose help lists its own options first, and has examples. An error is printed without a traceback."""

    def __init__(self, *args: Any, examples: Iterable[str] = (), **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.examples = tuple(examples)

    def invoke(self, ctx: click.Context) -> object:
        """Run the command."""
        try:
            return super().invoke(ctx)
        except (click.ClickException, click.exceptions.Exit, click.Abort, BrokenPipeError):
            raise  # usage errors, regular exits, Ctrl-C at a question, and a pipe closed by its reader, such as `head`
        except Exception as error:  # noqa: BLE001 - every error is printed with its remedy
            from deployments.cli.output import print_command_failure

            sys.exit(print_command_failure(error, as_json=ctx.params.get("as_json", False)))

    def get_params(self, ctx: click.Context) -> list[click.Parameter]:
        """All parameters, common options last."""
        order = {name: number for number, name in enumerate(_COMMON, 1)}
        return sorted(super().get_params(ctx), key=lambda each: max(order.get(name, 0) for name in each.opts))

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the examples."""
        if self.examples:
            with formatter.section("Examples"):
                for each in self.examples:
                    formatter.write(f"  {ctx.command_path} {each}".rstrip() + "\n")
        super().format_epilog(ctx, formatter)


class OptionWithAliases(click.Option):
    """An option that may have old names: they still work, but help shows only the first long name."""

    @property
    def visible_names(self) -> list[str]:
        """The names that help shows."""
        long = [name for name in self.opts if name.startswith("--")]
        return [name for name in self.opts if name not in long[1:]]

    def get_help_record(self, ctx: click.Context) -> tuple[str, str] | None:
        """The entry in the list of options."""
        visible = copy.copy(self)
        visible.opts = self.visible_names
        return click.Option.get_help_record(visible, ctx)


class FullHelpGroup(click.Group):
    """A group whose help shows complete descriptions of its commands, on several lines if necessary."""

    command_class = CommandWithExamples

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the commands."""
        with formatter.section("Commands"):
            formatter.write_dl(_rows(self.commands.values()))


class SectionedGroup(click.Group):
    """The group of all commands, in sections."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.sections: dict[str, tuple[click.Command, ...]] = {}

    def add_section(self, title: str, *commands: click.Command) -> None:
        """Add commands and list them under a title in the help."""
        self.sections[title] = commands
        for command in commands:
            self.add_command(command)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the commands, section by section."""
        width = max(len(name) for name in self.commands)
        for title, commands in self.sections.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), text) for name, text in _rows(commands)])


def _rows(commands: Iterable[click.Command]) -> list[tuple[str, str]]:
    return [(each.name or "", each.get_short_help_str(400)) for each in commands if not each.hidden]


def _complete_cluster(_context: click.Context, _parameter: click.Parameter, typed: str) -> list[CompletionItem]:
    """Complete paths, and the names of cluster files in the clusters directories. No file is read."""
    listed = os.environ.get("ETCD_FLOWS_CLUSTERS", "").split(os.pathsep)
    directories = [Path("deployments/clusters"), *(Path(item) for item in listed if item)]
    names = {file.stem for directory in directories for file in directory.glob("*.y*ml")}
    items = [CompletionItem(typed, type="file")]  # must be first: bash's script drops all items before it
    return items + [CompletionItem(name) for name in sorted(names) if name.startswith(typed)]


#: What an option names, by the placeholder for its value.
_NAMED = {"MEMBER": "member", "WHICH": "snapshot", "ID": "snapshot", "SNAPSHOT": "snapshot"}


def make_completer(metavar: str | None) -> Callable[[click.Context, click.Parameter, str], list[CompletionItem]]:
    """Complete members or snapshots of the cluster; nothing for other placeholders."""

    def complete(context: click.Context, _parameter: click.Parameter, typed: str) -> list[CompletionItem]:
        if (metavar or "").strip("[].") not in _NAMED:
            return []
        from deployments.cli.completion import complete_member_or_snapshot as of_cluster

        return of_cluster(context, typed, _NAMED[(metavar or "").strip("[].")])

    return complete


cluster_argument = click.argument("cluster_name", metavar="CLUSTER", shell_complete=_complete_cluster)
json_option = click.option("--json", "as_json", is_flag=True, help="Print the result as JSON on stdout.")


_verbose = click.option(
    "--verbose", "-v", is_flag=True, help="Also show steps as they start, passed checks, and Prefect's log."
)


def build_flow_commands(section: str) -> Iterator[click.Command]:
    """The commands in a section of the help."""
    for declared in FLOWS:
        if declared.flow.section == section:
            yield _command(declared)


def _command(declared: type[FlowOptions]) -> click.Command:
    def run(cluster_name: str, as_json: bool, verbose: bool, **given: Any) -> None:
        from deployments.cli.flow_runner import run_flow_command

        parameters = {key: list(value) if isinstance(value, tuple) else value for key, value in given.items()}
        parameters = {key: value for key, value in parameters.items() if value is not None}
        declared.from_parameters(parameters)  # report invalid parameters now, not seconds later in the run
        sys.exit(
            run_flow_command(
                declared.flow.module_name, cluster_name, as_json=as_json, verbose=verbose, parameters=parameters
            )
        )

    add: list[Callable[[Any], Any]] = [cluster_argument]
    arguments = [each.name for each in declared.options() if each.argument]
    add += [click.argument(name, shell_complete=make_completer(name.upper())) for name in arguments]
    add += [_option(each) for each in declared.options() if each.cli_flags and not each.argument]
    for decorate in reversed([*add, json_option, _verbose]):
        run = decorate(run)
    text = inspect.cleandoc(declared.__doc__ or "")
    return click.command(declared.flow.name, cls=CommandWithExamples, help=text, examples=declared.flow.examples)(run)


def with_flow_options(declared: type[FlowOptions], *names: str) -> Callable[[Any], Any]:
    """Give a command options that a flow declares, by their names."""

    def decorate(run: Any) -> Any:
        for each in reversed([option for option in declared.options() if option.name in names]):
            run = _option(each)(run)
        return run

    return decorate


def delegate_to(function: str) -> Callable[[Callable[[], None]], Callable[..., None]]:
    """Make a command run this function (``module:name`` in this package) with its options, and exit with the result.

    The function is imported when the command runs, so that help, version and completion respond immediately.
    """

    def decorate(described: Callable[[], None]) -> Callable[..., None]:
        @functools.wraps(described)
        def run(**options: Any) -> None:
            from deployments.cli.output import show_progress

            work = pkgutil.resolve_name(f"deployments.{function}")
            with show_progress(quiet=options.get("as_json", False)):
                sys.exit(work(**options))

        return run

    return decorate


def _option(option: FlowOption) -> Any:
    several = get_origin(option.type) is tuple
    more: dict[str, Any] = {}
    if option.type is bool:
        more = {"is_flag": True}
    elif get_origin(option.type) is Literal:
        more = {"type": click.Choice([value for value in get_args(option.type) if value])}
    elif option.type is int:
        more = {"type": click.IntRange(option.minimum)}
    if not option.required:  # for click, None is a value, so that the option would not be missing
        more["default"] = None if several else option.default or None
    return click.option(
        *option.cli_flags,
        option.name,
        cls=OptionWithAliases,
        required=option.required,
        show_default=bool(option.default) and not option.required,
        multiple=several,
        metavar=option.metavar,
        shell_complete=make_completer(option.metavar),
        help=option.help,
        **more,
    )
