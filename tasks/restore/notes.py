"""The notes of a restore's plan: what is restored, what is lost, and what clients will notice."""

from __future__ import annotations

from collections.abc import Iterator

from tasks.install.unmanaged import has_v2_api_enabled
from tasks.output.units import format_size, format_time
from tasks.restore.model import Restore
from tasks.restore.previous_data import list_data_dirs_to_store
from tasks.snapshots.database.contents import describe_salvage
from tasks.timelines.loss import describe_loss


def restore_notes(restore: Restore) -> Iterator[str]:
    """All notes, the most important first."""
    cluster, facts = restore.cluster, restore.state.facts
    if (contents := restore.data.source.contents) and contents.salvage_verdict:
        yield describe_salvage(contents.salvage_verdict)
    yield from _data_notes(restore)
    yield from restore.source_notes
    if v2_members := [host.name for host in cluster.hosts if has_v2_api_enabled(host, facts[host.name])]:
        yield f"{', '.join(v2_members)} served the v2 API: its keys are in no snapshot, and will be lost"
    yield f"members afterwards: {', '.join(restore.data.member_names)}, running etcd {cluster.release.version}"


def describe_planned_loss(restore: Restore) -> list[str]:
    """The statements about what the restore will lose."""
    to_store = {directory.name for directory in list_data_dirs_to_store(restore)}
    to_store |= {name for name, new_name in restore.moved_dirs.items() if new_name in to_store}
    return describe_loss(restore.source_comparison, is_plan=True, to_store=to_store)


def _data_notes(restore: Restore) -> Iterator[str]:
    data, source = restore.data, restore.data.source
    taken_at = format_time(source.taken_at)
    owner = f" of the cluster {source.cluster}" if source.cluster not in ("", data.timeline.cluster) else ""
    subject = f"{source.name}{owner} ({format_size(data.bytes)})"
    if data.timeline.clone:
        yield (
            f"{subject}, taken {taken_at}, at revision {data.revision}, becomes a separate cluster; its revisions are "
            "not raised, so clients of the original must not use it"
        )
        return
    dated = "dated" if source.is_file else "as of"
    yield f"{subject}, {dated} {taken_at}, at revision {data.revision}, is restored"
    yield from describe_planned_loss(restore)
    if data.revision_bump:
        yield (
            f"revisions are raised by {data.revision_bump}, and older ones are marked as compacted: open watches are "
            "restarted by their clients"
        )
    else:
        yield (
            "revisions are NOT raised: clients that cache them, such as Kubernetes, will silently work with wrong data"
        )
