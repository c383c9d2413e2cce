"""Collects the facts of a host: one script, one round trip, :class:`~tasks.machines.hosts.facts.HostFacts`.

What can't be read is unknown, never absent: if the directory of a path is not accessible, the whole query fails. The
host would look empty otherwise.
"""

import hashlib
import re
import shlex
from collections.abc import Iterable
from dataclasses import dataclass

from tasks.base.config.cluster import Host
from tasks.base.config.release import RELEASE_ARCH_BY_MACHINE
from tasks.base.untrusted_input import build_validated, translate_parse_errors
from tasks.errors import AccessDenied, CommandFailed, EtcdFlowsError, replace_control_chars
from tasks.machines.hosts.fact_lines import FACT_FUNCTIONS, FactLines
from tasks.machines.hosts.facts import (
    DataDir,
    DataDirFact,
    DataDirProcess,
    FileFact,
    HostFacts,
    PlannedSettings,
    ServiceFact,
    record_copy_name,
)
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.hosts.kinds.base import HostKind
from tasks.machines.hosts.log_header import parse_log_header
from tasks.machines.hosts.programs import REQUIRED_PROGRAMS, describe_missing_programs, format_install_remedy
from tasks.machines.hosts.settings.client_choice import choose_client_certificate, read_configured_certificate
from tasks.machines.hosts.settings.sources import SOURCE_FUNCTIONS, MemberSettings, parse_member_settings
from tasks.machines.hosts.static_pods import StaticPod, parse_static_pod
from tasks.machines.ssh.scripts import load_script
from tasks.machines.ssh.shell import Shell

_OBSERVE_FUNCTIONS = load_script(__file__, "observe.sh")
_FUNCTIONS = FACT_FUNCTIONS + SOURCE_FUNCTIONS + _OBSERVE_FUNCTIONS
_MAX_MANIFESTS, _MAX_MANIFEST_BYTES = 64, 65536  # kubeadm writes four, of up to 4 KB


@dataclass(frozen=True)
class FactQuery:
    """The facts to collect from a host."""

    host: str
    stat: frozenset[str]  # paths whose kind, owner, mode and checksum are collected
    contents: frozenset[str]  # paths whose content is collected, too (up to 1 MiB)
    data_dir: str
    etcd: str
    user: str
    kind: HostKind
    state: str = ""  # the state file
    record_copies: str = ""  # the directory with root's copies of records
    programs: str = ""  # file with the checksums of installed programs
    wrapper: str = ""  # path of the etcdctl wrapper

    def __post_init__(self) -> None:
        for path in self.contents:
            if path.endswith(".key"):
                raise ValueError(f"the content of a private key is never fetched: {path}")
        for path in (*self.stat, *self.contents, self.data_dir, self.etcd):
            if not path.startswith("/") or "\0" in path:
                raise ValueError(f"not an absolute path: {path!r}")

    @classmethod
    def for_host(cls, host: Host, *, user: str, stat: Iterable[str], contents: Iterable[str]) -> FactQuery:
        """The query for a host of a cluster."""
        return cls(
            host.name,
            frozenset(stat),
            frozenset(contents),
            host.paths.data_dir,
            f"{host.paths.install_dir}/etcd",
            user,
            get_host_kind(host),
            host.paths.state_file,
            host.paths.timelines_dir,
            host.paths.checksums_file,
            host.paths.etcdctl_wrapper,
        )

    @property
    def paths(self) -> tuple[str, ...]:
        """All paths, in the order in which the script numbers them."""
        return tuple(sorted(self.stat | self.contents))


def build_facts_script(query: FactQuery) -> str:
    """The complete script for one query."""
    kind = query.kind
    calls = [
        "report_host",
        " ".join(["report_tools", REQUIRED_PROGRAMS, *kind.required_programs]),
        f"report_programs {shlex.quote(query.programs)}",
    ]
    if own_paths := [path for path in query.paths if kind.format_file_source(path) == shlex.quote(path)]:
        calls.append(f"prefetch_attributes {shlex.join(own_paths)}")
    for number, path in enumerate(query.paths):
        wanted = "content" if path in query.contents else "stat"
        calls.append(f"report_file {number} {wanted} {kind.format_file_source(path)}")
    calls += [
        *_list_data_calls(query),
        "report_data_disk",
        f"report_wrapper_dir {shlex.quote(query.wrapper)}",
        f"report_data_users {shlex.quote(query.data_dir)}",
        kind.report_version_script(query.etcd, query.user),
        f"report_user {shlex.quote(query.user)}",
        kind.report_service_script(),
    ]
    return _join_calls(kind, calls)


