"""One attempt to hand a message to a receiver, in that receiver's format. No error contains a secret."""

import html
import re
import smtplib
import ssl
from collections.abc import Iterator
from contextlib import closing
from email.message import EmailMessage
from email.utils import formatdate, make_msgid
from typing import Any, NamedTuple
from urllib.parse import quote

lazy import httpx

from tasks.base.bounded_http import read_response
from tasks.base.config.monitoring import (
    AlertReceiver,
    EmailSettings,
    OpsgenieSettings,
    PagerDutySettings,
    SlackSettings,
    WebhookSettings,
)
from tasks.base.config.secrets import SecretRef, resolve_secret
from tasks.base.output.incidents import Notification, Severity
from tasks.errors import EtcdFlowsError, InputError

#: Seconds for a receiver to accept a connection, and for each answer of a mail server.
TIMEOUT_SECONDS = 10.0
#: Seconds for a receiver to answer once it has the message: some do their work first.
ANSWER_SECONDS = 45.0
_MAX_REDIRECTS = 5
_WEB_PAGE = re.compile(rb"<(!doctype|html|head|body|meta|script|form)\b", re.IGNORECASE)
#: On this port, a mail server expects TLS from the start, without STARTTLS (RFC 8314).
IMPLICIT_TLS_PORT = 465
_OPSGENIE_PRIORITIES: dict[Severity, str] = {"critical": "P1", "warning": "P3", "info": "P5"}
#: Opsgenie's limit for the title of an alert, in characters.
_MAX_OPSGENIE_TITLE = 130
#: With these, a server or the firewall before it may refuse only this text.
_CONTENT_STATUSES = (400, 403, 413, 422)


class NotAccepted(EtcdFlowsError):
    """A receiver has refused a message, or has not answered."""


class ContentRefused(NotAccepted):
    """The receiver may accept another text: this one may be too long for it, or look like spam or an attack."""


class NotAnswered(NotAccepted):
    """The receiver may have the message, but has not said so in time."""


class Request(NamedTuple):
    """A POST with JSON. All parts may contain secrets."""

    url: str
    content: dict[str, Any]
    headers: dict[str, str]


def send_notification(receiver: AlertReceiver, notification: Notification) -> None:
    """Return only if the receiver has accepted the message.

    Raises:
        NotAccepted: It has not.
        InputError: One of its secrets can't be used.
    """
    settings = receiver.integration
    if isinstance(settings, EmailSettings):
        _send_mail(settings, notification)
        return
    for request in _build_requests(settings, notification):
        post_request(request)


def check_receiver_secrets(receiver: AlertReceiver) -> None:
    """Read the secrets of a receiver, and send nothing.

    Raises:
        InputError: One of them can't be used.
    """
    for name, value in receiver.integration:
        if isinstance(value, SecretRef) and name.endswith("url"):
            read_url(value)
        elif isinstance(value, SecretRef):
            resolve_secret(value)


def read_token(reference: SecretRef) -> str:
    """Read a secret that is one word, without the white space that was pasted with it."""
    return resolve_secret(reference).reveal().strip()


def read_url(reference: SecretRef) -> str:
    """Read a secret URL.

    Raises:
        InputError: It can't be read, or is no URL.
    """
    url = read_token(reference)
    try:
        parsed = httpx.URL(url)
    except httpx.InvalidURL:
        parsed = httpx.URL()
    if parsed.scheme not in ("http", "https") or not parsed.host:
        raise InputError(f"the secret {reference} is not a URL", remedy="put the whole URL there: https://HOST/PATH")
    return url


def _build_requests(
    settings: WebhookSettings | SlackSettings | PagerDutySettings | OpsgenieSettings, notification: Notification
) -> Iterator[Request]:
    match settings:
        case WebhookSettings():
            yield build_webhook_request(settings, notification)
        case SlackSettings():
            content = {"channel": settings.channel, "text": format_slack_text(notification)}
            yield Request(read_url(settings.url), content, {})
        case _:
            key = read_token(settings.key)
            if notification.status == "open" or notification.is_announcement:  # a pager shows no end without a start
                yield build_pager_opening(settings, key, notification)
            if notification.status == "resolved":
                yield build_pager_closing(settings, key, notification)


def format_slack_text(notification: Notification) -> str:
    """Return the escaped text: Slack would read <!channel> and links in what a host has reported."""
    return html.escape(f"*{notification.subject}*\n{notification.body}", quote=False)


def build_webhook_request(settings: WebhookSettings, notification: Notification) -> Request:
    """Return the request with the documented fields."""
    url = read_url(settings.secret_url) if settings.secret_url else str(settings.url)
    headers = {"Authorization": f"Bearer {read_token(settings.token)}"} if settings.token else {}
    return Request(url, notification.to_json(), headers)


