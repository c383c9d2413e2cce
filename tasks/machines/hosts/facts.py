"""The facts of a host, observed in one round trip.

``None`` always means *unknown*, never *absent*.
"""

import hashlib
import re
import shlex
from dataclasses import dataclass, field
from typing import Annotated, Literal

from pydantic import AfterValidator, Field

from tasks.base.findings import Finding
from tasks.base.untrusted_input import AbsolutePathOrEmpty, ForeignText, UInt64, VersionString, validate_member_url
from tasks.errors import replace_control_chars
from tasks.machines.hosts.static_pods import StaticPod

FileKind = Literal["absent", "file", "dir", "link", "other"]
DataDirKind = Literal["absent", "empty", "etcd", "foreign"]
PermissionBits = Annotated[int, Field(ge=0, le=0o7777)]
_SIZE = re.compile(r"-?[0-9]{1,18}")
_NAME = re.compile(r"[A-Z][A-Z0-9_]*")


def _require_usable_settings(environ: dict[str, str]) -> dict[str, str]:
    """Refuse values with which no etcd runs, where other code calculates with them."""
    for name, value in environ.items():
        if not _NAME.fullmatch(name) or (name.endswith("_BYTES") and not _SIZE.fullmatch(value)):
            raise ValueError(f"{name} is invalid")
        for url in value.split(",") if value and name.endswith("_URLS") else ():
            validate_member_url(url.strip())
    return environ


EtcdEnvironment = Annotated[dict[str, str], AfterValidator(_require_usable_settings)]


@dataclass(frozen=True)
class FileFact:
    """One path on a host."""

    path: str
    kind: FileKind
    mode: PermissionBits = 0  # permission bits (0o640), 0 when absent
    owner: ForeignText = ""
    group: ForeignText = ""
    size: UInt64 = 0
    sha256: str | None = None  # the SHA-256 of a regular file's content; None if not requested, absent or unreadable
    # Content of a regular file; None unless it was requested. Never requested for private keys.
    content: bytes | None = None
    public_key: bytes | None = None  # the public key of a private key, in PEM; None if it is unknown

    @property
    def present(self) -> bool:
        """Whether the path exists."""
        return self.kind != "absent"

    @property
    def text(self) -> str:
        """The content as text, without control characters; empty if there is none."""
        return replace_control_chars((self.content or b"").decode(errors="replace"))


@dataclass(frozen=True)
class PlannedSettings:
    """The settings of a member's next start, by the names of their variables, and without secrets."""

    values: dict[ForeignText, ForeignText]
    used_values: dict[ForeignText, ForeignText]  # those of its process, in the same form; empty if there is none
    is_exact: bool = True  # false if a shell or a script starts etcd, which may add settings
    is_hidden: bool = False  # whether only a script has them, so that they are known only while etcd runs
    problem: ForeignText = ""  # why etcd would refuse them; empty if nothing shows that
    settings_files: tuple[ForeignText, ...] = ()  # the unit's files with variables
    config_file: ForeignText = ""


@dataclass(frozen=True)
class ServiceFact:
    """A unit of the service manager."""

    known: bool
    active: ForeignText = (
        "inactive"  # systemd's ActiveState (``active``, ``activating``, ``inactive``, ``failed``) or similar
    )
    enabled: bool = False  # whether it starts at boot
    main_pid: UInt64 = 0  # 0 if it is not running
    stale: bool = False  # the unit file changed since the manager read it (systemd's NeedDaemonReload)
    # The ETCD_* variables and GOMAXPROCS that the running process was started with (/proc/PID/environ): the settings in
    # effect, even if the file has changed. For another tool's member, also its flags, or its configuration file, by the
    # names of the variables. None if nothing runs or they can't be read.
    environ: EtcdEnvironment | None = None
    # Names of the ETCD_* variables that the unit itself sets, also in drop-ins; the env file overrides them.
    unit_settings: tuple[str, ...] = ()
    drop_ins: tuple[ForeignText, ...] = ()  # paths of the files that change its unit
    program: ForeignText = ""  # path of the running program; empty if nothing runs or it can't be read
    # Whether a restart would start another program than the running one, which was replaced (/proc/PID/exe is
    # "(deleted)") or is of a version that is no longer the current one.
    exe_replaced: bool | None = None
    # Why a unit that should run does not, see :mod:`tasks.machines.hosts.service_logs`; empty if it runs or was
    # stopped.
    failure: ForeignText = ""
    # Whether etcd has ended by itself after it was started, so that it would do so again: it was neither stopped nor
    # killed. The kubelet does not report this.
    exits: bool = False
    # Whether etcd has said that it ends because of its data, see
    # :func:`tasks.machines.hosts.service_logs.has_rejected_data`.
    rejects_data: bool = False
    # The file that gives force-new-cluster to its next start, in whichever form; never our own env file.
    force_new_cluster_in: ForeignText = ""
    planned: PlannedSettings | None = None  # None if there is no unit or manifest that says how etcd is started
    # Why another tool's member would accept no certificate that we have, after its next start; empty if it would.
    login_doubt: ForeignText = ""
    # What the process has open, although it was deleted or replaced.
    deleted_files: tuple[Literal["database", "log"], ...] = ()
    # The data directory that another tool's unit would give to its next start; empty if that is unknown.
    next_data_dir: AbsolutePathOrEmpty = ""
    # The variables of the running process that name a proxy for https, or exceptions from it.
    proxy_variables: tuple[Literal["https_proxy", "HTTPS_PROXY", "no_proxy", "NO_PROXY"], ...] = ()

    @property
    def running(self) -> bool:
        """Whether there is a process, even if it is not ready yet."""
        return self.main_pid > 0


