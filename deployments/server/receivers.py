"""The receivers of a cluster file as Prefect's blocks, for :mod:`flows.runtime.prefect.audiences`.

Prefect's custom webhook has the URL in its errors, which the server logs, so it is only for PagerDuty and Opsgenie,
whose URLs are no secrets. Prefect's block for Slack is the one that takes any URL of Apprise.
"""

from typing import NamedTuple
from urllib.parse import parse_qsl, quote, urlencode, urlsplit
from urllib.request import getproxies, proxy_bypass

from apprise.utils.parse import is_email
from prefect.blocks.core import Block
from prefect.blocks.notifications import CustomWebhookNotificationBlock, SlackWebhook
from prefect.blocks.webhook import Webhook
from prefect.types import SecretDict
from pydantic import SecretStr

from flows.runtime.prefect.audiences import MessageStyle
from tasks.base.config.monitoring import (
    AlertReceiver,
    EmailSettings,
    OpsgenieSettings,
    PagerDutySettings,
    SlackSettings,
    WebhookSettings,
)
from tasks.base.config.secrets import resolve_secret
from tasks.base.notifications.sending import (
    IMPLICIT_TLS_PORT,
    build_pager_closing,
    build_pager_opening,
    build_webhook_request,
    read_token,
    read_url,
)
from tasks.base.output.incidents import Notification
from tasks.errors import InputError

#: Makes Apprise try three times, two seconds apart. Prefect's server would try only once.
RETRY_PARAMETERS = {"retry": "2", "wait": "2"}
#: Removes fields from the JSON that Apprise posts.
_WITHOUT_APPRISE_FIELDS = {":version": "", ":type": "", ":attachments": ""}
#: Has the placeholders that Prefect's custom webhook fills in.
_TEMPLATE = Notification(
    subject="{{subject}}", body="{{body}}", cluster="", severity="critical", status="open", id="{{subject}}"
)


class ReceiverBlocks(NamedTuple):
    """The blocks of a receiver, as :class:`flows.runtime.prefect.audiences.Audience` lists them."""

    style: MessageStyle
    blocks: list[Block]


def build_receiver_blocks(receiver: AlertReceiver, no_worker: Notification) -> ReceiverBlocks:
    """Return the blocks of a receiver, with its secrets; they are not saved.

    Args:
        no_worker: The message that its work pool has no worker.

    Raises:
        InputError: A secret can't be read, or Prefect's server could not use an address.
    """
    match settings := receiver.integration:
        case WebhookSettings():
            return _build_webhook_blocks(settings, no_worker)
        case SlackSettings():
            fields = {":title": "", ":message": "text", ":channel": settings.channel}
            return ReceiverBlocks("slack", [_build_json_block(read_url(settings.url), fields)])
        case PagerDutySettings():
            return ReceiverBlocks("pagerduty", _build_pager_blocks(settings))
        case OpsgenieSettings():
            return ReceiverBlocks("opsgenie", _build_pager_blocks(settings))
        case EmailSettings():
            return ReceiverBlocks("text", [_build_email_block(settings)])


def _build_webhook_blocks(settings: WebhookSettings, no_worker: Notification) -> ReceiverBlocks:
    """Only Prefect's plain webhook can fill in all fields, but it ignores a web proxy, and tries only once.

    No run could repeat the message about a missing worker, so that gets a block of Apprise, with fixed fields.
    """
    url, _, headers = build_webhook_request(settings, _TEMPLATE)
    parts = urlsplit(url)
    fields = {":title": "subject", ":message": "body", **{f"+{name}": value for name, value in headers.items()}}
    if getproxies().keys() & {parts.scheme, "all"} and not proxy_bypass(parts.netloc.rpartition("@")[2]):
        return ReceiverBlocks("text", [_build_json_block(url, fields)])
    secret_headers = SecretDict({"Content-Type": "application/json", **headers})
    fields |= {f":{name}": value for name, value in no_worker.to_json().items() if name not in ("subject", "body")}
    return ReceiverBlocks("json", [Webhook(url=SecretStr(url), headers=secret_headers), _build_json_block(url, fields)])


def _build_json_block(url: str, fields: dict[str, str]) -> Block:
    parts = urlsplit(url)
    parameters = {f"-{name}": value for name, value in parse_qsl(parts.query, keep_blank_values=True)}
    values = {**_WITHOUT_APPRISE_FIELDS, **fields, **parameters}
    scheme = "jsons" if parts.scheme == "https" else "json"
    return _build_apprise_block(f"{scheme}://{parts.netloc}{parts.path}", values)


def _build_email_block(settings: EmailSettings) -> Block:
    for address in (settings.to, settings.sender):
        if not is_email(address):  # type: ignore[no-untyped-call]  # Apprise would drop it
            raise InputError(f"Prefect's server can't use the address {address}", remedy="write its full domain")
    host, _, port = settings.server.rpartition(":")
    parameters = {
        "smtp": host.strip("[]"),
        "from": settings.sender,
        "to": settings.to,
        "mode": "ssl" if int(port) == IMPLICIT_TLS_PORT else "starttls" if settings.tls else "insecure",
        "format": "text",
    }
    login = ""
    if settings.user and settings.password:
        login = f"{quote(settings.user, safe='')}:{quote(resolve_secret(settings.password).reveal(), safe='')}@"
    return _build_apprise_block(f"mailto://{login}{settings.server}", parameters)


def _build_apprise_block(url: str, parameters: dict[str, str]) -> Block:
    query = urlencode({**parameters, **RETRY_PARAMETERS}, safe=":", quote_via=quote)
    return SlackWebhook(url=SecretStr(f"{url}?{query}"))


def _build_pager_blocks(settings: PagerDutySettings | OpsgenieSettings) -> list[Block]:
    secrets = SecretDict({"key": read_token(settings.key)})
    requests = (
        build_pager_opening(settings, "{{key}}", _TEMPLATE),
        build_pager_opening(settings, "{{key}}", _TEMPLATE.model_copy(update={"severity": "warning"})),
        build_pager_closing(settings, "{{key}}", _TEMPLATE),
    )
    return [
        CustomWebhookNotificationBlock(
            name="etcd-flows", url=url, json_data=content, headers=headers or None, cookies=None, secrets=secrets
        )
        for url, content, headers in requests
    ]
