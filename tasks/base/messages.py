"""Messages, in which commands and options stay data until they are shown.

Text without a command is a ``str``. Text with one is a :class:`Message`::

    Message(f"delete {host.name} from the file, then run: ", Command("bootstrap-cluster", cluster=cluster))

Whatever is shown can be either, and is annotated as :data:`Wording`.

``str(message)`` is what a terminal, a file and JSON get: command lines that are complete and quoted, so that they can
be pasted. Prefect's UI shows deployments and parameters instead; see :mod:`flows.runtime.prefect.advice`.

An f-string would turn a command into text too early. mypy reports that (``tools/mypy_messages.py``).
"""

import shlex
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Protocol

lazy from pydantic_core import core_schema
lazy from pydantic_core.core_schema import CoreSchema, SerializationInfo

#: The ``cluster`` of a command that does not start with a cluster, such as ``serve``.
NO_CLUSTER = ""

_default_cluster: ContextVar[str] = ContextVar("default_cluster", default=NO_CLUSTER)
_command_flags: ContextVar[Collection[str] | None] = ContextVar("command_flags", default=None)


class NamedCluster(Protocol):
    """What commands need of a :class:`~tasks.base.config.cluster.Cluster`, whose module imports this one."""

    @property
    def cli_argument(self) -> str:
        """The argument that names the cluster in commands."""


@contextmanager
def name_cluster_in_commands(cluster: NamedCluster) -> Iterator[None]:
    """Give this cluster to the commands that the block creates without one."""
    token = _default_cluster.set(cluster.cli_argument)
    try:
        yield
    finally:
        _default_cluster.reset(token)


class Message:
    """A sequence of text, commands and options. It equals the ``str`` that a terminal shows for it.

    Args:
        parts: The parts in order, with their own spaces and punctuation.
    """

    def __init__(self, *parts: Wording) -> None:
        self._parts = tuple(_flatten_parts(parts))

    @property
    def parts(self) -> tuple[str | Command | Options, ...]:
        """Its commands and options, and the text between them."""
        return self._parts

    @property
    def in_backticks(self) -> Message:
        """The message in backticks, as a command is written inside a sentence."""
        return Message("`", self, "`")

    def map_text(self, change: Callable[[str], str]) -> Message:
        """Return a copy in which a function has changed each text, and each word of a command or an option."""
        return Message(*(change(part) if isinstance(part, str) else part.map_text(change) for part in self.parts))

    def lstrip(self, characters: str) -> Message:
        """Return a copy without these characters at its start; a command there stays as it is."""
        if self.parts and isinstance(first_part := self.parts[0], str):
            return Message(first_part.lstrip(characters), *self.parts[1:])
        return self

    def rstrip(self, characters: str) -> Message:
        """Return a copy without these characters at its end; a command there stays as it is."""
        if self.parts and isinstance(last_part := self.parts[-1], str):
            return Message(*self.parts[:-1], last_part.rstrip(characters))
        return self

    def to_data(self) -> Any:
        """Return all that it consists of, as values of JSON; :meth:`from_data` is the reverse."""
        return [part if isinstance(part, str) else part.to_data() for part in self.parts]

    @staticmethod
    def from_data(data: object) -> Message:
        """Create the message that :meth:`to_data` has described.

        Raises:
            ValueError: The data describes no message.
        """
        match data:
            case Message():
                return data
            case {"command": str(name), "cluster": str(cluster), "words": list(words)}:
                return Command(name, *map(str, words), cluster=cluster)
            case {"options": list(words)}:
                return Options(*map(str, words))
            case list(parts):
                return Message(*(part if isinstance(part, str) else Message.from_data(part) for part in parts))
        raise ValueError("not a message")

    @classmethod
    def __get_pydantic_core_schema__(cls, _source: object, _handler: object) -> CoreSchema:
        """As a field of a model, a message is text in JSON. With ``round_trip=True``, it is its data."""

        def serialize(message: object, info: SerializationInfo) -> Any:
            return message.to_data() if info.round_trip and isinstance(message, Message) else str(message)

        is_instance = core_schema.is_instance_schema(cls)
        return core_schema.json_or_python_schema(
            json_schema=core_schema.no_info_before_validator_function(cls.from_data, core_schema.any_schema()),
            python_schema=is_instance,
            serialization=core_schema.plain_serializer_function_ser_schema(serialize, info_arg=True),
            metadata={"pydantic_js_functions": [lambda _schema, _handler: {"type": "string"}]},
        )

    def __str__(self) -> str:
        return "".join(map(str, self.parts))

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {str(self)!r}>"

    def __bool__(self) -> bool:
        return bool(self.parts)

    def __contains__(self, text: Wording) -> bool:
        return str(text) in str(self)

    def __add__(self, other: Wording) -> Message:
        return Message(self, other)

    def __radd__(self, other: str) -> Message:
        return Message(other, self)

    def __eq__(self, other: object) -> bool:
        if isinstance(other, Message):
            return bool(Message.to_data(self) == Message.to_data(other))
        return str(self) == other

    def __hash__(self) -> int:
        return hash(str(self))


