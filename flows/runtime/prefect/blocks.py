"""Secrets and shared keys in Prefect's blocks. Prefect is imported only when a block is used."""

import json
from contextlib import suppress
from functools import cache
from typing import cast

from pydantic_core import from_json
lazy import httpx
lazy from prefect.blocks.system import Secret
lazy from prefect.client.orchestration import get_client
lazy from prefect.exceptions import ObjectNotFound
lazy from prefect.settings import PREFECT_API_URL
lazy from pydantic import SecretStr

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Message
from tasks.base.output.progress import emit
from tasks.errors import InputError
from tasks.machines.pki.shared_keys import LAST_SYNC_FILE, KeyFileContents, SharedKeys


@cache
def read_secret_block(name: str) -> str:
    """A secret in a Prefect block, read once per process: Prefect's API may be unavailable later.

    Args:
        name: ``secret/NAME`` or ``NAME`` for a Secret block; ``TYPE/NAME/FIELD`` for a field of any block, whose
            Python package need not be installed.

    Raises:
        InputError: There is no such block, or it contains no text. The value is never part of the message.
    """
    match name.split("/"):
        case [secret] | ["secret", secret]:
            value = _block(secret)
            missing = f"there is no Prefect Secret block {secret!r} that contains text"
            remedy = f"create it in Prefect's UI (Blocks, Secret), and refer to it as block:secret/{secret}"
        case [kind, block, field]:
            value = _block(block, kind=kind, field=field)
            missing = f"there is no Prefect block {kind}/{block} with text in its field {field}"
            remedy = f"`prefect block ls` lists the blocks, and `prefect block-type inspect {kind}` their fields"
        case _:
            value = None
            missing = f"block:{name} does not name a secret"
            remedy = "write block:secret/NAME, or block:TYPE/NAME/FIELD"
    if not isinstance(value, str):
        raise InputError(missing, remedy=remedy)
    return value


def _block(name: str, new: str | None = None, *, kind: str = "secret", field: str = "value") -> object:
    """A field of a block, None if it does not exist; with ``new``, a Secret block is created or replaced first."""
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
            return client.read_block_document_by_name(name, kind).data.get(field)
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
        lambda: cast(KeyFileContents, from_json(str(text))) if (text := _block(name)) else None,
        lambda files: _block(name, json.dumps(files)),
    )
    try:
        shared.synchronize()
    except InputError as error:  # a restore at night must not depend on Prefect
        if not (cluster.pki.state_dir / LAST_SYNC_FILE).exists():
            emit("warning", Message(error.message, "; continuing without the keys that the workers share"))
            return
        emit("warning", Message(error.message, "; continuing with this machine's copy of the keys"))
    shared.sync_on_change()
