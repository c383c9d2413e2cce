"""What a running member would find if it were started again: its unit, its settings, and the files that these name."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Literal

from tasks.base.config.cluster import Host
from tasks.base.run import task
from tasks.base.untrusted_input import ForeignText, build_validated, translate_parse_errors
from tasks.machines.hosts.fact_lines import FactLines
from tasks.machines.hosts.facts import HostFacts, PlannedSettings
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.ssh.errors import is_transient_host_error
from tasks.machines.ssh.scripts import load_script, shell_assignments
from tasks.machines.ssh.shell import open_shell

_FUNCTIONS = load_script(__file__, "next_start.sh")


@dataclass(frozen=True)
class NeededFile:
    """A file or a directory that a start opens.

    Args:
        path: The path as the member sees it.
        problem: Why the member's user can't use it; None if it can.
        certificates: The certificates in it, if it is a file for those, in PEM.
    """

    kind: Literal["program", "certificate", "file", "data"]
    path: ForeignText
    problem: Literal["missing", "empty", "denied"] | None = None
    certificates: bytes = field(default=b"", repr=False)


@dataclass(frozen=True)
class NextStart:
    """The next start of a running member.

    Args:
        settings: Its settings, by the names of their variables.
        used_settings: The settings of the running process.
        problem: Why etcd would refuse its settings; empty if nothing shows that.
        missing_unit_files: The unit's own file, and the files with variables and the programs that it requires first.
        changed_unit_files: The unit's files that were changed after the process had started, if the settings don't show
            how.
        missing_user: The unit's user, if the host no longer has it.
        settings_files: The unit's files with variables.
        replaced_volumes: The host's directories that are no longer those which the running pod has mounted.
        kubelet_problems: Why the kubelet would not start the pod.
    """

    settings: dict[ForeignText, ForeignText]
    used_settings: dict[ForeignText, ForeignText]
    files: tuple[NeededFile, ...] = ()
    problem: ForeignText = ""
    missing_unit_files: tuple[ForeignText, ...] = ()
    changed_unit_files: tuple[ForeignText, ...] = ()
    missing_user: ForeignText = ""
    settings_files: tuple[ForeignText, ...] = ()
    replaced_volumes: tuple[ForeignText, ...] = ()
    kubelet_problems: tuple[Literal["disabled", "stopped"], ...] = ()


@task("read-next-start", "next start {host.name}", is_transient_host_error)
def read_next_start(host: Host, facts: HostFacts) -> NextStart | None:
    """Observe the next start of a host's member; nothing is changed.

    Returns:
        None if the member's process was not found.

    Raises:
        HostError: The host does not respond, or the script has failed.
    """
    script = get_host_kind(host).report_next_start_script(facts)
    if not script:
        return NextStart({}, {})
    planned = facts.service.planned
    if planned is None:
        return None
    # The kubelet restarts a pod whose manifest has changed, and of a script, only its last start is known.
    is_exact = planned.is_exact and not host.is_kubeadm_node
    settings = planned.values if is_exact else planned.used_values
    values = shell_assignments(
        named_files="".join(f"{kind} {path}\n" for kind, path in _list_named_files(settings)),
        config_file=planned.config_file,
        is_exact="yes" if is_exact else "",
    )
    with open_shell(host) as shell:
        output = shell.run(values + _FUNCTIONS + script, what="checking the next start of etcd")
    with translate_parse_errors(host.name):
        return _parse_next_start(FactLines(output.stdout), planned, settings)


def _list_named_files(settings: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield the kind and the path of each file that etcd opens with these settings."""
    for name, path in settings.items():
        if name.endswith("_FILE"):
            yield "certificate" if name.endswith(("_CERT_FILE", "_CA_FILE")) else "file", path
        elif name == "ETCD_DATA_DIR":
            yield "data", f"{path}/member"  # this may be a link, which the paths of the open files don't show


def _parse_next_start(lines: FactLines, planned: PlannedSettings, settings: Mapping[str, str]) -> NextStart | None:
    if lines.first("found") is None:
        return None
    problems = {int(number): problem for number, problem in lines.rows("unusable", 2)}
    certificates = {int(number): lines.decode_bytes(pem) for number, pem in lines.rows("certificates", 2)}
    files = [
        build_validated(
            NeededFile,
            kind=kind,
            path=lines.decode_text(path),
            problem=problems.get(number),
            certificates=certificates.get(number, b""),
        )
        for number, (kind, path) in enumerate(lines.rows("needed", 2))
    ]
    return build_validated(
        NextStart,
        settings=settings,
        used_settings=planned.used_values,
        problem=planned.problem,
        files=files,
        missing_unit_files=[lines.decode_text(path) for (path,) in lines.rows("missing_unit_file", 1)],
        changed_unit_files=sorted({lines.decode_text(path) for (path,) in lines.rows("changed_unit_file", 1)}),
        missing_user=lines.first_text("missing_user"),
        settings_files=[planned.config_file] if planned.config_file else planned.settings_files,
        replaced_volumes=[lines.decode_text(path) for (path,) in lines.rows("replaced_volume", 1)],
        kubelet_problems=[problem for (problem,) in lines.rows("kubelet", 1)],
    )
