"""Reads flags, variables and a configuration file as etcd does (server/etcdmain/config.go, embed/config.go). Pure.

With a configuration file, etcd uses nothing else. Otherwise, the last flag of a name counts, then the variable. Each
setting is named after its variable, and has the text that the variable would have, however it was given.
"""

import posixpath
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, NamedTuple

import yaml

from tasks.base.config.yaml_loaders import SafeLoader


class Word(NamedTuple):
    """An argument or a value, and the file in which it is written; empty if that is unknown."""

    text: str
    origin: str = ""


@dataclass(frozen=True)
class Invocation:
    """How etcd is started.

    Args:
        arguments: Without the program.
        directory: Its working directory.
    """

    arguments: tuple[Word, ...] = field(default=(), repr=False)
    variables: Mapping[str, Word] = field(default_factory=dict, repr=False)
    directory: str = "/"

    def resolve(self, path: str) -> str:
        """Return the absolute path of one in the settings."""
        return path if path.startswith("/") else posixpath.normpath(posixpath.join(self.directory, path))


@dataclass(frozen=True)
class StartSettings:
    """The settings of one start of etcd.

    Args:
        words: By the names of their variables. They may have secrets, which only :attr:`values` leaves out.
        config_file: Absolute path of the configuration file; empty if there is none.
        document: The content of that file.
        problem: Why etcd would refuse to start; empty if nothing shows that. It quotes no value.
    """

    invocation: Invocation
    words: Mapping[str, Word] = field(repr=False)
    config_file: str = ""
    document: Mapping[str, Any] = field(default_factory=dict, repr=False)
    problem: str = ""

    @property
    def values(self) -> dict[str, str]:
        """The settings that may be shown, by the names of their variables."""
        return {name: word.text for name, word in self.words.items() if not is_secret_setting(name)}

    def get_path(self, name: str) -> str:
        """Return the absolute path that a setting names; empty if it is not set."""
        return self.invocation.resolve(self.words[name].text) if name in self.words else ""


#: The flags of etcd 3.5 to 3.7 that take no value from the next argument. The last ones are accepted and ignored.
_SWITCHES = re.compile(
    r"(experimental-)?(enable-(?!v2v3)[a-z0-9-]+|memory-mlock|peer-skip-client-san-verification)"
    r"|experimental-(compact-hash-check-enabled|initial-corrupt-check|stop-grpc-service-on-defrag"
    r"|txn-mode-write-with-shared-buffer)|(peer-)?(auto-tls|client-cert-auth)|discovery-insecure-[a-z-]+"
    r"|force-new-cluster|initial-election-tick-advance|pre-vote|socket-reuse-(address|port)|strict-reconfig-check"
    r"|unsafe-no-fsync|version|force|snapshot|vv?"
)
_FLAG = re.compile(r"--?([^-=][^=]*)(?:=(.*))?", re.DOTALL)
_VARIABLE_NAME = re.compile(r"ETCD_[A-Z0-9_]+")
#: The addresses of a discovery service, and of the proxy for it, have a token or a login.
_SECRET_NAME = re.compile(r"PASSW|PASSPHRASE|SECRET|^ETCD_DISCOVERY(_TOKEN|_PROXY|_USER)?$")

_TLS_KEYS = ("cert-file", "key-file", "client-cert-file", "client-key-file", "client-cert-auth", "trusted-ca-file")
_COMMON_KEYS = (*_TLS_KEYS, "auto-tls")
#: The flag for each key in the sections of a configuration file.
_FLAGS_BY_SECTION = {
    "client-transport-security": {key: key for key in _COMMON_KEYS}
    | {"allowed-hostname": "client-cert-allowed-hostname"},
    "peer-transport-security": {key: f"peer-{key}" for key in (*_COMMON_KEYS, "skip-client-san-verification")}
    | {"allowed-cn": "peer-cert-allowed-cn", "allowed-hostname": "peer-cert-allowed-hostname"},
    "socket-options": {"reuse-port": "socket-reuse-port", "reuse-address": "socket-reuse-address"},
}
#: At the top of a configuration file, etcd ignores these.
_IGNORED_KEYS = frozenset(
    {flag for flags in _FLAGS_BY_SECTION.values() for flag in flags.values()}
    | {"config-file", "client-crl-file", "peer-crl-file", "raft-read-timeout", "raft-write-timeout"}
)
_KEY = re.compile(r"[a-z][a-z0-9-]*")
#: A file has these in nanoseconds; their flags need a unit.
_DURATION_KEY = re.compile(r"grpc-keepalive-.*|.*-(check-time|duration|(batch|sleep|notify)-interval)")
#: What the usual keys have to be, in each version. For a text, etcd also takes a number or a switch.
_TYPES_OF_KEYS: tuple[tuple[re.Pattern[str], tuple[type, ...], str], ...] = (
    (
        re.compile(
            r"force-new-cluster|pre-vote|strict-reconfig-check|enable-(pprof|log-rotation)|client-cert-auth|auto-tls"
        ),
        (bool,),
        "true or false, without quotes",
    ),
    (
        re.compile(
            r"heartbeat-interval|election-timeout|snapshot-count|(quota-backend|max-request)-bytes|max-(wals|txn-ops)"
            r"|grpc-keepalive-(min-time|interval|timeout)"
        ),
        (int,),
        "a whole number, without quotes or a unit",
    ),
    (re.compile(r"log-outputs|cipher-suites"), (list,), "a list"),
    (
        re.compile(r"(listen-(peer|client|metrics)|advertise-client|initial-advertise-peer)-urls|initial-cluster"),
        (str, int, float, bool),
        "one text, with commas",
    ),
)


