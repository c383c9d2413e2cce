"""Reads YAML text into plain data: values from the environment, and no secrets.

PyYAML only composes nodes: no tag constructs an object, duplicate keys are found, and every value keeps its offset in
the text. YAML 1.1 reads ``0022``, ``12:30`` or ``2026-01-01`` in unexpected ways, so scalars other than booleans stay
text here, in quotes or not. A key that expects a number parses its own.
"""

import json
import math
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import yaml
from yaml import MappingNode, Node, ScalarNode, SequenceNode

from tasks.base.config.problems import InvalidConfigValue, KeyOffsets, KeyPath, ProblemCollector
from tasks.base.config.yaml_loaders import SafeLoader

#: Limits of a document, counting what aliases repeat; keys count as values.
MAX_YAML_VALUES, MAX_YAML_CHARACTERS = 10_000, 1 << 20
_TOO_MANY_VALUES = f"more than {MAX_YAML_VALUES:,} keys and values, counting what aliases repeat"
_TOO_MUCH_TEXT = f"more than {MAX_YAML_CHARACTERS >> 20} MiB of text, counting what aliases repeat"
_SURROGATE = re.compile("[\ud800-\udfff]")
_INTEGER = re.compile(r"[-+]?(0|[1-9][0-9]{0,17})")
_FLOAT = re.compile(r"[-+]?([0-9]{1,20}\.[0-9]{0,20}|\.[0-9]{1,20})([eE][-+]?[0-9]{1,3})?")
_RESOLVER: Any = yaml.resolver.Resolver()
#: Types that YAML recognizes without a tag; any other type was written as a tag.
_IMPLICIT_TYPES = ("str", "int", "float", "bool", "null", "timestamp", "merge", "value", "map", "seq")
_ENV_REFERENCE = re.compile(r"\$(?P<escaped>\$\{)|\$\{(?P<inner>[^{}]*)(?P<close>\})?")
_VARIABLE = re.compile(r"(?P<name>[A-Za-z_][A-Za-z0-9_]*)(?::-(?P<default>.*))?", re.DOTALL)

SECRET_REFERENCE_PATTERN = re.compile(
    r"env:[A-Za-z_][A-Za-z0-9_]*|file:[^\x00-\x1f\x7f]+|block:[A-Za-z0-9][A-Za-z0-9._/-]*"
)
_SECRET_KEY = re.compile(
    r"pass(word|wd|wort|phrase|code)|pass$|pasw|pwd|secret|token|credential|(api|access|private|priv)[_-]?key",
    re.IGNORECASE,
)
# The type of etcd's tokens and the files that sign them (etcd docs, --auth-token); a hook's mapping of references.
_HARMLESS_KEY_NAMES = ("ETCD_AUTH_TOKEN", "ETCD_AUTH_TOKEN_TTL", "secrets")
_PLACEHOLDER_REFERENCE = "env:HIDDEN"
_FILE_PATH = re.compile(r"(~|\.{0,2})/[\w./@+-]+|[\w./-]+\.(key|pem|txt|age|agekey|secret)")
PLAIN_SECRET_HINT = (
    "anyone who can read the file knows the secret: create a new one, and refer to it as `env:NAME`, `file:/path` or "  # noqa: S105 - a hint
    "`block:type/name`"
)
_QUOTED = re.compile(r"'([^']*)'")
_YAML_TOKEN = re.compile(r"|\\?.|<[a-z ]+>")


class UnusableValue:
    """Replaces a value that is not available; the reason is already reported, so it causes no further problems."""


def parse_number(text: str) -> int | float | str:
    """Parse a plain decimal number; any other text, also ``0022``, is returned as it is."""
    if _INTEGER.fullmatch(text.strip()):
        return int(text)
    return float(text) if _FLOAT.fullmatch(text.strip()) else text


def parse_boolean(text: str) -> bool | str:
    """Parse true, yes, on and their opposites; any other text is returned as it is."""
    return yaml.SafeLoader.bool_values.get(text.lower(), text)


