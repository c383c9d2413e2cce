"""The arguments and variables with which a systemd unit or a static pod would start etcd. Pure."""

import posixpath
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby, islice, takewhile, zip_longest
from pathlib import PurePosixPath
from typing import Any

import yaml

from tasks.base.config.yaml_loaders import TextLoader
from tasks.machines.hosts.env_file import parse_env_file
from tasks.machines.hosts.settings.reader import Invocation, Word

_ASSIGNMENT = re.compile(r"([A-Za-z_][A-Za-z0-9_]*)=(.*)", re.DOTALL)
_WHOLE_VARIABLE = re.compile(r"\$([A-Za-z_][A-Za-z0-9_]*)")
_UNIT_VARIABLE = re.compile(r"\$\$|\$\{([A-Za-z_][A-Za-z0-9_]*)\}")
_SHELL_EXPANSION = re.compile(r"\$(?:\{(?=\w+\}))?([A-Za-z_][A-Za-z0-9_]*)\}?|\$\{[^}]*\}|\$\([^)]*\)|`[^`]*`")
_POD_VARIABLE = re.compile(r"\$\(([A-Za-z_][A-Za-z0-9_]*)\)")
_SHELL_OPERATOR = re.compile(r"[;&|()]+")
_REDIRECTION = re.compile(r"\s[0-9&]?(>>?|<)&?\s*[^\s;&|]+")
_ENV_WITH_OPTION = re.compile(r"\benv -")  # such as -i and -u, which remove variables
#: Stands for what only the shell knows when it starts etcd.
_UNKNOWN = "\0"
#: Programs that run the rest of their arguments, with the same variables.
_LAUNCHERS = ("env", "nice", "ionice", "taskset", "chrt", "numactl", "flock", "setpriv", "runuser", "nohup", "stdbuf")


@dataclass(frozen=True)
class PlannedStart:
    """What a unit or a manifest says about the next start.

    Args:
        shows_command: Whether the arguments of etcd are known; a script may hide them.
        is_exact: Whether it starts etcd itself, with nothing that only the moment of the start decides.
        settings_files: The unit's files with variables.
        unread_words: If it does not show them, all words of the command; any of them may reach etcd.
    """

    invocation: Invocation
    shows_command: bool
    is_exact: bool
    settings_files: tuple[str, ...] = ()
    unread_words: tuple[Word, ...] = field(default=(), repr=False)


@dataclass
class UnitDefinition:
    """The settings of a unit that decide how etcd is started; variables in the command are not expanded."""

    command: list[Word] = field(default_factory=list, repr=False)
    variables: dict[str, Word] = field(default_factory=dict, repr=False)
    settings_files: list[str] = field(default_factory=list)
    directory: str = "/"
    unset_names: list[str] = field(default_factory=list, repr=False)  # each may be followed by = and a value


def _split_words(text: str) -> list[str]:
    try:
        return shlex.split(text)
    except ValueError:  # a quote is not closed
        return text.split()


def _parse_assignments(words: Iterable[str], origin: str) -> dict[str, Word]:
    return {match[1]: Word(match[2], origin) for match in map(_ASSIGNMENT.fullmatch, words) if match}


def parse_unit_files(files: Mapping[str, str]) -> UnitDefinition:
    """Return what systemd would load from a unit's file and its drop-ins, in this order; specifiers stay."""
    unit = UnitDefinition()
    for path, text in files.items():
        for key, value in _list_service_settings(text):
            match key:
                case "ExecStart":
                    unit.command = [Word(word, path) for word in _split_words(value.lstrip("-+!:"))]
                case "Environment":
                    unit.variables = unit.variables | _parse_assignments(_split_words(value), path) if value else {}
                case "EnvironmentFile":
                    unit.settings_files = [*unit.settings_files, value.removeprefix("-")] if value else []
                case "UnsetEnvironment":
                    unit.unset_names = [*unit.unset_names, *_split_words(value)] if value else []
                case "WorkingDirectory":
                    unit.directory = value.removeprefix("-") or "/"
    return unit


def _list_service_settings(text: str) -> Iterator[tuple[str, str]]:
    """A comment may stand between the parts of a continued line (systemd.syntax(7))."""
    lines = (line.strip() for line in text.splitlines())
    section = ""
    for line in "\n".join(line for line in lines if not line.startswith(("#", ";"))).replace("\\\n", " ").split("\n"):
        key, _, value = line.partition("=")
        if line.startswith("["):
            section = line
        elif section == "[Service]":
            yield key.strip(), value.strip()


