"""The notes of a restore's plan: what the operator has to know or do, and the details of its summary."""

from collections.abc import Iterator, Sequence

from tasks.base.messages import Wording
from tasks.base.output.units import format_size, format_time
from tasks.data.copies import LossModel
from tasks.data.kubernetes.api_server import find_api_servers
from tasks.health.checks.stored_backups import unverified_mark_findings
from tasks.machines.hosts.static_pods import parse_kubernetes_version, sort_kubernetes_versions
from tasks.machines.install.unmanaged import has_v2_api_enabled
from tasks.operations.restore.model import Restore
from tasks.operations.restore.previous_data import compute_planned_loss


def restore_notes(restore: Restore) -> Iterator[Wording]:
    """All notes, the most important first."""
    cluster, facts = restore.cluster, restore.state.facts
    if salvage_note := restore.data.source.contents.salvage_note:
        yield salvage_note
    others = restore.data.source.others
    yield from (error.message for error in others.unusable_data)
    yield from (finding.text for finding in unverified_mark_findings(cluster, others.catalogs))
    if restore.data.timeline.clone:
        yield "it becomes a separate cluster; its revisions are not raised, so clients of the original must not use it"
    elif not restore.data.revision_bump:
        yield (
            "revisions are NOT raised: clients that cache them, such as Kubernetes, will silently work with wrong data"
        )
    if restore.replaces_ca:
        yield (
            "a NEW CA is created, so all clients need new certificates. To keep theirs, do not apply this plan: put "
            f"the old ca.crt and ca.key (mode 0600) into {cluster.pki.state_dir} (mode 0700) where etcd-flows runs, "
            "and start again"
        )
    source = restore.data.source
    if source.kubernetes_versions or restore.request.choice.is_explicit:  # otherwise it is what the nodes have written
        node_versions = sort_kubernetes_versions(pod.version for pod in find_api_servers(cluster, facts).values())
        yield from describe_version_difference(source.kubernetes_versions, node_versions)
    yield from restore.source_notes
    if v2_members := [host.name for host in cluster.hosts if has_v2_api_enabled(host, facts[host.name])]:
        yield f"{', '.join(v2_members)} served the v2 API: its keys are in no snapshot, and will be lost"


def list_restore_details(restore: Restore) -> Iterator[str]:
    """What is restored and what is lost, in revisions."""
    data, source = restore.data, restore.data.source
    owner = f" of the cluster {source.cluster}" if source.cluster not in ("", data.timeline.cluster) else ""
    subject = f"{source.name}{owner} ({format_size(data.file.digest.bytes)})"
    dated = "dated" if source.name.kind == "file" else "as of"
    yield f"{subject}, {dated} {format_time(source.original.taken_at)}, at revision {data.revision}, is restored"
    if not data.timeline.clone:
        yield from LossModel.from_loss(compute_planned_loss(restore)).statements
    if data.revision_bump:
        yield (
            f"revisions are raised by {data.revision_bump}, and older ones are marked as compacted: open watches are "
            "restarted by their clients"
        )
    yield f"members afterwards: {', '.join(data.member_names)}, running etcd {restore.cluster.release.version}"


def describe_version_difference(data_versions: Sequence[str], node_versions: Sequence[str]) -> Iterator[str]:
    """Yield what it means that the nodes run another Kubernetes than the one that has written the data. Pure.

    kubeadm keeps its configuration and its add-ons in etcd, so they are restored; the nodes' programs are not. An API
    server reads what the minor version before it has stored, but Kubernetes promises no more than that
    (kubernetes.io, "Deprecation Policy", rule 4b), and kubeadm supports no downgrades.

    Args:
        data_versions, node_versions: The versions of the API servers, the oldest first; empty if unknown.
    """
    if not node_versions or data_versions == node_versions:
        return
    running = f"the nodes keep running {' and '.join(node_versions)}"
    upgrade = f"`kubeadm upgrade apply v{node_versions[-1]}`"
    if not data_versions:
        yield (
            f"it is unknown which version of Kubernetes has written this data; {running}. If they were upgraded since, "
            f"run {upgrade} on one of them after the restore"
        )
        return
    difference = f"this data is from Kubernetes {' and '.join(data_versions)}, but {running}"
    oldest_data, newest_data = map(parse_kubernetes_version, (data_versions[0], data_versions[-1]))
    oldest_node, newest_node = map(parse_kubernetes_version, (node_versions[0], node_versions[-1]))
    if newest_data[:2] > oldest_node[:2]:
        yield (
            f"{difference}: an older API server may drop fields of objects, or fail to read them. Restore an older "
            f"snapshot, or upgrade all nodes to {data_versions[-1]}, if possible before the restore"
        )
    elif oldest_data != newest_node:  # kubeadm upgrades the add-ons with the last node
        yield (
            f"{difference}: the ConfigMap kubeadm-config, kube-proxy and CoreDNS return to their state under "
            f"{data_versions[0]}, and kubeadm may set up control-plane nodes with that version. After the restore, "
            f"run {upgrade} on a node that runs {node_versions[-1]}"
        )
    if newest_node[:2] > (oldest_data[0], oldest_data[1] + 1):
        yield (
            "Kubernetes does not support skipping a minor version: its API servers may be unable to read objects that "
            "are stored in an API version which was removed since. If you can, restore a newer snapshot"
        )
