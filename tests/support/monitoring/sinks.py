"""Receivers of alerts: a server for webhooks and Slack, and a mail server with STARTTLS and a login."""

import email
import email.policy
import http.server
import json
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from aiosmtpd.controller import Controller
from aiosmtpd.smtp import AuthResult, Envelope, LoginPassword, Session

#: The URL path that stands in for Slack.
SLACK = "/services/T0/B0/"


@dataclass
class WebhookSink:
    """A server that records the alerts posted to it, and refuses those to ``/refuse``.

    Args:
        pages: The requests for PagerDuty and Opsgenie, by path.
    """

    url: str
    received: list[dict[str, Any]] = field(default_factory=list)
    tokens: set[str | None] = field(default_factory=set)
    slack: list[dict[str, Any]] = field(default_factory=list)
    pages: dict[str, list[dict[str, Any]]] = field(default_factory=dict)

    def alerts(self, name: str, status: str) -> list[dict[str, Any]]:
        """Return the received alerts with this name and status."""
        all_alerts = [alert for post in list(self.received) for alert in post["alerts"]]
        return [alert for alert in all_alerts if alert["labels"]["alertname"] == name and alert["status"] == status]

    def titles(self) -> list[str]:
        """Return the titles of the Slack messages."""
        return [attachment["title"] for post in list(self.slack) for attachment in post.get("attachments", ())]


@contextmanager
def webhook_sink(address: str) -> Iterator[WebhookSink]:
    """Run a webhook server on a free port of ``address`` during the block."""
    sink = WebhookSink("")

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["content-length"])))
            refused = self.path == "/refuse"
            if self.path.startswith(SLACK):
                sink.slack.append(body)
            elif "alerts" not in body:
                sink.pages.setdefault(self.path, []).append(body)
            elif not refused:
                sink.tokens.add(self.headers.get("authorization"))
                sink.received.append(body)
            self.send_response(403 if refused else 200)
            self.end_headers()
            self.wfile.write(b"ok")  # Slack's acknowledgement

        def log_message(self, *args: object) -> None:
            pass

    with http.server.ThreadingHTTPServer((address, 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        sink.url = f"http://{address}:{server.server_address[1]}"
        yield sink
        server.shutdown()


@dataclass
class Mail:
    """A received email.

    Args:
        encrypted: Whether it came over TLS.
    """

    to: list[str]
    sender: str
    subject: str
    text: str
    encrypted: bool


@dataclass
class Mailbox:
    """The messages that the mail server accepted; it requires TLS and this login."""

    server: str
    user: str
    password: str
    received: list[Mail] = field(default_factory=list)
    refused: int = 0

    def subjects(self) -> list[str]:
        """Return the subjects of all messages."""
        return [mail.subject for mail in list(self.received)]

    def login(self, _server: object, _session: object, _envelope: object, _how: str, data: LoginPassword) -> AuthResult:
        """Check a login, and count the refused ones."""
        is_valid = (data.login.decode(), data.password.decode()) == (self.user, self.password)
        self.refused += not is_valid
        return AuthResult(success=is_valid)

    async def handle_DATA(self, _server: object, session: Session, envelope: Envelope) -> str:
        """Record a message."""
        content = envelope.content
        assert isinstance(content, bytes)
        message = email.message_from_bytes(content, policy=email.policy.default)
        body = message.get_body(("plain", "html"))
        text = body.get_content() if body else ""
        subject, sender = str(message["subject"]), str(envelope.mail_from)
        self.received.append(Mail(list(envelope.rcpt_tos), sender, subject, text, session.ssl is not None))
        return "250 taken"


@contextmanager
def run_mail_server(address: str, port: int, certificate: str, key: str) -> Iterator[Mailbox]:
    """Run a mail server during the block.

    Args:
        certificate: Path of the certificate for STARTTLS.
        key: Path of that certificate's key.
    """
    inbox = Mailbox(f"{address}:{port}", "etcd", "m4il-secret")
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(certificate, key)
    controller = Controller(
        inbox,
        hostname=address,
        port=port,
        tls_context=context,
        require_starttls=True,
        auth_required=True,
        authenticator=inbox.login,
        auth_exclude_mechanism=["LOGIN"],  # aiosmtpd's login prompts differ from those of all other mail servers
    )
    controller.start()
    try:
        yield inbox
    finally:
        controller.stop()
