"""What is known about a database that was rebuilt as of a time or revision."""

from collections.abc import Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True)
class RebuiltState:
    """The state that a database was rebuilt to."""

    revision: int  # the newest in the database
    time: float = 0.0  # Unix time up to which it has all changes; 0 if unknown
    is_time_exact: bool = True  # False unless the recorder was up to date then
    was_recorder_behind: bool = False  # whether that is known to be the reason; segments of 0.2.0 may not show it
    # Number of keys that the snapshot shows as changed later, by the first two parts of their paths (b"" for keys
    # without a path)
    later_changes_by_prefix: Mapping[bytes, int] = field(default_factory=dict)
