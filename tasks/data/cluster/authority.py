"""The CA and the operator's client certificate, as a run needs them."""

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial

from tasks.base.config.cluster import Cluster, Host
from tasks.base.messages import Command, Message
from tasks.base.output.progress import emit
from tasks.data.cluster.facts import certificate_fact_query
from tasks.data.snapshots import Catalog, CatalogEntry, Keyring, Repository, open_repository
from tasks.errors import EtcdFlowsError, StoreUnavailable
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.gather import read_host_facts
from tasks.machines.parallel import in_thread, run_on_hosts
from tasks.machines.pki.authority import (
    CertificateAuthority,
    create_ca,
    import_ca_certificate,
    import_ca_key,
    load_ca,
    load_ca_without_key,
)
from tasks.machines.pki.certificates import certificate_fingerprint
from tasks.machines.pki.client import ensure_client_certificate
from tasks.machines.pki.renewal import decide_cluster_ca, read_host_certificates
from tasks.machines.pki.writing import WriteCertificates
from tasks.machines.plans.model import Plan
from tasks.machines.ssh.shell import open_shell


def recover_ca(cluster: Cluster, facts: Mapping[str, HostFacts], store: str = "", owner: Cluster | None = None) -> None:
    """If this machine lacks the CA's key, get it from the recovery bundle of a backup.

    Call it before planning, but after the data was chosen: a run that is refused for newer backups must not leave the
    CA of an older one here.

    Hosts then get certificates that the existing clients trust, and this machine's backups have the CA, too. If the
    newest bundle with it is unusable, another one with the same CA is taken. A failure is only a warning, since it must
    not block the restore of the data: the plan shows whether it needs the key, or creates a new CA.

    Args:
        facts: The facts of the hosts that respond. If they have a CA, only that one is recovered.
        store: Read only this store; empty for all.
        owner: The cluster in whose stores the backups are; by default the same one. Another cluster's CA is never
            taken: whoever has a certificate of one cluster would get into the other.

    Raises:
        StoreUnavailable: A store has stopped responding, and a new CA would replace the one that it has.
    """
    authority, owner = load_ca_without_key(cluster), owner or cluster
    if cluster.is_externally_managed or owner.name != cluster.name or (authority and authority.can_issue):
        return
    try:
        _import_ca_from_bundle(cluster, facts, store, owner)
    except EtcdFlowsError as error:
        if isinstance(error, StoreUnavailable) and not find_ca_fingerprints(cluster, facts):
            raise
        remedy = Message("; what to do: ", error.remedy) if error.remedy else ""
        emit("warning", Message("the CA could not be recovered from a backup: ", error.message, remedy))


def recover_ca_if_missing(cluster: Cluster) -> None:
    """Like :func:`recover_ca`, for a command that has not read the hosts. Only a CA that they trust is taken."""
    with suppress(EtcdFlowsError):  # the command reports what it needs of this
        authority = load_ca_without_key(cluster)
        if not cluster.supports("setup") or (authority and authority.can_issue):
            return
        if cluster.snapshots.stores and Keyring(cluster).has_age_key:
            facts, _ = run_on_hosts(cluster.hosts, in_thread(partial(_read_certificate_facts, cluster)))
            fingerprints = find_ca_fingerprints(cluster, facts)
            if fingerprints and (authority is None or authority.fingerprint in fingerprints):
                recover_ca(cluster, facts)


def _read_certificate_facts(cluster: Cluster, host: Host) -> HostFacts:
    """Without a task's retries: a host that is down must not delay a backup."""
    with open_shell(host) as shell:
        return read_host_facts(shell, certificate_fact_query(cluster, host))


