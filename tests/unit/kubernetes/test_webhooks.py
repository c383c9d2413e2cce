"""Which admission webhooks keep a new node from registering."""

from typing import Any

import pytest

from tasks.data.kubernetes.webhooks import list_webhook_remedies

RULE = {"apiGroups": [""], "resources": ["nodes"], "operations": ["CREATE"]}
WEBHOOK = {"clientConfig": {"service": {"name": "policy"}}, "rules": [RULE]}


@pytest.mark.parametrize(
    ("changes", "blocks"),
    [
        ({}, True),
        ({"rules": [{"apiGroups": ["*"], "resources": ["*/*"], "operations": ["*"]}]}, True),
        ({"rules": [RULE | {"operations": ["UPDATE"]}]}, True),
        ({"rules": [RULE | {"operations": ["DELETE"]}]}, False),
        ({"rules": [RULE | {"resources": ["pods"]}]}, False),
        ({"rules": [RULE | {"apiGroups": ["longhorn.io"]}]}, False),
        ({"failurePolicy": "Ignore"}, False),
        ({"clientConfig": {"url": "https://policy.example.com"}}, False),
    ],
)
def test_only_a_webhook_in_the_cluster_that_has_to_admit_nodes_is_patched(
    changes: dict[str, Any], blocks: bool
) -> None:
    webhooks = [WEBHOOK | {"failurePolicy": "Ignore"}, WEBHOOK | changes]
    configuration = {"kind": "ValidatingWebhookConfiguration", "metadata": {"name": "a"}, "webhooks": webhooks}
    remedies = list_webhook_remedies([None, configuration])
    assert ["/webhooks/1/" in remedy and "/webhooks/0/" not in remedy for remedy in remedies] == [True] * blocks
