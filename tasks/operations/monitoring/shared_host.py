"""Different settings of clusters that are monitored on the same host.

Each cluster's part of Alertmanager's configuration also contains its settings for the host. For versions, the newest
installed one is used, so that a run for one cluster never downgrades a program for another; the older one returns once
no file requires the newer one. For all other settings the last run wins, and the plan reports differences.
"""

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

from packaging.version import Version
from pydantic_core import from_json

from tasks.base.config.cluster import Cluster, MonitoringHost
from tasks.errors import Refused
from tasks.operations.monitoring.programs import MonitoringProgram, list_enabled_programs, program_settings

_FRAGMENT_KEYS = ("cluster", "routes", "receivers", "settings")


def parse_alertmanager_fragment(path: str, text: str) -> dict[str, Any]:
    """Parse a cluster's part.

    Raises:
        Refused: etcd-flows did not write it, or it was changed.
    """
    try:
        fragment = from_json(text)
        if isinstance(fragment, dict) and all(key in fragment for key in _FRAGMENT_KEYS):
            return fragment
    except ValueError:
        pass
    raise Refused(
        f"{path} on the monitoring host was not written by etcd-flows, or was changed",
        remedy="delete that file there, and enable monitoring again for the cluster that it is named after",
    )


def shared_host_settings(monitor: MonitoringHost) -> dict[str, str]:
    """The host settings in a cluster's file, for its part."""
    programs = [
        (program.product.name, program_settings(monitor, program)) for program in list_enabled_programs(monitor)
    ]
    return {
        "listen_address": monitor.listen_address,
        "retention": f"{monitor.prometheus.retention_time} {monitor.prometheus.retention_size or ''}".strip(),
        "interval": monitor.prometheus.interval,
        **{name: f"{settings.version} on {settings.port}" for name, settings in programs},
    }


def is_program_required(program: MonitoringProgram, parts: Mapping[str, str]) -> bool:
    """Whether one of the clusters with these parts asks for the program."""
    fragments = (parse_alertmanager_fragment(path, text) for path, text in parts.items())
    return any(program.product.name in fragment["settings"] for fragment in fragments)


def with_newest_program_versions(
    cluster: Cluster, monitor: MonitoringHost, parts: Mapping[str, str], installed: Collection[str]
) -> Cluster:
    """The cluster with the versions that will run on the host, given all clusters' parts and the installed releases."""
    fragments = [parse_alertmanager_fragment(path, text) for path, text in sorted(parts.items())]
    updated_monitor = monitor
    for program in list_enabled_programs(monitor):
        version = _newest_version(
            monitor, program, [fragment for fragment in fragments if fragment["cluster"] != cluster.name], installed
        )
        settings: Any = program_settings(monitor, program).replace(version=version)
        updated_monitor = replace(updated_monitor, **{program.product.name: settings})
    return replace(cluster, monitoring_host=updated_monitor)


def _newest_version(
    monitor: MonitoringHost, program: MonitoringProgram, fragments: list[dict[str, Any]], installed: Collection[str]
) -> str:
    newest = program_settings(monitor, program).version
    for fragment in fragments:
        version = str(fragment["settings"].get(program.product.name, "")).partition(" ")[0]
        if version and program.release_dir(version) in installed and Version(version) > Version(newest):
            newest = version
    return newest


def shared_host_conflict_notes(
    cluster: Cluster, monitor: MonitoringHost, effective_monitor: MonitoringHost, parts: Mapping[str, str]
) -> tuple[str, ...]:
    """Notes about kept versions, and other clusters' settings that differ from this cluster's file (``monitor``)."""
    notes = [
        f"{program.title} {program_settings(effective_monitor, program).version} is kept, since another "
        "cluster monitored here requires it; "
        f"this cluster file has {program_settings(monitor, program).version}"
        for program in list_enabled_programs(monitor)
        if program_settings(effective_monitor, program).version != program_settings(monitor, program).version
    ]
    own_settings = shared_host_settings(monitor)
    for path, text in sorted(parts.items()):
        fragment = parse_alertmanager_fragment(path, text)
        other_settings = {
            key: value for key, value in sorted(fragment["settings"].items()) if own_settings.get(key, value) != value
        }
        if fragment["cluster"] != cluster.name and (
            differing := [f"{key} {value}" for key, value in other_settings.items()]
        ):
            notes.append(
                f"the file of {fragment['cluster']}, which is also monitored here, has different settings for "
                "this host: "
                f"{', '.join(differing)}. The newest version is used; other settings come from {cluster.name}'s file"
            )
    return tuple(notes)
