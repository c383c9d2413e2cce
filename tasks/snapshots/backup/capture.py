"""Read a snapshot from a member, and collect the facts about it.

The stream contains no revision (rule 15). The revision that the member reports before the stream is the lower bound of
the snapshot's; the one that it reports after the first bytes is the upper bound, since the snapshot is taken before
them. So the range covers only a round trip, however long the stream takes.

If the worker can't reach etcd's client port, ``etcdctl snapshot save`` writes the snapshot on the member's host, to a
private directory in the record directory, never in the data directory. The worker reads it over SSH in ranges, so that
an interrupted connection can be resumed, then removes it. The next run removes what an interrupted one has left. The
member keeps its read transaction open only while etcdctl saves, not while the worker reads.
"""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from tasks.config.cluster import Cluster, Host, MemberEndpoint
from tasks.config.commands import format_command
from tasks.errors import AccessDenied, EtcdFlowsError, SnapshotError
from tasks.etcd.members import (
    MAX_HASHED_BYTES,
    HashKV,
    MemberListEntry,
    MemberStatus,
    etcdctl_function,
    last_error_line,
    parse_hashkv,
    parse_member_list,
    parse_member_status,
)
from tasks.output.units import format_size
from tasks.pki.client import ClientCertPaths
from tasks.snapshots.format.manifest import CORRUPT_ALARM_NOTE, ManifestMember
from tasks.ssh.scripts import load_script, shell_assignments
from tasks.ssh.shell import ScriptOutput, Shell, open_shell
from tasks.ssh.transfer import pull_file, timeout_for_bytes
from tasks.ssh.validation import translate_parse_errors

if TYPE_CHECKING:
    from tasks.etcd.client import EtcdClient


@dataclass(frozen=True)
class SnapshotSourceFacts:
    """The facts in a manifest about a snapshot's source; the fields have the same names and are explained there."""

    source: str
    via: Literal["stream", "host", "file", "raw"]
    etcd_cluster_id: str
    members: tuple[ManifestMember, ...]
    etcd_version: str
    raft_term: int
    raft_index: int
    revision_min: int  # the member had this revision before the snapshot started
    revision_max: int  # and this one when it had started
    hashkv: HashKV | None  # from the member, before the snapshot; None if unknown, or above MAX_HASHED_BYTES
    notes: tuple[str, ...] = ()
    written: float = 0.0
    alarm: bool = False
    keys: int | None = None
    origin_cluster_id: str = ""


@dataclass(eq=False)
class SnapshotCapture:
    """A snapshot that is being read. It can be read only once, by one reader."""

    # Its bytes. A SnapshotError means that the member failed or the connection was interrupted: start again with the
    # next member, never resume.
    pieces: Iterator[bytes]
    expected_bytes: int  # the approximate size
    facts: Callable[[], SnapshotSourceFacts]  # returns the facts, once all bytes have been read
    # `optional` for a copy of etcd's database, which has no checksum at its end
    trailer: Literal["required", "optional"] = "required"

    def __iter__(self) -> Iterator[bytes]:
        return self.pieces

    def save(self, path: Path) -> None:
        """Write it to a file in a private directory.

        Raises:
            SnapshotError: The member has failed, or the file could not be written.
        """
        try:
            with path.open("wb") as file:
                file.writelines(self.pieces)
        except OSError as error:
            remedy = f"free up disk space in {path.parent.parent}"
            raise SnapshotError(f"could not write {path}: {error.strerror}", remedy=remedy) from error


def build_source_facts(
    via: Literal["stream", "host"],
    before: MemberStatus,
    after: MemberStatus,
    hashkv: HashKV | None,
    members: Sequence[ManifestMember],
    notes: Sequence[str],
    keys: int | None = None,
) -> SnapshotSourceFacts:
    """The facts, from the member's status before the snapshot and after it had started. Pure."""
    alarm = any("CORRUPT" in error for error in (*before.errors, *after.errors))
    return SnapshotSourceFacts(
        source=before.name,
        via=via,
        etcd_cluster_id=after.cluster_id,
        members=tuple(members),
        etcd_version=after.version,
        raft_term=after.raft_term,
        raft_index=after.raft_index,
        revision_min=max(before.revision, hashkv.revision if hashkv else 0),
        revision_max=after.revision,
        hashkv=hashkv,
        notes=(*notes, *([CORRUPT_ALARM_NOTE] if alarm else [])),
        alarm=alarm,
        keys=keys,
    )