#: The type of everything that is shown to the operator: plain text, or a message with commands and options.
Wording = str | Message


class Command(Message):
    """A command of etcd-flows: ``etcd-flows NAME CLUSTER WORDS``.

    Args:
        name: Such as ``deploy`` or ``snapshots list``.
        words: Its arguments and options after the cluster, unquoted.
        cluster: A cluster, the name or path of a cluster file, or :data:`NO_CLUSTER`. By default the cluster that the
            flow or the command works on (:func:`tasks.base.config.current_cluster.use_cluster`).
    """

    def __init__(self, name: str, *words: str, cluster: NamedCluster | str | None = None) -> None:
        if cluster is None:
            cluster = _default_cluster.get()
        self.name = name
        self.words = words
        self.cluster = cluster if isinstance(cluster, str) else cluster.cli_argument

    @property
    def parts(self) -> tuple[Command, ...]:
        """The command is its own only part; :data:`NO_COMMAND` has none."""
        return (self,) if self.name else ()

    @property
    def argv(self) -> list[str]:
        """All words of the command line, unquoted."""
        cluster_words = [] if self.cluster == NO_CLUSTER else [self.cluster]
        return ["etcd-flows", *self.name.split(), *cluster_words, *self.words]

    def map_text(self, change: Callable[[str], str]) -> Command:
        """Return a copy in which a function has changed the cluster and each word."""
        return Command(self.name, *map(change, self.words), cluster=change(self.cluster))

    def to_data(self) -> Mapping[str, object]:
        """Return its name, cluster and words."""
        return {"command": self.name, "cluster": self.cluster, "words": [*self.words]}

    def __str__(self) -> str:
        return shlex.join(self.argv) if self.name else ""


#: Stands where there is no command. It is false, has an empty name, and is shown as nothing.
NO_COMMAND = Command("", cluster=NO_CLUSTER)


class Options(Message):
    """Options of a flow, such as ``--accept no-hooks``.

    Args:
        words: Flags and their values, unquoted. A flag without its value names the option itself.
    """

    def __init__(self, *words: str) -> None:
        self.words = words

    @property
    def parts(self) -> tuple[Options, ...]:
        """The options are their own only part; without words, there is none."""
        return (self,) if self.words else ()

    def map_text(self, change: Callable[[str], str]) -> Options:
        """Return a copy in which a function has changed each word."""
        return Options(*map(change, self.words))

    def to_data(self) -> Mapping[str, object]:
        """Return its words."""
        return {"options": [*self.words]}

    def __str__(self) -> str:
        return shlex.join(self.words)


def join_messages(separator: str, messages: Iterable[Wording]) -> Message:
    """Join texts and messages, as ``separator.join`` joins texts."""
    parts = [part for message in messages for part in (separator, message)]
    return Message(*parts[1:])


@contextmanager
def offer_only(flags: Collection[str]) -> Iterator[None]:
    """Run a command or a flow that has these options in the block; see :func:`offer`."""
    with _command_flags.set(flags):
        yield


def offer(*parts: Wording) -> Message:
    """Return advice to use options, in code that many commands run; empty if the running one lacks any of them."""
    message, flags = Message(*parts), _command_flags.get()
    named = (part.words[0] for part in message.parts if isinstance(part, Options))
    return message if flags is None or all(flag in flags for flag in named) else Message()


def list_options(*flags: str) -> Message:
    """Name several options, with commas between them."""
    return join_messages(", ", map(Options, flags))


def _flatten_parts(messages: Iterable[Wording]) -> list[str | Command | Options]:
    """Return the parts of all messages, with adjacent texts joined, and without empty ones."""
    parts: list[str | Command | Options] = []
    for message in messages:
        for part in message.parts if isinstance(message, Message) else (message,):
            if isinstance(part, str) and parts and isinstance(parts[-1], str):
                parts[-1] += part
            elif part:
                parts.append(part)
    return parts
