"""Reasons not to restore. All are checked before any member is stopped."""

from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace

from tasks.base.config.cluster import Cluster, Host
from tasks.base.config.recovery_target import parse_recovery_target
from tasks.base.copy_id import CopyId
from tasks.base.messages import Command, Message, Options
from tasks.base.next_steps import NextStep, run_step
from tasks.base.overrides import Override
from tasks.base.run import task
from tasks.data.cluster.disk_space import required_bytes_for_data
from tasks.data.cluster.faults import find_ended_members, find_silent_members, usable_timelines
from tasks.data.cluster.fencing import check_old_members_fenced, members_outside_cluster_file, unfenced_members_error
from tasks.data.cluster.member_probe import describe_refused_handshakes, try_handshakes
from tasks.data.cluster.state import ClusterState, dead_host_args
from tasks.data.copies import RestoreSource, SnapshotChoice
from tasks.data.snapshots import Repository
from tasks.errors import (
    EtcdFlowsError,
    InputError,
    Refused,
    StoreError,
    raise_if_errors,
)
from tasks.health.advice.live import diagnose_cluster
from tasks.health.checks.restart import foreign_setup_errors
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.install.binaries import installed_etcd_version, plan_install_etcd, resolve_etcd_version
from tasks.machines.install.identity import find_cluster_uuid
from tasks.machines.install.unmanaged import user_change_errors
from tasks.machines.pki.client import client_cert_paths
from tasks.machines.preflight.run import blocked_peer_errors
from tasks.machines.releases.etcd_tools import release_for_snapshot
from tasks.machines.releases.etcd_versions import (
    NEWEST_ETCD_VERSIONS,
    minor_version_of,
    parse_version,
    version_features,
)
from tasks.machines.timelines import rules
from tasks.operations.restore.contents import corrupt_snapshot_errors
from tasks.operations.restore.hooks import check_hook_secrets
from tasks.operations.restore.login import missing_login_errors
from tasks.operations.restore.model import Restore, RestoreRequest
from tasks.operations.shared_steps.host_checks import disk_space_errors, host_ownership_errors

#: How long the search for a typo waits for a store after another one has responded; the restore waits for it again.
_STORE_PATIENCE_SECONDS = 2.0


def check_request(cluster: Cluster, request: RestoreRequest) -> None:
    """Check what can be checked without contacting a host.

    Raises:
        InputError: The cluster file lacks a member or a store that the request names, a time can't be read, or a
            hook's secret is missing.
    """
    names = [host.name for host in cluster.hosts]
    for name in request.lost_hosts:
        if name not in names:
            message = Message(Options("--dead", name), ": the cluster file has no such member")
            raise InputError(message, remedy=f"its members are {', '.join(names)}")
    if Override.NO_HOOKS not in request.accept:
        check_hook_secrets(cluster)
    check_store_configured(cluster, request.choice)
    if request.choice.is_point_in_time:
        parse_recovery_target(request.choice.snapshot.removeprefix("before "))


def check_snapshot_exists(cluster: Cluster, choice: SnapshotChoice) -> None:
    """Look for a snapshot that is named by its id. Whatever else is wrong with the stores is left to the restore.

    Raises:
        InputError: All stores can be read, and none has such a snapshot.
    """
    if choice.snapshot in ("", "latest") or choice.is_point_in_time:
        return
    with suppress(Refused, StoreError), Repository.connect(cluster, choice.store) as repository:
        repository.check_snapshot_exists(CopyId(choice.snapshot).snapshot_id, _STORE_PATIENCE_SECONDS)


@task("check-preconditions")
def check_restore_allowed(state: ClusterState, request: RestoreRequest) -> None:
    """Refuse if less than a restore is enough, or if hosts that do not respond may have newer data.

    A cluster can be restored to an earlier state at any time, if the operator names that state.

    Raises:
        Refused: A host has to be corrected, reached or declared lost; or starting or replacing members is enough.
    """
    _check_all_hosts_accounted_for(state, request.lost_hosts)
    raise_if_errors(user_change_errors(state.cluster.with_only_hosts(state.facts), state.facts))
    raise_if_errors(foreign_setup_errors(state))
    if any(host.reach == "cut" for host in state.observed.hosts):
        raise diagnose_cluster(state).to_error()
    if not request.choice.is_explicit:
        _check_restore_needed(state, has_start_failed=Override.FAILED_START in request.accept)
    if rules.has_split_brain_risk(state.observed) and Override.OLD_MEMBERS_OFF not in request.accept:
        raise unfenced_members_error(", ".join(request.lost_hosts) or "the cluster's previous machines")
    if Override.BLOCKED_PEERS not in request.accept:
        raise_if_errors(blocked_peer_errors(state.cluster, state.facts, serving_names=state.views))
        _check_peers_accept_each_other(state)


