"""Problems in a cluster file: where, which key, what is wrong, and how to fix it."""

import re
from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

from tasks.base.messages import Command, Message, Wording
from tasks.errors import InputError

KeyPath = tuple[str | int, ...]
#: Text offsets of each key and its value.
KeyOffsets = dict[KeyPath, tuple[int, int]]
ProblemSeverity = Literal["error", "warning"]

_SHOWABLE_KEY = re.compile(r"[A-Za-z][A-Za-z0-9_.-]{0,62}")
_MIN_REDACTED_LENGTH = 4
#: More errors are not collected: nobody reads them, and a file that has them is probably no cluster file.
MAX_REPORTED_ERRORS = 100


class InvalidConfigValue(ValueError):
    """A value is not what its key expects. Pydantic requires a ValueError; it is reported as a ConfigProblem.

    Args:
        hint: What to write instead, with each value in backticks. Default: the key's example.
    """

    def __init__(self, message: str, hint: str | None = None) -> None:
        super().__init__(message)
        self.hint = hint


@dataclass(frozen=True)
class ConfigProblem:
    """One problem in a cluster file."""

    file: str
    line: int | None  # counted from 1; None if the problem has no position in the file
    column: int | None  # counted from 1, in characters
    key: str  # key path, ``hosts[1].address``; empty for the file as a whole
    message: str  # what is wrong; contains no value that could be a secret
    hint: str | None = None
    severity: ProblemSeverity = "error"  # ``error`` stops the flow, ``warning`` is only reported

    def __str__(self) -> str:
        position = ":".join(str(part) for part in (self.file, self.line, self.column) if part is not None)
        key = f"{self.key}: " if self.key else ""
        hint = f"\n    hint: {self.hint}" if self.hint else ""
        return f"{position}: {self.severity}: {key}{self.message}{hint}"


class ClusterFileError(InputError):
    """The cluster file can't be used. Nothing was changed.

    Args:
        problems: All problems, including warnings, in the order of the file.
    """

    has_multiline_message = True

    def __init__(self, problems: Sequence[ConfigProblem]) -> None:
        first = problems[0]
        remedy: Wording
        if len(problems) == 1 and first.line is None and not first.key:  # the file as a whole can't be read
            message, remedy = f"{first.file}: {first.message}", first.hint or "correct the file"
        else:
            errors = sum(problem.severity == "error" for problem in problems)
            count = "1 problem" if errors == 1 else f"{errors} problems"
            message = "\n".join([f"the cluster file has {count}", *map(str, problems)])
            remedy = Message("correct the file, then run: ", Command("validate", cluster=first.file))
        super().__init__(message, state="nothing was touched", remedy=remedy)
        self.problems = tuple(problems)


def format_key_path(path: KeyPath) -> str:
    """Format ``("hosts", 1, "address")`` as ``hosts[1].address``. A key that may be a misplaced value is hidden."""
    text = ""
    for part in path:
        if isinstance(part, int):
            text += f"[{part}]"
        else:
            name = part if _SHOWABLE_KEY.fullmatch(part) else "(unreadable key)"
            text += f".{name}" if text else name
    return text


@dataclass
class ProblemCollector:
    """Collects problems while a file is read, and converts text offsets to lines."""

    file: str
    text: str
    problems: list[ConfigProblem] = field(default_factory=list)
    _error_count: int = 0
    _secrets: set[str] = field(default_factory=set, repr=False)
    _line_starts: list[int] = field(default_factory=list, repr=False)

    def __post_init__(self) -> None:
        self._line_starts = [0, *(match.end() for match in re.finditer("\n", self.text))]
        if len(self._line_starts) > 1 and self._line_starts[-1] >= len(self.text):
            self._line_starts.pop()  # what follows the last newline is not a line

    def add(
        self, offset: int, path: KeyPath, message: str, hint: str | None = None, severity: ProblemSeverity = "error"
    ) -> None:
        """Add a problem at a text offset (in characters)."""
        if self.is_full:
            return
        self._error_count += severity == "error"
        if self.is_full:
            path, message, hint = (), f"more than {MAX_REPORTED_ERRORS} problems; the others are not listed", None
        line, column = self.line_and_column(offset)
        self.problems.append(ConfigProblem(self.file, line, column, format_key_path(path), message, hint, severity))

    def line_and_column(self, offset: int) -> tuple[int, int]:
        """Return line and column, both from 1, of a text offset; an offset past the end is on the last line."""
        line = bisect_right(self._line_starts, max(0, offset))
        return line, offset - self._line_starts[line - 1] + 1

    def redact(self, value: str) -> None:
        """Hide a value in all messages, because it was found where a secret belongs."""
        if len(value.strip()) >= _MIN_REDACTED_LENGTH:
            self._secrets.add(value.strip())

    @property
    def has_errors(self) -> bool:
        """Whether there are problems other than warnings."""
        return self._error_count > 0

    @property
    def is_full(self) -> bool:
        """Whether further problems are dropped."""
        return self._error_count > MAX_REPORTED_ERRORS

    def sorted_problems(self) -> tuple[ConfigProblem, ...]:
        """Return all problems in the order of the file, without duplicates and with secrets redacted."""
        unique = dict.fromkeys(self._redact_problem(problem) for problem in self.problems)
        return tuple(sorted(unique, key=lambda problem: (problem.line or 0, problem.column or 0)))

    def _redact_problem(self, problem: ConfigProblem) -> ConfigProblem:
        key, message, hint = problem.key, problem.message, problem.hint
        for secret in sorted(self._secrets, key=len, reverse=True):
            key, message = key.replace(secret, "(hidden)"), message.replace(secret, "(hidden)")
            hint = hint.replace(secret, "(hidden)") if hint else hint
        return replace(problem, key=key, message=message, hint=hint)
