"""The encryption that ``init`` sets up: it creates the age key, and asks for a copy of it in a safe place."""

import os
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import click
import pyrage

from deployments.cli.output import print_message
from tasks.base.config.cluster import Cluster
from tasks.base.config.ownership import describe_foreign_control
from tasks.base.local.git_ignore import add_to_gitignore
from tasks.base.local.output_files import OutputFile, write_output_files
from tasks.data.snapshots import Keyring
from tasks.errors import InputError, Refused


@dataclass(frozen=True)
class EncryptionOptions:
    """The options of ``init`` about encryption.

    Raises:
        InputError: They conflict, or a recipient is not a public age key.
    """

    is_enabled: bool = True
    recipients: tuple[str, ...] = ()
    is_key_copied: bool = False

    def __post_init__(self) -> None:
        if not self.is_enabled and (self.recipients or self.is_key_copied):
            raise InputError("--no-encryption conflicts with --recipient and --key-copied", remedy="omit one of them")
        if not all(recipient.startswith("age1") for recipient in self.recipients):  # not shown: it may be a secret key
            raise InputError("--recipient takes a public age key, age1...", remedy="`age-keygen -y FILE` prints it")
        Keyring.check_recipients(self.recipients)


@dataclass(frozen=True)
class AgeKeySetup:
    """The key of a new cluster file."""

    file: Path
    public_key: str
    recipients: tuple[str, ...]
    is_copied: bool

    def render_settings(self) -> Iterator[str]:
        """Yield its lines of the section ``snapshots``."""
        yield "  encryption:"
        yield f"    recipients: [{', '.join(self.recipients)}]"
        yield f"    identity: file:{self.file}"
        if not self.is_copied:
            yield f"    # Once you have a copy of {self.file} outside your data centre, uncomment the next line."
        yield f"    {'' if self.is_copied else '# '}copied_keys: [{self.public_key}]"


def set_up_age_key(cluster: Cluster, options: EncryptionOptions) -> AgeKeySetup | None:
    """Create ``NAME-age.key`` unless it exists, since it may decrypt earlier backups. None without encryption.

    Raises:
        InputError: The existing file can't be used.
        Refused: The store is on a server, which outlives this machine, and nothing says that a key exists elsewhere.
    """
    if not options.is_enabled:
        return None
    file = Path(f"{cluster.name}-age.key")
    is_new = not os.path.lexists(file)
    add_to_gitignore(file)  # `git init` may follow
    if is_new:
        content = f"{pyrage.x25519.Identity.generate()}\n".encode()
        write_output_files([OutputFile(file, content)], "run this again")
    public_key = _read_public_key(file, options.recipients)
    # Nobody can have copied a key that did not exist when the command was typed.
    is_copied = (options.is_key_copied and not is_new) or _ask_whether_copied(file)
    is_store_remote = any(store.directory is None for store in cluster.snapshots.stores)
    if is_store_remote and not is_copied and {*options.recipients} <= {public_key}:
        raise Refused(
            f"the key for the backups, {file}, is only on this machine; if that is lost, none can be restored",
            state=f"{file} is kept; the cluster file was not written",
            remedy=f"copy {file} to a safe place outside your data centre, such as a password manager; then run this "
            "command again, with --key-copied",
        )
    return AgeKeySetup(file, public_key, tuple(dict.fromkeys((public_key, *options.recipients))), is_copied)


def _read_public_key(file: Path, recipients: tuple[str, ...]) -> str:
    if problem := describe_foreign_control(file):
        raise InputError(
            f"{file} is not used as the key for backups, since {problem}", remedy="run this in a directory of your own"
        )
    public_keys = Keyring.read_recipients(file)
    current_keys = public_keys if len(public_keys) == 1 else [key for key in public_keys if key in recipients]
    if not current_keys:
        raise InputError(
            f"{file} has several keys, and some may be retired",
            remedy=f"name the one for new backups with --recipient: {', '.join(public_keys)}",
        )
    return current_keys[0]


def _ask_whether_copied(file: Path) -> bool:
    """Ask only on a terminal: a script that answers yes to all questions has copied nothing."""
    if not sys.stdin.isatty():
        return False
    print_message(
        f"Backups will be encrypted with {file.absolute()}. Without that key, none can be restored. Copy it now to a "
        "safe place outside your data centre, such as a password manager.",
        stderr=True,
    )
    return click.confirm("Is the copy there?", err=True)
