"""What the receivers of a cluster file get through Prefect's blocks."""

import http.server
import json
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import unquote

import pytest
from aiosmtpd.controller import Controller

from deployments.server.receivers import RETRY_PARAMETERS, send_test_message
from tasks.base.config.load import load_cluster
from tasks.errors import EtcdFlowsError
from tests.support.config.cluster_files import MINIMAL
from tests.support.monitoring.sinks import Mailbox
from tests.support.ports import free_port

SECRET = "s3 c%41r+e&t=/@:{{body}}"
SUBJECT = "Test message from etcd-flows (prod-a)"


class Request(NamedTuple):
    path: str
    authorization: str | None
    body: dict[str, Any]


class Server(NamedTuple):
    url: str
    requests: list[Request]


@pytest.fixture(autouse=True)
def without_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(RETRY_PARAMETERS, "retry", "0")


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    requests = list[Request]()

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["content-length"])))
            requests.append(Request(self.path, self.headers["authorization"], body))
            self.send_response(403 if "refuse" in self.path else 200)
            self.end_headers()

        def log_message(self, *args: object) -> None:
            pass

    monkeypatch.setenv("SECRET", SECRET)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as listener:
        threading.Thread(target=listener.serve_forever, args=(0.01,), daemon=True).start()
        yield Server(f"http://127.0.0.1:{listener.server_address[1]}", requests)
        listener.shutdown()


def send(directory: Path, integration: str) -> None:
    file = directory / "prod-a.yaml"
    file.write_text(f"{MINIMAL}receivers: [{{name: oncall, {integration}}}]\n")
    cluster = load_cluster(file).cluster
    send_test_message(cluster, cluster.receivers[0])


@pytest.mark.parametrize("path", ["/", "/hooks/a/", "/a%2Fb/x@y:1", "/run?api-version=1&sig=a%2Bb%2F%3D%2541"])
def test_a_webhook_gets_subject_and_body_at_its_exact_url(
    path: str, server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOOK", server.url + path)
    send(tmp_path, "webhook: {secret_url: env:HOOK, token: env:SECRET}")
    (request,) = server.requests
    assert (request.path, request.authorization) == (path, f"Bearer {SECRET}")
    assert request.body.keys() == {"subject", "body"}
    assert request.body["subject"] == SUBJECT


def test_slack_gets_a_text_for_the_channel(server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOOK", f"{server.url}/services/T0/B0/x")
    send(tmp_path, "slack: {url: env:HOOK, channel: '#etcd'}")
    (request,) = server.requests
    assert request.body.pop("text").startswith("prod-a: this is a test")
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