def to_manifest_members(members: Sequence[MemberListEntry]) -> tuple[ManifestMember, ...]:
    """The members as a manifest lists them."""
    return tuple(
        ManifestMember(member.name, member.member_id, member.peer_urls, member.client_urls, member.learner)
        for member in members
    )


def manifest_members_from_config(cluster: Cluster, status: MemberStatus) -> tuple[ManifestMember, ...]:
    """The members according to the cluster file, if there is no quorum to list them; most ids are unknown."""
    return tuple(
        ManifestMember(
            host.name, status.member_id if host.name == status.name else "", (host.peer_url,), (host.client_url,), False
        )
        for host in cluster.hosts
    )


def capture_interrupted_error(
    member_name: str, received: int, expected: int, cause: EtcdFlowsError | str
) -> SnapshotError:
    """The error for a member that failed, or became unreachable, while it was read."""
    reason = cause if isinstance(cause, str) else cause.message
    remedy = cause.remedy if isinstance(cause, AccessDenied) else ""  # the next member would refuse, too
    return SnapshotError(
        f"the stream from the member ended after {format_size(received)} of about {format_size(expected)}: {reason}",
        host=member_name,
        state="the incomplete data was discarded; the member was only read",
        remedy=remedy or f"run: {format_command('check-cluster')}",
    )


# --- over gRPC --------------------------------------------------------------------------------------------------------


_TRAILER_BYTES = 32  # bytes: the checksum


class GrpcSnapshotCapture(SnapshotCapture):
    """A snapshot of the member that a client is connected to."""

    def __init__(self, client: EtcdClient, host: Host | MemberEndpoint) -> None:
        self._client, self._host = client, host
        self._notes: list[str] = []
        self._members = to_manifest_members(client.list_members())
        self._keys = self._count_keys()  # first: the member then has all writes that the cluster had
        self._status_before = self._status()
        self._hashkv = self._get_hash()
        self._status_after: MemberStatus | None = None
        super().__init__(self._read_stream(), self._status_before.db_bytes + _TRAILER_BYTES, self._facts)

    def _read_stream(self) -> Iterator[bytes]:
        """Yield the bytes; get the member's revision after the first ones."""
        with self._client.stream_snapshot() as stream:
            try:
                for piece in stream:
                    if self._status_after is None:
                        with contextlib.suppress(EtcdFlowsError):  # asked again at the end
                            self._status_after = self._status()
                    yield piece
            except EtcdFlowsError as error:
                raise capture_interrupted_error(
                    self._host.name, stream.received_bytes, self.expected_bytes, error
                ) from error
            if stream.remaining_bytes != 0:
                raise capture_interrupted_error(
                    self._host.name, stream.received_bytes, self.expected_bytes, "it ended too soon"
                )

    def _facts(self) -> SnapshotSourceFacts:
        after = self._status_after or self._status()
        before = self._status_before
        return build_source_facts("stream", before, after, self._hashkv, self._members, self._notes, self._keys)

    def _count_keys(self) -> int | None:
        if self._status().leader_id == "0":  # the read would only time out
            return None
        try:
            return self._client.count_keys()
        except EtcdFlowsError as error:
            self._notes.append(f"the member did not report its number of keys: {error.message}")
            return None

    def _status(self) -> MemberStatus:
        return replace(self._client.status(), name=self._host.name, endpoint=self._host.client_url)

    def _get_hash(self) -> HashKV | None:
        if self._status_before.db_bytes > MAX_HASHED_BYTES:
            return None
        try:
            return self._client.hash_kv()
        except EtcdFlowsError as error:
            self._notes.append(f"the member did not report its hash: {error.message}")
            return None


@contextlib.contextmanager
def capture_snapshot_over_grpc(
    host: Host | MemberEndpoint, client_files: ClientCertPaths
) -> Iterator[GrpcSnapshotCapture]:
    """Start reading a snapshot from a member.

    Raises:
        EtcdFlowsError: The member does not respond.
    """
    from tasks.etcd.client import connect_etcd

    with connect_etcd(
        host.client_url, client_files.ca, client_files.cert, client_files.key, 10.0, host=host.name
    ) as client:
        yield GrpcSnapshotCapture(client, host)


# --- on the member's host ---------------------------------------------------------------------------------------------


STALE_CAPTURE_SECONDS = 1800  # seconds without a write after which files of another run are removed
CAPTURE_DISK_RESERVE_BYTES = 512 << 20  # bytes that must stay free: etcd itself may be writing to the same disk

