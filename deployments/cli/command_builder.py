"""Common parts of all commands, and the commands that run flows, created from their declarations."""

import inspect
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Literal, NoReturn, get_args, get_origin

import click
from click.shell_completion import CompletionItem

from deployments.cli.imports import importing_modules
from deployments.cli.suggestions import suggest_option
from flows.declarations import FLOWS
from flows.declarations.options import FlowOption, FlowOptions
from tasks.base.config.paths import is_url
from tasks.base.messages import offer_only
from tasks.errors import InputError
lazy from deployments.cli.completion import complete_member_or_snapshot
lazy from deployments.cli.output import print_command_failure, show_progress
lazy from deployments.cli.snapshot_list import publish_store_changes
lazy from deployments.service.switch import switch_to_service  # only after the check that this system is Linux

#: Options of many commands. Help lists them last, in this order.
_COMMON_OPTIONS = ("--store", "--reason", "--requested-by", "--plan", "--json", "--verbose", "--help")


@contextmanager
def print_failures(*, as_json: bool) -> Iterator[None]:
    """If the block fails, print the error without a traceback, and exit with its code."""
    try:
        yield
    except click.ClickException, click.exceptions.Exit, click.Abort, BrokenPipeError:
        raise  # usage errors, regular exits, Ctrl-C at a question, and a pipe closed by its reader, such as `head`
    except Exception as error:  # noqa: BLE001 - every error is printed with its remedy
        sys.exit(print_command_failure(error, as_json=as_json))


