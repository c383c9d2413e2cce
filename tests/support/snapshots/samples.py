"""Sample manifests, clusters, member statuses and inspection results for tests of snapshots."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from tasks.base.config.cluster import Cluster, MemberEndpoint
from tasks.base.config.etcd import EtcdSettings, PkiSettings
from tasks.base.config.release import ReleaseSpec
from tasks.base.config.snapshots import SnapshotSettings
from tasks.data.snapshots import Manifest
from tasks.data.snapshots.capture.member import SnapshotSourceFacts
from tasks.data.snapshots.format.manifest import snapshot_data_key
from tasks.data.snapshots.verify.temporary_member import SnapshotInspection
from tasks.machines.etcd.connect import ReachableMembers
from tasks.machines.etcd.members import HashKV, ManifestMember, MemberStatus
from tasks.machines.etcd.ranking import rank_members_to_read

ID = "20261124T143000Z-6f3a9c1e"


def sample_manifest(**changes: Any) -> Manifest:
    """Return a manifest as a scheduled backup writes it."""
    manifest = Manifest(
        id=ID,
        kind="scheduled",
        cluster="prod-a",
        cluster_uuid="6d1d4d6c-7c55-4c6e-8d3b-0d9f3c1b2a10",
        etcd_cluster_id="cdf818194e3a8c32",
        members=(
            ManifestMember("a", "8e9e05c52164694d", ("https://10.0.0.1:2380",), ("https://10.0.0.1:2379",), False),
            ManifestMember("b", "91bc3c398fb3c146", ("https://[fd00::2]:2380",), ("https://[fd00::2]:2379",), False),
        ),
        source="b",
        via="stream",
        etcd_version="3.6.16",
        revision_min=1000,
        revision_max=1010,
        raft_term=3,
        raft_index=123456,
        hashkv=HashKV(1000, 900, 3735928559),
        compression="zstd",
        encryption="age",
        recipients=("age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p",),
        db_bytes=20512,
        db_sha256="ab" * 32,
        object=snapshot_data_key(ID, "zstd", "age"),
        object_bytes=4096,
        object_sha256="cd" * 32,
        proof="checksum",
        started=1795530600.25,
        finished=1795530612.5,
        held_seconds=3.75,
        tool_version="0.1.0",
        run_id="b1946ac9-2492-4d23-8d2b-0c6e5b1d1f00",
        requested_by="Jürgen",
        reason="before the upgrade",
        notes=("first of its kind",),
    )
    return replace(manifest, **changes)


def sample_settings(**changes: Any) -> SnapshotSettings:
    """Return snapshot settings without schedule and stores; ``encryption`` and ``signing`` are those sections."""
    fields: dict[str, Any] = {"schedule": None, "verify_schedule": None, **changes}
    return SnapshotSettings(**fields)


def sample_cluster(state_dir: Path, **snapshots: Any) -> Cluster:
    """Return a cluster without hosts, with only the settings for signing and encryption."""
    return Cluster(
        name="prod-a",
        hosts=(),
        release=ReleaseSpec("3.6.16", "official", None, state_dir / "cache"),
        etcd=EtcdSettings(),
        pki=PkiSettings(state_dir=state_dir),
        snapshots=sample_settings(**snapshots),
    )


FACTS = SnapshotSourceFacts("etcd-01", "stream", "c", (), "3.6.14", 1, 1, 1, 1, None)


LEADER = "a"


def member_status(name: str, applied: int = 100, **changes: object) -> MemberStatus:
    """Return the status of a voting member that has applied the raft index ``applied``; member "a" leads."""
    default_status = MemberStatus(
        name=name,
        endpoint=f"https://{name}:2379",
        member_id=name,
        leader_id=LEADER,
        cluster_id="c",
        version="3.6.16",
        db_bytes=0,
        db_in_use_bytes=0,
        quota_bytes=None,
        raft_index=applied,
        raft_applied=applied,
        raft_term=2,
        learner=False,
        revision=1,
        errors=(),
    )
    return replace(default_status, **changes)  # type: ignore[arg-type]


DATABASE_CONTENTS = SnapshotInspection(1005, HashKV(1005, 900, 77), HashKV(1005, 900, 77), 42, "3.6.0", 1.0)


def fake_inspector(
    contents: SnapshotInspection = DATABASE_CONTENTS,
) -> Callable[[Path, Path, Manifest], SnapshotInspection]:
    """Return an inspector that reports ``contents`` for any database; real databases are tested with etcd."""

    def inspect(file: Path, scratch: Path, _manifest: Manifest) -> SnapshotInspection:
        assert file.parent == scratch
        assert scratch.stat().st_mode & 0o77 == 0
        return contents

    return inspect


def make_reachable_members(*statuses: MemberStatus) -> ReachableMembers:
    """Return members with these statuses, which respond on their client ports."""
    addresses = {status.name: MemberEndpoint(status.endpoint, None, "", status.name) for status in statuses}
    return ReachableMembers("its port is reachable", rank_members_to_read(statuses), statuses, addresses, {})
