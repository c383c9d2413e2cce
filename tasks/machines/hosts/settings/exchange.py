"""How the scripts on the host of another tool's member get its settings, although only the worker reads them.

Each script starts with the values that were last read, and with checksums of their sources. One that needs them calls
``require_settings`` (``kinds/other_setup.sh``) before it does anything with them. If the sources are others by now, it
prints them, and ends; the worker reads them, and sends the script again. So what is remembered here only saves round
trips, and is never trusted.
"""

from dataclasses import dataclass

from tasks.base.config.cluster import Host
from tasks.base.untrusted_input import translate_parse_errors
from tasks.machines.hosts.env_file import parse_env_file
from tasks.machines.hosts.fact_lines import FactLines
from tasks.machines.hosts.settings.client_choice import (
    ClientChoice,
    choose_client_certificate,
    list_certificate_paths,
    read_configured_certificate,
    read_configured_key_pair,
)
from tasks.machines.hosts.settings.joining import render_join_settings
from tasks.machines.hosts.settings.reader import StartSettings, is_setting_true
from tasks.machines.hosts.settings.sources import MemberSettings, parse_member_settings
from tasks.machines.ssh.scripts import shell_assignments

_EXIT_SETTINGS_REQUIRED = 96
_SOURCES_HEADER = b"\n==sources of settings==\n"


@dataclass(frozen=True)
class _Reading:
    values: dict[str, str]  # of the shell variables
    uses_configured_certificate: bool = False


_NOTHING_READ = _Reading(
    dict.fromkeys(
        (
            *("etcd_checksums", "etcd_running_paths", "etcd_next_paths", "etcd_running_settings", "etcd_next_settings"),
            *("etcd_login_doubt", "etcd_has_own_tls", "etcd_pod_user", "etcd_pod_version"),
            *("etcd_join_variables", "etcd_join_config"),
        ),
        "",
    )
)
_readings: dict[Host, _Reading] = {}


def known_settings_script(host: Host) -> str:
    """Return the assignments that ``other_setup.sh`` needs. They may have secrets."""
    reading = _readings.get(host, _NOTHING_READ)
    pair, ca = read_configured_key_pair(host) if reading.uses_configured_certificate else ("", "")
    return shell_assignments(**reading.values, etcd_configured_pair=pair, etcd_configured_ca=ca)


def read_required_settings(host: Host, code: int, stdout: bytes) -> bool:
    """If a script has ended because it requires the settings, read them, and return True: it has to be sent again.

    Raises:
        CommandFailed: What it has printed is damaged.
    """
    if code != _EXIT_SETTINGS_REQUIRED or _SOURCES_HEADER not in stdout:
        return False
    with translate_parse_errors(host.name):
        _readings[host] = _read_sources(host, FactLines(stdout.rpartition(_SOURCES_HEADER)[2]))
    return True


def _read_sources(host: Host, lines: FactLines) -> _Reading:
    member = parse_member_settings(lines)
    # If no process runs, one may start while the script waits for it.
    running, files = (member.running, member.running_files) if member.running else (member.next, member.next_files)
    choice = ClientChoice()
    if running and host.client_scheme == "https":
        choice = choose_client_certificate(running, files, read_configured_certificate(host))
    values = {
        "etcd_checksums": " ".join(row[0] for row in lines.rows("checksum", 1)),
        "etcd_running_paths": "\n".join(_list_wanted_paths(running)),
        "etcd_next_paths": "\n".join(
            line for path in _list_wanted_paths(member.next) for line in (path, member.find_host_path(path))
        ),
        "etcd_running_settings": _format_paths(running),
        "etcd_next_settings": _format_paths(member.next),
        "etcd_login_doubt": choice.doubt,
        "etcd_has_own_tls": "yes" if running and _has_self_made_certificate(running) else "",
        "etcd_pod_user": "" if member.pod_user is None else str(member.pod_user),
        "etcd_pod_version": member.pod.version.partition("-")[0] if member.pod else "",
        **_format_join_settings(host, member, lines),
    }
    values = {name: value.replace("\0", "") for name, value in values.items()}
    return _Reading(_NOTHING_READ.values | values, choice.uses_configured)


def _list_wanted_paths(settings: StartSettings | None) -> list[str]:
    """The files that the host has to send. A private key is never among them."""
    paths = (settings.config_file, *list_certificate_paths(settings)) if settings else ()
    return [path for path in dict.fromkeys(paths) if path and path.isprintable()]


def _format_paths(settings: StartSettings | None) -> str:
    """Scripts only need to know where files are."""
    names = [name for name in settings.words if name.endswith(("_FILE", "_DIR"))] if settings else []
    paths = {name: settings.get_path(name) for name in names} if settings else {}
    return "\n".join(f"{name}={path}" for name, path in paths.items() if path.isprintable())


def _has_self_made_certificate(settings: StartSettings) -> bool:
    return is_setting_true(settings.values.get("ETCD_AUTO_TLS")) and "ETCD_CERT_FILE" not in settings.words


def _format_join_settings(host: Host, member: MemberSettings, lines: FactLines) -> dict[str, str]:
    """Only a script that lets the member join sends the state file."""
    for _, content in lines.rows("state_file", 2):
        join = render_join_settings(host, member, parse_env_file(lines.decode_text(content)))
        return {"etcd_join_variables": join.variables, "etcd_join_config": join.config}
    return {}
