"""Read the state of a monitoring host in one round trip."""

import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field

from tasks.base.config.cluster import MonitoringHost
from tasks.base.untrusted_input import translate_parse_errors
from tasks.machines.hosts import gather
from tasks.machines.hosts.fact_lines import FactLines
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.gather import FactQuery
from tasks.machines.hosts.gather import build_facts_script as script_for_host
from tasks.machines.preflight.probe import ListeningSocket, listening_sockets_script, parse_listening_sockets
from tasks.machines.ssh.scripts import load_script
from tasks.machines.ssh.shell import Shell
from tasks.operations.monitoring.programs import (
    ALERTMANAGER,
    MONITORING_INSTALL_DIR,
    MONITORING_PROGRAMS,
    UNIT_MARKER_VARIABLE,
    MonitoringProgram,
    list_enabled_programs,
    program_settings,
)

#: Shell function: prints the marker of the unit that a process was started from.
UNIT_MARKER_SHELL_FUNCTION = f"""
started_from() {{
  [ "$1" != 0 ] && [ -r "/proc/$1/environ" ] || return 0
  tr '\\000' '\\n' <"/proc/$1/environ" 2>/dev/null | while IFS='=' read -r name value; do
    [ "$name" != {UNIT_MARKER_VARIABLE} ] || printf %s "$value"
  done
}}
"""
_FACTS_SCRIPT = load_script(__file__, "facts.sh")


@dataclass(frozen=True)
class MonitoringUnitFact:
    """A unit on the monitoring host.

    Args:
        fragment: Path of the unit file; empty if there is none.
        marker: Marker of the unit from which the process was started; empty if none is running or it is not ours.
        replaced: Whether the running binary was deleted or replaced on disk.
    """

    loaded: bool = False
    active: bool = False
    enabled: bool = False
    fragment: str = ""
    marker: str = ""
    replaced: bool = False


@dataclass(frozen=True)
class MonitoringFacts:
    """All facts about a monitoring host.

    Args:
        accounts: Existing system users that have a group with the same name.
        below: Paths in the directories of clusters and of releases.
        parts: The parts of Alertmanager's configuration for all clusters: content by path.
        sockets: Sockets that listen on the programs' ports.
    """

    host: HostFacts
    units: Mapping[str, MonitoringUnitFact] = field(default_factory=dict)
    accounts: frozenset[str] = frozenset()
    below: frozenset[str] = frozenset()
    parts: Mapping[str, str] = field(default_factory=dict)
    sockets: tuple[ListeningSocket, ...] = ()


def monitoring_facts_script(query: FactQuery, monitor: MonitoringHost) -> str:
    """Build the shell script whose output :func:`parse_monitoring_facts` reads."""
    calls = [UNIT_MARKER_SHELL_FUNCTION, _FACTS_SCRIPT]
    calls.append(f"look_below {shlex.quote(MONITORING_INSTALL_DIR)}")
    for program in MONITORING_PROGRAMS:
        calls += [
            f"look_unit {program.unit}",
            f"look_account {program.service}",
            f"look_below {shlex.quote(program.clusters_dir)}",
        ]
    calls.append(f"look_parts {shlex.quote(ALERTMANAGER.clusters_dir)}")
    ports = [program_settings(monitor, program).port for program in list_enabled_programs(monitor)]
    calls.append(listening_sockets_script(ports))
    return script_for_host(query) + "\n".join([*calls, ""])


def gather_monitoring_facts(shell: Shell, query: FactQuery, monitor: MonitoringHost) -> MonitoringFacts:
    """Read the state of the host.

    Raises:
        HostError: The host is unreachable, or its output is damaged.
    """
    return parse_monitoring_facts(
        query, shell.run(monitoring_facts_script(query, monitor), what="checking the monitoring host").stdout
    )


def parse_monitoring_facts(query: FactQuery, stdout: bytes) -> MonitoringFacts:
    """Parse the output of the script.

    Raises:
        CommandFailed: The output is damaged.
    """
    host = gather.parse_host_facts(query, stdout)
    with translate_parse_errors(query.host):
        lines = FactLines(stdout)
        units = lines.rows("unit", 4)
        return MonitoringFacts(
            host,
            {
                name: _parse_unit(lines.decode_text(states), marker, lines.decode_text(executable))
                for name, states, marker, executable in units
            },
            frozenset(name for (name,) in lines.rows("account", 1)),
            frozenset(lines.decode_text(path) for (path,) in lines.rows("below", 1)),
            {lines.decode_text(path): lines.decode_text(content) for path, content in lines.rows("part", 2)},
            parse_listening_sockets(lines, big_endian=host.machine == "s390x"),
        )


def _parse_unit(states: str, marker: str, program: str) -> MonitoringUnitFact:
    properties = dict(line.partition("=")[::2] for line in states.splitlines())
    return MonitoringUnitFact(
        loaded=properties.get("LoadState") == "loaded",
        active=properties.get("ActiveState") == "active",
        enabled=properties.get("UnitFileState", "").startswith("enabled"),
        fragment=properties.get("FragmentPath", ""),
        marker=marker,
        replaced=program.endswith(" (deleted)"),
    )


def program_unit_fact(facts: MonitoringFacts, program: MonitoringProgram) -> MonitoringUnitFact:
    """The fact about a program's unit."""
    return facts.units.get(program.unit, MonitoringUnitFact())
