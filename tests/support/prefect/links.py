"""Links to Prefect's UI. Its server returns the same page for any path, so the API is asked for what each one shows."""

import json
import re
from collections.abc import Callable
from typing import Any
from urllib.parse import parse_qsl, urlsplit

#: Sends a request to the API: method, path and body. Raises an error unless it succeeds.
Request = Callable[[str, str, Any], Any]

_LINK = re.compile(r"(?:\]\(\.\./\.\.|https?://[^/\s]+/v2)/([^\s)\"\\]+)")


def list_texts_with_links(request: Request) -> list[str]:
    """Return all texts of ours that a server has: artifacts, descriptions of deployments, states, and logs."""
    fields = {"artifacts": "data", "deployments": "description", "flow_runs": "state", "logs": "message"}
    texts = list[str]()
    for table, field in fields.items():
        offset = 0
        while rows := request("POST", f"/{table}/filter", {"offset": offset}):
            texts += [row[field] if isinstance(row[field], str) else json.dumps(row[field]) for row in rows]
            offset += len(rows)
    return texts


def check_links(request: Request, *texts: str) -> set[str]:
    """Assert that each link to the UI in these texts leads to something; return the kinds of their pages."""
    return {_check_link(request, link) for link in {link for text in texts for link in _LINK.findall(text)}}


def _check_link(request: Request, link: str) -> str:
    query = {name: json.loads(value) for name, value in parse_qsl(urlsplit(link).query)}
    match urlsplit(link).path.split("/"):
        case ["artifacts", "artifact", artifact_id]:
            assert request("GET", f"/artifacts/{artifact_id}", None)["data"], link
            return "artifact"
        case ["runs", "flow-run", run_id]:
            request("GET", f"/flow_runs/{run_id}", None)
            return "run"
        case ["deployments", "deployment", deployment_id]:
            request("GET", f"/deployments/{deployment_id}", None)
            return "deployment"
        case ["deployments", "deployment", deployment_id, "run"]:
            schema = request("GET", f"/deployments/{deployment_id}", None)["parameter_openapi_schema"]
            result = request("POST", "/ui/schemas/validate", {"schema": schema, "values": query["parameters"]})
            assert result["valid"], (link, result)
            return "form"
        case [("runs" | "deployments") as page]:
            table, tags = "flow_runs" if page == "runs" else page, query.get("tags", [])
            conditions = {"tags": {"all_": [tags] if isinstance(tags, str) else tags}} if tags else {}
            assert request("POST", f"/{table}/count", {table: conditions}), link
            return page
    raise AssertionError(f"the UI has no such page: {link}")
