"""Small release archives with fake programs, for tests of downloading and unpacking."""

import hashlib
import io
import struct
import tarfile
from pathlib import Path

VERSION = "3.6.16"


NAME = f"etcd-v{VERSION}-linux-amd64.tar.gz"


def fake_elf(name: str, machine: int = 62, byte_order: str = "<") -> bytes:
    """Return a file that starts like an ELF program; ``machine`` is its e_machine (62: x86-64)."""
    head = b"\x7fELF\x02" + (b"\x01" if byte_order == "<" else b"\x02") + b"\x01" + bytes(9)
    return head + struct.pack(f"{byte_order}HH", 2, machine) + name.encode() * 100


def write_archive(path: Path, files: dict[str, bytes]) -> Path:
    """Write a .tar.gz with these files, by name, and return its path."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with tarfile.open(path, "w:gz") as archive:
        for name, content in files.items():
            info = tarfile.TarInfo(name)
            info.size = len(content)
            archive.addfile(info, io.BytesIO(content))
    return path


def release_files(top: str = f"etcd-v{VERSION}-linux-amd64/", **changes: bytes) -> dict[str, bytes]:
    """Return the files of an etcd release, by name; ``changes`` replace the content of programs."""
    names = ("etcd", "etcdctl", "etcdutl")
    return {f"{top}README.md": b"hello", **{f"{top}{name}": changes.get(name, fake_elf(name)) for name in names}}


def file_sha256(path: Path) -> str:
    """Return the SHA-256 of a file, in hex."""
    return hashlib.sha256(path.read_bytes()).hexdigest()
