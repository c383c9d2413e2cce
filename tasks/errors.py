"""All errors that etcd-flows raises on purpose.

Every error states what failed, on which host and why, the current state, and what to do next.
The command line turns the class into an exit code (:attr:`EtcdFlowsError.exit_code`):

* 1 - the work failed,
* 2 - bad input, nothing was changed,
* 3 - refused by a safety check, nothing was changed.
"""

import re
import shlex
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Self, overload

from tasks.base.host_names import format_host_names
from tasks.base.messages import NO_COMMAND, Message, Wording, join_messages
from tasks.base.next_steps import NextStep, format_steps

#: What moves the cursor, changes colors or reorders text on a terminal; line breaks and tabs are allowed.
_CONTROL = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]")


def replace_control_chars(text: str) -> str:
    """Replace control characters in untrusted text with U+FFFD, so that it is safe to print on a terminal."""
    return _CONTROL.sub("\ufffd", text)


@overload
def to_single_line(text: str) -> str: ...
@overload
def to_single_line(text: Message) -> Message: ...
def to_single_line(text: Wording) -> Wording:
    """As :func:`replace_control_chars`, and show line breaks as bars, so that no text can pass for a line of ours."""
    trimmed_text = text.lstrip("\n").rstrip("\n")
    if isinstance(trimmed_text, Message):
        return trimmed_text.map_text(_replace_line_breaks)
    return _replace_line_breaks(trimmed_text)


def _replace_line_breaks(text: str) -> str:
    return replace_control_chars(text.replace("\n", " | "))


class EtcdFlowsError(Exception):
    """Base class of all errors that etcd-flows raises on purpose. Each of its texts becomes a single line.

    To pass another error on, give it to :meth:`caused_by`; never copy its text into the title.

    Args:
        title: What failed and why, in one sentence, without secrets.
        state: The current state ("nothing was changed", "members keep running").
        remedy: What to correct.

    Attributes:
        causes: The errors that this one passes on, each with its class, its host and its remedy.
        command: The command that continues the work once that is corrected, if the flow knows it.
        steps, alternatives: The remedy as data; empty unless :meth:`with_steps` has set it.
        reason: The message without the host's address, which other hosts may share; empty if it names none.
        diagnosis: Name of the diagnosis that it was made from; empty if it is about something else.
        retry_deadline: If a host or a store did not respond: until when (``time.monotonic``) it is worth waiting for.
    """

    exit_code = 1
    usual_state: str | None = None
    causes: tuple[EtcdFlowsError, ...] = ()
    command: Message = NO_COMMAND
    steps: tuple[NextStep, ...] = ()
    alternatives: tuple[NextStep, ...] = ()
    reason = ""
    diagnosis = ""
    has_multiline_message = False  # only for lines that we have put together ourselves
    retry_deadline: float | None = None

    def __init__(
        self,
        title: Wording,
        *,
        host: str | None = None,
        state: Wording | None = None,
        remedy: Wording | None = None,
    ) -> None:
        self.title = replace_control_chars(str(title)) if self.has_multiline_message else to_single_line(title)
        super().__init__(str(self.title))
        self.host = host
        self.state = to_single_line(state) if state else self.usual_state
        self.remedy = to_single_line(remedy) if remedy else remedy

    @property
    def message(self) -> Wording:
        """What failed and why, in one line: the title, and then each different cause."""
        if not self.causes:
            return self.title
        reasons = join_reasons(self.causes)
        return Message(self.title, ": ", reasons) if self.title else reasons

    @property
    def summary(self) -> Wording:
        """The message, with the host's name in front if the error is about one host."""
        return f"{self.host}: " + self.message if self.host else self.message

    @property
    def text(self) -> Message:
        """The summary, and below it a line each for the state, the remedy and the command."""
        return Message(self.summary, self._format_advice("\n  "))

    def _format_advice(self, line_start: str) -> Message:
        lines = (("state", self.state), ("what to do", self.remedy), ("then run", self.command))
        return Message(*(Message(f"{line_start}{label}: ", text) for label, text in lines if text))

    def __str__(self) -> str:
        return str(self.text)

    def caused_by(self, *causes: EtcdFlowsError) -> Self:
        """Set the errors that this one passes on, and return it. If it has no remedy of its own, it gets theirs."""
        self.causes = causes
        self.remedy = self.remedy or join_remedies(causes) or None
        return self

    @classmethod
    def from_cause(
        cls,
        cause: EtcdFlowsError,
        *,
        host: str | None = None,
        state: str | None = None,
        remedy: Wording | None = None,
    ) -> Self:
        """Pass an error on as one of this class, without a title of its own; see :meth:`caused_by`."""
        return cls("", host=host, state=state, remedy=remedy).caused_by(cause)

    def with_steps(self, steps: Sequence[NextStep], alternatives: Sequence[NextStep] = ()) -> Self:
        """Set a remedy that has several steps, or alternatives, and return this error."""
        self.steps, self.alternatives = tuple(steps), tuple(alternatives)
        self.remedy = to_single_line(format_steps(steps, alternatives)) or None
        return self

    def or_else(self, alternative: Wording) -> EtcdFlowsError:
        """Return this error. For a host that may be permanently lost, add ``alternative`` to the remedy."""
        return self

    def __reduce__(self) -> tuple[object, ...]:
        # Prefect pickles exceptions of task runs; keyword-only arguments would be lost by the default.
        return (type(self).__new__, (type(self), *self.args), self.__dict__)


