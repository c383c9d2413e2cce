"""Secrets and shared keys in Prefect's Secret blocks. Prefect is imported only when a block is used."""

from __future__ import annotations

import json
from contextlib import suppress
from functools import cache
from typing import cast

from tasks.config.cluster import Cluster
from tasks.errors import InputError
from tasks.output.progress import emit
from tasks.pki.shared_keys import LAST_SYNC_FILE, KeyFileContents, SharedKeys


@cache
def read_secret_block(name: str) -> str:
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


def sync_shared_keys(cluster: Cluster) -> None:
    """Get the cluster's keys from the Prefect block that all workers share, and copy changes to it."""
    name = f"{cluster.name}-keys"
    shared = SharedKeys(
        cluster.pki.state_dir,
        f"the Prefect block {name}",
        lambda: cast(KeyFileContents, json.loads(str(text))) if (text := _block(name)) else None,
        lambda files: _block(name, json.dumps(files)),
    )
    try:
        shared.synchronize()
    except InputError as error:  # a restore at night must not depend on Prefect
        if not (cluster.pki.state_dir / LAST_SYNC_FILE).exists():
            raise
        emit("warning", f"{error.message}; continuing with this machine's copy of the keys")
    shared.sync_on_change()
