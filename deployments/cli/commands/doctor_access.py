"""Checks of ``doctor`` for everything that flows need to reach: hosts, keys, stores, releases, Prefect's API."""

from __future__ import annotations

import os
import shlex
import stat
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, suppress
from dataclasses import replace
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from importlib import metadata
from urllib.parse import quote

from packaging.version import InvalidVersion, Version
from pydantic_core import from_json

from deployments.server.api import CREDENTIALS_REJECTED, LocalPrefectServer, PrefectApi
from tasks.base.config.cluster import Cluster, Host, MemberEndpoint, find_secret_references
from tasks.base.config.encryption import ENCRYPTION_CHOICE_REMEDY
from tasks.base.config.release import ReleaseSpec
from tasks.base.config.secrets import SecretRef
from tasks.base.config.snapshots import StoreSettings
from tasks.base.findings import Finding, FindingLevel
from tasks.base.local.state_dir import cluster_state_dir
from tasks.base.messages import NO_CLUSTER, Command, Message, Wording
from tasks.base.output.units import format_age, plural
from tasks.data.cluster.clocks import CLOCK_TOLERANCE_SECONDS
from tasks.data.snapshots.catalog import Catalog, describe_lost_snapshots, lost_snapshots_remedy, read_repository
from tasks.data.snapshots.format.age_keys import load_decryption_keys, load_encryption_keys, missing_age_key_remedy
from tasks.data.snapshots.format.signing import (
    UNLISTED_KEY_PROBLEM,
    format_line_to_add,
    format_public_key,
    is_listed_machine,
    load_signing_key,
    load_trusted_public_keys,
)
from tasks.data.snapshots.stores.kinds import create_store_client
from tasks.data.snapshots.stores.probe import probe_store
from tasks.data.snapshots.verify.integrity import can_decrypt_snapshot
from tasks.errors import EtcdFlowsError, InputError, ReleaseError, TransientHostError, UploadWithheld
from tasks.health.checks.certificates import local_ca_finding
from tasks.machines.etcd.connect import connect_endpoint
from tasks.machines.releases.etcd_tools import list_cached_releases, locate_etcd_release
from tasks.machines.ssh.shell import Shell


def list_ssh_hosts(cluster: Cluster) -> list[Host]:
    """All machines that the flows log in to: members, monitoring host, hosts for drills and hooks. Each name once."""
    hooks = (*cluster.restore.before_stop, *cluster.restore.after_verification)
    sections = (cluster.monitoring_host, cluster.drill_host, *hooks)
    hosts: dict[str, Host] = {}
    for host in (*cluster.hosts, *(section.host for section in sections if section)):
        hosts.setdefault(host.name, host)
    return [host for host in hosts.values() if host.connection == "ssh"]


#: Text for checks that need a secret in a block.
_NOT_CHECKED = "not checked: only runs of flows can read secrets in Prefect's blocks"


def _needs_block(part: object) -> bool:
    return any(ref.kind == "block" for _, ref in find_secret_references(part))


def ssh_login_findings(name: str, host: Host) -> list[Finding]:
    """Log in, and run a command as root.

    Raises:
        HostError, InputError: The login or sudo failed.
    """
    if _needs_block(host.ssh):
        text = _NOT_CHECKED
    else:
        try:
            Shell(host).run("true", what="a test command")
        except TransientHostError as error:  # flows continue without it
            return [error_to_finding(error, "logins", f"{name} {host.name}", "warning")]
        text = f"logged in as {host.ssh.user}"
    return [Finding("ok", "logins", text, f"{name} {host.name}")]


def endpoint_access_findings(endpoint: MemberEndpoint) -> list[Finding]:
    """Ask a member for its status, with the credentials of the cluster file.

    Raises:
        EtcdFlowsError: It does not respond, or a file can't be read.
    """
    if _needs_block(endpoint):
        return [Finding("ok", "members", _NOT_CHECKED, endpoint.name)]
    with connect_endpoint(endpoint) as client:
        return [Finding("ok", "members", f"etcd {client.status().version} responds", endpoint.name)]


def operator_key_findings(name: str, cluster: Cluster) -> Iterator[Finding]:
    """Check the CA, the signing key and the age key."""
    try:
        if cluster.hosts:
            yield replace(local_ca_finding(cluster), check="state directory", host=name)
        if cluster.snapshots.stores:
            yield signing_key_finding(name, cluster)
    except EtcdFlowsError as error:
        yield error_to_finding(error, "state directory", name)
    if cluster.snapshots.stores:
        yield encryption_key_finding(name, cluster)


