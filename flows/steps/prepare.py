"""Preparations on the worker before a flow changes hosts: the cluster file, the release, the CA."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from functools import cache
from typing import cast

from flows.options import FlowOptions
from tasks.config.cluster import Cluster
from tasks.config.load import load_cluster
from tasks.config.secrets import set_block_reader
from tasks.errors import InputError
from tasks.etcd.config import check_settings
from tasks.etcd.install import InstallRelease
from tasks.etcd.tasks import fetch_release
from tasks.etcd.worker_tools import WorkerTools, worker_arch, worker_tools
from tasks.pki.authority import Authority, adopt_authority, create_authority, load_authority
from tasks.pki.client import ensure_client
from tasks.pki.plan import PkiPlan, WritePki
from tasks.pki.shared import LAST, Files, SharedKeys
from tasks.plan import Plan
from tasks.releases.fetch import LocalRelease
from tasks.reporting.human import size
from tasks.reporting.progress import emit
from tasks.snapshots.signing import ensure_signing_key


def load(cluster: str, options: FlowOptions) -> Cluster:
    """Read and check the cluster file for a flow, and show its warnings.

    Raises:
        InputError: The file is invalid; the error lists all problems. Or the flow can't be used with this cluster.
    """
    set_block_reader(read_block)
    loaded = load_cluster(cluster)
    loaded.cluster.require(options.flow.needs, options.flow.name)
    if loaded.cluster.pki.shared:
        share_keys(loaded.cluster)
    if loaded.cluster.release.version_set:
        refuse_settings(loaded.cluster)
    for warning in loaded.warnings:
        if warning.key != "hosts" or options.flow.section == "Set up":  # the number of members is chosen only once
            emit("warning", str(warning))
    return loaded.cluster


def refuse_settings(cluster: Cluster) -> None:
    """Refuse a cluster file whose ``etcd.extra`` is invalid for its version."""
    problems = check_settings(cluster)
    if problems:
        raise InputError("; ".join(problems), remedy="correct the cluster file")


def known_authority(cluster: Cluster) -> Authority | None:
    """The operator's CA certificate, or None if there is none yet. Its key is not read: planning needs none."""
    return load_authority(cluster.pki, with_key=False)


def ready_authority(cluster: Cluster, pki: PkiPlan, plan: Plan) -> Authority | None:
    """The CA as the plan's steps need it: created, taken over from the hosts, or read with its key.

    Returns:
        None if no step needs it.
    """
    now = datetime.now(UTC)
    if pki.create_authority:
        emit("info", f"created a new CA in {cluster.pki.state_dir}: keep that directory safe and backed up")
        authority, signing = create_authority(cluster.pki, cluster.name, now), cluster.snapshots.signing
        if signing.private_key is None and signing.public_key is None:
            ensure_signing_key(cluster)  # now, so that all copies of that directory have it
        return authority
    if pki.adopt_authority is not None:
        adopt_authority(cluster.pki, pki.adopt_authority)
    needing = [step.action.needs_ca_key for step in plan.steps if isinstance(step.action, WritePki)]
    return load_authority(cluster.pki, with_key=any(needing)) if needing else None


def keep_operator_client(cluster: Cluster, authority: object | None) -> None:
    """Make sure that the operator has a client certificate of the cluster, if the CA's key is available."""
    if not isinstance(authority, Authority) or authority.key is None:
        return
    files = ensure_client(cluster.pki, authority, datetime.now(UTC))
    emit("info", f"the operator's client certificate: {files.cert} (with {files.key.name} and {files.ca.name})")


def downloading(what: str, version: str, arch: str) -> Callable[[int, int | None], None]:
    """Create a function that logs the progress of a download."""
    shown = 0

    def progress(done: int, total: int | None) -> None:
        nonlocal shown
        if done - shown >= 8 << 20:
            shown = done
            of = f" of {size(total)}" if total else ""
            emit("info", f"fetching {what} {version} {arch}: {size(done)}{of}")

    return progress


def fetch_releases(cluster: Cluster, plan: Plan) -> dict[str, LocalRelease]:
    """Download the releases that the plan's hosts need; by version and architecture.

    Raises:
        ReleaseError: A release is unavailable, or its checksum does not match; no host was changed.
    """
    found = dict[str, LocalRelease]()
    for action in dict.fromkeys(step.action for step in plan.steps if isinstance(step.action, InstallRelease)):
        if action.release not in found:
            progress = downloading("etcd", action.version, action.arch)
            found[action.release] = fetch_release(cluster.at_version(action.version), action.arch, progress)
    return found


def tools_here(cluster: Cluster) -> WorkerTools:
    """The release's programs for this machine; its etcdutl checks snapshots."""
    fetch_release(cluster, worker_arch(), downloading("etcd", cluster.release.version, worker_arch()))
    return worker_tools(cluster.release)


@cache
def read_block(name: str) -> str:
    """The value of a Prefect Secret block, read once per process: Prefect's API may be unavailable later.

    Args:
        name: As in Prefect, ``secret/etcd-sudo``; the type is optional.

    Raises:
        InputError: There is no such block, or it contains no text. The value is never part of the message.
    """
    kind, _, name = name.rpartition("/")
    value = _block(name) if kind in ("", "secret") else None
    if not isinstance(value, str):
        raise InputError(
            f"there is no Prefect Secret block {name!r} that contains text",
            remedy=f"create it in Prefect's UI (Blocks, Secret), and refer to it as block:secret/{name}",
        )
    return value


def _block(name: str, new: str | None = None) -> object:
    """The value of a Secret block, None if it does not exist; with ``new``, it is created or replaced first."""
    import httpx
    from prefect.blocks.system import Secret
    from prefect.client.orchestration import get_client
    from prefect.exceptions import ObjectNotFound
    from prefect.settings import PREFECT_API_URL
    from pydantic import SecretStr

    if not PREFECT_API_URL.value():  # Prefect would start a server, without a password
        raise InputError(
            f"the Prefect Secret block {name!r} can't be used: no Prefect API is configured",
            remedy="set PREFECT_API_URL",
        )
    try:
        if new is not None:
            Secret(value=SecretStr(new)).save(name, overwrite=True)
        # Secret.load sends an event, which a command would have to wait for at its end.
        with suppress(ObjectNotFound), get_client(sync_client=True) as client:
            return client.read_block_document_by_name(name, "secret").data["value"]
    except httpx.HTTPError as error:
        raise InputError(
            f"the Prefect Secret block {name!r} can't be used: Prefect's API does not respond",
            remedy="run again when the API is available",
        ) from error
    return None


def share_keys(cluster: Cluster) -> None:
    """Get the cluster's keys from the Prefect block that all workers share, and copy changes to it."""
    name = f"{cluster.name}-keys"
    shared = SharedKeys(
        cluster.pki.state_dir,
        f"the Prefect block {name}",
        lambda: cast(Files, json.loads(str(text))) if (text := _block(name)) else None,
        lambda files: _block(name, json.dumps(files)),
    )
    try:
        shared.synchronize()
    except InputError as error:  # a restore at night must not depend on Prefect
        if not (cluster.pki.state_dir / LAST).exists():
            raise
        emit("warning", f"{error.message}; continuing with this machine's copy of the keys")
    shared.keep()
