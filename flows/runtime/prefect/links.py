"""Links to pages of Prefect's UI."""

from urllib.parse import urlsplit, urlunsplit


def format_ui_link(ui_url: str, page: str) -> str:
    """Return the URL of a page in the current UI.

    Prefect's own server has it under ``/v2``. Without that, a link opens the old UI, which Prefect 3.10 removes.

    Args:
        ui_url: Root of the UI.
        page: Path below it, such as ``runs/flow-run/ID``.
    """
    parts = urlsplit(ui_url)
    without_login = urlunsplit(parts._replace(netloc=parts.netloc.rpartition("@")[2]))  # links are logged and sent
    root = without_login.rstrip("/").removesuffix("/v2")
    is_cloud = (urlsplit(root).hostname or "").endswith(".prefect.cloud")
    return f"{root}/{page}" if is_cloud else f"{root}/v2/{page}"
