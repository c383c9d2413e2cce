"""Reports of a run while Prefect's API fails. Component tests cover that runs continue without a real server."""

import http.server
import json
import threading
import time
import uuid
from collections.abc import Iterator
from typing import Any

import pytest
from prefect.settings import (
    PREFECT_API_URL,
    PREFECT_CLIENT_CSRF_SUPPORT_ENABLED,
    PREFECT_CLIENT_MAX_RETRIES,
    temporary_settings,
)

from flows.runtime.prefect.run import ArtifactOutbox


class FakeApi(http.server.ThreadingHTTPServer):
    """Accepts artifacts, after first responding with the failures that a test sets."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.database = True
        self.refusing: set[str] = set()
        self.artifacts: list[dict[str, Any]] = []


class Handler(http.server.BaseHTTPRequestHandler):
    server: FakeApi

    def _answer(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers.get("content-length") or 0)) or "null")
        code = 200 if self.server.database else 503
        if code == 200 and body and body.get("key") in self.server.refusing:
            code = 500
        if code == 200 and body:
            self.server.artifacts.append(body)
        self.send_response(code)
        self.end_headers()
        self.wfile.write(json.dumps({"id": str(uuid.uuid4()), **(body or {})}).encode())

    do_GET = do_POST = do_PATCH = _answer

    def log_message(self, *_args: object) -> None:
        pass


@pytest.fixture
def api(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeApi]:
    monkeypatch.setattr("flows.runtime.prefect.run.API_RETRY_SECONDS", 0.05)
    fake_api = FakeApi()
    threading.Thread(target=fake_api.serve_forever, daemon=True).start()
    url = f"http://127.0.0.1:{fake_api.server_address[1]}/api"
    settings: dict[Any, object] = {
        PREFECT_API_URL: url,
        PREFECT_CLIENT_MAX_RETRIES: 0,
        PREFECT_CLIENT_CSRF_SUPPORT_ENABLED: False,
    }
    with temporary_settings(settings):
        yield fake_api
    fake_api.shutdown()
    fake_api.server_close()


def test_reports_are_sent_when_the_database_is_back(api: FakeApi) -> None:
    api.database = False
    outbox = ArtifactOutbox()
    started = time.monotonic()
    outbox.put_artifact("progress", 10, "10 %")
    outbox.put_artifact("plan", "# Plan", "the plan")
    assert time.monotonic() - started < 5, "the work does not wait"
    time.sleep(0.2)
    outbox.put_artifact("progress", 20, "20 %")
    api.database = True
    outbox.close(wait=False)
    # On a busy machine the first progress may still be sent, as the database comes back.
    assert [request["data"] for request in api.artifacts][-2:] == [20, "# Plan"]


def test_a_report_that_is_refused_holds_up_no_other(api: FakeApi) -> None:
    api.refusing.add("bad")
    outbox = ArtifactOutbox()
    outbox.put_artifact("bad", "text", "")
    outbox.put_artifact("good", "text", "")
    outbox.close(wait=False)
    assert [request["key"] for request in api.artifacts] == ["good"]


def test_a_command_ends_without_the_api(api: FakeApi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flows.runtime.prefect.run.OUTBOX_FLUSH_SECONDS", 0.5)
    api.database = False
    started = time.monotonic()
    outbox = ArtifactOutbox()
    outbox.put_artifact("plan", "# Plan", "the plan")
    outbox.close(wait=False)
    assert time.monotonic() - started < 20
    assert api.artifacts == []
