"""Grafana's files, for the monitoring host and for your own Grafana: settings, data source and dashboards.

Sources, below grafana.com/docs/grafana/latest: setup-grafana/configure-grafana and administration/provisioning.
"""

import importlib.resources
from urllib.parse import urlsplit

from tasks.base.config.cluster import MonitoringHost
from tasks.errors import InputError
from tasks.machines.hosts.kinds.own_setup import MANAGED_FILE_HEADER
from tasks.operations.monitoring.programs import (
    GRAFANA,
    PROMETHEUS,
    program_external_url,
    program_local_address,
    program_settings,
    render_managed_yaml,
)

#: Grafana version of the dashboards' format; newer versions convert it automatically.
MIN_GRAFANA_VERSION = "11.6"
#: Scrape interval if it is not known: Grafana's default. The dashboards work with intervals of up to a minute.
DEFAULT_SCRAPE_INTERVAL = "15s"
#: Name and uid of the data source in Grafana.
GRAFANA_DATASOURCE_UID = "etcd-flows"
#: Paths relative to the output directory.
_EXPORTED_DASHBOARDS = "grafana/dashboards"
GRAFANA_PROVISIONING_DIR = "grafana/provisioning"

GRAFANA_ADMIN_USER = "admin"
#: Paths on the monitoring host.
GRAFANA_PASSWORD_FILE = f"{GRAFANA.config_dir}/admin.password"
_DASHBOARDS_DIR = f"{GRAFANA.config_dir}/dashboards"
_PROVISIONING_DIR = f"{GRAFANA.config_dir}/provisioning"
_PROVIDER_FILE = f"{_PROVISIONING_DIR}/dashboards/etcd-flows.yaml"
_DATASOURCE_FILE = f"{_PROVISIONING_DIR}/datasources/{GRAFANA_DATASOURCE_UID}.yaml"
#: The directories of these files, innermost first.
GRAFANA_CONFIG_DIRS = (
    f"{_PROVISIONING_DIR}/dashboards",
    f"{_PROVISIONING_DIR}/datasources",
    _PROVISIONING_DIR,
    _DASHBOARDS_DIR,
    GRAFANA.config_dir,
)


def read_grafana_dashboards() -> dict[str, str]:
    """All dashboards, by file name."""
    directory = importlib.resources.files("tasks.operations.monitoring").joinpath("dashboards")
    dashboards = {
        file.name: file.read_text(encoding="utf-8") for file in directory.iterdir() if file.name.endswith(".json")
    }
    return dict(sorted(dashboards.items()))


def list_grafana_host_paths() -> tuple[str, ...]:
    """List the paths of :func:`render_grafana_host_files`."""
    dashboard_paths = (f"{_DASHBOARDS_DIR}/{name}" for name in read_grafana_dashboards())
    return (GRAFANA.config_file, _DATASOURCE_FILE, _PROVIDER_FILE, *dashboard_paths)


def render_grafana_host_files(monitor: MonitoringHost) -> dict[str, str]:
    """Grafana's files on the monitoring host, by path. All clusters share them; the dashboards select a cluster."""
    prometheus_url = f"http://{program_local_address(monitor, PROMETHEUS)}"
    return {
        GRAFANA.config_file: _render_grafana_ini(monitor),
        _DATASOURCE_FILE: render_grafana_datasource(prometheus_url, monitor.prometheus.interval),
        _PROVIDER_FILE: render_dashboard_provider(_DASHBOARDS_DIR),
        **{f"{_DASHBOARDS_DIR}/{name}": text for name, text in read_grafana_dashboards().items()},
    }


def _render_grafana_ini(monitor: MonitoringHost) -> str:
    """What differs from Grafana's defaults: paths, address and password; and it downloads and reports nothing."""
    return f"""# {MANAGED_FILE_HEADER}
[paths]
data = {GRAFANA.data_dir}
logs = {GRAFANA.data_dir}/log
plugins = {GRAFANA.data_dir}/plugins
provisioning = {_PROVISIONING_DIR}

[server]
http_addr = {monitor.listen_address}
http_port = {program_settings(monitor, GRAFANA).port}
root_url = {_quote_ini_value(f"{program_external_url(monitor, GRAFANA)}/")}

[security]
admin_user = {GRAFANA_ADMIN_USER}
admin_password = $__file{{{GRAFANA_PASSWORD_FILE}}}
disable_gravatar = true

[analytics]
reporting_enabled = false
check_for_updates = false
check_for_plugin_updates = false

[news]
news_feed_enabled = false

[plugins]
preinstall_disabled = true
public_key_retrieval_disabled = true

[metrics]
enabled = false

[log]
mode = console
"""


def _quote_ini_value(value: str) -> str:
    """Outside of triple quotes, a semicolon or a hash sign starts a comment."""
    return f'"""{value}"""' if ";" in value or "#" in value else value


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