def _join_calls(kind: HostKind, calls: Iterable[str]) -> str:
    return f"{_FUNCTIONS}\n{kind.require_settings_script(with_next_start=True)}" + "\n".join([*calls, "clock end", ""])


def _list_data_calls(query: FactQuery) -> list[str]:
    return [
        f"report_data_dir {shlex.join([query.data_dir, query.state])}",
        f"report_record_copies {shlex.quote(query.record_copies)}",
    ]


def read_host_facts(shell: Shell, query: FactQuery) -> HostFacts:
    """Collect the facts of a host; nothing is changed there.

    Raises:
        HostUnreachable: No connection.
        AccessDenied: Login or sudo refused, or something can only be read by root.
        CommandFailed: The script failed, or its output is damaged.
    """
    try:
        output = shell.run(build_facts_script(query), what="checking the host")
        return parse_host_facts(query, output.stdout, began=output.began, ended=output.ended)
    except CommandFailed as error:
        if programs := _find_missing_programs(shell):  # the script needs some of them to report that
            remedy = format_install_remedy(programs)
            raise CommandFailed(describe_missing_programs(programs), host=shell.host.name, remedy=remedy) from error
        raise


def _find_missing_programs(shell: Shell) -> list[str]:
    script = f'for name in {REQUIRED_PROGRAMS}; do command -v "$name" >/dev/null || echo "$name"; done\n'
    try:
        names = shell.run(script, check=False).text.split()
    except EtcdFlowsError:
        return []
    return [name for name in REQUIRED_PROGRAMS.split() if name in names]


def read_data_facts(shell: Shell, query: FactQuery) -> HostFacts:
    """Collect only the state file and the data directories, which is much faster; all other facts are empty.

    Args:
        query: A query without paths. For the errors, see :func:`read_host_facts`.
    """
    script = _join_calls(query.kind, _list_data_calls(query))
    return parse_host_facts(query, shell.run(script, what="checking the data directory").stdout)


def read_static_pods(shell: Shell) -> tuple[StaticPod, ...]:
    """Read the manifests of etcd and Kubernetes; none unless it is a node of kubeadm. See :func:`read_host_facts`."""
    if not shell.host.is_kubeadm_node:
        return ()
    output = shell.run(f"{_FUNCTIONS}\nreport_manifests\n", what="reading the manifests of static pods")
    with translate_parse_errors(shell.host.name):
        return _parse_manifests(FactLines(output.stdout))


def parse_host_facts(query: FactQuery, stdout: bytes, *, began: float = 0.0, ended: float = 0.0) -> HostFacts:
    """Parse the output of the script.

    Args:
        began: Unix time on the worker when the script was sent.
        ended: Unix time on the worker when the complete output had arrived.

    Raises:
        AccessDenied: A path can only be read by root.
        CommandFailed: The output is damaged.
    """
    with translate_parse_errors(query.host):
        return _parse_facts(query, FactLines(stdout), began, ended)


def _parse_facts(query: FactQuery, lines: FactLines, began: float, ended: float) -> HostFacts:
    if lines.first("begin") is None or lines.first("end") is None:
        raise ValueError("a part of the output is missing")
    offset, error = _compute_clock_offset(lines, began, ended)
    os_id, _, os_version = lines.first_text("os").partition("\n")
    version = re.match(r"etcd Version: (\S+)", lines.first_text("etcd"))
    systemd = re.match(r"systemd (\d+)", lines.first_text("systemd"))
    machine = lines.first_text("machine")
    return build_validated(
        HostFacts,
        host=query.host,
        hostname=lines.first_text("hostname"),
        arch=RELEASE_ARCH_BY_MACHINE.get(machine, machine),
        machine=machine,
        os_id=os_id,
        os_version=os_version,
        kernel=lines.first_text("kernel"),
        systemd=int(systemd[1]) if systemd else None,
        login_user=lines.first_text("login"),
        cpus=int(lines.first_number("cpus") or 0),
        memory_bytes=int(lines.first_number("memory_kib") or 0) * 1024,
        clock_offset=offset,
        clock_error=error,
        missing_tools=_read_missing_programs(lines),
        etcd_version=version[1] if version else None,
        etcd_kept=tuple(row[0] for row in lines.rows("etcd_kept", 1)),
        etcd_user=lines.first("user") == "yes",
        etcd_closed=lines.first("etcd_closed") == "yes",
        service=_parse_service(query, lines),
        data_dir=_parse_data_dir_fact(query, lines),
        files=_parse_files(query, lines),
        state=lines.first_text("state"),
        boot=lines.first("boot") or "",
        static_pods=_parse_manifests(lines),
        wrapper_read_only=lines.first("wrapper_read_only") == "yes",
    )


