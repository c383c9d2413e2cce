"""The admission webhooks that can keep new nodes from registering: their own pods need a node first."""

import json
import shlex
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from tasks.base.untrusted_input import to_printable_text
from tasks.data.kubernetes.objects import decode_kubernetes_object, get_field, get_items
from tasks.data.snapshots.database import DatabaseReader

WEBHOOK_RESOURCES = ("validatingwebhookconfigurations", "mutatingwebhookconfigurations")


def read_webhook_configurations(database: Path) -> list[Any]:
    """Read them from a snapshot; one that is encrypted is None.

    Raises:
        SnapshotDamaged: The file is not an etcd database, or is damaged.
    """
    prefixes = tuple(f"/registry/{resource}/".encode() for resource in WEBHOOK_RESOURCES)
    with DatabaseReader.open(database) as reader:
        live_keys = sorted(reader.list_live_keys(*prefixes).items())
        return [decode_kubernetes_object(reader.read_value(key, revision)) for key, (revision, _) in live_keys]


def list_webhook_remedies(configurations: Iterable[Any]) -> list[str]:
    """Say for each configuration that refuses Nodes while its Service has no pod, how to get past it. Pure.

    Args:
        configurations: Objects as in JSON.
    """
    remedies = []
    for configuration in configurations:
        patch = [
            {"op": "add", "path": f"/webhooks/{index}/failurePolicy", "value": "Ignore"}
            for index, webhook in enumerate(get_items(configuration, "webhooks"))
            if _blocks_nodes(webhook)
        ]
        if not patch:
            continue
        kind, name = get_field(configuration, "kind"), get_field(configuration, "metadata", "name")
        target = to_printable_text(f"{str(kind).lower()}/{name}")
        options = ["--type=json", "-p", json.dumps(patch, separators=(",", ":"))]
        command = shlex.join(["kubectl", "--kubeconfig", "/etc/kubernetes/admin.conf", "patch", *options, "--", target])
        remedies.append(
            f"{target} refuses new nodes while its pods don't run; to let them pass until then, run on a new host, "
            f"once its API server works: `{command}`. When they run, repeat it with Fail instead of Ignore"
        )
    return remedies


def _blocks_nodes(webhook: Any) -> bool:
    """Its selectors and conditions are not evaluated. The default policy is to fail."""
    if get_field(webhook, "failurePolicy") == "Ignore" or not get_field(webhook, "clientConfig", "service"):
        return False
    return any(
        _matches(rule, "apiGroups", "") and _matches(rule, "resources", "nodes")
        for rule in get_items(webhook, "rules")
        if _matches(rule, "operations", "CREATE") or _matches(rule, "operations", "UPDATE")
    )


def _matches(rule: Any, field: str, value: str) -> bool:
    return any(item in (value, "*", "*/*") for item in get_items(rule, field))
