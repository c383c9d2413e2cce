"""Collects the facts of a host: one script, one round trip, :class:`~tasks.hosts.facts.HostFacts`.

What can't be read is unknown, never absent: if the directory of a path is not accessible, the whole query fails. The
host would look empty otherwise.
"""

from __future__ import annotations

import base64
import hashlib
import math
import posixpath
import re
import shlex
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Literal

from tasks.config.cluster import Host
from tasks.config.release import RELEASE_ARCH_BY_MACHINE
from tasks.errors import AccessDenied, replace_control_chars
from tasks.hosts.facts import DataDir, DataDirFact, DataDirProcess, FileFact, HostFacts, ServiceFact, record_copy_name
from tasks.hosts.log_header import parse_log_header
from tasks.hosts.programs import REQUIRED_PROGRAMS
from tasks.hosts.service_logs import REPORT_FUNCTIONS, explain_service_failure
from tasks.hosts.services import SYSTEMD_UNIT, supervisor_config_path, supervisorctl_command
from tasks.hosts.static_pods import StaticPod, parse_static_pod
from tasks.ssh.scripts import load_script
from tasks.ssh.shell import Shell
from tasks.untrusted_input import build_validated, translate_parse_errors

_FUNCTIONS = load_script(__file__, "observe.sh")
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
    service: Literal["systemd", "static-pod", "supervisor"]
    # For ``service: supervisor``: its configuration, the directory of the logs, then the words of ``supervisorctl``.
    supervisor: tuple[str, ...] = ("", "", "supervisorctl")
    state: str = ""  # the state file
    record_copies: str = ""  # the directory with root's copies of records
    programs: str = ""  # file with the checksums of installed programs
    unit: str = SYSTEMD_UNIT
    existing: bool = False  # whether another tool has set up etcd: its settings say where certificates are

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
            host.service,
            (supervisor_config_path(host), f"{host.paths.prefix}/var/log", *supervisorctl_command(host)),
            host.paths.state_file,
            host.paths.timelines_dir,
            host.paths.checksums_file,
            host.unit,
            bool(host.existing),
        )

    @property
    def paths(self) -> tuple[str, ...]:
        """All paths, in the order in which the script numbers them."""
        return tuple(sorted(self.stat | self.contents))


#: Settings that name a certificate, by the name that it has on our own hosts.
_SETTING_BY_CERTIFICATE = {
    "ca.crt": "ETCD_TRUSTED_CA_FILE",
    "server.crt": "ETCD_CERT_FILE",
    "peer.crt": "ETCD_PEER_CERT_FILE",
}


def build_facts_script(query: FactQuery) -> str:
    """The complete script for one query."""
    calls = ["etcd_find"] if query.existing else []
    calls += [
        "report_host",
        f"report_tools {REQUIRED_PROGRAMS}{' systemctl useradd' if query.service == 'systemd' else ''}",
        f"report_programs {shlex.quote(query.programs)}",
    ]
    for number, path in enumerate(query.paths):
        path_words = shlex.quote(path)
        setting = _SETTING_BY_CERTIFICATE.get(posixpath.basename(path))
        if query.existing and setting:
            path_words = f'"$(etcd_file {setting} {path_words})" read_as_member'
        calls.append(f"report_file {number} {'content' if path in query.contents else 'stat'} {path_words}")
    calls += [*_list_data_calls(query), "report_data_disk"]
    calls.append(f"report_data_users {shlex.quote(query.data_dir)}")
    if query.existing:
        calls.append('blob etcd "$(etcd_version)"')
    else:
        calls.append(f"report_etcd {shlex.join([query.etcd, query.user if query.service == 'systemd' else ''])}")
    calls.append(f"report_user {shlex.quote(query.user)}")
    if query.service == "systemd":
        calls.append(f"{REPORT_FUNCTIONS}report_systemd {query.unit}")
    elif query.service == "static-pod":
        calls += ["report_pod", "report_manifests"]
    else:
        calls.append(f"{REPORT_FUNCTIONS}report_supervisor etcd {shlex.join(query.supervisor)}")
    return "\n".join([_FUNCTIONS, *calls, "clock end", ""])


def _list_data_calls(query: FactQuery) -> list[str]:
    return [
        f"report_data_dir {shlex.join([query.data_dir, query.state])}",
        f"report_record_copies {shlex.quote(query.record_copies)}",
    ]


_ACTIVE_STATE_BY_SUPERVISOR_STATE = {
    "RUNNING": "active",
    "STARTING": "activating",
    "BACKOFF": "activating",
    "STOPPING": "deactivating",
    "EXITED": "activating",  # autorestart=true
    "FATAL": "failed",
}


#: By systemd's ExecMainCode, which is si_code of waitid(2).
_PROCESS_ENDINGS = {"1": "exited", "2": "killed", "3": "exited"}