class InputError(EtcdFlowsError):
    """The cluster file, a parameter or a secret is invalid. Nothing was changed, unless ``state`` says otherwise."""

    exit_code = 2
    usual_state = "nothing was changed"


class Refused(EtcdFlowsError):
    """A safety check failed. Nothing was changed, unless ``state`` says otherwise."""

    exit_code = 3
    usual_state = "nothing was changed"


class NotConfirmed(Refused):
    """The run lacks a valid confirmation. Nothing was changed."""


class LockHeld(Refused):
    """Another run holds the cluster's lock. Nothing was changed."""

    flow = ""  # the flow of that run, if known


class UnusableNewerData(Refused):
    """A store has, or had, data that may be newer than the newest which can be used."""

    store = ""

    def in_store(self, name: str) -> Self:
        """Set the name of that store, and return this error."""
        self.store = name
        return self


class HostError(EtcdFlowsError):
    """Something failed on one host, or on the connection to it."""


class TransientHostError(HostError):
    """A failure that may be temporary (network, timeout, lost connection): worth a retry."""

    def or_else(self, alternative: Wording) -> EtcdFlowsError:
        """Return a copy whose remedy also says what to do if the host is permanently lost."""
        if_lost = Message("if the host is permanently lost, ", alternative)
        remedy = Message(self.remedy, "; ", if_lost) if self.remedy else if_lost
        return type(self)(self.title, host=self.host, state=self.state, remedy=remedy).caused_by(*self.causes)


class HostUnreachable(TransientHostError):
    """No connection to the host: it is down, sshd does not respond, or the network failed."""


class CommandTimeout(TransientHostError):
    """A command did not end in time on a host that responds. Not repeated: that would take as long again."""


class AccessDenied(HostError):
    """The host responded, but denied access (authentication, host key or sudo). Never retried."""


class RequestTooLarge(HostError):
    """The request exceeds the member's size limit."""


class CommandFailed(HostError):
    """A command failed on the host.

    Attributes:
        code: Its exit code, if that is the reason.
        last_lines: The end of what it has then written to stderr, in one line.
    """

    code: int | None = None
    last_lines = ""


class LockLost(HostError):
    """The lock of this run has expired, or was taken over. The run makes no more changes."""


class ReleaseError(EtcdFlowsError):
    """The etcd release is unavailable, or its checksum does not match."""

    usual_state = "no host was touched"


class PkiError(EtcdFlowsError):
    """A certificate or key is missing, unreadable or expired, or a key does not match its certificate."""


class HealthCheckFailed(EtcdFlowsError):
    """A member or the cluster did not become healthy in time."""


class StoreError(EtcdFlowsError):
    """A snapshot store failed or refused a request; ``transient``: whether a retry may help."""

    transient = False
    usual_state = "complete snapshots are unchanged"


class StoreUnavailable(StoreError):
    """A store does not respond, or throttles requests: worth a retry."""

    transient = True
    #: Whether the request was repeated already, so that only its whole task is worth another attempt.
    was_retried = False


class StoreMissing(StoreError):
    """The object, bucket or directory does not exist."""


class DirectoryMissing(StoreMissing):
    """The directory of a store does not exist, and nothing shows that it is on a disk which has to be mounted."""


