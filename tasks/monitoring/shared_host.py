"""Different settings of clusters that are monitored on the same host.

Each cluster's part of Alertmanager's configuration also contains its settings for the host. For versions, the newest
installed one is used, so that a run for one cluster never downgrades a program for another; the older one returns once
no file requires the newer one. For all other settings the last run wins, and the plan reports differences.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

from packaging.version import Version

from tasks.config.cluster import Cluster, MonitoringHost
from tasks.errors import Refused
from tasks.monitoring.programs import MONITORING_PROGRAMS, MonitoringProgram, program_settings

_KEYS = ("cluster", "routes", "receivers", "settings")


def parse_alertmanager_fragment(path: str, text: str) -> dict[str, Any]:
    """Parse a cluster's part.

    Raises:
        Refused: etcd-flows did not write it, or it was changed.
    """
    try:
        read = json.loads(text)
        if isinstance(read, dict) and all(key in read for key in _KEYS):
            return read
    except ValueError:
        pass
    raise Refused(
        f"{path} on the monitoring host was not written by etcd-flows, or was changed",
        remedy="delete that file there, and enable monitoring again for the cluster that it is named after",
    )


def shared_host_settings(watch: MonitoringHost) -> dict[str, str]:
    """The host settings in a cluster's file, for its part."""
    programs = [(one.product.name, program_settings(watch, one)) for one in MONITORING_PROGRAMS]
    return {
        "listen_address": watch.listen_address,
        "retention": f"{watch.prometheus.retention_time} {watch.prometheus.retention_size or ''}".strip(),
        "interval": watch.prometheus.interval,
        **{name: f"{settings.version} on {settings.port}" for name, settings in programs},
    }


def with_newest_program_versions(
    cluster: Cluster, watch: MonitoringHost, parts: Mapping[str, str], installed: Collection[str]
) -> Cluster:
    """The cluster with the versions that will run on the host, given all clusters' parts and the installed releases."""
    others = [parse_alertmanager_fragment(path, text) for path, text in sorted(parts.items())]
    found = watch
    for one in MONITORING_PROGRAMS:
        version = _newest(watch, one, [read for read in others if read["cluster"] != cluster.name], installed)
        settings: Any = program_settings(watch, one).replace(version=version)
        found = replace(found, **{one.product.name: settings})
    return replace(cluster, monitoring_host=found)


def _newest(
    watch: MonitoringHost, one: MonitoringProgram, others: list[dict[str, Any]], installed: Collection[str]
) -> str:
    found = program_settings(watch, one).version
    for read in others:
        version = str(read["settings"].get(one.product.name, "")).partition(" ")[0]
        if version and one.release_dir(version) in installed and Version(version) > Version(found):
            found = version
    return found


def shared_host_conflict_notes(
    cluster: Cluster, watch: MonitoringHost, kept: MonitoringHost, parts: Mapping[str, str]
) -> tuple[str, ...]:
    """Notes about kept versions, and other clusters' settings that differ from this cluster's file (``watch``)."""
    lines = [
        f"{one.title} {program_settings(kept, one).version} is kept, since another cluster monitored here requires it; "
        f"this cluster file has {program_settings(watch, one).version}"
        for one in MONITORING_PROGRAMS
        if program_settings(kept, one).version != program_settings(watch, one).version
    ]
    wanted = shared_host_settings(watch)
    for path, text in sorted(parts.items()):
        read = parse_alertmanager_fragment(path, text)
        said = {key: value for key, value in sorted(read["settings"].items()) if wanted.get(key, value) != value}
        if read["cluster"] != cluster.name and (differing := [f"{key} {value}" for key, value in said.items()]):
            lines.append(
                f"the file of {read['cluster']}, which is also monitored here, has different settings for this host: "
                f"{', '.join(differing)}. The newest version is used; other settings come from {cluster.name}'s file"
            )
    return tuple(lines)