class CommandWithExamples(click.Command):
    """A command whose help lists its own options first, and has examples. An error is printed without a traceback."""

    def __init__(self, *args: Any, examples: Iterable[str] = (), **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.examples = tuple(examples)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments. For an option of other tools, such as ``--dry-run``, suggest ours."""
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            if suggestion := suggest_option(error.option_name, self._list_flags()):
                ctx.fail(f"{error.message} Did you mean {suggestion!r}?")
            raise

    def invoke(self, ctx: click.Context) -> NoReturn:
        """Run the command's function, and exit with the code that it returns; 0 for None."""
        with print_failures(as_json=ctx.params.get("as_json", False)), offer_only(self._list_flags()):
            self._refuse_urls_as_paths(ctx)
            switch_to_service(ctx)
            sys.exit(super().invoke(ctx))

    def _list_flags(self) -> list[str]:
        return [flag for parameter in self.params for flag in parameter.opts]

    def _refuse_urls_as_paths(self, ctx: click.Context) -> None:
        """``s3://bucket`` would be the directory ``s3:/bucket`` on this machine."""
        for parameter in self.params:
            is_path = isinstance(parameter.type, click.Path) or parameter.metavar in ("DIR", "FILE", "PATH")
            if is_path and is_url(str(ctx.params.get(parameter.name or ""))):
                name = parameter.opts[0] if isinstance(parameter, click.Option) else parameter.human_readable_name
                raise InputError(
                    f"{name} takes a path on this machine, not a URL",
                    state="nothing was changed",
                    remedy="give a local path, and copy with your own tool; stores are set in the cluster file",
                )

    def get_params(self, ctx: click.Context) -> list[click.Parameter]:
        """All parameters, common options last."""
        positions = {name: number for number, name in enumerate(_COMMON_OPTIONS, 1)}
        return sorted(
            super().get_params(ctx), key=lambda parameter: max(positions.get(name, 0) for name in parameter.opts)
        )

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the examples."""
        if self.examples:
            with formatter.section("Examples"):
                for example in self.examples:
                    formatter.write(f"  {ctx.command_path} {example}".rstrip() + "\n")
        super().format_epilog(ctx, formatter)


class CommandWithProgress(CommandWithExamples):
    """A command that shows progress events while it runs."""

    def invoke(self, ctx: click.Context) -> NoReturn:
        """Run the command."""
        with show_progress(quiet=ctx.params.get("as_json", False)), publish_store_changes():
            super().invoke(ctx)


def _complete_cluster(_context: click.Context, _parameter: click.Parameter, incomplete: str) -> list[CompletionItem]:
    """Complete paths, and the names of cluster files in the clusters directories. No file is read."""
    configured = os.environ.get("ETCD_FLOWS_CLUSTERS", "").split(os.pathsep)
    directories = [Path("deployments/clusters"), *(Path(item) for item in configured if item)]
    names = {file.stem for directory in directories for file in directory.glob("*.y*ml")}
    items = [CompletionItem(incomplete, type="file")]  # must be first: bash's script drops all items before it
    return items + [CompletionItem(name) for name in sorted(names) if name.startswith(incomplete)]


#: The kind of thing that an option names, by the placeholder for its value.
_COMPLETED_KINDS = {"MEMBER": "member", "WHICH": "snapshot", "ID": "snapshot", "SNAPSHOT": "snapshot"}


def make_completer(metavar: str | None) -> Callable[[click.Context, click.Parameter, str], list[CompletionItem]]:
    """Complete members or snapshots of the cluster; nothing for other placeholders."""

    def complete(context: click.Context, _parameter: click.Parameter, incomplete: str) -> list[CompletionItem]:
        if (metavar or "").strip("[].") not in _COMPLETED_KINDS:
            return []
        return complete_member_or_snapshot(context, incomplete, _COMPLETED_KINDS[(metavar or "").strip("[].")])

    return complete


cluster_argument = click.argument("cluster_name", metavar="CLUSTER", shell_complete=_complete_cluster)
json_option = click.option("--json", "as_json", is_flag=True, help="Print the result as JSON on stdout.")


_verbose_option = click.option(
    "--verbose", "-v", is_flag=True, help="Also show the plan, each step, passed checks, and Prefect's log."
)


def build_flow_commands(section: str) -> Iterator[click.Command]:
    """The commands in a section of the help."""
    for options_class in FLOWS:
        if options_class.flow.section == section:
            yield build_flow_command(options_class)


def build_flow_command(options_class: type[FlowOptions]) -> click.Command:
    """The command that runs a flow."""

    def run(cluster_name: str, as_json: bool, verbose: bool, **values: Any) -> None:
        with importing_modules():
            from deployments.cli.flow_runner import run_flow_command

        parameters = {key: list(value) if isinstance(value, tuple) else value for key, value in values.items()}
        parameters = {key: value for key, value in parameters.items() if value is not None}
        options = options_class.from_parameters(parameters)
        sys.exit(run_flow_command(options, cluster_name, as_json=as_json, verbose=verbose, parameters=parameters))

    decorators: list[Callable[[Any], Any]] = [cluster_argument]
    decorators += [
        click.argument(option.name, required=option.required, shell_complete=make_completer(option.name.upper()))
        for option in options_class.options()
        if option.argument
    ]
    decorators += [
        _build_click_option(option) for option in options_class.options() if option.cli_flags and not option.argument
    ]
    for decorate in reversed([*decorators, json_option, _verbose_option]):
        run = decorate(run)
    text = inspect.cleandoc(options_class.__doc__ or "")
    return click.command(
        options_class.flow.name, cls=CommandWithExamples, help=text, examples=options_class.flow.examples
    )(run)


def with_flow_options(options_class: type[FlowOptions], *names: str) -> Callable[[Any], Any]:
    """Give a command options that a flow declares, by their names."""

    def decorate(run: Any) -> Any:
        for flow_option in reversed([option for option in options_class.options() if option.name in names]):
            run = _build_click_option(flow_option)(run)
        return run

    return decorate


def _build_click_option(option: FlowOption) -> Any:
    is_repeatable = get_origin(option.type) is tuple
    settings: dict[str, Any] = {}
    if option.type is bool:
        settings = {"is_flag": True}
    elif get_origin(option.type) is Literal:
        settings = {"type": click.Choice([value for value in get_args(option.type) if value])}
    elif option.type is int:
        settings = {"type": click.IntRange(option.minimum)}
    if not option.required:  # for click, None is a value, so that the option would not be missing
        settings["default"] = None if is_repeatable else option.default or None
    return click.option(
        *option.cli_flags,
        option.name,
        required=option.required,
        show_default=bool(option.default) and not option.required,
        multiple=is_repeatable,
        metavar=option.metavar,
        shell_complete=make_completer(option.metavar),
        help=str(option.help),
        **settings,
    )
