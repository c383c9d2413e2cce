"""Links to pages of Prefect's UI."""

import json
from collections.abc import Mapping
from ipaddress import ip_address
from urllib.parse import quote, urlencode, urlsplit, urlunsplit
from uuid import UUID

#: Key of the artifact with the overview page, and what links to it are called.
OVERVIEW_PAGE_KEY, OVERVIEW_PAGE_TITLE = "clusters", "All clusters"


def format_ui_link(ui_url: str, page: str) -> str:
    """Return the URL of a page in the UI, which Prefect's own server has under ``/v2``.

    Args:
        ui_url: Root of the UI.
        page: Path below it, such as ``runs/flow-run/ID``.
    """
    parts = urlsplit(ui_url)
    without_login = urlunsplit(parts._replace(netloc=parts.netloc.rpartition("@")[2]))  # links are logged and sent
    root = without_login.rstrip("/").removesuffix("/v2")
    is_cloud = (urlsplit(root).hostname or "").endswith(".prefect.cloud")
    return f"{root}/{page}" if is_cloud else f"{root}/v2/{page}"


def is_link_for_others(url: str) -> bool:
    """Whether a link can work on another machine, as one in a message has to."""
    host = urlsplit(url).hostname or "localhost"
    try:
        address = ip_address(host)
    except ValueError:
        return host != "localhost"
    return not (address.is_loopback or address.is_unspecified)


def format_relative_link(markdown: str, page: str) -> str:
    """Return a link in Markdown that works on the page of an artifact, a run or a deployment."""
    return f"[{markdown}](../../{page})"


def format_artifact_page(artifact_id: UUID) -> str:
    """Return the path of an artifact's page, below the root of the UI."""
    return f"artifacts/artifact/{artifact_id}"


def format_form_page(deployment_id: UUID, parameters: Mapping[str, object]) -> str:
    """Return the path of the form that starts a run with these parameters, below the root of the UI."""
    query = urlencode({"parameters": json.dumps(parameters)}, quote_via=quote)
    return f"deployments/deployment/{deployment_id}/run?{query}"


def format_artifact_link(markdown: str, artifact_id: UUID) -> str:
    """Like :func:`format_relative_link`, to an artifact."""
    return format_relative_link(markdown, format_artifact_page(artifact_id))
