"""Keys that all workers share: the CA, the key that signs snapshots, and the operator's certificate.

With ``pki.shared``, they are stored in a Prefect Secret block (the *remote* side), and the state directory has this
machine's copy (the *local* side). A file next to the copy has the hash of the keys at the last synchronization, which
shows which side has changed since. Both sides also record when their keys were changed: if Prefect's database is
restored from a backup, its keys may be the older ones.
"""

import hashlib
import json
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from shlex import quote
from typing import Literal

from tasks.base.local import state_dir
from tasks.base.local.durable import remove_durably
from tasks.base.output.progress import emit
from tasks.errors import Refused

#: The text of each key file, by file name.
KeyFileContents = dict[str, str]

#: Files that are shared, and their modes. Those of a CA that is being replaced are in
#: :mod:`tasks.machines.pki.rotation_files`.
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
#: The file with the hash of the keys at the last synchronization, and when they were changed.
LAST_SYNC_FILE = "shared.sha256"
#: This entry is stored with the remote files, and says when they were changed, in Unix seconds. It increases with each
#: change on any clock.
CHANGED_AT_KEY = "changed"


@dataclass(frozen=True)
class SharedKeys:
    """A cluster's keys in a shared store, and this machine's copy.

    Args:
        directory: The state directory.
        name: The name of the shared store, for messages.
        read: Returns the shared files, or None if there are none. Raises an InputError if the store is unavailable.
        write: Replaces them.
    """

    directory: Path
    name: str
    read: Callable[[], KeyFileContents | None]
    write: Callable[[KeyFileContents], object]

    def synchronize(self) -> None:
        """Copy the keys to the side that has not changed since both were the same.

        Raises:
            Refused: Both have changed, or they have different CAs.
            InputError: The shared store is unavailable.
            PkiError: The state directory can't be used.
        """
        state_dir.ensure_state_dir(self.directory)
        with state_dir.lock_directory(self.directory):
            self._copy_newer_keys()

    def sync_on_change(self) -> None:
        """From now on, copy each change of the state directory to the shared store, before any host depends on it."""
        state_dir.state_dir_change_hooks[self.directory] = self._synchronize_if_changed

    def _synchronize_if_changed(self) -> None:
        last_hash, _ = self._read_last_sync()
        if _hash_key_files(_read_key_files(self.directory)) != last_hash:
            self._copy_newer_keys()

    def _copy_newer_keys(self) -> None:
        local = _read_key_files(self.directory)
        remote = dict(self.read() or {})
        last_hash, last_changed_at = self._read_last_sync()
        changed_at = int(remote.pop(CHANGED_AT_KEY, 0))
        if local and changed_at < last_changed_at:  # the remote side was restored from a backup
            newer_side = "local"
        else:
            newer_side = side_with_newer_keys(local, last_hash, remote or None)
        backup_dir = f"replaced-{_hash_key_files(local)[:8]}"
        if newer_side == "both" and not last_hash and local.get("ca.key") in (None, remote.get("ca.key")):
            # This machine has had to restore without the shared store. No host depends on the keys that it has made.
            self._set_aside(local, self.directory / backup_dir)
            newer_side = "remote"
        if newer_side == "both":
            raise Refused(
                f"the keys in {self.directory} and those in {self.name} are not the same, and both may be in use",
                remedy=f"to use those in {self.name}, move the others away: "
                f"cd {quote(str(self.directory))} && mkdir -m 700 {backup_dir} && mv {' '.join(local)} {backup_dir}",
            )
        files = remote if remote and newer_side != "local" else merge_key_files(local, remote)
        if files != remote:
            if _hash_key_files(local) == last_hash:
                changed_at = last_changed_at
            else:
                changed_at = max(int(time.time()), last_changed_at + 1, changed_at + 1)
            self.write({**files, CHANGED_AT_KEY: str(changed_at)})
        for name, mode in SHARED_KEY_FILE_MODES.items():
            if name not in files:
                remove_durably(self.directory / name)
            elif files[name] != local.get(name):
                state_dir.write_file_atomically(self.directory / name, files[name].encode(), mode)
        record = f"{_hash_key_files(files)} {changed_at}"
        state_dir.write_file_atomically(self.directory / LAST_SYNC_FILE, record.encode(), 0o600)

    def _set_aside(self, files: KeyFileContents, backup_dir: Path) -> None:
        state_dir.ensure_state_dir(backup_dir)
        for name, text in files.items():
            state_dir.write_file_atomically(backup_dir / name, text.encode(), SHARED_KEY_FILE_MODES[name])
        emit("warning", f"this machine now uses the keys in {self.name}; its own ones are in {backup_dir}")

    def _read_last_sync(self) -> tuple[str, int]:
        """Hash of the keys at the last synchronization, and when they were changed; empty and 0 if there was none."""
        record = state_dir.read_local_file(self.directory / LAST_SYNC_FILE, private=False) or b""
        last_hash, _, changed_at = record.decode().partition(" ")
        return last_hash, int(changed_at or 0)


def side_with_newer_keys(
    local: KeyFileContents, last_hash: str, remote: KeyFileContents | None
) -> Literal["local", "remote", "both", ""]:
    """Which side has newer keys; empty if both are the same. Pure.

    Args:
        local: The keys in the state directory.
        last_hash: Hash of the keys at the last synchronization; empty if there was none.
        remote: The shared keys; None if none are stored yet.
    """
    if local == (remote or {}):
        return ""
    if remote is None or (local and _hash_key_files(remote) == last_hash):
        return "local"
    if not local or _hash_key_files(local) == last_hash:
        return "remote"
    return "both"


def merge_key_files(local: KeyFileContents, remote: KeyFileContents) -> KeyFileContents:
    """The local keys, and the remote ones that were lost locally. Pure.

    ``ca-next.*`` is not restored: these files are removed on purpose when the new CA starts to sign.
    """
    return {name: text for name, text in remote.items() if not name.startswith("ca-next")} | local


def _read_key_files(directory: Path) -> KeyFileContents:
    contents = {
        name: state_dir.read_local_file(directory / name, private=mode == 0o600)
        for name, mode in SHARED_KEY_FILE_MODES.items()
    }
    return {name: content.decode() for name, content in contents.items() if content is not None}


def _hash_key_files(files: KeyFileContents) -> str:
    return hashlib.sha256(json.dumps(files, sort_keys=True).encode()).hexdigest()