def build_pager_opening(
    settings: PagerDutySettings | OpsgenieSettings, key: str, notification: Notification
) -> Request:
    """Return the request that opens an incident, or adds to the open one with the same id."""
    if isinstance(settings, PagerDutySettings):
        payload = {
            "summary": notification.subject,
            "source": "etcd-flows",
            "severity": notification.severity,
            "custom_details": {"message": notification.body},
        }
        event = {"routing_key": key, "dedup_key": notification.id, "event_action": "trigger", "payload": payload}
        return Request(settings.url, event, {})
    alert = {
        "message": notification.subject[:_MAX_OPSGENIE_TITLE],
        "alias": notification.id,
        "description": notification.body,
        "priority": _OPSGENIE_PRIORITIES[notification.severity],
        "source": "etcd-flows",
    }
    return Request(f"{settings.url.rstrip('/')}/v2/alerts", alert, {"Authorization": f"GenieKey {key}"})


def build_pager_closing(
    settings: PagerDutySettings | OpsgenieSettings, key: str, notification: Notification
) -> Request:
    """Return the request that closes an incident."""
    if isinstance(settings, PagerDutySettings):
        return Request(settings.url, {"routing_key": key, "dedup_key": notification.id, "event_action": "resolve"}, {})
    alias = quote(notification.id, safe="{}")  # Prefect's blocks have a placeholder there
    url = f"{settings.url.rstrip('/')}/v2/alerts/{alias}/close?identifierType=alias"
    return Request(url, {"note": notification.body, "source": "etcd-flows"}, {"Authorization": f"GenieKey {key}"})


def post_request(request: Request) -> None:
    """Return only if the server has accepted it.

    Raises:
        NotAccepted: It has not.
    """
    try:
        with httpx.Client(timeout=httpx.Timeout(TIMEOUT_SECONDS, read=ANSWER_SECONDS)) as client:
            response = _follow_redirects(client, request)
    except httpx.ReadTimeout:
        raise NotAnswered(f"no answer within {ANSWER_SECONDS:g} s") from None
    except (httpx.HTTPError, httpx.InvalidURL, OSError, ValueError) as error:  # their texts may have the URL or a token
        raise NotAccepted(f"no response ({type(error).__name__})") from None
    if not response.is_success:
        refusal = ContentRefused if response.status_code in _CONTENT_STATUSES else NotAccepted
        raise refusal(f"HTTP status {response.status_code}")
    if response.request.method == "GET" and _WEB_PAGE.search(response.content):
        raise NotAccepted("it redirects to a web page, such as that of a login")


def _follow_redirects(client: httpx.Client, request: Request) -> httpx.Response:
    """The message goes to an address that has moved. Any other redirect leads to its result, which a GET fetches."""
    url, headers, content = httpx.URL(request.url), request.headers, request.content
    for _ in range(_MAX_REDIRECTS):
        response = read_response(client, "POST" if content else "GET", str(url), json=content or None, headers=headers)
        if not response.has_redirect_location:
            break
        target = url.join(response.headers["location"])
        if (url.scheme, target.scheme) == ("https", "http"):
            raise NotAccepted("it redirects to an address without TLS")
        is_same_path = target.path.rstrip("/") == url.path.rstrip("/")
        if response.status_code == httpx.codes.SEE_OTHER or (
            response.status_code == httpx.codes.FOUND and not is_same_path
        ):
            content = {}
        if target.host != url.host or (target.port != url.port and target.scheme == url.scheme):
            headers = {}  # the token is only for this server
        url = target
    return response


def _send_mail(settings: EmailSettings, notification: Notification) -> None:
    mail = EmailMessage()
    mail["From"], mail["To"], mail["Subject"] = settings.sender, settings.to, " ".join(notification.subject.split())
    mail["Date"], mail["Message-ID"] = formatdate(usegmt=True), make_msgid(domain=settings.sender.partition("@")[2])
    mail.set_content(notification.body, cte="quoted-printable")
    try:
        with closing(_connect_to_mail_server(settings)) as server:
            if settings.tls and not isinstance(server, smtplib.SMTP_SSL):
                server.starttls(context=ssl.create_default_context())
            if settings.user and settings.password:
                server.login(settings.user, resolve_secret(settings.password).reveal())
            server.send_message(mail, settings.sender, [settings.to])
    except smtplib.SMTPRecipientsRefused:
        raise NotAccepted(f"the mail server refuses the address {settings.to}") from None
    except smtplib.SMTPResponseException as error:
        is_about_text = isinstance(error, smtplib.SMTPDataError) and error.smtp_code >= 500
        raise (ContentRefused if is_about_text else NotAccepted)(f"SMTP status {error.smtp_code}") from None
    except UnicodeEncodeError:
        raise NotAccepted("the login to a mail server can have only ASCII characters") from None
    except OSError as error:
        raise NotAccepted(f"the mail server can't be used: {error}") from None


def _connect_to_mail_server(settings: EmailSettings) -> smtplib.SMTP:
    address, _, port = settings.server.rpartition(":")
    host = address.strip("[]")
    if int(port) == IMPLICIT_TLS_PORT:
        return smtplib.SMTP_SSL(host, int(port), timeout=TIMEOUT_SECONDS, context=ssl.create_default_context())
    return smtplib.SMTP(host, int(port), timeout=TIMEOUT_SECONDS)