def _parse_unquoted_scalar(text: str) -> str | bool | None:
    kind = _RESOLVER.resolve(ScalarNode, text, (True, False)).rpartition(":")[2]
    return yaml.SafeLoader.bool_values.get(text.lower()) if kind in ("null", "bool") else text


def explain_missing_reference(text: str) -> InvalidConfigValue:
    """Return the error for a text where a reference to a secret belongs. It does not repeat the text."""
    if _FILE_PATH.fullmatch(text):
        return InvalidConfigValue(
            "a reference to a secret was expected, not a path", "put `file:` in front of the path"
        )
    return InvalidConfigValue("a secret in plain text", PLAIN_SECRET_HINT)


def format_yaml_value(value: object) -> str:
    """Format a value for a cluster file, on one line, so that it is read back as it is.

    Use it for all that a host has reported: it can't add keys, nor refer to this machine's environment.
    """
    text = yaml.safe_dump([value], default_flow_style=True, sort_keys=False, width=math.inf).strip()
    if "\n" in text:
        text = json.dumps([value])
    return text[1:-1].replace("${", "$${")


def is_secret_key_name(key: str) -> bool:
    """Whether a key's name suggests that its value is a secret."""
    return bool(_SECRET_KEY.search(key)) and key not in _HARMLESS_KEY_NAMES


class _TooManyValues(yaml.YAMLError):
    """The document exceeds :data:`MAX_YAML_VALUES`."""


class YamlLoader(SafeLoader):
    """Accepts what YAML allows, but PyYAML does not: an anchor may be defined again, and ``!!str 012`` is text.

    It stops at :data:`MAX_YAML_VALUES`, since each value costs time and memory.
    """

    _node_count = 0

    def construct_number_or_text(self, node: ScalarNode) -> int | float | str:
        """Construct a number only if it would be written again in the same way, unlike ``012`` or ``1.10``."""
        number = parse_number(node.value)
        return number if str(number) == node.value else str(node.value)

    def compose_node(self, parent: Any, index: Any) -> Any:
        """See :class:`yaml.composer.Composer`."""
        self._node_count += 1
        if self._node_count > MAX_YAML_VALUES:
            raise _TooManyValues
        event: Any = self.peek_event()  # type: ignore[no-untyped-call]
        if not isinstance(event, yaml.AliasEvent):
            self.anchors.pop(event.anchor, None)
        if isinstance(event, yaml.ScalarEvent) and event.tag in ("!", "tag:yaml.org,2002:str"):
            event.style = event.style or "'"
        return super().compose_node(parent, index)


for _type in ("int", "float", "timestamp"):
    YamlLoader.add_constructor(f"tag:yaml.org,2002:{_type}", YamlLoader.construct_number_or_text)


def compose_yaml(text: str, collector: ProblemCollector) -> Node | None:
    """Parse YAML text into nodes, and return the root; None after reporting a syntax error or an empty file."""
    loader: Any = None
    try:
        loader = YamlLoader(text)
        root: Node | None = loader.get_single_node()
        if root is None:
            collector.add(0, (), "the file is empty", "a cluster needs at least `name` and `hosts`")
        return root
    except _TooManyValues:
        collector.add(loader.index, (), _TOO_MANY_VALUES)
    except yaml.reader.ReaderError as error:
        collector.add(
            error.position, (), "a control character that YAML does not allow", "retype this line as plain text"
        )
    except yaml.MarkedYAMLError as error:
        _report_syntax_error(error, text, collector)
    except ValueError, OverflowError:
        # PyYAML does not catch errors of int() and chr(), e.g. for "\UFFFFFFFF" or %YAML with a number of 5,000 digits.
        offset = loader.index if loader else 0
        collector.add(offset, (), "not valid YAML: a number or character code that does not exist", None)
    return None


def _hide_quoted_text(quoted: re.Match[str]) -> str:
    """A YAML token unchanged; any longer text is from the file, and may be a secret."""
    return quoted[0] if _YAML_TOKEN.fullmatch(quoted[1]) else "something"