def read_host_facts(shell: Shell, query: FactQuery) -> HostFacts:
    """Collect the facts of a host; nothing is changed there.

    Raises:
        HostUnreachable: No connection.
        AccessDenied: Login or sudo refused, or something can only be read by root.
        CommandFailed: The script failed, or its output is damaged.
    """
    output = shell.run(build_facts_script(query), what="checking the host")
    return parse_host_facts(query, output.stdout, began=output.began, ended=output.ended)


def read_data_facts(shell: Shell, query: FactQuery) -> HostFacts:
    """Collect only the state file and the data directories, which is much faster; all other facts are empty.

    Args:
        query: Without paths. For the errors, see :func:`read_host_facts`.
    """
    calls = ["etcd_find"] if query.existing else []
    script = "\n".join([_FUNCTIONS, *calls, *_list_data_calls(query), "clock end", ""])
    return parse_host_facts(query, shell.run(script, what="checking the data directory").stdout)


def read_static_pods(shell: Shell) -> tuple[StaticPod, ...]:
    """Read the manifests of etcd and Kubernetes; none unless etcd runs as a static pod. See :func:`read_host_facts`."""
    if shell.host.service != "static-pod":
        return ()
    output = shell.run(f"{_FUNCTIONS}\nreport_manifests\n", what="reading the manifests of static pods")
    with translate_parse_errors(shell.host.name):
        return _parse_manifests(FactLines(output.stdout))


