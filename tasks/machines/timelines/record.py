"""What a host knows about its data: ``timeline.json`` in each data directory, and the state file. Pure.

Root of any member can write these files, and other hosts act on them. So each value is validated where it is read.

A record is in its data directory, so that it is deleted, copied and reset together with the data. But etcd's user can
write there. So root first keeps a copy out of that user's reach, named after its checksum, and a record counts only if
it is confirmed (design.md#timeline-records, :func:`tasks.machines.timelines.host_timelines.confirm_records`).
"""

import functools
import hashlib
import json
import re
from collections.abc import Iterable
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Annotated, Any, Literal

from pydantic import Field, TypeAdapter, ValidationError

from tasks.base.config.cluster import Cluster, Host
from tasks.base.copy_id import CopyId
from tasks.base.untrusted_input import (
    AbsolutePathOrEmpty,
    MemberUrl,
    PrintableText,
    SafeName,
    SafeWord,
    to_printable_text,
    unreadable_record_error,
)
from tasks.machines.hosts.env_file import parse_env_file, render_env_file
from tasks.machines.hosts.json_records import parse_json_object

#: A restore adds at least this to revisions (``--bump-revision``, etcd docs, "Disaster recovery"). Revisions of two
#: timelines that are closer can't be distinguished by number.
MIN_REVISION_BUMP = 1_000_000_000
_TIMELINE_FORMAT = "etcd-flows-timeline/1"
#: The revision of a cluster that has never accepted a write.
EMPTY_REVISION = 1
#: No more of a record is read from a host; see observe.sh.
MAX_RECORD_BYTES = 65536

TimelineNumber = Annotated[int, Field(ge=0, le=99991231235959)]
Revision = Annotated[int, Field(ge=0, lt=1 << 63)]


@dataclass(frozen=True)
class TimelineSource:
    """What a timeline was made from.

    Args:
        kind: ``empty``: a new cluster. ``adopted``: it existed before etcd-flows knew it.
        name: Id of the snapshot (perhaps with ``@REVISION``), name of the file, or ``HOST:PATH``.
        timeline: Number of the data's own timeline; 0 if that is unknown.
        revision: Newest revision of the data.
        has_logged_writes: Whether later writes were added to it, from a member's log.
    """

    kind: Literal["empty", "adopted", "snapshot", "file", "directory"]
    name: PrintableText = ""
    timeline: TimelineNumber = 0
    revision: Revision = 0
    has_logged_writes: bool = False

    @property
    def copy_id(self) -> CopyId:
        """The name of that data."""
        return CopyId.of_file(self.name) if self.kind == "file" else CopyId(self.name)


@dataclass(frozen=True)
class Timeline:
    """A timeline, as recorded in each of its data directories; it never changes.

    Args:
        number: Time of the restore in UTC, as ``20261222001830``.
        uuid: Identity of the cluster, which a restore does not change.
        token: Its initial-cluster token; together with the peer URLs, it determines etcd's ids.
        etcd_id: Id of the etcd cluster in hex; it identifies the timeline.
        member: Name of the member that has this directory.
        members: Name and peer URL of each member.
        first_revision: Everything before it is compacted; 0 if the revisions were not raised.
        version: Version of etcd that created the data; empty if unknown.
        clone: Whether it is a copy of another cluster, with a new identity.
        revoked_ttl: Seconds: the source's leases up to this TTL were not restored.
    """

    number: TimelineNumber
    cluster: SafeName
    uuid: SafeWord
    token: SafeWord
    etcd_id: SafeWord
    member: SafeName
    members: Annotated[tuple[tuple[SafeName, MemberUrl], ...], Field(min_length=1)]
    source: TimelineSource
    first_revision: Revision = 0
    version: SafeWord = ""
    clone: bool = False
    requested_by: PrintableText = ""
    reason: PrintableText = ""
    revoked_ttl: Annotated[int, Field(ge=0, lt=1 << 63)] = 0

    def for_member(self, member: str) -> Timeline:
        """Return the record for the data directory of another member."""
        return replace(self, member=member)

    def with_members_of(self, cluster: Cluster) -> Timeline:
        """Return the record with the members of the cluster file: those in a record are the word of one host."""
        members = tuple((host.name, host.peer_url) for host in cluster.hosts)
        return replace(self, member=members[0][0], members=members)

    @property
    def shared_part(self) -> Timeline:
        """What the records of all members have in common, also of those that joined later; only for comparisons."""
        return replace(self, member="", members=())

    def to_bytes(self) -> bytes:
        """Content of the file.

        Raises:
            InputError: :func:`parse_timeline` would reject it.
        """
        fields = asdict(self)
        if not self.source.has_logged_writes:  # records without it must keep their bytes: see has_newer_format
            del fields["source"]["has_logged_writes"]
        content = (json.dumps(fields, indent=2) + "\n").encode()
        try:
            _timeline_adapter().validate_json(content[:MAX_RECORD_BYTES], strict=True)
        except ValidationError as error:
            raise unreadable_record_error("the record of the timeline", error) from None
        return content

    @property
    def initial_cluster(self) -> str:
        """All members, in the format of ETCD_INITIAL_CLUSTER."""
        return ",".join(f"{name}={url}" for name, url in self.members)

    @property
    def started(self) -> datetime:
        """When it was created, UTC."""
        return timeline_start_time(self.number)