class StoreElsewhere(StoreMissing):
    """A store is a directory that has no backups here, although some were taken: it is on another machine, or lost."""

    def __init__(self, store: str, directory: Path) -> None:
        super().__init__(
            f"store {store} has no backups on this machine, in {directory}",
            remedy=f"use the machine that has the store {store}, or mount {directory} here",
        )
        self.store, self.directory = store, directory

    @property
    def new_start(self) -> str:
        """How to get a store that can be written, if the backups are lost."""
        creation = shlex.join(["mkdir", "-p", "-m", "700", str(self.directory)])
        return (
            f"if {self.store} is lost, start it anew with `{creation}`, or with another directory in the cluster file"
        )


class StoreConflict(StoreError):
    """The object already exists."""


class UploadWithheld(StoreError):
    """New data is not written to a store until the operator has decided how it is encrypted."""


class StoreCorrupt(StoreError):
    """A store returned other data than was written to it."""


class SnapshotError(EtcdFlowsError):
    """A snapshot could not be captured, or is incomplete."""


class SnapshotDamaged(SnapshotError):
    """A snapshot's data differs from what was captured; only another copy or another snapshot can be used."""


class ChangesUnreadable(SnapshotDamaged):
    """Stored changes after a snapshot can't be used; the snapshot itself can.

    Args:
        before: Name of the last state that does not need these changes.
        other: How to use the changes nevertheless, for the remedy; empty if the command can't.
    """

    def __init__(self, title: Wording, before: str, other: Wording, **details: str) -> None:
        remedy = Message(other, "; or " if other else "", f"use the last state before these changes: {before}")
        super().__init__(title, remedy=remedy, **details)
        self.before, self.other = before, other


class ManifestError(SnapshotError):
    """A manifest is damaged, forged, foreign, or of an unknown format."""


class DecryptionError(SnapshotError):
    """A snapshot could not be decrypted: wrong key, or its bytes were changed."""


class MultipleErrors(EtcdFlowsError):
    """Several errors, for example from several hosts. They are its causes, and each is shown with its own remedy."""

    def __init__(self, title: str, errors: Sequence[EtcdFlowsError]) -> None:
        super().__init__(title)
        self.causes = tuple(errors)
        self.exit_code = max(error.exit_code for error in errors)

    @property
    def errors(self) -> tuple[EtcdFlowsError, ...]:
        """The errors that it groups."""
        return self.causes

    @property
    def message(self) -> Message:
        """The title, and then the summary of each error."""
        return Message(self.title, ": ", join_messages("; ", (cause.summary for cause in self.causes)))

    @property
    def text(self) -> Message:
        """The title, a list of all errors, and the advice that they share."""
        return Message(self.title, *(Message("\n- ", cause.text) for cause in self.causes), self._format_advice("\n"))


def join_reasons(errors: Iterable[EtcdFlowsError]) -> Message:
    """Return the different messages of these errors in one line."""
    return join_messages("; ", dict.fromkeys(error.message for error in errors))


def describe_host_errors(errors: Mapping[str, EtcdFlowsError]) -> dict[str, Wording]:
    """Return the message of each host's error; without the address if the messages of several differ only in that."""
    reason_counts = Counter(error.reason for error in errors.values() if error.reason)
    message_counts = Counter(error.message for error in errors.values())
    return {
        name: error.reason if reason_counts[error.reason] > message_counts[error.message] else error.message
        for name, error in errors.items()
    }


def join_remedies(errors: Iterable[EtcdFlowsError]) -> Message:
    """Return the different remedies of these errors in one line; empty if none has one."""
    return join_messages("; ", dict.fromkeys(error.remedy for error in errors if error.remedy))


def raise_if_errors(
    errors: Sequence[EtcdFlowsError], message: str = "refused, nothing was changed on any host"
) -> None:
    """Raise a single error as it is, or several as :class:`MultipleErrors`; do nothing if there are none.

    Args:
        message: The headline above several errors.
    """
    if len(errors) == 1:
        raise errors[0]
    if errors:
        raise MultipleErrors(message, errors)


def is_upload_withheld(error: EtcdFlowsError) -> bool:
    """Whether an error is :class:`UploadWithheld`, or has no other cause. That refuses no restore and no repair."""
    return isinstance(error, UploadWithheld) or (bool(error.causes) and all(map(is_upload_withheld, error.causes)))


def merge_identical_errors(errors: Iterable[Refused]) -> list[Refused]:
    """Merge the errors that have the same message and remedy into one that names all their hosts."""
    host_names_by_text = dict[tuple[Wording, Wording | None], list[str]]()
    for error in errors:
        host_names_by_text.setdefault((error.message, error.remedy), []).append(error.host or "")
    return [
        Refused(message, host=format_host_names(host_names), remedy=remedy)
        for (message, remedy), host_names in host_names_by_text.items()
    ]
