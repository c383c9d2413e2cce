"""Renders the unit and supervisor's configuration for etcd, and the ``etcdctl`` wrapper for root.

The unit was tested on Debian 12 (systemd 252) and Debian 13 (systemd 257): with its own user, with a mount point as
data directory, and with directories created inside it later. ``systemd-analyze security`` rates it 1.4 ("OK") on both.
"""

from __future__ import annotations

import shlex

from tasks.config.cluster import Cluster, Host, bracket_ipv6
from tasks.errors import InputError
from tasks.hosts.services import systemd_hardening_settings
from tasks.releases.etcd_versions import version_features
from tasks.ssh.scripts import load_script, shell_assignments
from tasks.timelines.record import PREPARED_RECORD_FILE, START_EMPTY_MARKER, TIMELINE_RECORD_FILE

_SOCKET_LIMIT = 100  # sun_path has 108 bytes (unix(7)); supervisor appends a process ID while it creates the socket

# supervisord runs nothing after a start, so this runs next to etcd ($$), until that has written its log or has ended.
_REMOVE_PERMIT_SCRIPT = (
    f'while [ -e "$ETCD_DATA_DIR/{START_EMPTY_MARKER}" ] && kill -0 $$ 2>/dev/null; do sleep 0.1; '
    f'! ls "$ETCD_DATA_DIR"/member/wal/*.wal >/dev/null 2>&1 || rm -f "$ETCD_DATA_DIR/{START_EMPTY_MARKER}"; done'
)

MANAGED_FILE_HEADER = (
    "Written by etcd-flows from the cluster file, and written again on its next run: change the cluster file instead."
)


def _quote_unit_word(text: str) -> str:
    """A path as one word of a unit file: quoted if needed, percent signs doubled (systemd.unit(5), specifiers)."""
    escaped = text.replace("%", "%%").replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"' if any(char in text for char in " \t\"'\\;") else escaped


def _is_below(path: str, *roots: str) -> bool:
    return any(path == root or path.startswith(f"{root}/") for root in roots)


def effective_unit_lines(unit: bytes) -> list[str]:
    """Lines of a unit file that affect a running member; commands before and after a start are left out."""
    lines = unit.decode(errors="replace").splitlines()
    return [line for line in lines if not line.startswith(("ExecStartPre=", "ExecStartPost="))]


def start_guard_script(host: Host) -> str:
    """Shell commands that fail unless the member may start: only on the data in its state file, and not if it is held.

    A member without its data has lost its votes. Two of them would form a new, empty cluster with the old ids, and the
    remaining data would then look damaged (seen on etcd 3.6). Without a write-ahead log etcd starts from scratch,
    whatever else exists (its ``wal.Exist``). A member that joins, or that is part of a new cluster, may do that once.

    The commands run as etcd's user, since it can write where they work. They use the variables of the state file, and
    log in the same format as etcd.
    """
    missing = (
        "the data of timeline $TIMELINE is missing. If its disk is not mounted, mount it. Otherwise, "
        "check-cluster shows how to repair it"
    )
    lines = (
        """say() { printf '{"level":"fatal","msg":"refused to start: %s"}\\n' "$1" >&2; exit 1; }""",
        '[ "$HELD" != yes ] || say "this member is held for a restore; check-cluster shows how to continue"',
        'for dir in "${ETCD_DATA_DIR%/*}" "$ETCD_DATA_DIR" "$ETCD_DATA_DIR/member" "$ETCD_DATA_DIR/member/wal"',
        'do [ ! -e "$dir" ] || [ -x "$dir" ] || say "$dir: permission denied"',
        "done",
        f'cd "$ETCD_DATA_DIR" 2>/dev/null && {{ ls member/wal/*.wal || [ -e {START_EMPTY_MARKER} ]; }} '
        ">/dev/null 2>&1 || "
        f'say "{missing}"',
        f"[ ! -e {PREPARED_RECORD_FILE} ] || {{ mv -fT {PREPARED_RECORD_FILE} {TIMELINE_RECORD_FILE} && sync .; }}",
    )
    return "; ".join(lines)


def _exec_line(command: str) -> str:
    """Shell commands in one line, for ``Exec``, escaped since systemd would expand it (systemd.service(5))."""
    escaped = command.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%").replace("$", "$$")
    return f'/bin/sh -c "{escaped}"'