def new_timeline(
    cluster: Cluster, number: int, uuid: str, token: str, source: TimelineSource, **fields: Any
) -> Timeline:
    """A timeline whose members are all hosts of the cluster file; each host's record names its own member.

    Args:
        fields: Other fields of :class:`Timeline`; they override the defaults. Free text is made one short line.

    Raises:
        InputError: A value is invalid.
    """
    members = tuple((host.name, host.peer_url) for host in cluster.hosts)
    etcd_id = compute_etcd_cluster_id([url for _, url in members], token)
    field_values: dict[str, Any] = {"etcd_id": etcd_id, "member": members[0][0], "version": cluster.release.version}
    field_values |= fields
    for name in field_values.keys() & {"requested_by", "reason"}:
        field_values[name] = to_printable_text(field_values[name])
    source = replace(source, name=to_printable_text(source.name))
    timeline = Timeline(number, cluster.name, uuid, token, members=members, source=source, **field_values)
    timeline.to_bytes()  # fails now, and not when hosts are being changed
    return timeline


@functools.cache
def _timeline_adapter() -> TypeAdapter[Timeline]:
    return TypeAdapter(Timeline)


@functools.lru_cache(maxsize=1000)
def has_newer_format(text: str) -> bool:
    """Whether a timeline's record names a format that this release does not know.

    Version 1 is written without the field: root's copy of a record is found by its bytes, which must stay the same.
    """
    return bool(parse_json_object(text).get("format", _TIMELINE_FORMAT) != _TIMELINE_FORMAT)


def parse_timeline(text: str) -> Timeline | None:
    """Read :meth:`Timeline.to_bytes`; None if it is missing, damaged, invalid, or of a newer format."""
    if has_newer_format(text):
        return None
    try:
        timeline = _timeline_adapter().validate_json(text, strict=True)
    except ValidationError:
        return None
    return timeline if timeline.number else None


def timeline_start_time(number: int) -> datetime:
    """The time in a timeline's number, UTC."""
    try:
        return datetime.strptime(str(number), "%Y%m%d%H%M%S").replace(tzinfo=UTC)
    except ValueError:
        return datetime.min.replace(tzinfo=UTC)


def is_plausible_timeline_number(number: int, now: datetime) -> bool:
    """Whether a number is less than a day in the future; a higher one is from a wrong clock, or forged."""
    return number < int(f"{now + timedelta(days=1):%Y%m%d%H%M%S}")


def new_timeline_number(now: datetime, known_numbers: Iterable[int]) -> int:
    """The number of a new timeline: the time, but at least one second later than every known number.

    Numbers more than a day in the future are ignored: a wrong clock must not use up all numbers.
    """
    successors = (
        timeline_start_time(number) + timedelta(seconds=1)
        for number in known_numbers
        if is_plausible_timeline_number(number, now)
    )
    return int(f"{max([now, *successors]):%Y%m%d%H%M%S}")