def _compute_clock_offset(lines: FactLines, began: float, ended: float) -> tuple[float | None, float]:
    """Seconds that the host's clock is ahead of ours, and the maximum error.

    From two readings of its clock, and two of ours around them (as in NTP, RFC 5905, 8).
    """
    first, last = lines.first_number("begin"), lines.first_number("end")
    if first is None or last is None or ended <= began:
        return None, 0.0
    return ((first - began) + (last - ended)) / 2, max(0.0, ((ended - began) - (last - first)) / 2)


def _access_denied_error(query: FactQuery, path: str) -> AccessDenied:
    return AccessDenied(
        f"{path} can't be read without root",
        host=query.host,
        state="nothing was changed",
        remedy="allow sudo for this login (ssh.sudo: auto), or log in as root",
    )


def _parse_files(query: FactQuery, lines: FactLines) -> dict[str, FileFact]:
    paths = dict(enumerate(query.paths))
    for (index,) in lines.rows("denied", 1):
        raise _access_denied_error(query, paths[int(index)])
    contents = {int(index): lines.decode_bytes(value) for index, value in lines.rows("content", 2)}
    checksums = {number: hashlib.sha256(content).hexdigest() for number, content in contents.items()}
    checksums |= {int(index): value for index, value in lines.rows("sha256", 2)}
    public_keys = {int(index): lines.decode_bytes(value) for index, value in lines.rows("public_key", 2)}
    files: dict[str, FileFact] = {}
    for index, kind, *fields in lines.rows("file"):
        number = int(index)
        path, attributes = paths[number], dict[str, object]()
        if kind != "absent":
            mode, owner, group, size = fields[0].split(" ")
            attributes = {"mode": int(mode, 8), "owner": owner, "group": group, "size": size}
            attributes |= {"sha256": checksums.get(number), "content": contents.get(number)}
            attributes["public_key"] = public_keys.get(number)
        files[path] = build_validated(FileFact, path=path, kind=kind, **attributes)
    if len(files) < len(paths):
        raise ValueError("a file is missing")
    return files


def _parse_data_dir_fact(query: FactQuery, lines: FactLines) -> DataDirFact:
    kind = lines.first("data_dir")
    if kind == "denied":
        raise _access_denied_error(query, lines.first_text("data_path").strip() or query.data_dir)
    mode, _, owner = (lines.first("data_attributes") or "0 ").partition(" ")
    free = lines.first_number("data_free")
    log_header = lines.decode_bytes(lines.first("data_log_header") or "")
    ids = parse_log_header(log_header)
    return build_validated(
        DataDirFact,
        kind=kind,
        entries=[lines.decode_text(row[0]) for row in lines.rows("data_entry", 1)],
        owner=owner,
        mode=int(mode, 8),
        mount_point=lines.first("data_mount") == "yes",
        free_bytes=int(free) if free is not None else None,
        partial_bytes=sum(int(row[0]) for row in lines.rows("data_partial", 1)),
        path=lines.first_text("data_path").strip() or query.data_dir,
        users=[_parse_data_dir_process(lines, row) for row in lines.rows("data_user", 4)],
        purged_by=[row[0] for row in lines.rows("data_package", 1)],
        mounted_on=lines.first_text("data_mounted_on"),
        not_mounted=lines.first_text("data_not_mounted"),
        read_only=lines.first("data_read_only") == "yes",
        base_owner=lines.first("data_base_owner") or "",
        file_owners=sorted({row[0] for row in lines.rows("data_file_owner", 1)}),
        all=[_parse_data_dir(lines, row) for row in lines.rows("data", 3)],
        ids=ids,
        separate_log_dir=lines.first_text("data_log_dir"),
        is_log_header_damaged=ids is None and bool(log_header or lines.first("data_log_empty")),
        has_seen_election=bool(lines.first("data_log_elected")),
        database_bytes=int(lines.first_number("data_database_bytes") or 0),
        database_header=lines.decode_bytes(lines.first("data_database_header") or ""),
        database_written=lines.first_number("data_database_written") or 0.0,
        log_written=max((int(row[0]) for row in lines.rows("data_log_written", 1)), default=0.0),
    )


def _parse_data_dir(lines: FactLines, row: list[str]) -> DataDir:
    flags = row[0].split()
    flag_values = {
        name: name.replace("_", "-") in flags for name in ("log", "database", "prepared", "start_empty", "replaced")
    }
    # Without a state file, the system may have been reinstalled: then the data disk has all that is left.
    has_copy = [record_copy_name(lines.decode_bytes(row[2]))] in lines.rows("record_copy", 1)
    record_field = "record" if has_copy or lines.first("state") is None else "unconfirmed_record"
    record = {record_field: lines.decode_text(row[2])}
    last_written = next((int(time) for path, time in lines.rows("data_written", 2) if path == row[1]), 0)
    return build_validated(DataDir, path=lines.decode_text(row[1]), last_written=last_written, **flag_values, **record)