def is_secret_setting(name: str) -> bool:
    """Whether the value of a variable must not be shown."""
    return bool(_SECRET_NAME.search(name))


def is_setting_true(value: str | None) -> bool:
    """Whether a setting is true by Go's rules."""
    return (value or "").lower() in ("1", "t", "true")


def name_variable(flag: str) -> str:
    """Return the name of the variable for a flag, which is given without dashes in front."""
    return f"ETCD_{flag.upper().replace('-', '_')}"


def read_settings(invocation: Invocation, files: Mapping[str, bytes]) -> StartSettings:
    """Return the settings that etcd gets.

    Args:
        files: Contents by absolute path. If the configuration file is not among them, the result has only its path.
    """
    flags, problem = _read_flags(invocation.arguments)
    variables = {name: word for name, word in invocation.variables.items() if _VARIABLE_NAME.fullmatch(name)}
    paths = [word.text for given in (flags, variables) if (word := given.get("ETCD_CONFIG_FILE")) and word.text]
    if not paths:
        if conflicts := sorted(flags.keys() & variables.keys()):
            problem = problem or f"{conflicts[0]} is set, and so is its flag, which etcd refuses"
        return StartSettings(invocation, _normalize(variables | flags, invocation), problem=problem)
    path = invocation.resolve(paths[0])
    document, file_problem = _load_document(path, files[path]) if path in files else ({}, "")
    words = {name_variable(flag): Word(text, path) for flag, text in _list_file_settings(document)}
    return StartSettings(invocation, _normalize(words, invocation), path, document, problem or file_problem)


def _read_flags(arguments: Sequence[Word]) -> tuple[dict[str, Word], str]:
    """Return the flags by the names of their variables, and why etcd refuses them; as Go's package ``flag``."""
    flags, rest = dict[str, Word](), iter(arguments)
    for word in rest:
        match = _FLAG.fullmatch(word.text)
        if match is None:
            is_end = word.text == "--" and next(rest, None) is None
            return flags, "" if is_end else "its command has a word that is no flag; a switch is written --name=false"
        name, text = match.groups()
        if text is None:
            value = Word("true") if _SWITCHES.fullmatch(name) else next(rest, None)
            if value is None:
                return flags, "the last flag of its command has no value"
            text = value.text
        if _KEY.fullmatch(name):
            flags[name_variable(name)] = Word(text, word.origin)
    return flags, ""


def _normalize(words: Mapping[str, Word], invocation: Invocation) -> dict[str, Word]:
    """For etcd, an empty value is none. Directories become absolute, and sizes decimal."""
    settings = {name: word for name, word in words.items() if word.text}
    for name, word in settings.items():
        if name in ("ETCD_DATA_DIR", "ETCD_WAL_DIR"):
            settings[name] = word._replace(text=invocation.resolve(word.text))
        elif name.endswith("_BYTES") and _INTEGER.match(word.text):
            settings[name] = word._replace(text=str(_parse_integer(word.text)))
    return settings


_INTEGER = re.compile(
    r"[-+]?(0[xX]_?[0-9a-fA-F][0-9a-fA-F_]*|0[oO][0-7][0-7_]*|0[bB][01][01_]*|0[0-7_]*|[1-9][0-9_]*)\Z"
)
_FLOAT = re.compile(r"[-+]?(\.[0-9]+|[0-9][0-9_]*(\.[0-9_]*)?)([eE][-+]?[0-9]{1,2})?\Z")
_TRUE = re.compile(r"(y|Y|yes|Yes|YES|on|On|ON|true|True|TRUE)\Z")
_FALSE = re.compile(r"(n|N|no|No|NO|off|Off|OFF|false|False|FALSE)\Z")
_TAG = "tag:yaml.org,2002:"