def _check_peers_accept_each_other(state: ClusterState) -> None:
    """A restore gives our own members new certificates if they need any; those of another tool stay as they are."""
    if not state.cluster.is_externally_managed:
        return
    if refusals := describe_refused_handshakes(try_handshakes(state, state.facts.keys() - state.views.keys())):
        remedy = Message(
            "correct their peer certificates, or the clocks; if etcd can connect nevertheless, add ",
            Options("--accept", Override.BLOCKED_PEERS),
        )
        raise Refused(f"the restored members could not form a cluster: {refusals[0]}", remedy=remedy)


def _check_all_hosts_accounted_for(state: ClusterState, lost_hosts: Collection[str]) -> None:
    """Each host has to be either usable or declared lost."""
    for name in lost_hosts:
        if name in state.facts:
            raise Refused(
                f"{name} is declared lost, but it responds",
                remedy=Message("omit ", Options("--dead", name), ", or switch it off"),
            )
    if state.blocking_errors.keys() - {*lost_hosts} or state.unmounted:
        raise diagnose_cluster(state).to_error()
    if unreachable := [name for name in state.unreachable_hosts if name not in lost_hosts]:
        names, options = ", ".join(unreachable), Options(*dead_host_args(unreachable))
        raise Refused(
            f"{names} unreachable: the newest data may be there",
            remedy=Message(f"bring {names} back; only if that is impossible, add ", options),
        )


def _check_restore_needed(state: ClusterState, *, has_start_failed: bool) -> None:
    failing_members = (*find_ended_members(state), *find_silent_members(state))
    usable = usable_timelines(state, given_up=failing_members if has_start_failed else ())
    with_any_backup = usable._replace(store=((1, 1),))
    if rules.advise_recovery(with_any_backup) not in ("start", "replace", "healthy"):
        return
    advice = diagnose_cluster(state)
    # A restore may be needed: of data that the operator has to name, or with the options that the advice has.
    if "choose" in advice.step_kinds or advice.flow == "disaster-restore":
        raise advice.to_error()
    if not state.quorum:  # the members have their data, and a backup would only be older
        if "review" in advice.step_kinds and not has_start_failed:
            text = Message(
                "Only if you have found the cause in the data, add ", Options("--accept", Override.FAILED_START)
            )
            advice = advice.with_alternatives(NextStep("fix", text))
        raise replace(advice, headline=Message("a restore is not the next step: ", advice.headline)).to_error()
    on_purpose = run_step(
        Message("To replace all data on purpose, add ", Options("--snapshot", "latest"), ", or an id from this list"),
        Command("snapshots list", cluster=state.cluster),
    )
    advice = advice.with_alternatives(on_purpose) if advice.steps else advice.with_steps(on_purpose)
    raise replace(advice, headline=Message("no restore is needed: ", advice.headline)).to_error()


def check_source_allowed(state: ClusterState, source: RestoreSource, request: RestoreRequest) -> None:
    """Refuse data that does not belong into this cluster, or whose previous members may still serve clients.

    Raises:
        Refused: The error names the check to override, if there is one.
    """
    cluster = state.cluster
    known_members = [text for member in source.others.members for text in (member.id, *member.peer_urls)]
    if known_members or not request.creates_cluster:
        known_members += [host.peer_url for host in cluster.hosts]
    cluster_uuid = find_cluster_uuid(cluster, state.facts)
    accept = (*request.accept, *_list_implied_overrides(cluster, state.facts, source.original.version))
    raise_if_errors(restore_source_errors(cluster, source, cluster_uuid, accept, known_members))
    if not request.clone:
        # Hosts of an existing cluster know the members that matter; check_restore_allowed has asked about those.
        fenced = not request.creates_cluster or Override.OLD_MEMBERS_OFF in request.accept
        ca = (cluster.client_certificate or client_cert_paths(cluster.pki)).ca
        can_clone = source.cluster not in ("", cluster.name) and not cluster.is_externally_managed
        check_old_members_fenced(cluster, source.others.members, ca, fenced=fenced, can_clone=can_clone)


