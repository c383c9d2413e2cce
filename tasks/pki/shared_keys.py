"""Keys that all workers share: the CA, the key that signs snapshots, and the operator's certificate.

With ``pki.shared``, their home is a Prefect Secret block, and the state directory has this machine's copy. A file
next to the copy has the hash of what both had last, so that it is known which side has changed since. Both also
record when their keys were changed: if Prefect's database is restored from a copy, its keys may be the older ones.
"""

from __future__ import annotations

import hashlib
import json
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from shlex import quote
from typing import Literal

from tasks.errors import Refused
from tasks.pki import state_dir

#: Content by name.
KeyFileContents = dict[str, str]

#: Files that are shared, and their modes. Those of a CA that is being replaced are in :mod:`tasks.pki.rotation`.
SHARED_KEY_FILE_MODES = {
    "ca.crt": 0o644,
    "ca.key": 0o600,
    "ca-next.crt": 0o644,
    "ca-next.key": 0o600,
    "ca-former.crt": 0o644,
    "ca-former.key": 0o600,
    "client.crt": 0o600,
    "client.key": 0o600,
    "snapshot-signing.key": 0o600,
}
#: The file with the hash of what both sides had last, and when that was changed.
LAST_SYNC_FILE = "shared.sha256"
#: Next to the files in the home: when they were changed, in Unix seconds; increases with each change on any clock.
CHANGED_AT_KEY = "changed"


@dataclass(frozen=True)
class SharedKeys:
    """The home of a cluster's keys, and this machine's copy.

    Args:
        directory: The state directory.
        name: Of the home, for messages.
        read: Returns the files in the home, None if it does not exist. Raises an InputError if it is unavailable.
        write: Replaces them.
    """

    directory: Path
    name: str
    read: Callable[[], KeyFileContents | None]
    write: Callable[[KeyFileContents], object]

    def synchronize(self) -> None:
        """Copy the keys to the side that has not changed since both were the same.

        Raises:
            Refused: Both have changed.
            InputError: The home is unavailable.
            PkiError: The state directory can't be used.
        """
        state_dir.ensure_state_dir(self.directory)
        with state_dir.lock_directory(self.directory):
            self._copy()

    def sync_on_change(self) -> None:
        """From now on, copy each change of the state directory to the home, before any host depends on it."""
        state_dir.state_dir_change_hooks[self.directory] = self._changed

    def _changed(self) -> None:
        if _hash(_read(self.directory)) != self._last()[0]:
            self._copy()

    def _copy(self) -> None:
        here, there = _read(self.directory), dict(self.read() or {})
        (last, known), changed = self._last(), int(there.pop(CHANGED_AT_KEY, 0))
        direction = "here" if here and changed < known else side_with_newer_keys(here, last, there or None)
        if direction == "both":
            away = f"replaced-{_hash(here)[:8]}"
            raise Refused(
                f"the keys in {self.directory} and those in {self.name} are not the same, and both may be in use",
                remedy=f"to use those in {self.name}, move the others away: "
                f"cd {quote(str(self.directory))} && mkdir -m 700 {away} && mv {' '.join(here)} {away}",
            )
        files = there if there and direction != "here" else merge_key_files(here, there)
        if files != there:
            changed = known if _hash(here) == last else max(int(time.time()), known + 1, changed + 1)
            self.write({**files, CHANGED_AT_KEY: str(changed)})
        for name, mode in SHARED_KEY_FILE_MODES.items():
            if name not in files:
                (self.directory / name).unlink(missing_ok=True)
            elif files[name] != here.get(name):
                state_dir.write_file_atomically(self.directory / name, files[name].encode(), mode)
        state_dir.write_file_atomically(self.directory / LAST_SYNC_FILE, f"{_hash(files)} {changed}".encode(), 0o600)

    def _last(self) -> tuple[str, int]:
        last, _, changed = (
            (state_dir.read_local_file(self.directory / LAST_SYNC_FILE, private=False) or b"").decode().partition(" ")
        )
        return last, int(changed or 0)


def side_with_newer_keys(
    here: KeyFileContents, last: str, there: KeyFileContents | None
) -> Literal["here", "there", "both", ""]:
    """Which side has newer keys; empty if both are the same. Pure.

    Args:
        here: The keys in the state directory.
        last: Hash of what both sides had last; empty if they never were the same.
        there: The keys in the home; None if it does not exist yet.
    """
    if here == (there or {}):
        return ""
    if there is None or (here and _hash(there) == last):
        return "here"
    return "there" if not here or _hash(here) == last else "both"


def merge_key_files(here: KeyFileContents, there: KeyFileContents) -> KeyFileContents:
    """The newer keys, with those that were lost here. Only a new CA's files disappear, once it signs. Pure."""
    return {name: text for name, text in there.items() if not name.startswith("ca-next")} | here


def _read(directory: Path) -> KeyFileContents:
    found = {
        name: state_dir.read_local_file(directory / name, private=mode == 0o600)
        for name, mode in SHARED_KEY_FILE_MODES.items()
    }
    return {name: content.decode() for name, content in found.items() if content is not None}


def _hash(files: KeyFileContents) -> str:
    return hashlib.sha256(json.dumps(files, sort_keys=True).encode()).hexdigest()
