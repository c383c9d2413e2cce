"""What enable-monitoring checks before it changes anything."""

from collections.abc import Iterator

from tasks.base.config.cluster import Cluster, MonitoringHost
from tasks.base.messages import Command, Message
from tasks.base.output.progress import emit
from tasks.errors import EtcdFlowsError, Refused, raise_if_errors
from tasks.machines.hosts.systemd_units import format_disable_command, is_service_name
from tasks.machines.pki.authority import CertificateAuthority
from tasks.operations.monitoring.alertmanager import alertmanager_fragment_path
from tasks.operations.monitoring.facts import MonitoringFacts, program_unit_fact
from tasks.operations.monitoring.files import (
    MAIN_CONFIG_PATHS,
    has_managed_header,
    monitoring_host,
    prometheus_client_cert_dir,
)
from tasks.operations.monitoring.programs import (
    GRAFANA,
    MONITORING_PROGRAMS,
    MonitoringProgram,
    list_enabled_programs,
    program_listen_address,
)
from tasks.operations.monitoring.tasks import probe_members_from_monitor
from tasks.operations.monitoring.verification import HEALTH_NO_RESPONSE


def check_monitoring_host(cluster: Cluster, facts: MonitoringFacts, authority: CertificateAuthority | None) -> None:
    """Raise all of :func:`monitoring_setup_errors`, if there are any."""
    raise_if_errors(monitoring_setup_errors(cluster, facts, authority))


def monitoring_setup_errors(
    cluster: Cluster, facts: MonitoringFacts, authority: CertificateAuthority | None
) -> tuple[EtcdFlowsError, ...]:
    """Return what prevents the setup: programs that etcd-flows did not install, ports in use, or a missing CA."""
    monitor = monitoring_host(cluster)
    errors = [
        Refused(
            f"{name} already exists, and etcd-flows did not create it",
            host=monitor.host.name,
            remedy=_foreign_program_remedy(cluster, program),
        )
        for program in list_enabled_programs(monitor)
        for name in _find_foreign_files(facts, program)
    ]
    errors += _port_errors(monitor, facts)
    if prometheus_client_cert_dir(cluster) and authority is None:
        errors.append(
            Refused(
                f"there is no CA in {cluster.pki.state_dir}, but metrics over https require its certificate",
                remedy=Message(
                    "run ",
                    Command("bootstrap-cluster", cluster=cluster).in_backticks,
                    " first, or copy that directory from the machine that created the cluster",
                ),
            )
        )
    return tuple(errors)


def _find_foreign_files(facts: MonitoringFacts, program: MonitoringProgram) -> Iterator[str]:
    """The program's unit and configuration, if etcd-flows did not write them."""
    unit = program_unit_fact(facts, program)
    unit_file = facts.host.file(program.unit_file)
    is_loaded_from_elsewhere = unit.loaded and unit.fragment != program.unit_file
    if is_loaded_from_elsewhere or (unit_file.content is not None and not has_managed_header(unit_file)):
        yield f"{program.unit} ({unit.fragment})"
    if program.config_file in MAIN_CONFIG_PATHS:
        config_file = facts.host.file(program.config_file)
        if config_file.present and not has_managed_header(config_file):
            yield program.config_file


def _foreign_program_remedy(cluster: Cluster, program: MonitoringProgram) -> Message:
    if program is GRAFANA:
        return Message(
            "set `monitoring.grafana: false`; to add the dashboards to that Grafana, run: ",
            Command("monitoring", cluster=cluster),
        )
    return Message(
        "choose another machine; for your own Prometheus, run: ",
        Command("monitoring", cluster=cluster),
        ". Only if nobody uses this program, uninstall it and delete its configuration",
    )


def _port_errors(monitor: MonitoringHost, facts: MonitoringFacts) -> Iterator[Refused]:
    """Ports on which another process listens. Our own units are ignored, since they may swap ports."""
    own_units = {program.unit for program in MONITORING_PROGRAMS}
    for program in list_enabled_programs(monitor):
        address, _, port = program_listen_address(monitor, program).rpartition(":")
        for socket in facts.sockets:
            is_ours = socket.unit in own_units or (not socket.pid and program_unit_fact(facts, program).active)
            if is_ours or not socket.conflicts_with(address.strip("[]"), int(port)):
                continue
            remedy = f"set `monitoring.{program.product.name}.port` to a free port"
            if is_service_name(socket.unit):
                remedy += f"; or, only if nobody needs {socket.unit}: {format_disable_command(socket.unit)}"
            message = f"port {port}, for {program.title}, is in use by {socket.holder}"
            yield Refused(message, host=monitor.host.name, remedy=remedy)
            break


def is_monitored(cluster: Cluster, facts: MonitoringFacts) -> bool:
    """Whether the monitoring host with these facts has the cluster's configuration."""
    return alertmanager_fragment_path(cluster.name) in facts.parts


def check_members_scrapable(cluster: Cluster, facts: MonitoringFacts) -> None:
    """Warn about members that do not respond to the monitoring host: the verification at the end would time out.

    Raises:
        Refused: The cluster is not monitored yet, and no member responds: on-call would be paged for a cluster that is
            healthy.
    """
    host = monitoring_host(cluster).host
    unreachable_members = {
        name: health
        for name, health in probe_members_from_monitor(cluster).items()
        if health is not None and health.startswith(HEALTH_NO_RESPONSE)
    }
    if not is_monitored(cluster, facts) and len(unreachable_members) == len(cluster.hosts):
        raise Refused(
            f"no member of {cluster.name} responds to {host.name}, so alerts would fire as soon as monitoring runs",
            state="the members serve their metrics; the monitoring host was not changed",
            remedy=f"allow connections from {host.name} to {', '.join(member.scrape_url for member in cluster.hosts)}, "
            "then run again",
        )
    for name, health in unreachable_members.items():
        emit(
            "warning",
            f"{name}: {health} at {cluster.host(name).scrape_url}, queried from {host.name}: check that etcd is up and "
            "no firewall blocks it",
        )
