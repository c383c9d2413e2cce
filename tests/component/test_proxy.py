"""The example configuration of docs/operations.md in a real nginx: who can call what in Prefect's API."""

import http.server
import json
import threading
from collections.abc import Iterator

import pytest

from tests.support.ports import free_port
from tests.support.prefect.proxy import PASSWORD, ROLES, SIMILAR_NAMES, NginxProxy, run_proxy

pytestmark = pytest.mark.component

ID = "01234567-89ab-cdef-0123-456789abcdef"


class Upstream(http.server.BaseHTTPRequestHandler):
    """Responds to every request with the login that it carried."""

    last_body = b""

    def do_GET(self) -> None:
        """Respond with the request's login."""
        Upstream.last_body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        authorization = self.headers.get("Authorization", "").encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(authorization)))
        self.end_headers()
        self.wfile.write(authorization)

    do_POST = do_PUT = do_PATCH = do_DELETE = do_GET

    def log_message(self, format: str, *args: object) -> None:
        """Suppress the request log."""


@pytest.fixture(scope="module")
def proxy(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NginxProxy]:
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Upstream) as upstream:
        threading.Thread(target=upstream.serve_forever, daemon=True).start()
        try:
            with run_proxy(tmp_path_factory.mktemp("nginx"), upstream.server_address[1], free_port()) as nginx:
                yield nginx
        finally:
            upstream.shutdown()


READ = ["viewer", "operator", "admin"]


@pytest.mark.parametrize(
    ("request_line", "allowed_users"),
    [
        ("GET /v2/dashboard", READ),
        (f"GET /api/flow_runs/{ID}", READ),
        ("GET /api/deployments/name/upgrade-cluster/zz.upgrade-cluster@own-pool", READ),
        ("GET /api/deployments/name/upgrade-cluster/zz.upgrade-cluster%40own-pool", READ),
        ("POST /api/flow_runs/filter", READ),
        ("POST /api/ui/flow_runs/history", READ),
        (f"POST /api/deployments/{ID}/create_flow_run", ["operator", "admin"]),
        (f"POST /api/flow_runs/{ID}/set_state", ["operator", "admin"]),
        (f"POST /api/flow_runs/{ID}/resume", ["operator", "admin"]),
        # Secrets, also by other spellings of the path.
        (f"GET /api/block_documents/{ID}", ["admin"]),
        (f"GET /api/block%5Fdocuments/{ID}", ["admin"]),
        (f"GET //api/./block_documents//{ID}", ["admin"]),
        ("POST /api/block_documents/filter", ["admin"]),
        ("GET /api/block_types/slug/secret/block_documents", ["admin"]),
        ("GET /api/variables/name/token", ["admin"]),
        ("POST /api/ui/schemas/validate", ["operator", "admin"]),
        ("GET /api/work_pools/etcd-flows", ["operator", "admin"]),
        ("GET /api/admin/settings", ["admin"]),
        ("GET /api/events/filter/next?page-token=x", ["admin"]),
        (f"GET /api/work_pools/etcd-flows/../../flow_runs/{ID}", ["admin"]),
        ("GET /v2/../api/variables/name/token", ["admin"]),
        # Routes that Prefect may add.
        ("GET /api/secrets", ["admin"]),
        ("POST /api/secrets/filter", ["admin"]),
        ("POST /api/ui/secrets", ["admin"]),
        # Changes.
        ("POST /api/flow_runs/", ["admin"]),
        ("POST /api/flow_runs/bulk_set_state", ["admin"]),
        (f"POST /api/deployments/{ID}/create_flow_run/bulk", ["admin"]),
        (f"PATCH /api/deployments/{ID}", ["admin"]),
        (f"DELETE /api/flow_runs/{ID}", ["admin"]),
        ("POST /api/automations/", ["admin"]),
        ("PATCH /api/work_pools/etcd-flows", ["admin"]),
        ("PUT /api/admin/storage", ["admin"]),
        (f"POST /api/deployments/{ID}/create_flow_run?x=/filter", ["admin"]),
    ],
)
def test_each_role_may_send_only_its_allowed_requests(
    proxy: NginxProxy, request_line: str, allowed_users: list[str]
) -> None:
    method, path = request_line.split(" ")
    answers = {role: proxy.request(user, method, path) for user, role in ROLES.items()}
    assert {role: answer.status for role, answer in answers.items()} == {
        r: 200 if r in allowed_users else 403 for r in READ
    }
    assert answers["admin"].read().decode() == f"Basic {PASSWORD}"
    assert proxy.request("alice:wrong", method, path).status == 401


