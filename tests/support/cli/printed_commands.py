"""Checks that the command line accepts, unchanged, every command that the product prints during tests."""

import re
import threading

import click

from tasks.base.config.current_cluster import get_current_cluster
from tasks.base.messages import Command, NamedCluster

_PLACEHOLDER = re.compile(r"[A-Z][A-Z-]+")


class UnusableCommand(BaseException):
    """A printed command can't be pasted. Not an Exception, so that no handler of the product catches it."""


def check_commands(*, has_own_threads: bool = False) -> None:
    """From now on, check every command that this process creates. One that lacks its cluster fails the check, too.

    Args:
        has_own_threads: Whether tests start threads here. These work on no cluster, so their commands are not checked.
    """
    initialize = Command.__init__

    def initialize_and_check(self: Command, name: str, *words: str, cluster: NamedCluster | str | None = None) -> None:
        initialize(self, name, *words, cluster=cluster)
        is_main_thread = threading.current_thread() is threading.main_thread()
        if name and (is_main_thread or get_current_cluster() or not has_own_threads):
            _check(self)

    Command.__init__ = initialize_and_check  # type: ignore[method-assign]


def _check(command: Command) -> None:
    try:
        parse(command.argv[1:])
    except Exception as error:
        raise UnusableCommand(f"{command}: {error}") from error


def parse(words: list[str]) -> None:
    """Parse a command as the command line does, without running it."""
    from deployments.cli.main import main
    from flows.declarations import FLOWS
    from flows.runtime.option_checks import check_override_names

    command: click.Command = main
    name, *rest = "etcd-flows", *words
    while isinstance(command, click.Group) and rest:
        name, *rest = rest
        command = command.commands[name]
    if rest == ["--help"]:
        return
    if placeholders := [word for word in rest if _PLACEHOLDER.fullmatch(word)]:
        raise ValueError(f"{placeholders} must be filled in")
    parameters = command.make_context(name, rest).params
    for declared in FLOWS:
        if declared.flow.name == name:
            names = {option.name for option in declared.options()}
            check_override_names(
                declared.from_parameters({key: value for key, value in parameters.items() if key in names})
            )