def check_clone_is_separate(clone: Cluster, owner: Cluster, source: RestoreSource) -> None:
    """Refuse a clone with the name of its original: a cluster's CA and backups are found by its name.

    Args:
        owner: The cluster in whose stores the source was looked for; for a file, that is usually the clone itself.

    Raises:
        Refused: It has that name, and the original is on other machines.
    """
    original_members = source.others.members
    if source.name.kind == "file":
        # Each restore changes the ids, so an older file knows the members only by their peer URLs.
        listed = set(source.contents.members)
        original_members = tuple(member for member in original_members if listed & {member.id, *member.peer_urls})
    if clone.name == owner.name and members_outside_cluster_file(clone, original_members):
        raise Refused(
            f"a copy can't be called {owner.name}, too: it would share the original's CA and backups",
            remedy=Message(
                "write a cluster file with another name for the copy, and name the original's file with ",
                Options("--from-cluster"),
            ),
        )


def check_hosts_can_restore(restore: Restore) -> None:
    """Check from their facts that all hosts can get the restored data.

    Raises:
        Refused: A host belongs to another cluster, does not have enough disk space, or can't get this version of etcd.
    """
    raise_if_errors(_restore_host_errors(restore.cluster, restore.state, restore.data.required_disk_bytes))


def _restore_host_errors(cluster: Cluster, state: ClusterState, required_disk_bytes: int) -> list[EtcdFlowsError]:
    errors = list[EtcdFlowsError]()
    for host in cluster.hosts:
        facts = state.facts[host.name]
        install = plan_install_etcd(cluster, host, facts, replaces_data=True)
        if isinstance(install, Refused):
            errors.append(install)
        errors += list_host_errors(cluster, host, facts, required_disk_bytes)
    return errors


def list_host_errors(cluster: Cluster, host: Host, facts: HostFacts, required_disk_bytes: int) -> list[EtcdFlowsError]:
    """Return the reasons not to write restored data to a host: it belongs to another cluster, or lacks space. Pure."""
    purpose, needed = "for the restored data and etcd's log", required_disk_bytes - facts.data_dir.partial_bytes
    return [*host_ownership_errors(cluster, host, facts), *disk_space_errors(host, facts, needed, purpose)]


def predict_restore_errors(state: ClusterState, name: str, etcd_version: str, db_bytes: int) -> list[EtcdFlowsError]:
    """Return why a restore of a backup would be refused, as far as the facts and its manifest show that. Pure.

    Args:
        state: The state of a cluster whose hosts all respond.
        name: The name of the backup; ``etcd_version`` and ``db_bytes`` are as in its manifest.
    """
    release = release_for_snapshot(state.cluster.release, etcd_version)
    cluster = resolve_etcd_version(state.cluster, state.facts, release.version)
    accept = _list_implied_overrides(cluster, state.facts, etcd_version)
    return [
        *user_change_errors(cluster, state.facts),
        *_version_errors(cluster, name, etcd_version, "", accept),
        *_restore_host_errors(cluster, state, required_bytes_for_data(db_bytes)),
    ]


def restore_source_errors(
    cluster: Cluster, source: RestoreSource, uuid: str, accept: Collection[str], known_members: Collection[str] = ()
) -> tuple[Refused, ...]:
    """Reasons not to restore this data into this cluster. Pure.

    Args:
        uuid: The cluster's UUID on its hosts; empty if unknown.
        accept: The safety checks that the operator overrides.
        known_members: Peer URLs and ids of the cluster's members: a file contains only these, not its cluster's name.
    """
    errors = []
    if not source.original.digest.has_trailer and Override.NO_CHECKSUM not in accept:
        condition = "use one saved by etcdctl; if there is none" if source.name.kind == "file" else "to restore it"
        message = f"{source.name} has no checksum, so damage can't be detected"
        errors.append(Refused(message, remedy=Message(f"{condition}: ", Options("--accept", Override.NO_CHECKSUM))))
    if Override.OTHER_CLUSTER not in accept:
        errors += _other_cluster_errors(cluster, source, uuid, known_members)
    errors += missing_login_errors(cluster, source)
    errors += _version_errors(cluster, source.name, source.original.version, source.contents.storage_version, accept)
    return (*errors, *corrupt_snapshot_errors(source, accept))