@dataclass(frozen=True)
class DataDirProcess:
    """A process that has an etcd database open in the data directory or one level below."""

    pid: UInt64
    program: (
        ForeignText  # path of its program as the process sees it; in a container that is a path inside the container
    )
    cgroup: ForeignText  # control group path: the systemd unit, container or pod that it belongs to
    directory: ForeignText


@dataclass(frozen=True)
class DataDir:
    """One directory with data of etcd, or for it."""

    path: AbsolutePathOrEmpty
    log: bool = False  # whether it has a write-ahead log
    database: bool = False  # whether it has a database; that can be restored even without a log
    prepared: bool = False  # whether etcd has not used it yet
    start_empty: bool = False  # whether etcd may start there without data
    replaced: bool = False  # whether its member was rebuilt, so that its data is no longer current
    last_written: float = 0.0  # Unix time of the last write to its database or log; 0 for the one in use, or if unknown
    record: str = ""  # content of its timeline.json or prepared.json; see tasks.machines.timelines.record
    # This is set instead of ``record`` if root has no copy of it: etcd's user may have written it, or the disk is from
    # elsewhere.
    unconfirmed_record: str = ""

    @property
    def has_data(self) -> bool:
        """Whether it has a log or a database; either may have writes."""
        return self.log or self.database


@dataclass(frozen=True)
class EtcdIds:
    """etcd's ids of a member and of its cluster, in hex."""

    member: str
    cluster: str


@dataclass(frozen=True)
class DataDirFact:
    """The data directory that the member uses, or would use."""

    # ``absent``, ``empty`` (lost+found does not count), ``etcd`` (has member/), ``foreign`` (anything else).
    kind: DataDirKind
    entries: tuple[ForeignText, ...]  # up to ten names found in it
    owner: ForeignText
    mode: PermissionBits
    mount_point: bool
    free_bytes: UInt64 | None  # free on the filesystem that it is, or would be, on
    path: AbsolutePathOrEmpty = ""  # the directory in use; inside the cluster file's, except before the first restore
    users: tuple[DataDirProcess, ...] = ()
    purged_by: tuple[ForeignText, ...] = ()  # installed Debian packages whose purge deletes /var/lib/etcd
    mounted_on: ForeignText = ""  # mount point of the filesystem that it is, or would be, on; empty if unknown
    # Mount point for it in /etc/fstab where nothing is mounted; empty if there is none.
    not_mounted: ForeignText = ""
    base_owner: ForeignText = ""  # owner of the cluster file's data directory
    read_only: bool = False  # whether the cluster file's data directory exists, and can't be written
    all: tuple[DataDir, ...] = ()  # every data directory, also those that are not in use
    ids: EtcdIds | None = None  # in the log of the directory in use; None if there is none, or if it is damaged
    separate_log_dir: ForeignText = ""  # the wal-dir of another tool's member; empty if the log is in the directory
    is_log_header_damaged: bool = False  # whether the start of that log was read, and has no ids
    has_seen_election: bool = False  # whether that log shows one, so that the data was in use in a cluster
    partial_bytes: UInt64 = 0  # used by unfinished copies of restores; the next restore removes or continues them
    database_bytes: UInt64 = 0  # size of the database in the directory in use; 0 if there is none
    database_written: float = 0.0  # Unix time of the last write to it
    log_written: float = 0.0  # Unix time of the last write to the log in the directory in use; 0 if there is none
    database_header: bytes = field(default=b"", repr=False)  # its two meta pages; empty if they can't be read
    file_owners: tuple[ForeignText, ...] = ()  # owners of the database and the log in the directory in use

    def list_other_owners(self, user: str) -> list[str]:
        """Return the users, other than this one, who own the directory, the database or the log."""
        return sorted({self.owner, self.base_owner, *self.file_owners} - {user, ""})

    @property
    def in_use(self) -> DataDir | None:
        """The directory in use; None if it is missing or empty."""
        return next((directory for directory in self.all if directory.path == self.path), None)

    @property
    def has_wal(self) -> bool:
        """Whether the directory in use has a write-ahead log; without one, etcd starts from scratch."""
        return self.in_use is not None and self.in_use.log

    @property
    def has_data(self) -> bool:
        """Whether the directory in use has a log or a database."""
        return self.in_use is not None and self.in_use.has_data

    @property
    def is_open(self) -> bool:
        """Whether the directory in use has a log, and the very database that a process has open."""
        return self.has_wal and any(process.directory == self.path for process in self.users)