@pytest.mark.parametrize(
    ("origin", "status"),
    [
        ("https://127.0.0.1:{port}", 200),
        ("https://evil.example", 403),
        ("http://127.0.0.1:{port}", 403),
        ("https://127.0.0.1", 403),
        ("https://127.0.0.1:{port}.evil.example", 403),
        ("null", 403),  # from a sandboxed frame
    ],
)
def test_other_web_pages_can_not_use_the_remembered_password(proxy: NginxProxy, origin: str, status: int) -> None:
    """As `fetch(..., {method: "POST", mode: "no-cors", credentials: "include"})` sends it, without asking first."""
    start, headers = f"/api/deployments/{ID}/create_flow_run", {"Origin": origin.format(port=proxy.port)}
    for user in ("oncall", "alice"):
        answer = proxy.request(user, "POST", start, **headers, **{"Content-Type": "text/plain"})
        assert answer.status == status
    socket = {"Connection": "Upgrade", "Upgrade": "websocket"}
    assert proxy.request("alice", "GET", "/api/events/out", **headers, **socket).status == status
    assert proxy.request("alice", "GET", "/").getheader("X-Frame-Options") == "DENY"


@pytest.mark.parametrize("user", SIMILAR_NAMES)
def test_a_user_with_a_similar_name_is_a_viewer(proxy: NginxProxy, user: str) -> None:
    assert proxy.request(user, "GET", f"/api/flow_runs/{ID}").status == 200
    assert proxy.request(user, "POST", f"/api/deployments/{ID}/create_flow_run").status == 403


LONG_TEXT = 'a "b" {c} \\ ü\n' * 5000
FORGED = {"etcd-flows.user": "alice"}


@pytest.mark.parametrize(
    ("path", "sent", "received"),
    [
        (f"deployments/{ID}/create_flow_run", {}, {"labels": {"etcd-flows.user": "oncall"}}),
        (
            f"deployments/{ID}/create_flow_run",
            {"parameters": {"reason": LONG_TEXT}, "labels": FORGED},
            {"parameters": {"reason": LONG_TEXT}, "labels": {"etcd-flows.user": "oncall"}},
        ),
        (
            f"flow_runs/{ID}/resume",
            {"run_input": {"reason": LONG_TEXT, "requested_by": "alice"}},
            {"run_input": {"reason": LONG_TEXT, "requested_by": "oncall"}},
        ),
        (f"deployments/{ID}/create_flow_run", json.dumps({"labels": FORGED}).encode("utf-8-sig"), []),
        (f"deployments/{ID}/create_flow_run", json.dumps({"labels": FORGED}).encode("utf-16-le"), []),
        (f"flow_runs/{ID}/resume", {"run_input": {"requested_by": "alice"}, "other": {"a": 1}}, {}),
        (f"flow_runs/{ID}/set_state", {"state": {"message": LONG_TEXT}}, {"state": {"message": LONG_TEXT}}),
    ],
    ids=["empty run", "run", "approval", "run with a BOM", "run in UTF-16", "nested approval", "other request"],
)
def test_runs_and_approvals_get_the_name_of_the_login(
    proxy: NginxProxy, path: str, sent: object, received: object
) -> None:
    assert proxy.request("oncall", "POST", f"/api/{path}", sent).status == 200
    assert json.loads(Upstream.last_body) == received