def signing_key_finding(name: str, cluster: Cluster) -> Finding:
    """Whether other machines trust what this one signs.

    Raises:
        PkiError, InputError: A key exists, but can't be used.
    """
    key = load_signing_key(cluster)
    if key is None:
        text = "this machine has no key yet: its first backup creates one, and prints the line for the cluster file"
        return Finding("ok", "signing key", text, name)
    if not is_listed_machine(cluster):
        return Finding("warning", "signing key", UNLISTED_KEY_PROBLEM, name, format_line_to_add(cluster, key))
    return Finding("ok", "signing key", f"{format_public_key(key)}, listed in the cluster file", name)


def encryption_key_finding(name: str, cluster: Cluster) -> Finding:
    """Whether snapshots are encrypted, and whether this machine can decrypt them."""
    settings = cluster.snapshots.encryption
    if settings.is_turned_off:
        return Finding("ok", "encryption", "snapshots are not encrypted, as the cluster file asks", name)
    if not settings.enabled:
        text: Wording = "snapshots are not encrypted: anyone who can read a store gets all secrets of the cluster"
        return Finding("warning", "encryption", text, name, ENCRYPTION_CHOICE_REMEDY)
    if settings.identity is None:
        text = "this machine can create backups but not read them: no snapshots.encryption.identity"
        remedy = "fine if the secret key is elsewhere; verification, drills and restores need it"
        return Finding("warning", "encryption", text, name, remedy)
    try:
        load_encryption_keys(cluster.snapshots)
    except (InputError, UploadWithheld) as error:
        return error_to_finding(error, "encryption", name)
    try:
        load_decryption_keys(cluster.snapshots)
    except InputError as error:
        text = Message(error.message, "; without it, nothing can be verified or restored here")
        return Finding("warning", "encryption", text, name, error.remedy or "")
    return Finding("ok", "encryption", "new snapshots are encrypted, and their key is available", name)


def store_access_findings(name: str, cluster: Cluster, settings: StoreSettings) -> list[Finding]:
    """Whether a store can be read, and the state of its snapshots.

    Raises:
        StoreError: The store can't be read.
    """
    if _needs_block(settings):
        return [Finding("ok", "store", f"{settings.name}: {_NOT_CHECKED}", name)]
    store = create_store_client(settings, cluster.name, cluster_state_dir(cluster))
    try:
        repository = read_repository(cluster, {settings.name: store}, load_trusted_public_keys(cluster))
        repository.check_any_store_readable()
        findings = [
            store_catalog_finding(
                name, repository.catalogs[0], datetime.now(UTC), Command("snapshots list", cluster=cluster)
            )
        ]
        findings += old_encryption_findings(name, repository.catalogs[0], cluster)
        if problem := store.find_lifecycle_problem():
            text = f"{settings.name} ({store.where}): {problem.text}"
            findings.append(Finding("warning", "store", text, name, problem.remedy))
        return findings
    finally:
        store.close()


def store_probe_findings(name: str, cluster: Cluster, settings: StoreSettings) -> list[Finding]:
    """Whether everything works that the flows need from a store; tried with test objects."""
    if _needs_block(settings):
        return [Finding("ok", "store test", f"{settings.name}: {_NOT_CHECKED}", name)]
    with closing(create_store_client(settings, cluster.name, cluster_state_dir(cluster))) as store:
        probe = probe_store(store)
    findings = []
    if probe.working:
        text = f"{store.name}: tried with test objects: {', '.join(probe.working)}"
        if "undelete" not in probe.working and not probe.errors:
            text += "; `snapshots undelete` has no earlier versions to recover here"
        findings.append(Finding("ok", "store test", text, name))
    for use, error in probe.errors.items():
        is_needed = use == "restores" or (use == "backups" and _takes_backups(cluster))
        level: FindingLevel = "error" if is_needed else "warning"
        findings.append(
            Finding(level, "store test", Message(f"{use} would fail: ", error.message), name, error.remedy or "")
        )
    return findings


def _takes_backups(cluster: Cluster) -> bool:
    """Whether this machine is meant to take backups. The credentials of others may be meant only to read."""
    if cluster.snapshots.signing.trusted_keys:
        return is_listed_machine(cluster)
    return load_signing_key(cluster) is not None