@dataclass(frozen=True)
class HostFacts:
    """All facts of one host."""

    host: str
    hostname: ForeignText
    arch: ForeignText  # release architecture: ``amd64``, ``arm64``, ...; from ``uname -m``
    machine: ForeignText
    os_id: ForeignText
    os_version: ForeignText
    kernel: ForeignText
    systemd: UInt64 | None
    login_user: ForeignText
    cpus: UInt64
    memory_bytes: UInt64
    clock_offset: float | None  # seconds that the host's clock is ahead of the worker's, None if unknown
    clock_error: float  # half the round trip: the maximum error of ``clock_offset``, in seconds
    missing_tools: tuple[ForeignText, ...]
    etcd_version: ForeignText | None  # version of the installed program; None if there is none that runs
    etcd_user: bool
    service: ServiceFact
    data_dir: DataDirFact
    files: dict[str, FileFact]  # by path, for every path in the query
    etcd_closed: bool = False  # whether the user that runs etcd may not execute the installed program
    state: str = ""  # content of the state file, see tasks.machines.timelines.record; empty if there is none
    # Versions of etcd that are completely installed, the current one among them.
    etcd_kept: tuple[VersionString, ...] = ()
    # Identifies the running system: the kernel's boot id and the process namespace (containers can share the first).
    # Equal on two hosts only if they are one machine; empty if unknown.
    boot: ForeignText = ""
    # The manifests of etcd and Kubernetes, and copies of them; only if etcd runs as a static pod.
    static_pods: tuple[StaticPod, ...] = ()
    wrapper_read_only: bool = False  # whether the etcdctl wrapper's directory is on a read-only file system

    @property
    def runs_on_deleted_data(self) -> bool:
        """Whether the member has data that is only in its process.

        A database counts only if it has not opened the new one: etcd replaces it itself when it gets the leader's.
        """
        deleted_files, in_use = self.service.deleted_files, self.data_dir.in_use
        if not self.service.running:
            return False
        if in_use is None or not in_use.log or not in_use.database or "log" in deleted_files:
            return True
        return "database" in deleted_files and not self.data_dir.is_open

    def file(self, path: str) -> FileFact:
        """The fact about one path.

        Raises:
            KeyError: The path was not in the query; unknown must not be taken for absent.
        """
        return self.files[path]


def record_copy_name(content: bytes) -> str:
    """File name of root's copy of a data directory's record."""
    return f"{hashlib.sha256(content).hexdigest()}.json"


def package_purge_findings(data_dir: str, facts: HostFacts) -> tuple[Finding, ...]:
    """Warn about packages that delete the member's data when they are purged (Debian's etcd-server.postrm)."""
    if f"{data_dir}/".startswith("/var/lib/etcd/"):
        return tuple(
            Finding(
                "warning",
                "data-dir",
                f"the package {package} is installed: `apt purge {shlex.quote(package)}` would delete {data_dir}",
                facts.host,
                f"leave it installed, and never purge it: even `apt remove {shlex.quote(package)}` stops etcd "
                "on this host",
            )
            for package in facts.data_dir.purged_by
        )
    return ()
