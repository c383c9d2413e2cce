"""Searching for secrets in the API, the files and the processes of `etcd-flows serve`."""

import json
import os
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pyrage

from tests.support.leaks.canaries import Canaries, Leak
from tests.support.processes import process_tree

#: The lists in Prefect's API that are searched: runs, deployments, blocks and other objects.
LISTS = (
    "/flow_runs/filter",
    "/task_runs/filter",
    "/logs/filter",
    "/artifacts/filter",
    "/deployments/filter",
    "/block_documents/filter",
    "/automations/filter",
    "/work_pools/filter",
    "/variables/filter",
)
_PAGE = 200


class Secrets:
    """The secrets that the cluster files refer to, and one that is leaked on purpose to test the search."""

    def __init__(self) -> None:
        self.canaries = Canaries()
        self.block = self.canaries.new("CA's passphrase, in a block")
        self.planted = self.canaries.new("planted")
        identity = pyrage.x25519.Identity.generate()
        self.identity, self.recipient = str(identity), str(identity.to_public())
        self.add("key that opens snapshots, in the environment", self.identity)

    def add(self, name: str, value: str) -> None:
        """Also search for a secret that was created elsewhere."""
        self.canaries.add(name, value.encode())


def find_secrets_in_api(secrets: Secrets, request: Callable[..., Any]) -> set[str]:
    """Return the names of the secrets in the API's lists and events."""
    names: set[str] = set()
    for path in LISTS:
        offset = 0
        while page := request("POST", path, {"limit": _PAGE, "offset": offset}):
            offset += len(page)
            names |= secrets.canaries.find_in(json.dumps(page).encode())
    events = {"limit": 50, "filter": {"event": {"prefix": ["etcd-flows", "prefect"]}}}
    return names | secrets.canaries.find_in(json.dumps(request("POST", "/events/filter", events)).encode())


def readable_by_others(pid: int) -> set[str]:
    """Return the environments of a process and its descendants that an unprivileged user can read."""
    files = [f"/proc/{descendant}/environ" for descendant in process_tree(pid)]
    words = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"] if os.geteuid() == 0 else []
    if not words:
        return {file for file in files if Path(file).stat().st_mode & 0o077}
    result = subprocess.run([*words, "head", "-c1", "-q", *files], capture_output=True, check=False)
    return {"some"} if result.stdout else set()


def unexpected_leaks(leaks: set[Leak], secret_files: set[str]) -> set[Leak]:
    """Return the leaks in files that others can read, or that are not meant to contain secrets.

    Args:
        secret_files: Names of the files that may contain secrets, if only their owner can read them.
    """
    return {leak for leak in leaks if leak.mode & 0o077 or Path(leak.location).name not in secret_files}