def _report_syntax_error(error: yaml.MarkedYAMLError, text: str, collector: ProblemCollector) -> None:
    """Report a syntax error with PyYAML's message, without the text that it quotes from the file."""
    mark = error.problem_mark or error.context_mark
    offset = mark.index if mark else 0
    line = collector.line_and_column(offset)[0]
    lines = text.split("\n")
    source = lines[line - 1] if line <= len(lines) else ""
    description = error.problem or "cannot be read"
    if isinstance(error, yaml.composer.ComposerError) and error.context:
        description = f"{error.context}, {description}"
    problem = _QUOTED.sub(_hide_quoted_text, description).replace("\t", "\\t")
    hint = "check the indentation and brackets here and on the line before; a value with * & @ % or ! needs quotes"
    if "\\t" in problem or source[: len(source) - len(source.lstrip())].count("\t"):
        problem, hint = "a tab where YAML expects spaces", "indent with spaces"
    elif "\t" in text[len(text[:offset].rstrip(" \t")) : offset]:
        problem, hint = "a tab inside a value", "replace it with a space, or put the value in quotes"
    elif source.startswith("```"):
        problem, hint = "the fence of a code block in Markdown", "remove this line, and the closing one"
    elif "${" in source:
        hint = 'inside { } or [ ], write ${NAME} in quotes: "${NAME}"'
    collector.add(offset, (), f"not valid YAML: {problem}", hint)


def _node_offset(node: Node) -> int:
    return int(node.start_mark.index)


