"""The receivers of a cluster file as Prefect's notification blocks.

A URL that may be a secret goes into a block that sends with Apprise, since Prefect's custom webhook has the URL in its
errors, which the server logs. Prefect's block for Slack is the one that takes any URL of Apprise. Its blocks for
PagerDuty and Opsgenie can neither end an incident nor use another server, so these get custom webhooks.
"""

from typing import Any, Literal, NamedTuple
from urllib.parse import parse_qsl, quote, urlencode, urlsplit

import httpx
from prefect.blocks.abstract import NotificationBlock, NotificationError
from prefect.blocks.notifications import CustomWebhookNotificationBlock, SlackWebhook
from prefect.types import SecretDict
from pydantic import SecretStr

from tasks.base.config.cluster import Cluster
from tasks.base.config.monitoring import (
    AlertReceiver,
    EmailSettings,
    OpsgenieSettings,
    PagerDutySettings,
    SlackSettings,
    WebhookSettings,
)
from tasks.base.config.secrets import SecretRef, resolve_secret
from tasks.base.messages import Command, Message
from tasks.errors import EtcdFlowsError, InputError

#: How a receiver takes messages. With `pagerduty` and `opsgenie`, the subject identifies an incident.
MessageStyle = Literal["text", "slack", "pagerduty", "opsgenie"]

#: Makes Apprise try three times, two seconds apart. Prefect's server would try only once.
RETRY_PARAMETERS = {"retry": "2", "wait": "2"}
#: Removes fields from the JSON that Apprise posts.
_WITHOUT_APPRISE_FIELDS = {":version": "", ":type": "", ":attachments": ""}


class ReceiverBlocks(NamedTuple):
    """The block that sends a receiver's messages, and the one that ends an incident there, if that is another one."""

    style: MessageStyle
    send: NotificationBlock
    resolve: NotificationBlock | None = None


def list_notified_receivers(cluster: Cluster) -> list[AlertReceiver]:
    """Return the receivers that get Prefect's messages: all except heartbeat services."""
    return [receiver for receiver in cluster.receivers if not receiver.heartbeat]


def build_receiver_blocks(receiver: AlertReceiver) -> ReceiverBlocks:
    """Return the blocks of a receiver, with its secrets; they are not saved.

    Raises:
        InputError: A secret can't be read, or is not the URL that it should be.
    """
    match settings := receiver.integration:
        case WebhookSettings():
            fields = {":title": "subject", ":message": "body"}
            if settings.token:
                fields["+Authorization"] = f"Bearer {_read(settings.token)}"
            url = _read_url(settings.secret_url) if settings.secret_url else str(settings.url)
            return ReceiverBlocks("text", _build_json_block(url, fields))
        case SlackSettings():
            fields = {":title": "", ":message": "text", ":channel": settings.channel}
            return ReceiverBlocks("slack", _build_json_block(_read_url(settings.url), fields))
        case PagerDutySettings():
            return _build_pagerduty_blocks(settings)
        case OpsgenieSettings():
            return _build_opsgenie_blocks(settings)
        case EmailSettings():
            return ReceiverBlocks("text", _build_email_block(settings))


def _read(reference: SecretRef) -> str:
    return resolve_secret(reference).reveal().strip()


def _read_url(reference: SecretRef) -> str:
    url = _read(reference)
    try:
        parsed = httpx.URL(url)
    except httpx.InvalidURL:
        parsed = httpx.URL()
    if parsed.scheme not in ("http", "https") or not parsed.host:
        raise InputError(f"the secret {reference} is not a URL", remedy="put the whole URL there: https://HOST/PATH")
    return url


def _build_json_block(url: str, fields: dict[str, str]) -> NotificationBlock:
    parts = urlsplit(url)
    parameters = {f"-{name}": value for name, value in parse_qsl(parts.query, keep_blank_values=True)}
    values = {**_WITHOUT_APPRISE_FIELDS, **fields, **parameters}
    scheme = "jsons" if parts.scheme == "https" else "json"
    return _build_apprise_block(f"{scheme}://{parts.netloc}{parts.path}", values)