_DISK_FULL_EXIT_CODE = 73


@contextlib.contextmanager
def capture_snapshot_over_ssh(
    cluster: Cluster, host: Host, snapshot_id: str, db_bytes: int
) -> Iterator[SnapshotCapture]:
    """Take a snapshot on a member's host; the file there is removed when the block ends.

    Args:
        snapshot_id: The directory on the host is named after it.

    Raises:
        SnapshotError: There is not enough disk space on the host, or etcdctl fails.
        EtcdFlowsError: The host is unreachable, or the member does not respond.
    """
    capture_dir = f"{host.paths.record_dir}/capture-{snapshot_id}"
    with open_shell(host) as shell:
        try:
            output = shell.run(
                _build_save_script(host, capture_dir, db_bytes),
                timeout=timeout_for_bytes(db_bytes),
                what="taking a snapshot",
                check=False,
            )
            if not output.ok:
                raise _save_failed_error(host, output, db_bytes)
            total_bytes, facts = _parse_save_output(cluster, host, output.text)
            yield SnapshotCapture(
                _pull_snapshot(shell, f"{capture_dir}/snapshot.db", total_bytes), total_bytes, lambda: facts
            )
        finally:
            # If the host is unreachable now, the next capture there removes the file.
            with contextlib.suppress(EtcdFlowsError):
                shell.run(f"rm -rf -- {shlex.quote(capture_dir)}", what="removing the snapshot from the host")


_SAVE_SNAPSHOT_SCRIPT = load_script(__file__, "save_snapshot.sh")


def _build_save_script(host: Host, capture_dir: str, db_bytes: int) -> str:
    needed = str(disk_bytes_for_capture(db_bytes))
    assignments = shell_assignments(
        records=host.paths.record_dir,
        place=capture_dir,
        needed=needed,
        stale=str(STALE_CAPTURE_SECONDS),
        with_hash="yes" if db_bytes <= MAX_HASHED_BYTES else "",
    )
    return assignments + etcdctl_function(host) + _SAVE_SNAPSHOT_SCRIPT


def disk_bytes_for_capture(db_bytes: int) -> int:
    """Free space that the host needs: the database may grow meanwhile, and etcd needs space to continue."""
    return db_bytes + db_bytes // 10 + CAPTURE_DISK_RESERVE_BYTES


def _pull_snapshot(shell: Shell, path: str, total_bytes: int) -> Iterator[bytes]:
    received = 0
    try:
        for piece in pull_file(shell, path):
            received += len(piece)
            yield piece
    except EtcdFlowsError as error:
        raise capture_interrupted_error(shell.host.name, received, total_bytes, error) from error


def _parse_save_output(cluster: Cluster, host: Host, text: str) -> tuple[int, SnapshotSourceFacts]:
    with translate_parse_errors(host.name):
        keys_text, before_text, hash_text, members_text, after_text, size_text = text.split("----\n")
        keys = int(keys_text) if keys_text.strip() else None
        total_bytes = int(size_text)
    before, after, notes = (
        parse_member_status(host.name, before_text),
        parse_member_status(host.name, after_text),
        list[str](),
    )
    hashkv = parse_hashkv(host.name, hash_text) if hash_text.strip() else None
    if hashkv is None:
        notes.append("the member did not report its hash")
    if members_text.strip():
        members = to_manifest_members(parse_member_list(host.name, members_text))
    else:  # without quorum etcdctl gets no answer
        members = manifest_members_from_config(cluster, before)
        notes.append("the member list is that of the cluster file, since there was no quorum")
    return total_bytes, build_source_facts("host", before, after, hashkv, members, notes, keys)


def _save_failed_error(host: Host, output: ScriptOutput, db_bytes: int) -> SnapshotError:
    if output.code == _DISK_FULL_EXIT_CODE:
        return SnapshotError(
            f"not enough disk space for a snapshot: {host.paths.record_dir} has "
            f"{format_size(int(output.stderr.split()[-1]))} "
            f"free, {format_size(disk_bytes_for_capture(db_bytes))} is needed",
            host=host.name,
            state="no snapshot was taken",
            remedy=f"free up disk space there, or give this machine access to {host.client_url}, so that the host "
            "needs no disk space",
        )
    return SnapshotError(
        f"the member's host could not save a snapshot (exit code {output.code}): {last_error_line(output.stderr)}",
        host=host.name,
        state="the partial file was removed",
        remedy=f"run: {format_command('check-cluster')}",
    )