def parse_loaded_unit(properties: str, written: UnitDefinition) -> UnitDefinition:
    """Return what systemd has loaded.

    Args:
        properties: Output of ``systemctl show``. It has specifiers replaced, but shows neither where a word of the
            command ends, nor the file of a setting.
        written: The result of :func:`parse_unit_files`, which has both.
    """
    pairs = [line.partition("=")[::2] for line in properties.splitlines()]
    values = dict(pairs)
    fragment = values.get("FragmentPath", "")
    pieces = values.get("ExecStart", "").partition("argv[]=")[2].partition(" ; ignore_errors=")[0].split(" ")
    lengths = [word.text.count(" ") + 1 for word in written.command]
    if sum(lengths) == len(pieces):
        rest = iter(pieces)
        command = [
            Word(" ".join(islice(rest, length)), word.origin)
            for word, length in zip(written.command, lengths, strict=True)
        ]
    else:
        command = [Word(piece, fragment) for piece in pieces if piece]
    variables = _parse_assignments(_split_words(values.get("Environment", "")), fragment)
    for name in variables.keys() & written.variables.keys():
        variables[name] = variables[name]._replace(origin=written.variables[name].origin)
    files = [value.partition(" (ignore_errors=")[0] for key, value in pairs if key == "EnvironmentFiles" and value]
    directory = values.get("WorkingDirectory", "").lstrip("!-") or "/"
    return UnitDefinition(command, variables, files, directory, _split_words(values.get("UnsetEnvironment", "")))


def plan_unit_start(unit: UnitDefinition, files: Mapping[str, str]) -> PlannedStart:
    """Return how a unit starts etcd.

    Args:
        files: The files with variables, by path. They override the unit's own variables (systemd.exec(5)).
    """
    variables = dict(unit.variables)
    for pattern in unit.settings_files:
        for path in sorted(path for path in files if PurePosixPath(path).full_match(pattern)):
            variables |= {name: Word(text, path) for name, text in parse_env_file(files[path]).items()}
    variables = {
        name: word for name, word in variables.items() if {name, f"{name}={word.text}"}.isdisjoint(unit.unset_names)
    }
    command = [expanded for word in unit.command for expanded in _expand_unit_word(word, variables)]
    start = _find_etcd(command, variables, unit.directory)
    uses_runtime_variables = any("_DIRECTORY" in word.text for word in unit.command)  # such as $STATE_DIRECTORY
    is_exact = start.is_exact and not uses_runtime_variables and unit.directory.startswith("/")
    return replace(start, is_exact=is_exact, settings_files=tuple(unit.settings_files))


def _expand_unit_word(word: Word, variables: Mapping[str, Word]) -> list[Word]:
    """``$NAME`` as a word of its own is split, ``${NAME}`` never (systemd.service(5))."""
    if match := _WHOLE_VARIABLE.fullmatch(word.text):
        value = variables.get(match[1], Word(""))
        return [Word(text, value.origin) for text in _split_words(value.text)]
    text = _UNIT_VARIABLE.sub(lambda found: variables.get(found[1], Word("")).text if found[1] else "$", word.text)
    return [Word(text, word.origin)]


def _find_etcd(command: Sequence[Word], variables: Mapping[str, Word], directory: str) -> PlannedStart:
    """Find etcd in a command that may start it through a shell, or a program such as ``env`` or ``ionice``."""
    if command and posixpath.basename(command[0].text) == "etcd":
        return PlannedStart(Invocation(tuple(command[1:]), variables, directory), shows_command=True, is_exact=True)
    words = _expand_shell_script(command, variables)
    for is_operator, group in groupby(words, lambda word: bool(_SHELL_OPERATOR.fullmatch(word.text))):
        simple_command = [] if is_operator else list(takewhile(lambda word: not word.text.startswith("#"), group))
        texts = [word.text for word in simple_command]
        match texts:
            case ["cd", path] if _UNKNOWN not in path:
                directory = Invocation(directory=directory).resolve(path)
            case ["." | "source" | "export" | "set" | "unset" | "cd", *_]:
                break  # it may change any setting
        index = _find_program(texts)
        if index is None:
            continue
        arguments = simple_command[index + 1 :]
        assigned = _parse_assignments((word.text for word in simple_command[:index]), simple_command[index].origin)
        settings = (*arguments, *(word for name, word in assigned.items() if name.startswith("ETCD_")))
        if any(_UNKNOWN in word.text for word in settings) or _ENV_WITH_OPTION.search(" ".join(texts[:index])):
            break
        invocation = Invocation(tuple(arguments), {**variables, **assigned}, directory)
        return PlannedStart(invocation, shows_command=True, is_exact=False)
    invocation = Invocation(_find_config_file_flag(words), variables, directory)
    return PlannedStart(invocation, shows_command=False, is_exact=False, unread_words=tuple(words))


