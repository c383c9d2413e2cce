"""What a machine needs to take the place of a lost one: the current cluster file, the CA, and a trusted signing key.

The operator's cluster file lists the trusted signing keys. The file in the newest backup is only a proposal: somebody
who has left may have signed it (design.md#current-file).
"""

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

from deployments.service.file_values import ClusterText
from deployments.service.handover import Handover
from deployments.service.system import Account, ServiceStep, get_service_account, has_service_account
from tasks.base.config.cluster import Cluster
from tasks.base.config.current_cluster import use_cluster
from tasks.base.config.load import parse_cluster
from tasks.base.config.setting_history import HOST_SETTINGS
from tasks.base.messages import Message
from tasks.base.output.units import format_time
from tasks.data.cluster.authority import recover_ca_if_missing
from tasks.data.snapshots import Keyring, find_recovery_bundle, judge_cluster_file, open_repository
from tasks.errors import EtcdFlowsError, Refused
from tasks.machines.ssh.pool import close_all_connections

_TRUSTED_KEYS = ("snapshots", "signing", "trusted_keys")


def _find_public_key(handover: Handover) -> str:
    """That of the signing key in the state directory that the service has, or is about to get; empty for none."""
    cluster = handover.cluster
    snapshots = cluster.snapshots.replace(signing=cluster.snapshots.signing.replace(private_key=None))
    for account, directory in _list_state_dirs(handover):
        keyring = Keyring(replace(cluster, snapshots=snapshots, pki=cluster.pki.replace(state_dir=directory)))
        with account.acting():
            if public_key := keyring.public_key:
                return public_key
    return ""


def _list_state_dirs(handover: Handover) -> Iterator[tuple[Account, Path]]:
    if has_service_account():
        yield get_service_account(), handover.service_state_dir
    if handover.is_from_first_user:
        yield handover.operator, handover.cluster.pki.state_dir


def is_new_machine(handover: Handover) -> bool:
    """Whether the cluster is new to the service, and its file lists the signing keys of other machines only."""
    trusted_keys = handover.cluster.snapshots.signing.trusted_keys
    return bool(handover.is_new and trusted_keys) and _find_public_key(handover) not in trusted_keys


def propose_current_file(handover: Handover) -> None:
    """If the newest backup has a later cluster file than the operator, continue with that one, pending a confirmation.

    Raises:
        EtcdFlowsError: A store can't be read, or may have a later file than the one that can be verified.
    """
    kept = handover.cluster
    with handover.operator.acting(), use_cluster(kept):
        # A directory may have been lost with its machine.
        stores = tuple(store for store in kept.snapshots.stores if not store.directory or store.directory.exists())
        if not stores or not kept.snapshots.encryption.enabled:
            handover.notes.append(f"no backup can show whether {handover.file} is the current cluster file")
            return
        with open_repository(replace(kept, snapshots=kept.snapshots.replace(stores=stores))) as repository:
            repository.check_any_store_readable()
            if not any(catalog.entries or catalog.ignored for catalog in repository.catalogs):
                return
            try:
                newest, bundle = find_recovery_bundle(repository, "latest")
            except EtcdFlowsError as error:
                raise _explain_unreadable_file(handover, error) from None
            status = judge_cluster_file(kept, catalogs=repository.catalogs)
            entries = [entry for catalog in repository.catalogs for entry in catalog.entries]
    if "cluster.yaml" not in bundle.files:
        return
    stored = ClusterText(bundle.files["cluster.yaml"].decode("utf-8-sig"), handover.source.context)
    text = _with_own_paths(stored, handover)
    current = parse_cluster(text.encode(), handover.file, handover.source.context.environ).cluster
    has_all_members = {member.name for member in current.members} <= {member.name for member in kept.members}
    # A setting that the stores don't record, or only for each signer, always looks like an edit.
    changes = {name.partition("#")[0] for name in status.history.list_changes(status.file)}
    is_successor = bool(status.history.lines) and not all(map(HOST_SETTINGS.fullmatch, changes))
    if text == handover.source.text or (is_successor and has_all_members and not status.outdated):
        return
    if newest.manifest.has_outdated_file:  # then the file is that of an earlier backup
        earlier = [entry for entry in entries if entry.manifest.has_bundle and not entry.manifest.has_outdated_file]
        newest = max(earlier, key=lambda entry: entry.taken_at, default=newest)
    handover.proposal.add(
        f"The backup {newest.id}, of {format_time(newest.taken_at.timestamp())}, has another cluster file. It is "
        f"signed by {_describe_signer(handover.source.text, newest.signer)}. The service would get it instead:"
    )
    handover.proposal.add_diff(handover.source.text, text, handover.file, f"backup {newest.id}")
    handover.use_text(text, current)
    handover.is_from_store = True