def store_catalog_finding(name: str, catalog: Catalog, now: datetime, listing: Wording = "") -> Finding:
    """The state of a store's snapshots; ``listing`` is the command that lists them. Pure."""
    store = f"{catalog.store} ({catalog.where})"
    if lost := describe_lost_snapshots(catalog):
        level: FindingLevel = "error" if catalog.state == "deleted" else "warning"
        remedy = "" if catalog.state == "unknown" else lost_snapshots_remedy(catalog)
        return Finding(level, "store", Message(f"{store}: ", lost), name, remedy)
    if catalog.state == "empty":
        return Finding("ok", "store", f"{store}: readable; no snapshot of this cluster yet", name)
    if not catalog.entries:
        return Finding("warning", "store", f"{store}: no manifest can be read", name, listing)
    seconds = (now - catalog.entries[0].taken_at).total_seconds()
    age = "dated in the future" if seconds < 0 else f"{format_age(seconds)} old"
    return Finding("ok", "store", f"{store}: {plural(len(catalog.entries), 'snapshot')}, the newest {age}", name)


def old_encryption_findings(name: str, catalog: Catalog, cluster: Cluster) -> Iterator[Finding]:
    """Snapshots from before encryption was turned on, or from before its key was replaced."""
    plain = [entry.id for entry in catalog.entries if entry.manifest.encryption == "none" and not entry.pinned]
    if plain and cluster.snapshots.encryption.enabled:
        text = f"{catalog.store}: snapshots without encryption: {len(plain)}, the newest is {plain[0]}"
        remedy: Wording = "retention will eventually remove them, except for imported ones; to delete the newest now: "
        remedy += Command("prune-snapshots", "--remove", plain[0], "--plan", cluster=cluster)
        yield Finding("warning", "encryption", text, name, remedy)
    with suppress(InputError):  # reported by encryption_key_finding()
        keys = load_decryption_keys(cluster.snapshots)
        unpinned = [entry.manifest for entry in catalog.entries if not entry.pinned]
        if locked := [manifest for manifest in unpinned if keys and not can_decrypt_snapshot(manifest, keys)]:
            newest = locked[0]
            text = f"{catalog.store}: snapshots that can't be decrypted here: {len(locked)}, the newest is {newest.id}"
            remedy = f"keep their keys; to restore {newest.id}: {missing_age_key_remedy(newest.recipients)}"
            yield Finding("warning", "encryption", text, name, remedy)


def release_access_findings(name: str, release: ReleaseSpec) -> list[Finding]:
    """Whether etcd's release is cached or available. Only the beginning of a tarball is downloaded.

    Raises:
        ReleaseError: The release is not available.
    """
    try:
        location = locate_etcd_release(release)
    except ReleaseError as error:
        if release.version_set or not list_cached_releases(release, "*"):
            raise
        text = Message(error.message, " (only new clusters need this release; existing ones keep their version)")
        return [Finding("warning", "release", text, name, error.remedy or "")]
    return [Finding("ok", "release", f"etcd {release.version}: {location}", name)]


#: Name of the check of Prefect's API.
PREFECT_API_CHECK = "prefect api"
#: Timeout for requests to the API, in seconds.
_API_TIMEOUT_SECONDS = 5.0


def prefect_api_findings(api: PrefectApi | None, blocks: Iterable[SecretRef] = ()) -> list[Finding]:
    """Check the API, and whether it has the blocks with secrets of cluster files. The secrets are never read."""
    if api is None:
        text = "none is set: flows run without Prefect, so no UI shows them and no schedule starts them"
        findings = [
            Finding(
                "ok",
                PREFECT_API_CHECK,
                Message(f"{text}; ", Command("serve", cluster=NO_CLUSTER).in_backticks, " starts a server"),
            )
        ]
        return findings + [
            missing_block_finding(ref, "can't be read, since no Prefect API is configured") for ref in blocks
        ]
    if not api.url.startswith(("http://", "https://")):
        remedy = "set a URL such as http://127.0.0.1:4200/api"
        return [
            Finding("error", PREFECT_API_CHECK, f"{api.source} is not an http(s) URL: {api.redacted_url}", None, remedy)
        ]
    findings = server_password_findings(os.environ)
    if problem := api.probe_problem(_API_TIMEOUT_SECONDS):
        findings.append(unusable_api_finding(api, problem))
        return findings + [missing_block_finding(ref, f"{api.redacted_url} {problem}") for ref in blocks]
    response = api.get("admin/version", _API_TIMEOUT_SECONDS)
    date = response.headers.get("date")
    clock_offset = parsedate_to_datetime(date).timestamp() - time.time() if date else 0.0
    findings += responding_api_findings(api, response.text, clock_offset, installed=metadata.version("prefect"))
    if api.auth and not replace(api, auth="").probe_problem(_API_TIMEOUT_SECONDS):
        findings.append(passwordless_api_finding(api))
    for ref in blocks:
        kind, name = ref.name.rpartition("/")[::2]
        path = f"block_types/slug/{quote(kind or 'secret')}/block_documents/name/{quote(name)}"
        if api.get(path, _API_TIMEOUT_SECONDS).status_code != 200:
            findings.append(missing_block_finding(ref, f"{api.redacted_url} has no block of that name"))
        else:
            text = f"{ref}: in Prefect's database; keep the secret in a second place, or back up that database"
            findings.append(Finding("ok", "secrets", text))
    return findings