def _find_config_file_flag(words: Sequence[Word]) -> tuple[Word, ...]:
    """A script is expected to pass this flag on. Then its other flags and variables don't matter."""
    for word, following in zip_longest(words, words[1:], fillvalue=Word(_UNKNOWN)):
        name, has_value, value = word.text.partition("=")
        if name in ("--config-file", "-config-file") and _UNKNOWN not in (
            path := value if has_value else following.text
        ):
            return (Word(f"{name}={path}", word.origin),)
    return ()


def _find_program(words: Sequence[str]) -> int | None:
    """Return the position of etcd in a simple command; None if that runs something else, whatever names it has."""
    first = next((index for index, word in enumerate(words) if word != "exec" and not _ASSIGNMENT.fullmatch(word)), 0)
    if not words or posixpath.basename(words[first]) not in _LAUNCHERS:
        return first if words and posixpath.basename(words[first]) == "etcd" else None
    for index in range(first + 1, len(words)):
        is_operand = words[index - 1] in ("-u", "-g", "--user", "--group") or "=" in words[index]
        has_only_flags = index + 1 == len(words) or words[index + 1].startswith("-")
        if posixpath.basename(words[index]) == "etcd" and has_only_flags and not is_operand:
            return index
    return None


def _expand_shell_script(command: Sequence[Word], variables: Mapping[str, Word]) -> Sequence[Word]:
    """Return the words and operators of the script after ``sh -c``; for any other command, its own words."""
    for shell, option, word in zip(command, command[1:], command[2:], strict=False):
        if posixpath.basename(shell.text) in ("sh", "bash", "dash") and re.fullmatch(r"-[a-z]*c[a-z]*", option.text):
            script = _SHELL_EXPANSION.sub(lambda found: variables.get(found[1], Word(_UNKNOWN)).text, word.text)
            script = _REDIRECTION.sub("", script.replace("\\\n", " ")).replace("\n", ";")
            lexer = shlex.shlex(script, posix=True, punctuation_chars=True)
            lexer.whitespace_split, lexer.commenters = True, ""
            try:
                return [Word(text, word.origin) for text in lexer]
            except ValueError:  # a quote is not closed
                return [Word(text, word.origin) for text in (_UNKNOWN, *script.split())]
    return command


@dataclass(frozen=True)
class PlannedPod:
    """The first container of a manifest.

    Args:
        user: The number of the user that it runs as.
    """

    start: PlannedStart
    user: int


def plan_pod_start(path: str, content: bytes) -> PlannedPod | None:
    """Return how a static pod starts etcd; None if the manifest is not that of a pod."""
    try:
        manifest: Any = next(yaml.load_all(content, TextLoader), {})
        container = manifest["spec"]["containers"][0]
        variables = {item["name"]: Word(item["value"], path) for item in container.get("env") or () if "value" in item}
        # Without a command, the image has one.
        texts = [*(container.get("command") or ["etcd"]), *(container.get("args") or ())]
        command = [
            Word(_POD_VARIABLE.sub(lambda found: variables.get(found[1], Word(found[0])).text, text), path)
            for text in texts
        ]
        users = [(owner.get("securityContext") or {}).get("runAsUser") for owner in (container, manifest["spec"])]
        if not all(isinstance(word.text, str) for word in variables.values()):
            return None
        start = _find_etcd(command, variables, str(container.get("workingDir") or "/"))
        return PlannedPod(start, int(next(filter(None, users), 0)))
    except yaml.YAMLError, ValueError, LookupError, TypeError, AttributeError, RecursionError:
        return None