def _parse_data_dir_process(lines: FactLines, row: list[str]) -> DataDirProcess:
    program, cgroup, directory = map(lines.decode_text, row[1:])
    return build_validated(DataDirProcess, pid=row[0], program=program.strip(), cgroup=cgroup, directory=directory)


def _parse_service(query: FactQuery, lines: FactLines) -> ServiceFact:
    service = query.kind.parse_service(lines)
    program = lines.first_text("service_program")
    replaced = None
    if program:
        replaced = program.endswith(" (deleted)") or _runs_previous_version(program, lines.first_text("etcd_program"))
    process_facts: dict[str, object] = {
        "program": program.removesuffix(" (deleted)"),
        "exe_replaced": replaced,
    }
    process_facts["deleted_files"] = sorted({row[0] for row in lines.rows("service_deleted", 1)})
    process_facts["proxy_variables"] = sorted(lines.first_text("service_proxy").split())
    return build_validated(ServiceFact, **vars(service) | process_facts | _parse_settings(query.kind, lines))


def _parse_settings(kind: HostKind, lines: FactLines) -> dict[str, object]:
    """The fields of :class:`ServiceFact` about etcd's settings."""
    member = parse_member_settings(lines)
    # Our own file is written again before any restart, and then no longer overrides what someone has added elsewhere.
    lasting = parse_member_settings(lines, kind.host.paths.env_file) if kind.permits_setup_changes else member
    facts: dict[str, object] = {"force_new_cluster_in": lasting.find_forcing_file()}
    if lines.first("service_readable"):
        facts["environ"] = _select_running_settings(kind, member, lines.first_text("service_data_dir"))
    if member.next is None or member.start is None:
        return facts
    given = member.start.invocation  # by the unit, even if a script starts etcd
    has_settings = given.arguments or not {"ETCD_LISTEN_PEER_URLS", "ETCD_CONFIG_FILE"}.isdisjoint(given.variables)
    facts["planned"] = build_validated(
        PlannedSettings,
        values=member.next.values,
        used_values=member.running.values if member.running else {},
        is_exact=member.start.is_exact,
        is_hidden=not member.start.shows_command and not has_settings,
        problem=member.next_problem,
        settings_files=member.start.settings_files,
        config_file=member.next.config_file,
    )
    if kind.permits_setup_changes:
        return facts
    if member.start.is_exact and not member.pod:
        keeps_data_dir = lines.first("service_keeps_data_dir")
        facts["next_data_dir"] = kind.host.paths.data_dir if keeps_data_dir else member.next.get_path("ETCD_DATA_DIR")
    if kind.host.client_scheme == "https":
        choice = choose_client_certificate(member.next, member.next_files, read_configured_certificate(kind.host))
        facts["login_doubt"] = choice.doubt
    return facts


def _select_running_settings(kind: HostKind, member: MemberSettings, data_dir: str) -> dict[str, str]:
    """Our own setup has only variables, which are compared with its files. Another tool's may have any form.

    Args:
        data_dir: The directory of the timeline that another tool's member runs; empty if it keeps its data elsewhere.
    """
    if member.running is None:
        return {}
    variables = {name: word.text for name, word in member.running.invocation.variables.items()}
    if not kind.permits_setup_changes:
        variables = member.running.values | ({"ETCD_DATA_DIR": data_dir} if data_dir else {})
    # maintain-cluster sets that for one start only.
    return {name: replace_control_chars(text) for name, text in variables.items() if "BOOTSTRAP_DEFRAG" not in name}


def _runs_previous_version(running: str, installed: str) -> bool:
    """Whether a member runs a version of etcd that is installed, but no longer the current one."""
    return running != installed and re.search(r"/etcd-v[^/]+/etcd$", running) is not None


def _parse_manifests(lines: FactLines) -> tuple[StaticPod, ...]:
    pods = (
        parse_static_pod(
            lines.decode_text(path), lines.decode_bytes(content)[:_MAX_MANIFEST_BYTES], stopped=bool(aside)
        )
        for aside, path, content in lines.rows("manifest", 3)[:_MAX_MANIFESTS]
    )
    return tuple(pod for pod in pods if pod)


def _read_missing_programs(lines: FactLines) -> tuple[str, ...]:
    """Without those that the host has no use for: ``useradd`` is needed only until etcd's user exists."""
    needless_programs = ["useradd"] if lines.first("user") == "yes" else []
    return tuple(row[0] for row in lines.rows("missing", 1) if row[0] not in needless_programs)