class FactLines:
    """Output of a script that collects facts: each line has a key and fields, separated by tabs.

    To be used in a block of :func:`tasks.untrusted_input.translate_parse_errors`.
    """

    def __init__(self, stdout: bytes) -> None:
        self._rows: dict[str, list[list[str]]] = {}
        for line in stdout.decode("ascii", errors="replace").splitlines():
            key, *fields = replace_control_chars(line).split("\t")
            self._rows.setdefault(key, []).append(fields)

    def rows(self, key: str, fields: int | None = None) -> list[list[str]]:
        """The fields of all lines with that key.

        Raises:
            ValueError: A line has a different number of fields.
        """
        rows = self._rows.get(key, [])
        if fields is not None and any(len(row) != fields for row in rows):
            raise ValueError(f"not {fields} fields: {key}")
        return rows

    def first(self, key: str) -> str | None:
        """The only field of the first line with that key; None if there is no line."""
        rows = self.rows(key, 1)
        return rows[0][0].strip() if rows else None

    def first_number(self, key: str) -> float | None:
        """As :meth:`first`, as a number; None also if it is not a number."""
        try:
            number = float(self.first(key) or "")
        except ValueError:
            return None
        return number if math.isfinite(number) else None

    def first_text(self, key: str) -> str:
        """As :meth:`first`, decoded; empty if there is none."""
        return self.decode_text(self.first(key) or "")

    def decode_text(self, field: str) -> str:
        """Decode a field that may contain any text; control characters are replaced."""
        return replace_control_chars(self.decode_bytes(field).decode(errors="replace"))

    def decode_bytes(self, field: str) -> bytes:
        """Decode a field: base64, or plain text after ``=``."""
        return field[1:].encode() if field.startswith("=") else base64.b64decode(field, validate=True)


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
        missing_tools=tuple(row[0] for row in lines.rows("missing", 1)),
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
    files: dict[str, FileFact] = {}
    for index, kind, *fields in lines.rows("file"):
        number = int(index)
        path, attributes = paths[number], dict[str, object]()
        if kind != "absent":
            mode, owner, group, size = fields[0].split(" ")
            attributes = {"mode": int(mode, 8), "owner": owner, "group": group, "size": size}
            attributes |= {"sha256": checksums.get(number), "content": contents.get(number)}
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
    return build_validated(
        DataDirFact,
        kind=kind,
        entries=[lines.decode_text(row[0]) for row in lines.rows("data_entry", 1)],
        owner=owner,
        mode=int(mode, 8),
        mount_point=lines.first("data_mount") == "yes",
        free_bytes=int(free) if free is not None else None,
        path=lines.first_text("data_path").strip() or query.data_dir,
        users=[_parse_data_dir_process(lines, row) for row in lines.rows("data_user", 4)],
        purged_by=[row[0] for row in lines.rows("data_package", 1)],
        mounted_on=lines.first_text("data_mounted_on"),
        not_mounted=lines.first_text("data_not_mounted"),
        read_only=lines.first("data_read_only") == "yes",
        base_owner=lines.first("data_base_owner") or "",
        file_owners=sorted({row[0] for row in lines.rows("data_file_owner", 1)}),
        all=[_parse_data_dir(lines, row) for row in lines.rows("data", 3)],
        ids=parse_log_header(lines.decode_bytes(lines.first("data_log_header") or "")),
        database_bytes=int(lines.first_number("data_database_bytes") or 0),
        database_written=lines.first_number("data_database_written") or 0.0,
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
    return build_validated(DataDir, path=lines.decode_text(row[1]), **flag_values, **record)


def _parse_data_dir_process(lines: FactLines, row: list[str]) -> DataDirProcess:
    program, cgroup, directory = map(lines.decode_text, row[1:])
    return build_validated(DataDirProcess, pid=row[0], program=program.strip(), cgroup=cgroup, directory=directory)


def _parse_service(query: FactQuery, lines: FactLines) -> ServiceFact:
    environ = None
    if lines.first("service_environ") is not None:
        environ = dict(pair.partition("=")[::2] for pair in lines.first_text("service_environ").splitlines())
    parsers: dict[str, Callable[[FactLines], ServiceFact]] = {
        "systemd": partial(_parse_systemd_service, existing=query.existing),
        "static-pod": _parse_static_pod,
        "supervisor": _parse_supervisor_service,
    }
    service = parsers[query.service](lines)
    program = lines.first_text("service_program")
    replaced = None
    if program:
        replaced = program.endswith(" (deleted)") or _runs_previous_version(program, lines.first_text("etcd_program"))
    process_facts = {"environ": environ, "program": program.removesuffix(" (deleted)"), "exe_replaced": replaced}
    forcing_files = sorted({lines.decode_text(row[0]) for row in lines.rows("service_forces", 1)})
    return build_validated(ServiceFact, **vars(service) | process_facts | {"force_new_cluster_in": forcing_files})


def _runs_previous_version(running: str, installed: str) -> bool:
    """Whether a member runs a version of etcd that is installed, but no longer the current one."""
    return running != installed and re.search(r"/etcd-v[^/]+/etcd$", running) is not None


def _parse_systemd_service(lines: FactLines, *, existing: bool) -> ServiceFact:
    states = dict(line.partition("=")[::2] for line in lines.first_text("service_systemd").splitlines())
    if states.get("LoadState", "not-found") == "not-found":
        return ServiceFact(known=False)
    exits = _exits_by_itself(states, existing=existing)
    failure = "etcd has ended by itself, as a member does that the others have removed" if exits else ""
    if report := lines.first_text("service_failure"):
        failure = explain_service_failure(report)
    return ServiceFact(
        known=True,
        active=states.get("ActiveState", "inactive"),
        enabled=states.get("UnitFileState", "").startswith("enabled"),
        main_pid=int(states.get("MainPID") or 0),
        stale=states.get("NeedDaemonReload") == "yes",
        unit_settings=tuple(re.findall(r"\b(ETCD_[A-Z0-9_]+)=", states.get("Environment", ""))),
        drop_ins=tuple(states.get("DropInPaths", "").split()),
        failure=failure,
        exits=exits,
    )


def _exits_by_itself(states: Mapping[str, str], *, existing: bool) -> bool:
    """Whether etcd ends by itself whenever it is started, from the properties of its unit.

    Args:
        existing: Whether the unit is another tool's. It may run a wrapper, which also exits when etcd is stopped.
    """
    if int(states.get("MainPID") or 0):
        return False
    ending = _PROCESS_ENDINGS.get(states.get("ExecMainCode", ""), "not started")
    restarts = int(states.get("NRestarts") or 0)
    if states.get("ActiveState") == "activating":
        # "not started" is also the moment in which systemd restarts a process that was killed once.
        return (ending == "exited" and restarts >= 1) or (ending == "not started" and restarts >= 2)
    # A member that the others have removed exits with status 0, and is not restarted; one that is stopped kills itself.
    return not existing and ending == "exited" and states.get("ExecMainStatus") == "0"


def _parse_static_pod(lines: FactLines) -> ServiceFact:
    if lines.first("service_pod") is None:  # only the data was observed
        return ServiceFact(known=False)
    active, pid, _ = lines.first_text("service_pod").split()
    if active == "absent":
        return ServiceFact(known=False)
    log = lines.first_text("service_failure")
    failure = explain_service_failure(log) if active == "activating" and log else ""
    return ServiceFact(known=True, active=active, enabled=active != "inactive", main_pid=int(pid), failure=failure)


def _parse_manifests(lines: FactLines) -> tuple[StaticPod, ...]:
    pods = (
        parse_static_pod(
            lines.decode_text(path), lines.decode_bytes(content)[:_MAX_MANIFEST_BYTES], stopped=bool(aside)
        )
        for aside, path, content in lines.rows("manifest", 3)[:_MAX_MANIFESTS]
    )
    return tuple(pod for pod in pods if pod)


def _parse_supervisor_service(lines: FactLines) -> ServiceFact:
    if lines.first("service_supervisor") in (None, "none"):
        return ServiceFact(known=False)
    status = lines.first_text("service_supervisor").split()
    state = status[1] if len(status) > 1 and status[0] == "etcd" else "STOPPED"
    pid = re.search(r" pid (\d+)", lines.first_text("service_supervisor"))
    report = lines.first_text("service_failure")
    return ServiceFact(
        known=True,
        active=_ACTIVE_STATE_BY_SUPERVISOR_STATE.get(state, "inactive"),
        enabled=True,  # autostart=true
        main_pid=int(pid[1]) if pid else 0,
        failure=explain_service_failure(report) if report else "",
        exits=lines.first("service_exits") == "yes",
    )