def render_etcd_unit(cluster: Cluster, host: Host) -> str:
    """``etcd.service``.

    There is no time limit for the start, since a member is ready only with a quorum, and the first member of a restored
    cluster waits for the second. After a failure etcd is restarted every five seconds, forever. The data directory is
    mounted first, and nothing else is writable. CPU and IO priority follow etcd's tuning guide (nice, ``ionice -c2
    -n0``). Without a state file, systemd does not start the unit. The permit to start without data is removed as soon
    as the member is ready.
    """
    paths = host.paths
    used_paths = (paths.data_dir, paths.install_dir, paths.env_file, paths.pki_dir)
    private_tmp = not any(_is_below(path, "/tmp", "/var/tmp") for path in used_paths)  # noqa: S108
    hidden_home = not any(_is_below(path, "/home", "/root", "/run/user") for path in used_paths)
    data = _quote_unit_word(paths.data_dir)
    writable = _quote_unit_word(f"-{paths.data_dir}")  # if it is missing, the check before the start says so
    return f"""# {MANAGED_FILE_HEADER}
[Unit]
Description=etcd member {host.name.replace("%", "%%")} of cluster {cluster.name.replace("%", "%%")}
Documentation=https://etcd.io/docs/
Wants=network-online.target
After=network-online.target time-sync.target nss-lookup.target
RequiresMountsFor={data}
Conflicts=etcd-member.service etcd2.service
StartLimitIntervalSec=0

[Service]
Type=notify
User={cluster.etcd.user}
Group={cluster.etcd.user}
EnvironmentFile={paths.env_file.replace("%", "%%")}
EnvironmentFile={paths.state_file.replace("%", "%%")}
ExecStartPre={_exec_line(start_guard_script(host))}
ExecStart={_quote_unit_word(paths.install_dir + "/etcd")}
ExecStartPost={_exec_line(f'rm -f "$ETCD_DATA_DIR/{START_EMPTY_MARKER}" && sync "$ETCD_DATA_DIR"')}
TimeoutStartSec=infinity
Restart=on-failure
RestartSec=5s
LimitNOFILE=65536

Nice=-10
IOSchedulingClass=best-effort
IOSchedulingPriority=0
MemoryLow={cluster.etcd.memory_low}
OOMScoreAdjust=-900

UMask=0077
{systemd_hardening_settings(writable, home=hidden_home, private_tmp=private_tmp)}
[Install]
WantedBy=multi-user.target
"""


def render_supervisor_config(cluster: Cluster, host: Host) -> str:
    """``supervisord.conf`` (supervisor 4.3) for a member without systemd and without root.

    etcd gets the same environment file as under systemd, from a shell that replaces itself with etcd; the environment
    of the user that started supervisord is not passed on. The permit to start without data is removed as soon as there
    is a write-ahead log.

    Raises:
        InputError: The prefix is too long for a unix socket below it.
    """
    prefix, paths = host.paths.prefix, host.paths
    socket = f"{prefix}/run/supervisor.sock"
    if len(socket.encode()) > _SOCKET_LIMIT:
        raise InputError(
            f"{socket} is too long for a unix socket ({len(socket.encode())} bytes, maximum {_SOCKET_LIMIT})",
            host=host.name,
            remedy="choose a shorter directory",
        )
    program = shlex.quote(f"{paths.install_dir}/etcd")
    settings = f". {shlex.quote(paths.env_file)}; . {shlex.quote(paths.state_file)}"
    guard = f"({start_guard_script(host)}) || exit 1"
    script = f"set -a; {settings}; set +a; {guard}; ({_REMOVE_PERMIT_SCRIPT} &); exec {program}"
    command = shlex.join(["/usr/bin/env", "-i", "PATH=/usr/bin:/bin", "/bin/sh", "-c", script])

    def literal(text: str) -> str:
        return text.replace("%", "%%")  # supervisor expands %(name)s

    return f"""; {MANAGED_FILE_HEADER}
; Member {literal(host.name)} of cluster {literal(cluster.name)}.
[supervisord]
logfile={literal(prefix)}/var/log/supervisord.log
pidfile={literal(prefix)}/run/supervisord.pid
childlogdir={literal(prefix)}/var/log
directory={literal(prefix)}
umask=077
minfds=1024
silent=true

[unix_http_server]
file={literal(socket)}
chmod=0700

[rpcinterface:supervisor]
supervisor.rpcinterface_factory=supervisor.rpcinterface:make_main_rpcinterface

[supervisorctl]
serverurl=unix://{literal(socket)}

[program:etcd]
command={literal(command)}
autostart=true
autorestart=true
startsecs=1
startretries=1000000
stopsignal=TERM
stopwaitsecs=60
redirect_stderr=true
stdout_logfile={literal(prefix)}/var/log/etcd.log
stdout_logfile_maxbytes=10MB
stdout_logfile_backups=2
"""


def _client_files(host: Host) -> tuple[str, str, str]:
    pki = host.paths.pki_dir
    return f"{pki}/ca.crt", f"{pki}/etcdctl-etcd-client.crt", f"{pki}/etcdctl-etcd-client.key"


def render_etcdctl_env(cluster: Cluster, host: Host) -> str:
    """``etcdctl.env`` as etcdadm writes it, for scripts that source it; etcd-flows itself does not use it."""
    ca, cert, key = _client_files(host)
    rows = [("CACERT", ca), ("CERT", cert), ("KEY", key), ("DIAL_TIMEOUT", "3s")]
    if version_features(cluster.release.version).etcdctl_api:
        rows.insert(0, ("API", "3"))
    return f"# {MANAGED_FILE_HEADER}\n" + "".join(
        f"export ETCDCTL_{name}={shlex.quote(value)}\n" for name, value in rows
    )


_ETCDCTL_WRAPPER_SCRIPT = load_script(__file__, "etcdctl_wrapper.sh")


def render_etcdctl_wrapper(cluster: Cluster, host: Host) -> str:
    """Root's ``etcdctl``: adds this member's endpoint and client certificate unless the caller sets others.

    Exported variables would break scripts that pass flags, since etcdctl refuses a setting that is given both as a flag
    and as a variable.
    """
    ca, cert, key = _client_files(host)
    endpoint = f"https://{bracket_ipv6(host.loopback_address)}:{host.client_port}"
    values = shell_assignments(real=f"{host.paths.install_dir}/etcdctl", endpoint=endpoint, ca=ca, cert=cert, key=key)
    return f"""#!/bin/sh
# {MANAGED_FILE_HEADER}
# etcdctl of member {host.name} of cluster {cluster.name}: the caller's flags and ETCDCTL_* variables take precedence.
{values}{_ETCDCTL_WRAPPER_SCRIPT}"""
