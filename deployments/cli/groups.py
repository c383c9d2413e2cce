"""Groups of commands. They list, complete and suggest their commands without importing them."""

import ast
import importlib
import textwrap
from collections import UserDict
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast

import click
from click.shell_completion import CompletionItem

from deployments.cli import commands
from deployments.cli.command_builder import print_failures
from deployments.cli.imports import importing_modules
from deployments.cli.suggestions import suggest_commands, suggest_option

#: Characters of a summary: more than any has, so that click cuts none.
_SUMMARY_LIMIT = 400
#: Options of many commands, which people also try in front of the command.
_COMMON_FLAGS = ("--plan", "--confirm", "--json", "--verbose")


class LazyCommand:
    """A command in :mod:`deployments.cli.commands`. Its module is imported only when this command is named.

    Args:
        path: What people type. ``snapshots list`` is the function ``run_snapshots_list``.
        module: Name of its module; by default the path, with underscores.
    """

    def __init__(self, path: str, module: str = "") -> None:
        identifier = path.replace(" ", "_").replace("-", "_")
        self.name = path.split()[-1]
        self._module_name = module or identifier
        self._function_name = f"run_{identifier}"

    def load(self) -> click.Command:
        """Import the command."""
        with importing_modules():
            module = importlib.import_module(f"{commands.__name__}.{self._module_name}")
        command: click.Command = getattr(module, self._function_name)
        return command

    def get_short_help_str(self, limit: int) -> str:
        """Return the summary, as click does. It is read from the function's docstring in the source file."""
        source = Path(commands.__file__).with_name(f"{self._module_name}.py").read_bytes()
        functions = {node.name: node for node in ast.parse(source).body if isinstance(node, ast.FunctionDef)}
        docstring = ast.get_docstring(functions[self._function_name])
        return click.Command(self.name, help=docstring).get_short_help_str(limit)


class _CommandsByName(UserDict[str, Any]):
    """The commands of a group, as click expects them: a lazy one is imported when it is looked up."""

    def __getitem__(self, name: str) -> click.Command:
        command: click.Command | LazyCommand = self.data[name]
        return command.load() if isinstance(command, LazyCommand) else command


class SectionedGroup(click.Group):
    """A group whose help lists its commands in sections, and which suggests commands for an unknown one."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.commands = _CommandsByName()
        self._entries: dict[str, click.Command | LazyCommand] = self.commands.data
        self._sections: dict[str, list[str]] = {}

    def add_section(self, title: str, *entries: click.Command | LazyCommand) -> None:
        """Add commands and list them under a title in the help. Earlier ones are suggested first."""
        entries_by_name = {entry.name or "": entry for entry in entries}
        self._entries.update(entries_by_name)
        self._sections[title] = list(entries_by_name)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the commands of the first section with their summaries, and only the names of all others."""
        (title, names), *other_sections = self._sections.items()
        with formatter.section(title):
            formatter.write_dl([(name, self._entries[name].get_short_help_str(_SUMMARY_LIMIT)) for name in names])
        if not other_sections:
            return
        with formatter.section("More commands (each has its own --help)"):
            width = max(len(title) for title, _ in other_sections) + 2
            for title, section_names in other_sections:
                text = ", ".join(name for name in section_names if name not in names)
                indent = " " * formatter.current_indent
                lines = textwrap.wrap(
                    text,
                    formatter.width,
                    initial_indent=f"{indent}{title:{width}}",
                    subsequent_indent=indent + " " * width,
                    break_on_hyphens=False,
                )
                formatter.write("".join(f"{line}\n" for line in lines))

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the commands before the options."""
        self.format_commands(ctx, formatter)
        click.Command.format_options(self, ctx, formatter)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Complete the names of commands, and the group's own options."""
        items = [
            CompletionItem(name, help=self._entries[name].get_short_help_str(_SUMMARY_LIMIT))
            for name in sorted(self._entries)
            if name.startswith(incomplete)
        ]
        return items + click.Command.shell_complete(self, ctx, incomplete)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the group's own options. For an option that most commands have, say where it belongs."""
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            flag = suggest_option(error.option_name, _COMMON_FLAGS) or error.option_name
            if flag in _COMMON_FLAGS:
                ctx.fail(f"{error.message} Put {flag!r} after the command and its cluster.")
            raise

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Import the command that ``args`` starts with.

        Raises:
            click.UsageError: There is no such command; the message suggests others.
        """
        word = args[0]
        if word in self._entries or word.startswith("-") or ctx.resilient_parsing:
            with print_failures(as_json="--json" in args):  # the import may fail in a broken installation
                return super().resolve_command(ctx, args)
        names = [*cast(SectionedGroup, ctx.find_root().command)._list_paths(), "--help"]
        message = f"No such command {word!r}."
        if suggestions := suggest_commands(word, [self.name or "", *args[1:2]], names):
            message += f" Did you mean {' or '.join(map(repr, suggestions))}?"
        raise click.UsageError(message, ctx)

    def _list_paths(self) -> Iterator[str]:
        """Yield the names of all commands, then those in groups, such as ``snapshots list``."""
        yield from self._entries
        for name, entry in self._entries.items():
            if isinstance(entry, SectionedGroup):
                yield from (f"{name} {path}" for path in entry._list_paths())