def _explain_unreadable_file(handover: Handover, cause: EtcdFlowsError) -> EtcdFlowsError:
    remedy = (
        f"make all stores of {handover.file} available, or remove a lost one from it. It needs the current age key, "
        "and in snapshots.signing.trusted_keys the key of the machine that has taken the last backup"
    )
    message = Message("the current cluster file can't be read from the backups: ", cause.message)
    return Refused(message, state="nothing was changed", remedy=remedy)


def _with_own_paths(stored: ClusterText, handover: Handover) -> str:
    """The lost service has named its copies of keys and certificates; here they are where the kept file says."""
    kept = handover.source
    own_yaml = {kept.name_key(named.key): kept.get_yaml(named.key) for named in kept.list_paths()}
    edits = {key: own_yaml.get(stored.name_key(key)) for key in stored.list_keys() if key[-1] != "directory"}
    return stored.replace_values({key: value for key, value in edits.items() if value})


def _describe_signer(kept_text: str, public_key: str) -> str:
    """``init`` writes the user and the machine next to a key."""
    line = next((line for line in kept_text.splitlines() if public_key in line), "")
    owner = line.partition(" #")[2].strip()
    return f"{Keyring.format_fingerprint(public_key)}, which your file lists" + (f" as {owner}" if owner else "")


def plan_trusted_key(handover: Handover, machine: str) -> None:
    """List the service's signing key in its cluster file, so that other machines use its backups."""
    signing = handover.cluster.snapshots.signing
    if not signing.trusted_keys or signing.private_key or handover.cluster.pki.shared:
        return
    public_key = _find_public_key(handover)
    if not public_key:
        key = Keyring.generate_signing_key(handover.service_state_dir)
        public_key, summary = key.public_key, f"create the service's signing key, {key.file}"
        handover.preparations.append(ServiceStep(summary, lambda: get_service_account().write_file(key.file, key.pem)))
    if public_key not in signing.trusted_keys:
        text = handover.source.append_item(_TRUSTED_KEYS, public_key, machine)
        handover.use_text(text, parse_cluster(text.encode(), handover.file, handover.source.context.environ).cluster)
        handover.notes.append(
            "the next machine needs the service's signing key: afterwards, copy snapshots.signing.trusted_keys from "
            f"{handover.service_file} to {handover.file}, and to the copy that you keep"
        )


def plan_ca_recovery(handover: Handover) -> None:
    """Get the CA into the operator's state directory, which then goes to the service. The hosts have to trust it."""
    cluster = handover.cluster
    if not cluster.supports("setup") or any(
        account.may_access(directory / "ca.key", 0) for account, directory in _list_state_dirs(handover)
    ):
        return
    if cluster.snapshots.encryption.enabled:
        handover.gets_state = True
        recover = partial(_recover_ca, handover.operator, cluster)
        handover.preparations.append(ServiceStep("take the CA from the newest backup that has it", recover))
    else:
        handover.notes.append(
            f"plain backups have no CA: put your ca.crt and ca.key into {cluster.pki.state_dir} first"
        )


def _recover_ca(operator: Account, cluster: Cluster) -> None:
    with operator.acting(), use_cluster(cluster):
        try:
            recover_ca_if_missing(cluster)
        finally:
            close_all_connections()