def _parse_integer(text: str) -> int:
    """As Go's strconv.ParseInt with the base 0."""
    digits = text.replace("_", "")
    return int(digits, 8 if re.fullmatch(r"[-+]?0[0-7]+", digits) else 0)


class _GoLoader(SafeLoader):
    """Gives plain values the types that etcd's library does (go-yaml 2); PyYAML's differ for ``y`` and ``8e9``."""

    yaml_implicit_resolvers: ClassVar[dict[Any, Any]] = {  # type: ignore[misc]
        None: [
            (f"{_TAG}null", re.compile(r"(~|null|Null|NULL|)\Z")),
            (f"{_TAG}bool", _TRUE),
            (f"{_TAG}bool", _FALSE),
            (f"{_TAG}int", _INTEGER),
            (f"{_TAG}float", _FLOAT),
            (f"{_TAG}merge", re.compile(r"<<\Z")),
        ]
    }

    def compose_node(self, parent: yaml.Node | None, index: yaml.Node | int | None) -> yaml.Node:
        """An anchor may be defined again."""
        if not self.check_event(yaml.AliasEvent):
            self.anchors.pop(self.peek_event().anchor, None)  # type: ignore[no-untyped-call]
        return super().compose_node(parent, index)

    def flatten_mapping(self, node: yaml.MappingNode) -> None:
        """Apply merge keys. Each key is kept once, or merges of merges could fill the memory."""
        super().flatten_mapping(node)
        pairs = {key.value: (key, value) for key, value in node.value if isinstance(key, yaml.ScalarNode)}
        node.value = list(pairs.values())


def _construct_number(loader: _GoLoader, node: yaml.ScalarNode) -> float:
    """Etcd converts its file to JSON, in which 8e9 is an integer."""
    if _INTEGER.match(node.value):
        return _parse_integer(node.value)
    number = float(node.value.replace("_", ""))
    return int(number) if number.is_integer() else number


_GoLoader.add_constructor(f"{_TAG}bool", lambda _, node: bool(_TRUE.match(node.value)))
_GoLoader.add_constructor(f"{_TAG}int", _construct_number)
_GoLoader.add_constructor(f"{_TAG}float", _construct_number)


def _load_document(path: str, content: bytes) -> tuple[dict[str, Any], str]:
    """Return the keys of a configuration file, or the problem with it. PyYAML's errors quote the file."""
    if not content:
        return {}, f"{path} is missing, empty, or closed to etcd's user"
    try:
        document = next(yaml.load_all(content, _GoLoader), None) or {}
    except (yaml.YAMLError, ValueError, TypeError, RecursionError) as error:
        mark = getattr(error, "problem_mark", None)
        return {}, f"{path} is no valid YAML" + (f" (line {mark.line + 1})" if mark else "")
    if not isinstance(document, dict):
        return {}, f"{path} has no keys"
    document = _fold_keys(document)
    return document, next((f"in {path}, {key} has to be {noun}" for key, noun in _list_wrong_types(document)), "")


def _list_wrong_types(document: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield each key whose value etcd can't decode, and what it has to be."""
    sections = (document.get(name) for name in _FLAGS_BY_SECTION)
    nested = (pair for section in sections if isinstance(section, dict) for pair in _fold_keys(section).items())
    pairs = [pair for pair in document.items() if pair[0] not in _IGNORED_KEYS]
    for key, value in (*pairs, *(pair for pair in nested if pair[0] in _COMMON_KEYS)):
        for pattern, types, noun in _TYPES_OF_KEYS:
            if value is not None and pattern.fullmatch(key) and type(value) not in types:
                yield key, noun


def _fold_keys(mapping: Mapping[Any, Any]) -> dict[str, Any]:
    """Go's JSON decoder ignores the case of keys, and gets them sorted."""
    return {str(key).lower(): mapping[key] for key in sorted(mapping, key=str)}


def _list_file_settings(document: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the flag and its value for each key."""
    for key, value in document.items():
        if key in _FLAGS_BY_SECTION:
            section = _fold_keys(value) if isinstance(value, dict) else {}
            yield from ((flag, _format_value(section.get(name))) for name, flag in _FLAGS_BY_SECTION[key].items())
        elif _KEY.fullmatch(key) and key not in _IGNORED_KEYS:
            yield key, _format_value(value) + ("ns" if type(value) is int and _DURATION_KEY.fullmatch(key) else "")


def _format_value(value: object) -> str:
    match value:
        case bool():
            return str(value).lower()
        case str() | int() | float():
            return str(value)
        case list():
            return ",".join(_format_value(item) for item in value[:1000] if not isinstance(item, list))[:65536]
        case _:
            return ""
