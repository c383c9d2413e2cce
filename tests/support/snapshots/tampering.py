"""What someone with access to a directory store can do to any of its objects, whatever its kind."""

import re
from collections.abc import Callable, Iterator
from datetime import datetime, timedelta
from pathlib import Path

from tasks.data.snapshots.format.signing import (
    SIGNATURE_LINE_BYTES,
    format_public_key,
    read_claimed_signer,
    sign_object,
)
from tasks.data.snapshots.segments.files import short_signer_id
from tests.support.snapshots.store_builder import UNTRUSTED_KEY

_ID_TIME = re.compile(r"\d{8}T\d{6}Z")
_ID_TIME_FORMAT = "%Y%m%dT%H%M%SZ"
#: Revisions, and times in ms.
_NUMBER = re.compile(r"(?<=[/-])\d{13,16}(?=[-.])")

#: Changes the object with a key in a store's folder.
Tampering = Callable[[Path, str], None]


def list_object_keys(folder: Path) -> list[str]:
    """Return the keys of all objects, sorted."""
    return sorted(str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file())


def group_keys_by_kind(folder: Path) -> dict[str, list[str]]:
    """Group the objects by their names without numbers; those whose content starts with a format's name are apart."""
    keys_by_kind = dict[str, list[str]]()
    for key in list_object_keys(folder):
        kind = re.sub(r"[-.]?\b([0-9a-f]{8,}|\d{8}T\d{6}Z)\b", "", key)
        if content_format := re.match(rb"etcd-flows-[a-z]+", (folder / key).read_bytes()):
            kind += f" ({content_format[0].decode()})"
        keys_by_kind.setdefault(kind, []).append(key)
    return keys_by_kind


def delete_object(folder: Path, key: str) -> None:
    """Delete an object."""
    (folder / key).unlink()


def empty_object(folder: Path, key: str) -> None:
    """Remove an object's content."""
    (folder / key).write_bytes(b"")


def change_one_byte(folder: Path, key: str) -> None:
    """Flip a bit in the middle of an object."""
    data = bytearray((folder / key).read_bytes())
    data[len(data) // 2] ^= 1
    (folder / key).write_bytes(data)


def sign_with_unlisted_key(folder: Path, key: str) -> None:
    """Replace an object with what a machine would have written whose key is not listed, unless it has no signature."""
    data = (folder / key).read_bytes()
    if signer := read_claimed_signer(data):
        (folder / key).unlink()
        new_key = key.replace(short_signer_id(signer), short_signer_id(format_public_key(UNTRUSTED_KEY)))
        (folder / new_key).write_bytes(sign_object(new_key, data[:-SIGNATURE_LINE_BYTES], UNTRUSTED_KEY))


def list_plausible_keys(key: str) -> Iterator[str]:
    """Yield the keys that differ from this one in one time or one revision."""
    for match in _ID_TIME.finditer(key):
        for shift in (timedelta(seconds=-1), timedelta(seconds=5), timedelta(days=365)):
            time = datetime.strptime(match[0], _ID_TIME_FORMAT) + shift  # noqa: DTZ007 - it is formatted again
            yield f"{key[: match.start()]}{time:{_ID_TIME_FORMAT}}{key[match.end() :]}"
    for match in _NUMBER.finditer(key):
        for step in (-1, 1, 10**9):
            yield f"{key[: match.start()]}{int(match[0]) + step:0{len(match[0])}d}{key[match.end() :]}"


def add_object(folder: Path, key: str, content: bytes) -> None:
    """Add an object, unless there is one with that key."""
    if not (folder / key).exists():
        (folder / key).parent.mkdir(parents=True, exist_ok=True)
        (folder / key).write_bytes(content)
