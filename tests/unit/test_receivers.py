"""What the receivers of a cluster file get from runs, and through the blocks of Prefect's server."""

import http.server
import json
import ssl
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import unquote

import pytest
from aiosmtpd.controller import Controller

from deployments.cli.commands.test_receivers import send_test_message
from deployments.server import receivers
from deployments.server.automations import missing_worker_automations
from tasks.base.config.cluster import Cluster
from tasks.base.config.load import load_cluster
from tasks.base.notifications import sending
from tasks.base.output.incidents import Notification, Severity
from tasks.errors import EtcdFlowsError
from tests.support.config.cluster_files import MINIMAL
from tests.support.monitoring.sinks import Mailbox
from tests.support.ports import free_port

SECRET = "s3 c%41r+e&t=/@:{{body}}"
SUBJECT = "Test message from etcd-flows (prod-a)"
#: The status and the target, by the path.
REDIRECTS = {
    "/moved": (301, "/new"),
    "/temporary": (307, "/new"),
    "/slash": (302, "/slash/"),
    "/elsewhere": (302, "http://localhost:{port}/elsewhere"),
    "/script": (302, "/result"),
    "/done": (303, "/result"),
    "/proxy": (302, "/login"),
    "/loop": (308, "/loop"),
}


class Request(NamedTuple):
    path: str
    authorization: str | None
    body: dict[str, Any]


class Server(NamedTuple):
    url: str
    requests: list[Request]


@pytest.fixture(autouse=True)
def without_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(receivers.RETRY_PARAMETERS, "retry", "0")


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    requests = list[Request]()

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["content-length"])))
            requests.append(Request(self.path, self.headers["authorization"], body))
            if "slow" in self.path:
                self.rfile.read(1)  # until the client gives up
            elif redirect := self.headers["host"].startswith("127.") and REDIRECTS.get(self.path):
                self.send_response(redirect[0])
                self.send_header("Location", redirect[1].format(port=listener.server_address[1]))
            else:
                self.send_response(403 if "refuse" in self.path else 200)
            self.end_headers()

        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b"\xef\xbb\xbf<!DOCTYPE html>Log in" if self.path == "/login" else b"ok")

        def log_message(self, *args: object) -> None:
            pass

    monkeypatch.setenv("SECRET", SECRET)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as listener:
        threading.Thread(target=listener.serve_forever, args=(0.01,), daemon=True).start()
        yield Server(f"http://127.0.0.1:{listener.server_address[1]}", requests)
        listener.shutdown()


def load(directory: Path, integration: str) -> Cluster:
    file = directory / "prod-a.yaml"
    file.write_text(f"{MINIMAL}receivers: [{{name: oncall, {integration}}}]\n")
    return load_cluster(file).cluster


def send(directory: Path, integration: str) -> None:
    cluster = load(directory, integration)
    send_test_message(cluster, cluster.receivers[0])


def send_through_blocks(directory: Path, integration: str) -> None:
    no_worker = missing_worker_automations("pool")[0].to_notification()
    blocks: list[Any] = receivers.build_receiver_blocks(load(directory, integration).receivers[0], no_worker).blocks
    for block in blocks:
        with block.raise_on_failure():
            block.notify("prod-a: this is a test", SUBJECT)