def unusable_api_finding(api: PrefectApi, problem: str) -> Finding:
    """The finding for an API that no run can use; see :meth:`PrefectApi.probe_problem`."""
    remedy = Message(
        "check the server and PREFECT_API_AUTH_STRING (",
        Command("serve", cluster=NO_CLUSTER).in_backticks,
        " keeps it in the file `auth` in its --state directory), or unset the URL: flows then run from the command "
        "line, but not on a schedule",
    )
    level: FindingLevel = "error" if problem == CREDENTIALS_REJECTED else "warning"
    return Finding(level, PREFECT_API_CHECK, f"{api.redacted_url} (from {api.source}) {problem}", None, remedy)


def responding_api_findings(api: PrefectApi, version: str, clock_offset: float, installed: str) -> list[Finding]:
    """Findings about an API that responds. Pure.

    Args:
        version: Response of ``admin/version``, JSON.
        clock_offset: Seconds that the server's clock is ahead of this machine's.
        installed: Version of Prefect on this machine.
    """
    api_name = f"{api.redacted_url} (from {api.source})"
    findings = [_version_finding(api_name, version, installed)]
    if not api.auth:
        findings.append(passwordless_api_finding(api))
    if not api.is_loopback and not api.url.startswith("https://"):
        text = f"{api_name} is used without TLS: its password, all parameters and reports can be intercepted"
        findings.append(
            Finding("warning", PREFECT_API_CHECK, text, None, "put a reverse proxy with TLS in front of it")
        )
    if abs(clock_offset) > CLOCK_TOLERANCE_SECONDS:
        text = (
            f"the Prefect server's clock is {abs(clock_offset):.0f} s "
            f"{'ahead of' if clock_offset > 0 else 'behind'} this machine's"
        )
        findings.append(Finding("warning", "clock", text, None, "synchronize both with the same time servers"))
    return findings


def passwordless_api_finding(api: PrefectApi) -> Finding:
    """The finding for an API that requires no password."""
    text = (
        f"{api.redacted_url} requires no password: anyone who reaches it can start a restore and read all secrets "
        "in blocks"
    )
    remedy = Message(
        "set PREFECT_SERVER_API_AUTH_STRING for the server; ",
        Command("serve", cluster=NO_CLUSTER).in_backticks,
        " does that automatically",
    )
    return Finding("warning", PREFECT_API_CHECK, text, None, remedy)


def missing_block_finding(ref: SecretRef, reason: str) -> Finding:
    """The finding for a secret whose block is not available."""
    return Finding("error", "secrets", f"{ref}: {reason}", None, "if missing, create it in the UI: Blocks, Secret")


def server_password_findings(environ: Mapping[str, str]) -> list[Finding]:
    """An error if other users can read the password of the server that ``serve`` runs here."""
    file = LocalPrefectServer.from_environment(environ).auth_file
    if file.is_file() and file.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO):
        text = f"other users can read {file}, which contains the API's password"
        remedy = f"{shlex.join(['chmod', '600', str(file)])}; to replace the exposed password, delete the file and "
        return [
            Finding(
                "error",
                PREFECT_API_CHECK,
                text,
                None,
                Message(f"{remedy}restart ", Command("serve", cluster=NO_CLUSTER).in_backticks),
            )
        ]
    return []


def _version_finding(api_name: str, body: str, installed: str) -> Finding:
    try:
        server_version, client_version = Version(str(from_json(body))), Version(installed)
    except (ValueError, InvalidVersion):
        return Finding(
            "warning", PREFECT_API_CHECK, f"{api_name} does not report its version", None, "is it Prefect's API?"
        )
    text = f"{api_name} responds; it runs Prefect {server_version}, this machine {client_version}"
    if (server_version.major, server_version.minor) < (client_version.major, client_version.minor):
        return Finding(
            "warning", PREFECT_API_CHECK, text, None, "upgrade the server: it may not support a newer client"
        )
    return Finding("ok", PREFECT_API_CHECK, text)


def error_to_finding(error: EtcdFlowsError, check: str, subject: str | None, level: FindingLevel = "error") -> Finding:
    """Convert an error of ours to a finding; its text contains no secret (:mod:`tasks.errors`)."""
    return Finding(level, check, error.message, subject, error.remedy or "correct that, and run doctor again")