@dataclass
class YamlReader:
    """Converts a document to dicts, tuples and scalars."""

    notes: ProblemCollector
    environ: Mapping[str, str]  # variables for ``${NAME}``
    # Whether an unquoted value at a key path is text as written (``site: no``).
    verbatim: Callable[[KeyPath], bool]
    places: KeyOffsets = field(default_factory=dict)  # filled with the offsets of every key path's key and value
    expanded_texts: set[str] = field(default_factory=set)  # filled with the values in which a variable was replaced
    _value_count: int = 0
    _character_count: int = 0

    def read(self, node: Node, path: KeyPath = (), key_offset: int | None = None) -> Any:
        """Convert a node to plain data; invalid parts are reported and left out."""
        offset = _node_offset(node)
        self.places.setdefault(path, (offset if key_offset is None else key_offset, offset))
        if node.tag.removeprefix("tag:yaml.org,2002:") not in _IMPLICIT_TYPES:
            self.notes.add(offset, (), "a YAML tag (!)", "cluster files have none; if ! is part of the value, quote it")
        if not self._count(node, 1, len(node.value) if isinstance(node, ScalarNode) else 0):
            return UnusableValue()
        if isinstance(node, MappingNode):
            return self._read_mapping(node, path)
        if isinstance(node, SequenceNode):
            return tuple(self.read(child, (*path, index)) for index, child in enumerate(node.value))
        return self._read_scalar(node, path) if isinstance(node, ScalarNode) else UnusableValue()

    @property
    def exceeds_limits(self) -> bool:
        """Whether the document is too large, and was read only in part."""
        return self._value_count > MAX_YAML_VALUES or self._character_count > MAX_YAML_CHARACTERS

    def _count(self, node: Node, values: int, characters: int = 0) -> bool:
        """Count values and characters, and return whether the limits allow them; if not, that is reported once."""
        if self.exceeds_limits:
            return False
        self._value_count += values
        self._character_count += characters
        if is_too_large := self.exceeds_limits:
            message = _TOO_MANY_VALUES if self._value_count > MAX_YAML_VALUES else _TOO_MUCH_TEXT
            self.notes.add(_node_offset(node), (), message)
        return not is_too_large

    def _read_mapping(self, node: MappingNode, path: KeyPath) -> dict[str, Any]:
        data: dict[str, Any] = {}
        for key_node, value_node, merged in self._list_entries(node, path):
            if not isinstance(key_node, ScalarNode):
                self.notes.add(_node_offset(key_node), path, "a key must be a single word", None)
                continue
            if not self._count(key_node, 0, len(key_node.value)):
                break
            key = key_node.value
            if key in data:
                if not merged:
                    line = self.notes.line_and_column(self.places[(*path, key)][0])[0]
                    text = f"the same key is already on line {line}"
                    self.notes.add(_node_offset(key_node), (*path, key), text, "merge the two, or remove one")
                continue
            data[key] = self.read(value_node, (*path, key), _node_offset(key_node))
        return data

    def _list_entries(self, node: MappingNode, path: KeyPath) -> list[tuple[Node, Node, bool]]:
        """The node's own entries, then those of merge keys (``<<: *base``), which the own ones override."""
        own: list[tuple[Node, Node, bool]] = []
        merged: list[tuple[Node, Node, bool]] = []
        for key, value in node.value if self._count(node, len(node.value)) else ():
            if not (isinstance(key, ScalarNode) and not key.style and key.value == "<<"):
                own.append((key, value, False))
                continue
            for source in value.value if isinstance(value, SequenceNode) else [value]:
                if not self._count(source, 1 + len(source.value)):
                    break
                if isinstance(source, MappingNode):
                    merged += [(inner_key, inner_value, True) for inner_key, inner_value in source.value]
                else:
                    self.notes.add(
                        _node_offset(source), path, "<< must refer to a mapping (or a list of mappings)", None
                    )
        return own + merged

    def _read_scalar(self, node: ScalarNode, path: KeyPath) -> Any:
        name = path[-1] if path and isinstance(path[-1], str) else ""
        is_secret = is_secret_key_name(name)
        text = self._expand_environment(node, path, is_secret)
        if text is None:
            return _PLACEHOLDER_REFERENCE if is_secret else UnusableValue()
        if is_secret and (node.style or node.value not in ("", "~", "null")):
            return self._read_secret_reference(node, text, path)
        if _SURROGATE.search(text):
            self.notes.add(_node_offset(node), path, "half of a surrogate pair, which is not a character", None)
            return UnusableValue()
        is_text = node.style or text is not node.value or (text and self.verbatim(path))
        return text if is_text else _parse_unquoted_scalar(text)

    def _read_secret_reference(self, node: ScalarNode, text: str, path: KeyPath) -> str:
        if SECRET_REFERENCE_PATTERN.fullmatch(text):
            return text
        self.notes.redact(text)
        self.notes.redact(node.value)
        error = explain_missing_reference(text)
        if "${" in node.value and error.hint == PLAIN_SECRET_HINT:
            error.hint = "${NAME} puts the secret here; write `env:NAME`, which is looked up only when it is needed"
        self.notes.add(_node_offset(node), path, str(error), error.hint)
        return _PLACEHOLDER_REFERENCE

    def _expand_environment(self, node: ScalarNode, path: KeyPath, is_secret: bool) -> str | None:
        """The scalar's text; the same object if nothing was replaced. None after reporting what is not set."""
        if "${" not in node.value:
            return str(node.value)
        problems: list[tuple[str, str | None]] = []

        def replace(match: re.Match[str]) -> str:
            if match["escaped"]:
                return "${"
            parts = _VARIABLE.fullmatch(match["inner"])
            if parts is None or not match["close"]:
                problems.append(("not a reference to an environment variable", "${NAME}, ${NAME:-default} or $${"))
                return ""
            value = self.environ.get(parts["name"])
            if parts["default"] is not None:
                return value or str(parts["default"])
            if value is None:
                name = (
                    "an environment variable named here" if is_secret else f"the environment variable {parts['name']}"
                )
                problems.append((f"{name} is not set", "set it, or give a default: ${NAME:-default}"))
            return value or ""

        text = _ENV_REFERENCE.sub(replace, node.value)
        if any(not match["escaped"] for match in _ENV_REFERENCE.finditer(node.value)):
            self.expanded_texts.add(text.strip())
        for message, hint in problems:
            self.notes.add(_node_offset(node), path, message, hint)
        return None if problems else text
