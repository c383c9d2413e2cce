"""Files for your own Grafana: dashboards, and their provisioning with a data source."""

from __future__ import annotations

import importlib.resources
from urllib.parse import urlsplit

from tasks.errors import InputError
from tasks.monitoring.programs import render_managed_yaml

#: Grafana version of the dashboards' format; newer versions convert it automatically.
MIN_GRAFANA_VERSION = "11.6"
#: Scrape interval if it is not known: Grafana's default. The dashboards work with intervals of up to a minute.
DEFAULT_SCRAPE_INTERVAL = "15s"
#: Name and uid of the data source in Grafana.
GRAFANA_DATASOURCE_UID = "etcd-flows"
#: Paths relative to the output directory.
_EXPORTED_DASHBOARDS = "grafana/dashboards"
GRAFANA_PROVISIONING_DIR = "grafana/provisioning"


def read_grafana_dashboards() -> dict[str, str]:
    """All dashboards, by file name."""
    directory = importlib.resources.files("tasks.monitoring").joinpath("dashboards")
    dashboards = {
        file.name: file.read_text(encoding="utf-8") for file in directory.iterdir() if file.name.endswith(".json")
    }
    return dict(sorted(dashboards.items()))


def render_grafana_files(directory: str, prometheus: str | None, interval: str) -> dict[str, str]:
    """Dashboards and provisioning files, by path relative to the output directory.

    Args:
        directory: Path of the output directory on Grafana's host.
        prometheus: URL at which Grafana reaches Prometheus; None if Grafana already has the data source.

    Raises:
        InputError: The URL is invalid, or contains a password.
    """
    files = {f"{_EXPORTED_DASHBOARDS}/{name}": text for name, text in read_grafana_dashboards().items()}
    files[f"{GRAFANA_PROVISIONING_DIR}/dashboards/etcd-flows.yaml"] = render_dashboard_provider(
        f"{directory}/{_EXPORTED_DASHBOARDS}"
    )
    if prometheus is not None:
        files[f"{GRAFANA_PROVISIONING_DIR}/datasources/{GRAFANA_DATASOURCE_UID}.yaml"] = render_grafana_datasource(
            _validate_url(prometheus), interval
        )
    return files


def render_dashboard_provider(directory: str) -> str:
    """The provisioning file for the dashboards."""
    entry = {
        "name": "etcd-flows",
        "folder": "etcd",
        "type": "file",
        "allowUiUpdates": False,
        # Grafana expands environment variables after a dollar sign
        "options": {"path": directory.replace("$", "$$")},
    }
    return render_managed_yaml({"apiVersion": 1, "providers": [entry]}, "Where the dashboards are.")


def _validate_url(url: str) -> str:
    parts = urlsplit(url)
    if parts.scheme not in ("http", "https") or not parts.hostname:
        raise InputError(f"{url!r} is not the URL of a Prometheus", remedy="like http://10.0.0.21:9090")
    if parts.username or parts.password:
        raise InputError(
            "the URL of Prometheus contains a password, which would be readable in the file",
            remedy="give only the URL; set the login in Grafana: `basicAuth` and `secureJsonData` of the data source",
        )
    return url


def render_grafana_datasource(url: str, interval: str) -> str:
    """The provisioning file for the Prometheus data source."""
    entry = {
        "name": GRAFANA_DATASOURCE_UID,
        "uid": GRAFANA_DATASOURCE_UID,
        "type": "prometheus",
        "access": "proxy",
        "url": url.replace("$", "$$"),
        "jsonData": {"timeInterval": interval, "httpMethod": "POST"},
    }
    return render_managed_yaml({"apiVersion": 1, "datasources": [entry]}, "The Prometheus that scrapes the members.")
