"""A real Prefect server behind the documented proxy: a viewer can use the UI, and finds no secret."""

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

import pytest

from flows.runtime.prefect.run import VERIFIED_USER_LABEL
from tests.lab.system import wait_until
from tests.support.ports import free_port
from tests.support.prefect.browser import PrefectUi, open_browser
from tests.support.prefect.proxy import SERVER_LOGIN, NginxProxy, run_proxy
from tests.support.prefect.server import PrefectServer

pytestmark = [pytest.mark.component, pytest.mark.extended]

SECRET = "canary-7f3a"
READ_VARIABLE = {
    "schema": {"type": "object", "properties": {"x": {"type": "integer"}}},
    "values": {"x": {"__prefect_kind": "workspace_variable", "variable_name": "token"}},
}


@dataclass(frozen=True)
class ProxySite:
    """The proxy, and the IDs of the server's objects."""

    proxy: NginxProxy
    ids: dict[str, str]


def request_as_admin(proxy: NginxProxy, method: str, path: str, body: object = None) -> Any:
    response = proxy.request("alice", method, f"/api{path}", body)
    content = response.read()
    assert response.status < 300, content
    return json.loads(content or "null")


def fill_server(proxy: NginxProxy) -> dict[str, str]:
    """Create a run with a task, a log and an artifact, and put the secret into each object that can store one."""
    ids = dict[str, str]()

    def create(kind: str, **body: object) -> None:
        ids[kind] = request_as_admin(proxy, "POST", f"/{kind}/", body)["id"]

    create("variables", name="token", value=SECRET)
    create("work_pools", name="pool", type="process")
    template = {"job_configuration": {"env": {"TOKEN": SECRET}}, "variables": {"properties": {}}}
    request_as_admin(proxy, "PATCH", "/work_pools/pool", {"base_job_template": template})
    create("block_types", name="Token", slug="token")
    create("block_schemas", block_type_id=ids["block_types"], fields={})
    block = {"block_type_id": ids["block_types"], "block_schema_id": ids["block_schemas"]}
    create("block_documents", name="token", data={"value": SECRET}, **block)
    create("flows", name="snapshot-backup")
    form = {"type": "object", "properties": {"reason": {"type": "string", "title": "Reason", "default": "none"}}}
    create("deployments", name="prod-a", flow_id=ids["flows"], work_pool_name="pool", parameter_openapi_schema=form)
    start = {"name": "the-run", "state": {"type": "RUNNING"}}
    ids["flow_runs"] = request_as_admin(proxy, "POST", f"/deployments/{ids['deployments']}/create_flow_run", start)[
        "id"
    ]
    run = {"flow_run_id": ids["flow_runs"]}
    create("task_runs", name="the-task", task_key="task", dynamic_key="0", state={"type": "COMPLETED"}, **run)
    create("artifacts", key="the-report", type="markdown", data="the snapshot is stored", **run)
    log = {"name": "flow", "level": 20, "message": "the log line", "timestamp": "2026-01-01T00:00:00Z", **run}
    request_as_admin(proxy, "POST", "/logs/", [log])
    wait_until("events are stored", lambda: SECRET in str(request_as_admin(proxy, "POST", "/events/filter", {})), 120)
    return ids


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProxySite]:
    port = free_port()
    server = PrefectServer(
        tmp_path_factory.mktemp("prefect"),
        PREFECT_SERVER_API_AUTH_STRING=SERVER_LOGIN,
        PREFECT_SERVER_UI_API_URL=f"https://127.0.0.1:{port}/api",
        PREFECT_SERVER_UI_STATIC_DIRECTORY=str(tmp_path_factory.mktemp("ui")),
        PREFECT_SERVER_UI_ENABLED="true",
    )
    try:
        server.wait_ready()
        with run_proxy(tmp_path_factory.mktemp("nginx"), urlsplit(server.url).port or 0, port) as proxy:
            yield ProxySite(proxy, fill_server(proxy))
    finally:
        server.stop()


def list_reading_requests(site: ProxySite) -> Iterator[tuple[str, str, object]]:
    """Method, path and body for each route of the server that may read, with the names and IDs that it has."""
    yield "POST", "/api/ui/schemas/validate", READ_VARIABLE
    for route, methods in request_as_admin(site.proxy, "GET", "/openapi.json")["paths"].items():
        kind = route.split("/")[1]
        path = route.replace("{id}", site.ids.get(kind, site.ids["flow_runs"]))
        path = "/api" + re.sub(r"\{\w+\}", "pool" if kind == "work_pools" else "token", path)
        if "get" in methods:
            yield "GET", path, None
        if "post" in methods and re.search("(filter|paginate|history|count)$", path):
            yield "POST", path, {}


def test_a_viewer_finds_no_secret_on_any_route_of_the_server(site: ProxySite) -> None:
    def find_secret(user: str) -> set[str]:
        return {
            path
            for method, path, body in list_reading_requests(site)
            if SECRET.encode() in site.proxy.request(user, method, path, body).read()
        }

    known_leaks = {"/api/ui/schemas/validate", "/api/work_pools/pool", "/api/work_pools/filter", "/api/events/filter"}
    assert find_secret("alice") >= known_leaks
    assert find_secret("looker") == set()


@contextmanager
def log_in(site: ProxySite, user: str) -> Iterator[PrefectUi]:
    """Give the password to the browser and to the UI, which both ask for it."""
    credentials = {"username": user, "password": "right"}
    with open_browser(site.proxy.port, http_credentials=credentials, ignore_https_errors=True) as page:
        ui = PrefectUi(page, f"https://127.0.0.1:{site.proxy.port}/v2")
        ui.log_in(f"{user}:right")
        ui.see("Flow Runs")
        yield ui


def test_a_viewer_sees_deployments_runs_logs_and_artifacts_in_the_ui(site: ProxySite) -> None:
    ids = site.ids
    with log_in(site, "looker") as ui:
        for path, *texts in (
            ("runs", "the-run"),
            ("flows", "snapshot-backup"),
            ("deployments", "prod-a"),
            (f"deployments/deployment/{ids['deployments']}", "prod-a", "the-run"),
            (f"runs/flow-run/{ids['flow_runs']}", "the-run", "the log line"),
            (f"runs/task-run/{ids['task_runs']}", "the-task"),
            (f"artifacts/artifact/{ids['artifacts']}", "the snapshot is stored"),
        ):
            ui.page.goto(f"{ui.start_url}/{path}")
            ui.see(*texts)


def test_a_run_that_an_operator_starts_from_its_form_has_their_name(site: ProxySite) -> None:
    with log_in(site, "oncall") as ui:
        ui.page.goto(f"{ui.start_url}/deployments/deployment/{site.ids['deployments']}/run")
        ui.see("Reason")
        ui.submit_form({})
        run = request_as_admin(site.proxy, "GET", f"/flow_runs/{ui.run_id}")
    assert run["labels"][VERIFIED_USER_LABEL] == "oncall"
