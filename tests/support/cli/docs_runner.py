"""Following a page of the documentation: writing the files that it shows, and running its commands.

Blocks below ``<!-- tested -->`` run anywhere; tests/component/test_packaging.py runs them. Blocks that need hosts or a
server are below ``<!-- tested by FILE -->``: a test in that file runs them, and checks that it skipped none.
"""

import contextlib
import os
import re
import signal
import subprocess
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from deployments.cli.commands.serve import SERVE_READY_MESSAGE
from tests.support.ci.wheel import install_from_readme

ROOT = Path(__file__).parents[3]
_BLOCK = re.compile(
    r"(?:^<!-- (?P<mark>[^\n]*) -->\n)?^```(?P<language>\w+)\n(?P<text>.*?)^```$", re.MULTILINE | re.DOTALL
)
_SERVES = "etcd-flows serve"
_TYPED = re.compile(r"^\$ ((?:[^\n]*\\\n)*[^\n]*)$", re.MULTILINE)


@dataclass(frozen=True)
class FencedBlock:
    """A fenced code block of a Markdown page.

    Args:
        mark: The text of the comment directly above it; empty if there is none.
        language: The language after the opening fence.
    """

    mark: str
    language: str
    text: str

    @property
    def file(self) -> str:
        """The name of the file that the block shows; empty if it shows none."""
        return self.mark.removeprefix("file: ") if self.mark.startswith("file: ") else ""

    @property
    def test_file(self) -> str:
        """The test file that runs the block; empty if none is named."""
        return self.mark.removeprefix("tested by ") if self.mark.startswith("tested by ") else ""

    @property
    def commands(self) -> list[str]:
        """The lines after a prompt, or the whole text of a bash script."""
        return [self.text] if self.language == "bash" else _TYPED.findall(self.text)


def parse_blocks(text: str) -> list[FencedBlock]:
    """Return the fenced blocks of a Markdown text."""
    return [FencedBlock(match["mark"] or "", match["language"], match["text"]) for match in _BLOCK.finditer(text)]


def link_installed_program(directory: Path) -> Path:
    """Link ``directory/bin/etcd-flows`` to the program that the README installs, and return the link's path."""
    link = directory / "bin/etcd-flows"
    link.parent.mkdir()
    link.symlink_to(install_from_readme() / "etcd-flows")
    return link


class DocsRunner:
    """Runs the blocks of one page.

    Args:
        page: The page's path in the project.
        test_file: The path of the test file in the project.
        directory: The working directory of the commands.
        environ: Their whole environment. For its PATH, see :func:`link_installed_program`.
    """

    def __init__(self, page: str, test_file: str, directory: Path, environ: Mapping[str, str]) -> None:
        self._page, self._text, self._tester = page, (ROOT / page).read_text(), test_file
        self._directory, self.environ = directory, dict(environ)
        if self.environ.get("PYTHONPATH") == str(ROOT):
            del self.environ["PYTHONPATH"]  # the checkout would hide the installed packages
        self._words: dict[str, str] = {}
        self._answers: dict[str, str] = {}
        self._typed: set[str] = set()
        self._serving: subprocess.Popen[bytes] | None = None

    def replace(self, old: str, new: str) -> None:
        """Use ``new`` wherever the page has ``old``."""
        self._words[old] = new

    def replace_from_output(self, old: str, pattern: str) -> None:
        """Replace ``old`` with the group of ``pattern``, once the output of a command matches it."""
        self._answers[old] = pattern

    def chapter(self, heading: str) -> list[FencedBlock]:
        """Return the blocks of the chapter whose heading starts with ``heading``."""
        match = re.search(rf"^## {re.escape(heading)}.*?(?=^## |\Z)", self._text, re.MULTILINE | re.DOTALL)
        assert match, f"{self._page} has no chapter {heading!r}"
        return parse_blocks(match[0])

    def run_chapter(self, heading: str, extra_commands: Mapping[str, str] | None = None) -> str:
        """Write the files of a chapter, and run the commands that are marked for this test; each must succeed.

        Args:
            extra_commands: Commands that the page only describes in words; run after files were written.

        Returns:
            The output of the commands.
        """
        output = ""
        for block in self.chapter(heading):
            if block.file:
                (self._directory / block.file).write_text(self.substitute(block.text))
                output += self.run_commands((extra_commands or {}).get(block.file, "true"))
            elif block.mark == "tested" or block.test_file == self._tester:
                output += "".join(self.run_commands(command) for command in block.commands)
        return output

    def run_commands(self, *commands: str) -> str:
        """Run commands in one shell, assert that they succeed, and return stdout and stderr.

        ``etcd-flows serve`` keeps running in the background until :meth:`stop_serve`.
        """
        self._typed.update(commands)
        command = self.substitute("\n".join(commands))
        if command.endswith(_SERVES):
            return self._serve(command)
        result = self._run(command)
        output = result.stdout
        assert result.returncode == 0, f"{self._page}: {command}: {output}"
        for old, pattern in self._answers.items():
            for value in re.findall(pattern, output):
                self.replace(old, value)
        return output

    def _run(self, command: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            ["bash", "-c", command],
            cwd=self._directory,
            env=self.environ,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=300,
            check=False,
        )

    def _serve(self, command: str) -> str:
        terminal = self._directory / "terminal"
        with terminal.open("wb") as out:
            self._serving = subprocess.Popen(
                ["bash", "-c", f"exec env {command}"],
                cwd=self._directory,
                env=self.environ,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                start_new_session=True,
            )
        until = time.monotonic() + 300
        while SERVE_READY_MESSAGE not in terminal.read_text():
            assert self._serving.poll() is None, terminal.read_text()
            assert time.monotonic() < until, terminal.read_text()
            time.sleep(0.2)
        return terminal.read_text()

    def stop_serve(self) -> int:
        """Stop ``etcd-flows serve`` with Ctrl-C, and return its exit code; 0 if it was not started."""
        if not self._serving:
            return 0
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._serving.pid, signal.SIGINT)
        return self._serving.wait(120)

    def substitute(self, text: str) -> str:
        """Apply the replacements of :meth:`replace` to a text."""
        for old, new in self._words.items():
            text = text.replace(old, new)
        return text

    def skipped_commands(self) -> list[str]:
        """Return the commands that are marked for this test but were not run."""
        marked_blocks = [block for block in parse_blocks(self._text) if block.test_file == self._tester]
        return [command for block in marked_blocks for command in block.commands if command not in self._typed]