@pytest.mark.parametrize("path", ["/", "/hooks/a/", "/a%2Fb/x@y:1", "/run?api-version=1&sig=a%2Bb%2F%3D%2541"])
def test_a_webhook_gets_subject_and_body_at_its_exact_url(
    path: str, server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOOK", server.url + path)
    send(tmp_path, "webhook: {secret_url: env:HOOK, token: env:SECRET}")
    (request,) = server.requests
    assert (request.path, request.authorization) == (path, f"Bearer {SECRET}")
    assert request.body.keys() == {"subject", "body", "cluster", "severity", "status", "id"}
    assert request.body["subject"] == SUBJECT


@pytest.mark.parametrize(
    ("path", "posts"),
    [
        ("/moved", [("/moved", True), ("/new", True)]),
        ("/temporary", [("/temporary", True), ("/new", True)]),
        ("/slash", [("/slash", True), ("/slash/", True)]),
        ("/elsewhere", [("/elsewhere", True), ("/elsewhere", False)]),
        ("/script", [("/script", True)]),
        ("/done", [("/done", True)]),
    ],
)
def test_a_redirect_is_followed_and_only_the_named_server_gets_the_token(
    path: str, posts: list[tuple[str, bool]], server: Server, tmp_path: Path
) -> None:
    send(tmp_path, f"webhook: {{url: '{server.url}{path}', token: env:SECRET}}")
    assert [(request.path, bool(request.authorization)) for request in server.requests] == posts
    assert {request.body["subject"] for request in server.requests} == {SUBJECT}


@pytest.mark.parametrize(("path", "reason"), [("/proxy", "a web page"), ("/loop", "308"), ("/slow", "no answer")])
def test_a_login_page_a_loop_or_silence_is_no_acceptance(
    path: str, reason: str, server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if path == "/slow":
        monkeypatch.setattr(sending, "ANSWER_SECONDS", 0.2)
    with pytest.raises(EtcdFlowsError, match=reason):
        send(tmp_path, f"webhook: {{url: '{server.url}{path}'}}")


def test_slack_gets_a_text_for_the_channel(server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOOK", f"{server.url}/services/T0/B0/x")
    send(tmp_path, "slack: {url: env:HOOK, channel: '#etcd'}")
    (request,) = server.requests
    assert request.body.pop("text").startswith(f"*{SUBJECT}*\nprod-a: this is a test")
    assert request.body == {"channel": "#etcd"}


def test_an_incident_in_pagerduty_is_opened_and_resolved(server: Server, tmp_path: Path) -> None:
    send(tmp_path, f"pagerduty: {{key: env:SECRET, url: '{server.url}/v2/enqueue'}}")
    sent = [(body["event_action"], body["dedup_key"], body["routing_key"]) for _, _, body in server.requests]
    assert sent == [("trigger", SUBJECT, SECRET), ("resolve", SUBJECT, SECRET)]


def test_an_alert_in_opsgenie_is_opened_and_closed(server: Server, tmp_path: Path) -> None:
    send(tmp_path, f"opsgenie: {{key: env:SECRET, url: '{server.url}/'}}")
    opening, closing = server.requests
    assert (opening.path, opening.body["alias"], opening.authorization) == ("/v2/alerts", SUBJECT, f"GenieKey {SECRET}")
    assert unquote(closing.path) == f"/v2/alerts/{SUBJECT}/close?identifierType=alias"


@pytest.mark.parametrize(("severity", "priority"), [("critical", "P1"), ("warning", "P3"), ("info", "P5")])
def test_a_pager_gets_the_urgency(severity: Severity, priority: str, server: Server, tmp_path: Path) -> None:
    message = Notification(subject="s", body="b", cluster="prod-a", severity=severity, status="open", id="i")
    for kind in ("pagerduty", "opsgenie"):
        cluster = load(tmp_path, f"{kind}: {{key: env:SECRET, url: '{server.url}/jsm/ops/integration/'}}")
        sending.send_notification(cluster.receivers[0], message)
    pagerduty, opsgenie = server.requests
    assert (pagerduty.body["payload"]["severity"], opsgenie.body["priority"]) == (severity, priority)
    assert opsgenie.path == "/jsm/ops/integration/v2/alerts"


def test_the_server_has_a_block_for_each_urgency_and_for_the_end(server: Server, tmp_path: Path) -> None:
    send_through_blocks(tmp_path, f"opsgenie: {{key: env:SECRET, url: '{server.url}/'}}")
    assert [request.body.get("priority") for request in server.requests] == ["P1", "P3", None]
    assert unquote(server.requests[-1].path) == f"/v2/alerts/{SUBJECT}/close?identifierType=alias"
    assert {request.authorization for request in server.requests} == {f"GenieKey {SECRET}"}


def test_a_mail_starts_with_tls_on_its_port_and_no_address_is_dropped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    port, certificate, key = free_port(), tmp_path / "mail.crt", tmp_path / "mail.key"
    subject = ("-subj", "/CN=mail", "-addext", "subjectAltName=IP:127.0.0.1")
    words = ("req", "-x509", "-newkey", "ed25519", "-nodes", *subject, "-out", certificate, "-keyout", key)
    subprocess.run(["openssl", *words], check=True, capture_output=True)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(certificate, key)
    for module in (sending, receivers):
        monkeypatch.setattr(module, "IMPLICIT_TLS_PORT", port)
    inbox = Mailbox(f"127.0.0.1:{port}", "", "")
    controller = Controller(inbox, hostname="127.0.0.1", port=port, ssl_context=context)
    controller.start()
    email = f"email: {{to: %s, sender: etcd@example.com, server: '{inbox.server}'}}"
    try:
        with pytest.raises(EtcdFlowsError, match="certificate verify failed"):
            send(tmp_path, email % "oncall@127.0.0.1")
        monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
        send(tmp_path, email % "oncall@127.0.0.1")
        send_through_blocks(tmp_path, email % "oncall@example.com")
        with pytest.raises(EtcdFlowsError, match="can't use the address oncall@"):
            send_through_blocks(tmp_path, email % "oncall@127.0.0.1")
    finally:
        controller.stop()
    assert [mail.to for mail in inbox.received] == [["oncall@127.0.0.1"], ["oncall@example.com"]]


def test_a_mail_is_sent_with_the_login_but_not_without_the_required_tls(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SECRET", SECRET)
    port = free_port()
    inbox = Mailbox(f"127.0.0.1:{port}", "etcd@example.com", SECRET)
    login: dict[str, Any] = {
        "authenticator": inbox.login,
        "auth_require_tls": False,
        "auth_exclude_mechanism": ["LOGIN"],
    }
    controller = Controller(inbox, hostname="127.0.0.1", port=port, **login)
    controller.start()
    settings = f"to: on+call@example.com, sender: etcd@example.com, server: '{inbox.server}'"
    try:
        send(tmp_path, f"email: {{{settings}, user: {inbox.user}, password: env:SECRET, tls: false}}")
        with pytest.raises(EtcdFlowsError, match="did not accept"):
            send(tmp_path, f"email: {{{settings}}}")
    finally:
        controller.stop()
    assert [(mail.to, mail.subject) for mail in inbox.received] == [(["on+call@example.com"], SUBJECT)]
    assert not inbox.refused


@pytest.mark.parametrize(("url", "reason"), [("{}/refuse/t0ken", "403"), ("example.com/t0ken", "is not a URL")])
def test_a_failure_names_its_reason_but_no_secret(
    url: str, reason: str, server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOOK", url.format(server.url))
    with pytest.raises(EtcdFlowsError, match=reason) as raised:
        send(tmp_path, "webhook: {secret_url: env:HOOK}")
    assert "t0ken" not in str(raised.value)
