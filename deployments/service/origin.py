"""The record of where one of the service's clusters came from, so that ``service uninstall`` can return it."""

from pathlib import Path

from pydantic import BaseModel

from deployments.service.layout import ORIGINS_DIR


class EditedValue(BaseModel):
    """A value of the cluster file, as YAML, that the service needs in another form."""

    key: tuple[str | int, ...]
    original: str
    edited: str


class Origin(BaseModel):
    """What a user has handed over to the service.

    Attributes:
        file: The path of their cluster file, which is a link since then.
        moved_dirs: By the path of each directory that the service has, the one that it had before.
        reassigned_dirs: Directories that have stayed where they were, and got another owner.
    """

    uid: int
    file: Path
    edits: list[EditedValue] = []
    moved_dirs: dict[Path, Path] = {}
    reassigned_dirs: list[Path] = []


def origin_path(name: str) -> Path:
    """The record's file, for the name of a cluster file without its suffix."""
    return ORIGINS_DIR / f"{name}.json"


def read_origin(name: str) -> Origin | None:
    """Return the record; None if the cluster file was put into the service's directory by hand, or is not there."""
    path = origin_path(name)
    return Origin.model_validate_json(path.read_bytes()) if path.exists() else None