def _build_email_block(settings: EmailSettings) -> NotificationBlock:
    parameters = {
        "smtp": settings.server.rpartition(":")[0].strip("[]"),
        "from": settings.sender,
        "to": settings.to,
        "mode": "starttls" if settings.tls else "insecure",
        "format": "text",
    }
    login = ""
    if settings.user and settings.password:
        login = f"{quote(settings.user, safe='')}:{quote(resolve_secret(settings.password).reveal(), safe='')}@"
    return _build_apprise_block(f"mailto://{login}{settings.server}", parameters)


def _build_apprise_block(url: str, parameters: dict[str, str]) -> NotificationBlock:
    query = urlencode({**parameters, **RETRY_PARAMETERS}, safe=":", quote_via=quote)
    return SlackWebhook(url=SecretStr(f"{url}?{query}"))


def _build_pagerduty_blocks(settings: PagerDutySettings) -> ReceiverBlocks:
    incident = {"routing_key": "{{key}}", "dedup_key": "{{subject}}"}
    payload = {
        "summary": "{{subject}}",
        "source": "etcd-flows",
        "severity": "critical",
        "custom_details": {"message": "{{body}}"},
    }
    return ReceiverBlocks(
        "pagerduty",
        _build_webhook(settings.url, settings.key, {**incident, "event_action": "trigger", "payload": payload}),
        _build_webhook(settings.url, settings.key, {**incident, "event_action": "resolve"}),
    )


def _build_opsgenie_blocks(settings: OpsgenieSettings) -> ReceiverBlocks:
    alerts, headers = f"{settings.url.rstrip('/')}/v2/alerts", {"Authorization": "GenieKey {{key}}"}
    alert = {"message": "{{subject}}", "alias": "{{subject}}", "description": "{{body}}", "source": "etcd-flows"}
    closing_url = f"{alerts}/{{{{subject}}}}/close?{urlencode({'identifierType': 'alias'})}"
    return ReceiverBlocks(
        "opsgenie",
        _build_webhook(alerts, settings.key, alert, headers),
        _build_webhook(closing_url, settings.key, {"note": "{{body}}", "source": "etcd-flows"}, headers),
    )


def _build_webhook(
    url: str, key: SecretRef, body: dict[str, Any], headers: dict[str, str] | None = None
) -> NotificationBlock:
    secrets = SecretDict({"key": _read(key)})
    return CustomWebhookNotificationBlock(
        name="etcd-flows", url=url, json_data=body, headers=headers, cookies=None, secrets=secrets
    )


def send_test_message(cluster: Cluster, receiver: AlertReceiver) -> None:
    """Send a message from this machine, through the blocks that Prefect's server uses. An incident is ended again.

    Raises:
        EtcdFlowsError: A secret can't be read, or the receiver has not accepted the message.
    """
    blocks = build_receiver_blocks(receiver)
    subject = f"Test message from etcd-flows ({cluster.name})"
    body = f"{cluster.name}: this is a test of the receiver {receiver.name}. There is nothing to do."
    try:
        for block in filter(None, (blocks.send, blocks.resolve)):
            with block.raise_on_failure():
                block.notify(body, subject)  # type: ignore[unused-coroutine]  # it is synchronous outside of a loop
    except NotificationError as error:
        reason = error.log.partition("\n")[0].removeprefix("[WARNING]: ") or "its settings can't be used"
    except httpx.HTTPStatusError as error:
        reason = f"HTTP status {error.response.status_code}"
    except httpx.HTTPError as error:
        reason = f"no response ({type(error).__name__})"
    else:
        return
    raise EtcdFlowsError(
        f"the receiver {receiver.name} did not accept the test message: {reason}",
        state="it would get no message about a fault either",
        remedy=Message("correct it in the cluster file, then run: ", Command("test-receivers", cluster=cluster)),
    )
