"""Whether a machine that has only the backups could restore the cluster: that needs the CA (design.md#needs)."""

from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime

from tasks.base.config.cluster import Cluster
from tasks.base.findings import Finding
from tasks.base.messages import Command, Message, Wording
from tasks.base.output.promises import CAN_BE_RESTORED
from tasks.data.cluster.authority import find_ca_fingerprints, list_snapshots_with_ca
from tasks.data.cluster.state import ClusterState
from tasks.data.snapshots import Catalog, Repository
from tasks.errors import EtcdFlowsError
from tasks.health.model import Check
from tasks.health.observe import Observation, healthy_state
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.pki.authority import load_ca
from tasks.machines.pki.plan import missing_ca_key_remedy, plan_certificates


def _certificate_findings(state: ClusterState) -> Iterator[Finding]:
    """A restore issues the certificates that the hosts lack; other machines get the CA only from encrypted backups."""
    cluster = state.cluster
    if not cluster.snapshots.stores or cluster.snapshots.encryption.enabled:
        return
    try:
        plan_certificates(cluster, state.facts, None, now=datetime.now(UTC))
    except EtcdFlowsError as error:
        text = Message("on a machine without the CA, a restore would be refused: ", error.message)
        yield Finding.warning(text, Command("bootstrap-cluster", cluster=cluster))


def bundle_findings(cluster: Cluster, facts: Mapping[str, HostFacts], catalogs: Sequence[Catalog]) -> Iterator[Finding]:
    """Read the recovery bundle of each store's newest backup; yield those that are unusable, and where the CA is.

    Raises:
        PkiError, InputError: This machine has the CA's key, but can't use it.
        StoreUnavailable: A store does not respond.
    """
    if not cluster.snapshots.stores:
        yield from _ca_findings(Repository(cluster, {}), facts)
        return
    with Repository.connect(cluster, catalogs=catalogs) as repository:
        for newest in (catalog.newest_backup for catalog in catalogs):
            if newest and (damage := repository.describe_bundle_damage(newest)):
                text = f"the newest backup in {newest.store}, {newest.id}: {damage}"
                yield Finding.warning(text, Command("snapshot-backup", cluster=cluster))
        yield from _ca_findings(repository, facts)


def _ca_findings(repository: Repository, facts: Mapping[str, HostFacts]) -> Iterator[Finding]:
    """Reinstalled hosts need certificates of the CA that clients trust.

    Raises:
        PkiError, InputError: This machine has the CA's key, but can't use it.
    """
    cluster, catalogs = repository.cluster, repository.catalogs
    if cluster.is_externally_managed:
        return
    fingerprints = find_ca_fingerprints(cluster, facts)
    if not fingerprints:  # there is no cluster yet, or no host responds
        return
    directory, authority = cluster.pki.state_dir, load_ca(cluster.pki)
    is_here = authority is not None and authority.key is not None and authority.fingerprint in fingerprints
    snapshots = [entry for entry in list_snapshots_with_ca(catalogs, fingerprints) if not entry.is_key_missing]
    newest_ids = {catalog.newest_backup.id for catalog in catalogs if catalog.newest_backup}
    snapshots.sort(key=lambda entry: entry.id not in newest_ids)  # before any safety snapshot that is newer
    intact_ids = (entry.id for entry in snapshots if not repository.describe_bundle_damage(entry))
    bundled_id = next(intact_ids, "")
    if bundled_id in newest_ids:
        yield Finding.ok("the CA is in the recovery bundle of the newest backup")
    elif is_here and cluster.snapshots.encryption.enabled and cluster.snapshots.stores:
        places = f"{directory} and in backups up to {bundled_id}" if bundled_id else directory
        text = f"the CA is only in {places}, until the next backup from this machine"
        yield Finding.skipped(text, Command("snapshot-backup", cluster=cluster))
    elif is_here:
        place = "on this machine and on the hosts" if cluster.pki.ca_key == "hosts" else "on this one machine"
        text = f"the CA's key exists only {place}, unless you have copied it: only encrypted backups contain it"
        remedy: Wording = f"keep a copy of {directory} outside your data centre, or set snapshots.encryption"
        yield Finding.skipped(text, remedy)
    elif bundled_id:
        text = f"the CA's key is not in {directory}, and only in backups up to {bundled_id}, which will expire"
        remedy = Message(
            "a machine that has the age key takes the CA from there, and stores it again; on such a machine, run: ",
            Command("snapshot-backup", cluster=cluster),
        )
        yield Finding.warning(text, remedy)
    else:
        text = (
            f"the CA's key is neither in {directory} nor in a backup, so reinstalled hosts could not get certificates"
        )
        remedy = missing_ca_key_remedy(cluster.with_only_hosts(facts), facts)
        yield Finding.warning(text, remedy)


def _hosts_and_catalogs(
    observation: Observation,
) -> Iterator[tuple[Cluster, Mapping[str, HostFacts], Sequence[Catalog]]]:
    if observation.cluster.snapshots.stores or (observation.cluster.pki.state_dir / "ca.key").exists():
        yield observation.cluster, observation.facts, observation.catalogs


CHECKS = (
    Check("restore/certificates", healthy_state, _certificate_findings, warning_breaks=(CAN_BE_RESTORED,)),
    Check("restore/bundle", _hosts_and_catalogs, bundle_findings, warning_breaks=(CAN_BE_RESTORED,)),
)