def _import_ca_from_bundle(cluster: Cluster, facts: Mapping[str, HostFacts], store: str, owner: Cluster) -> None:
    has_age_key, fingerprints = Keyring(owner).has_age_key, find_ca_fingerprints(cluster, facts)
    # Without the age key, the stores are read only to warn before a new CA replaces one that they have.
    may_lose_ca = not fingerprints and owner.snapshots.encryption.enabled
    if not owner.snapshots.stores or not (has_age_key or may_lose_ca):
        return
    with open_repository(owner, store, only_latest=True) as repository:
        if not _has_ca_in_newest_backups(repository, fingerprints):
            repository = repository.read()
        snapshots = list_snapshots_with_ca(repository.catalogs, fingerprints)
        if not snapshots:
            return
        # An older bundle may have a CA that was replaced since.
        same_ca_snapshots = list_snapshots_with_ca(repository.catalogs, {snapshots[0].manifest.bundled_ca})
        snapshot, bundle = repository.open_bundle(same_ca_snapshots, needs_key=False)
    if load_ca_without_key(cluster) is None:
        # While the CA is being replaced, the hosts may trust one more than the bundle has.
        hosts_pem = decide_cluster_ca(cluster.with_only_hosts(facts), facts, None).pem_to_import
        import_ca_certificate(cluster.pki, hosts_pem or bundle.files["ca.crt"])
    import_ca_key(cluster.pki, bundle.files["ca.key"])
    emit("info", f"recovered the CA from the bundle of snapshot {snapshot.id} into {cluster.pki.state_dir}")
    ensure_operator_certificate(cluster, load_ca(cluster.pki))
    if not fingerprints and (doubt := repository.describe_later_backups(snapshots[0])):
        consequence = Message(
            "if it was replaced since, clients no longer trust this one, and whoever had its key has access again; "
            "in that case, replace it once the cluster serves: ",
            Command("rotate-ca", "--stage", "trust", "--plan"),
        )
        emit("warning", Message("the CA may be outdated (", doubt, "): ", consequence))


def _has_ca_in_newest_backups(repository: Repository, fingerprints: Collection[str]) -> bool:
    """Whether the newest backup of each store has one of these CAs, in a bundle that opens."""
    with_ca = list_snapshots_with_ca(repository.catalogs, fingerprints)
    for newest in (catalog.newest_backup for catalog in repository.catalogs):
        if newest is None or newest not in with_ca:
            return False
        try:
            repository.open_bundle([newest])
        except EtcdFlowsError:
            return False
    return True


def find_ca_fingerprints(cluster: Cluster, facts: Mapping[str, HostFacts]) -> set[str]:
    """Return the fingerprints of the CAs that the hosts trust; if they have none, of those on this machine."""
    hosts = cluster.with_only_hosts(facts).hosts
    certificates = [cert for host in hosts for cert in read_host_certificates(host, facts[host.name], "ca")]
    if not certificates and (authority := load_ca_without_key(cluster)):
        certificates = list(authority.trusted)
    return {certificate_fingerprint(certificate) for certificate in certificates}


def list_snapshots_with_ca(catalogs: Iterable[Catalog], fingerprints: Collection[str]) -> list[CatalogEntry]:
    """Return snapshots that were stored with the key of one of these CAs, or of any if none is given; newest first.

    Their bundles may have been damaged or deleted since.
    """
    snapshots = [entry for catalog in catalogs for entry in catalog.entries if entry.manifest.bundled_ca]
    if fingerprints:
        snapshots = [snapshot for snapshot in snapshots if snapshot.manifest.bundled_ca in fingerprints]
    return sorted(snapshots, key=lambda snapshot: snapshot.taken_at, reverse=True)


def ensure_ca_for_plan(cluster: Cluster, plan: Plan) -> CertificateAuthority | None:
    """Create the CA, import it from the hosts, or load it, as the plan's steps need it.

    Returns:
        None if no step needs it.
    """
    now = datetime.now(UTC)
    if plan.authority.create:
        advice = "encrypted backups contain it"
        if not cluster.snapshots.encryption.enabled:
            advice = "keep a copy outside your data centre, since backups contain it only if they are encrypted"
        emit("info", f"created a new CA in {cluster.pki.state_dir}, which reinstalled hosts will need: {advice}")
        authority = create_ca(cluster.pki, cluster.name, now)
        Keyring(cluster).ensure_public_key()  # now, so that workers which share that directory have the same
        return authority
    if plan.authority.adopt is not None:
        import_ca_certificate(cluster.pki, plan.authority.adopt)
    key_needed = [step.action.needs_ca_key for step in plan.steps if isinstance(step.action, WriteCertificates)]
    return load_ca(cluster.pki, with_key=any(key_needed)) if key_needed else None


def ensure_operator_certificate(cluster: Cluster, authority: object | None) -> None:
    """Make sure that the operator has a client certificate of the cluster, if the CA's key is available.

    No plan needs that certificate, so a problem with it is a warning: it must not stop a repair or a restore.
    """
    if not isinstance(authority, CertificateAuthority) or authority.key is None:
        return
    try:
        files = ensure_client_certificate(cluster.pki, authority, datetime.now(UTC))
    except EtcdFlowsError as error:
        emit("warning", Message("the operator's client certificate was not issued: ", error.message))
        return
    emit("detail", f"the operator's client certificate: {files.cert} (with {files.key.name} and {files.ca.name})")