def _other_cluster_errors(
    cluster: Cluster, source: RestoreSource, uuid: str, known_members: Collection[str]
) -> Iterator[Refused]:
    has_other_uuid = bool(source.uuid and uuid) and source.uuid != uuid
    file_members = source.contents.members if not source.cluster else ()
    if file_members and known_members and set(known_members).isdisjoint(file_members):
        difference = f"has other members ({', '.join(file_members)})"
    elif source.cluster and (source.cluster != cluster.name or has_other_uuid):
        difference = f"belongs to the cluster {source.cluster!r}"
    else:
        return
    source_uuid = f" ({source.uuid})" if source.uuid else ""
    own_uuid = f" ({uuid})" if uuid else ""
    yield Refused(
        f"{source.name} {difference}{source_uuid}; this is {cluster.name!r}{own_uuid}",
        remedy=Message(
            "to restore the other cluster's data into this one: ", Options("--accept", Override.OTHER_CLUSTER)
        ),
    )


def _list_implied_overrides(cluster: Cluster, facts: Mapping[str, HostFacts], source_version: str) -> list[str]:
    """During an upgrade, the operator has chosen the new version already, and data may be from any member."""
    versions = [installed_etcd_version(host, facts[host.name]) for host in cluster.hosts if host.name in facts]
    installed_minors = {minor_version_of(version) for version in versions if version}
    needed_minors = {minor_version_of(version) for version in (source_version, cluster.release.version) if version}
    return [Override.OTHER_VERSION] if needed_minors <= installed_minors else []


def _version_errors(
    cluster: Cluster, name: str, source_version: str, storage_version: str, accept: Collection[str]
) -> Iterator[Refused]:
    """The versions are those of the member that the data was read from, and of the data; empty if unknown."""
    version = cluster.release.version
    if not version_features(version).bump_revision and Override.NO_BUMP not in accept:
        yield Refused(
            f"etcdutl {version} can't raise revisions (3.5.10 and later can): clients that cache them, such as "
            "Kubernetes, would silently work with wrong data",
            remedy=Message(
                f'set `version: "{NEWEST_ETCD_VERSIONS["3.5"]}"` below `etcd` in the cluster file, then run this '
                "again; only if no client caches revisions: ",
                Options("--accept", Override.NO_BUMP),
            ),
        )
    # The version of the data counts, not that of the member that it was read from: it may have been newer, in an
    # upgrade that was abandoned.
    cluster_minor, source_minor = parse_version(version)[:2], parse_version(source_version or version)[:2]
    if storage_version and parse_version(f"{storage_version}.0")[:2] > cluster_minor:
        newest = NEWEST_ETCD_VERSIONS.get(storage_version, storage_version)
        yield Refused(
            f"{name} can only be read by etcd {storage_version} or later, but would be restored with etcd {version}",
            remedy=f'set `version: "{newest}"` below `etcd` in the cluster file',
        )
        return
    message = f"the snapshot is from etcd {source_version}, but would be restored with etcd {version}"
    # Unlike an upgrade, a restore may skip minor versions: it starts a new log (seen: 3.5.36 to 3.7.4). The trial start
    # shows before the outage whether this etcd opens the data.
    if source_minor < cluster_minor and Override.OTHER_VERSION not in accept:
        yield Refused(
            message, remedy=Message(f"to restore it with etcd {version}: ", Options("--accept", Override.OTHER_VERSION))
        )


def check_store_configured(cluster: Cluster, choice: SnapshotChoice) -> None:
    """Check that the cluster file has the store that is needed, before any host is contacted.

    Raises:
        InputError: It has no such store, or none at all.
    """
    if choice.snapshot or choice.store:
        with Repository.connect(cluster, choice.store):
            pass
