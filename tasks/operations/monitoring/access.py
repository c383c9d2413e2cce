"""How people reach the web pages on a monitoring host."""

import ipaddress
import shlex
from dataclasses import dataclass

from tasks.base.config.cluster import Cluster, JumpHost, MonitoringHost, bracket_ipv6
from tasks.operations.monitoring.files import monitoring_host
from tasks.operations.monitoring.grafana import GRAFANA_ADMIN_USER
from tasks.operations.monitoring.grafana_password import generated_password_path
from tasks.operations.monitoring.programs import (
    ALERTMANAGER,
    GRAFANA,
    PROMETHEUS,
    list_enabled_programs,
    program_external_url,
    program_listen_address,
)

_DEFAULT_SSH_PORT = 22


@dataclass(frozen=True)
class MonitoringAccess:
    """The web pages of a monitoring host.

    Args:
        urls: The URLs, by the name of the program.
        tunnel: The command that makes the URLs on loopback work on another machine; empty if none is needed.
        grafana_user: Empty without Grafana.
        grafana_password_source: Reference to the secret with the password, such as ``file:PATH``; never the password.
    """

    urls: dict[str, str]
    tunnel: str = ""
    grafana_user: str = ""
    grafana_password_source: str = ""


def describe_monitoring_access(cluster: Cluster) -> MonitoringAccess:
    """Return the URLs of Grafana, Prometheus and Alertmanager, and what is needed to open them."""
    monitor = monitoring_host(cluster)
    programs = [program for program in (GRAFANA, PROMETHEUS, ALERTMANAGER) if program in list_enabled_programs(monitor)]
    urls = {program.title: program_external_url(monitor, program) for program in programs}
    forwarded_addresses = []
    if monitor.host.connection == "ssh" and ipaddress.ip_address(monitor.listen_address).is_loopback:
        addresses = (program_listen_address(monitor, program) for program in programs)
        forwarded_addresses = [address for address in addresses if f"http://{address}" in urls.values()]
    tunnel = _format_tunnel_command(monitor, forwarded_addresses) if forwarded_addresses else ""
    if monitor.grafana is None:
        return MonitoringAccess(urls, tunnel)
    password_source = str(monitor.grafana.password or f"file:{generated_password_path(cluster)}")
    return MonitoringAccess(urls, tunnel, GRAFANA_ADMIN_USER, password_source)


def _format_tunnel_command(monitor: MonitoringHost, addresses: list[str]) -> str:
    """The ssh command that forwards each ``address:port`` on this machine to the same one on the monitoring host."""
    ssh = monitor.host.ssh
    words = ["ssh", "-N"]
    for address in addresses:
        words += ["-L", f"{address}:{address}"]
    if ssh.alias:
        return shlex.join([*words, "-l", ssh.user, ssh.alias])
    if ssh.port != _DEFAULT_SSH_PORT:
        words += ["-p", str(ssh.port)]
    if ssh.key:
        words += ["-i", str(ssh.key)]
    if ssh.jump:
        words += ["-J", _format_jump_hosts(ssh.jump)]
    return shlex.join([*words, f"{ssh.user}@{ssh.address}"])


def _format_jump_hosts(jump: JumpHost) -> str:
    """The value of ssh's option ``-J``: the outermost host first."""
    login = f"{jump.user}@{bracket_ipv6(jump.address)}:{jump.port}"
    return f"{_format_jump_hosts(jump.jump)},{login}" if jump.jump else login
