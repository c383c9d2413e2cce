"""What would refuse a restore on this machine (design.md#needs)."""

from collections.abc import Iterator, Sequence

from tasks.base.config.cluster import Cluster
from tasks.base.findings import Finding
from tasks.base.messages import Command, Message, Options
from tasks.base.output.promises import CAN_BE_RESTORED
from tasks.base.overrides import Override
from tasks.data.cluster.needs import check_any_store_writable, collect_error
from tasks.data.cluster.quorum import Quorum
from tasks.data.cluster.state import ClusterState
from tasks.data.snapshots import Catalog, Keyring
from tasks.health.model import Check
from tasks.health.observe import Observation, cluster_with_stores, healthy_state
from tasks.machines.releases.etcd_tools import locate_etcd_release
from tasks.machines.releases.etcd_versions import parse_version
from tasks.operations.restore.checks import predict_restore_errors
from tasks.operations.restore.hooks import check_hook_secrets

_CANNOT_START = "a restore could not start: "


def _missing_need_findings(cluster: Cluster) -> list[Finding]:
    errors = collect_error(lambda: Keyring(cluster).check_can_store())
    errors += collect_error(lambda: check_any_store_writable(cluster))
    if cluster.hosts:
        errors += collect_error(lambda: check_hook_secrets(cluster))
        errors += collect_error(lambda: locate_etcd_release(cluster.release))
    return [Finding.from_error("warning", error, _CANNOT_START, error.host) for error in errors]


def _healthy_state_and_catalogs(observation: Observation) -> Iterator[tuple[ClusterState, Quorum, Sequence[Catalog]]]:
    for (state,) in healthy_state(observation):
        if state.quorum and state.cluster.snapshots.stores:
            yield state, state.quorum, observation.catalogs


def _refusal_findings(state: ClusterState, quorum: Quorum, catalogs: Sequence[Catalog]) -> Iterator[Finding]:
    """Yield what would refuse a restore of the newest backup, or of the next one if that has to be taken first."""
    version = quorum.versions[0]
    backups = [catalog.newest_backup for catalog in catalogs if catalog.newest_backup]
    manifest = max(backups, key=lambda backup: backup.taken_at).manifest if backups else None
    file_version = state.cluster.release.version
    if parse_version(version)[:2] < parse_version(file_version)[:2] and not state.cluster.is_externally_managed:
        text = Message(
            f"the members run etcd {version}, but the cluster file has {file_version}: a restore would use that, "
            "and needs ",
            Options("--accept", Override.OTHER_VERSION),
        )
        yield Finding.warning(text, Command("upgrade-cluster", cluster=state.cluster))
        errors = predict_restore_errors(state, "the next backup", file_version, quorum.db_bytes)
    elif manifest is None:
        errors = predict_restore_errors(state, "the first backup", version, quorum.db_bytes)
    elif parse_version(manifest.etcd_version or version)[:2] < parse_version(version)[:2]:
        text = Message(
            f"the newest backup is from before the upgrade to etcd {version}, so its restore needs ",
            Options("--accept", Override.OTHER_VERSION),
        )
        yield Finding.warning(text, Command("snapshot-backup", cluster=state.cluster))
        errors = predict_restore_errors(state, "the next backup", version, quorum.db_bytes)
    else:
        errors = predict_restore_errors(state, manifest.id, manifest.etcd_version, manifest.db_bytes)
    for error in errors:
        yield Finding.from_error("error", error, _CANNOT_START, error.host)


CHECKS = (
    Check("restore/needs", cluster_with_stores, _missing_need_findings, warning_breaks=(CAN_BE_RESTORED,)),
    Check(
        "restore/refusals",
        _healthy_state_and_catalogs,
        _refusal_findings,
        error_breaks=(CAN_BE_RESTORED,),
        warning_breaks=(CAN_BE_RESTORED,),
        predicts_refusal_of=("disaster-restore",),
    ),
)