def compute_etcd_cluster_id(peer_urls: Iterable[str], token: str) -> str:
    """Id of an etcd cluster in hex, computed as etcd does (api/membership: computeMemberID)."""
    return compute_cluster_id_of_founders(_hash_to_id(f"{url}{token}".encode()) for url in peer_urls)


def compute_cluster_id_of_founders(member_ids: Iterable[str]) -> str:
    """Id in hex of the etcd cluster that members with these ids, in hex, have founded (api/membership: genID)."""
    sorted_ids = sorted(int(member_id, 16).to_bytes(8) for member_id in member_ids)
    return _hash_to_id(b"".join(sorted_ids))


def _hash_to_id(data: bytes) -> str:
    digest = hashlib.sha1(data, usedforsecurity=False).digest()
    return f"{int.from_bytes(digest[:8]):x}"


@dataclass(frozen=True)
class StateFile:
    """The state file of a host: which data its member may use. It is always replaced as a whole.

    The service reads it after the environment file, so it has all settings that differ between timelines.

    Args:
        held: Whether the member is held for a restore, so that nothing starts it.
        data_mount: Mount point of the data disk; empty if the data is on the system's disk.
        joins: Whether the member gets its data from the others when it starts for the first time.
    """

    timeline: TimelineNumber
    data_dir: Annotated[str, Field(pattern=r"^/[^\x00-\x1f]*$")]
    initial_cluster: Annotated[str, Field(pattern=r"^[A-Za-z0-9._:/=,\[\]-]*$")]
    token: SafeWord
    held: bool = False
    data_mount: AbsolutePathOrEmpty = ""
    joins: bool = False

    def to_bytes(self) -> bytes:
        """Content of the file. systemd allows comments only on their own lines.

        Raises:
            InputError: :func:`parse_state_file` would reject it.
        """
        try:
            _state_file_adapter().validate_python(asdict(self))
        except ValidationError as error:
            raise unreadable_record_error("the state file", error) from None
        rows = [
            ("TIMELINE", str(self.timeline)),
            ("HELD", "yes" if self.held else ""),
            ("DATA_MOUNT", self.data_mount),
            ("ETCD_DATA_DIR", self.data_dir),
            ("ETCD_INITIAL_CLUSTER", self.initial_cluster),
            ("ETCD_INITIAL_CLUSTER_TOKEN", self.token),
            ("ETCD_INITIAL_CLUSTER_STATE", "existing" if self.joins else "new"),
        ]
        head = "# Written by etcd-flows. TIMELINE: the data that this member may run. HELD=yes: nothing starts it.\n"
        return (head + render_env_file(rows)).encode()


@functools.cache
def _state_file_adapter() -> TypeAdapter[StateFile]:
    return TypeAdapter(StateFile)


@functools.lru_cache(maxsize=1000)
def parse_state_file(text: str) -> StateFile | None:
    """Read :meth:`StateFile.to_bytes`; None if it is missing, damaged or invalid."""
    values = parse_env_file(text)
    fields = {
        "timeline": values.get("TIMELINE"),
        "data_dir": values.get("ETCD_DATA_DIR"),
        "initial_cluster": values.get("ETCD_INITIAL_CLUSTER", ""),
        "token": values.get("ETCD_INITIAL_CLUSTER_TOKEN", ""),
        "held": values.get("HELD") == "yes",
        "data_mount": values.get("DATA_MOUNT", ""),
        "joins": values.get("ETCD_INITIAL_CLUSTER_STATE") == "existing",
    }
    try:
        return _state_file_adapter().validate_python(fields)
    except ValidationError:
        return None


def timeline_data_dir(host: Host, timeline: int, joined: int = 0) -> str:
    """The data directory of a timeline, inside the cluster file's data directory, which may be a mount point.

    Args:
        joined: When the member joined, as a number like those of timelines: a rebuilt one gets another directory.
    """
    return f"{host.paths.data_dir}/{timeline}{f'-{joined}' if joined else ''}"


def find_base_data_dir(path: str) -> str:
    """The cluster file's data directory for a directory in use: adopted data may be directly in it."""
    return re.sub(r"/\d{14}(-\d{14})?$", "", path)
