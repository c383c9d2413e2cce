"""The record of a cluster's handovers: which versions of its file were handed over, and where to return the rest."""

import hashlib
from pathlib import Path
from typing import Literal

from pydantic import BaseModel

from deployments.service.layout import origin_path

#: How a user's file relates to those that were handed over: it is the last of them, an earlier one, or neither.
FileVersion = Literal["applied", "earlier", "new"]
_MAX_VERSIONS = 100


class EditedValue(BaseModel):
    """A value of the cluster file, as YAML, that the service needs in another form."""

    key: tuple[str | int, ...]
    original: str
    edited: str


class Origin(BaseModel):
    """What users have handed over to the service. Everyone can read it.

    Attributes:
        uid: The user who has handed the cluster over first, and gets its state back.
        file: The path of their cluster file. Earlier releases have left a link to the service's file there.
        versions: The digests of the files that anyone has handed over, the last one last.
        service_version: The digest that the service's file had then; empty if it was not made from that file.
        copied_files: By the path of each key or certificate that the service has a copy of, that user's original.
        ssh_key: The key with which that user logs in, if their file names one.
        moved_dirs: By the path of each directory that the service has, the one that it had before.
        reassigned_dirs: Directories that have stayed where they were, and got another owner.
    """

    uid: int
    file: Path
    versions: list[str] = []
    service_version: str = ""
    edits: list[EditedValue] = []
    copied_files: dict[Path, Path] = {}
    ssh_key: Path | None = None
    moved_dirs: dict[Path, Path] = {}
    reassigned_dirs: list[Path] = []

    def classify(self, content: bytes) -> FileVersion:
        """Compare a user's file with those that were handed over."""
        digest = compute_version(content)
        return "new" if digest not in self.versions else "applied" if digest == self.versions[-1] else "earlier"

    def has_own_changes(self, service_content: bytes) -> bool:
        """Whether the service's file has changes that the file of the last handover lacks, as after sudoedit."""
        return bool(self.versions) and compute_version(service_content) != self.service_version

    def with_version(self, content: bytes, service_content: bytes | None) -> Origin:
        """Return the record after the handover of a file; ``service_content`` is None if the service gets another."""
        digest = compute_version(content)
        versions = [*(version for version in self.versions if version != digest), digest][-_MAX_VERSIONS:]
        service_version = "" if service_content is None else compute_version(service_content)
        return self.model_copy(update={"versions": versions, "service_version": service_version})


def compute_version(content: bytes) -> str:
    """Return the digest of a cluster file."""
    return hashlib.sha256(content).hexdigest()


def read_origin(name: str) -> Origin | None:
    """Return the record; None if the cluster file was put into the service's directory by hand, or is not there."""
    path = origin_path(name)
    return Origin.model_validate_json(path.read_bytes()) if path.exists() else None
