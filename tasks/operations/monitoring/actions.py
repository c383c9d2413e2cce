"""Actions of the steps on a monitoring host. Each can be interrupted and applied again; none contains a secret."""

import hashlib
import json
import posixpath
import re
import shlex
from dataclasses import dataclass, field

from tasks.base.config.cluster import Host
from tasks.base.config.secrets import SecretRef, resolve_secret
from tasks.base.output.progress import MeteredFile, ProgressMeter
from tasks.errors import CommandFailed, HostError, Refused, ReleaseError
from tasks.machines.install.actions import mkdir_script
from tasks.machines.plans.model import PlainAction, RunContext
from tasks.machines.ssh.scripts import create_marker_script, load_script, shell_assignments, shell_function
from tasks.machines.ssh.shell import FileWrite, Shell
from tasks.operations.monitoring.facts import UNIT_MARKER_SHELL_FUNCTION
from tasks.operations.monitoring.programs import (
    ALERTMANAGER,
    MONITORING_STATE_DIR,
    PROGRAM_CLI_TOOLS,
    PROMETHEUS,
    MonitoringProgram,
    get_monitoring_program,
    pending_reload_path,
)

_MIN_FREE_BYTES = 64 << 20  # bytes that must remain free
_REJECTED_EXIT_CODE = 60  # exit code: the program's own tool rejected the new configuration
_START_SECONDS = 300.0  # Prometheus replays its log, Grafana creates its database; a program that exits fails at once
#: Lines in a unit's log that are never the reason for a failure: the programs' progress, and that of systemd.
_PROGRESS_LOG_LINE = re.compile(r"(?i)\blevel=(info|debug)\b|^(Starting|Started|Stopping|Stopped) \S.*etcd-flows")
_MAX_REASON_LINES = 30  # a panic starts with its reason, and continues with the stacks of all threads

_INSTALL_PROGRAM_SCRIPT = load_script(__file__, "install_program.sh")
_START_PROGRAM_SCRIPT = load_script(__file__, "start_program.sh")


@dataclass(frozen=True)
class InstallMonitoringProgram(PlainAction):
    """Install a release next to those already installed."""

    name: str
    version: str
    arch: str

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Install the release in its own directory.

        Raises:
            ReleaseError: The tarball was damaged in transfer.
            HostError: The disk is full or read-only, or the installation failed for another reason.
        """
        release, program = context.releases[self.name], get_monitoring_program(self.name)
        tarball_bytes, release_dir = release.tarball.stat().st_size, program.release_dir(self.version)
        unpacked_bytes = sum(info.size for info in release.binaries.values())
        checksums = {name: info.sha256 for name, info in sorted(release.binaries.items())}
        name, binary = next(iter(release.binaries.items()))
        top_directory = binary.member.removesuffix(posixpath.join(program.product.program_dir, name))
        assignments = shell_assignments(
            top=posixpath.dirname(release_dir),
            home=release_dir,
            size=str(tarball_bytes),
            need=str(tarball_bytes + unpacked_bytes + _MIN_FREE_BYTES),
            sum=release.sha256,
            strip=str(top_directory.count("/")),
            receipt=json.dumps({"version": release.version, "tarball_sha256": release.sha256, "binaries": checksums}),
        )
        programs = shlex.join(
            posixpath.relpath(program.binary_path(self.version, name), release_dir) for name in checksums
        )
        what = f"installing {program.title} {self.version}"
        with release.tarball.open("rb") as tarball, ProgressMeter(f"copying {program.title}", host=host.name) as meter:
            script = f"{assignments}set -- {programs}\n{_INSTALL_PROGRAM_SCRIPT}"
            output = shell.run(script, stdin=[MeteredFile(tarball, meter)], timeout=600.0, check=False, what=what)
        if output.code:
            raise _install_error(output.code, output.text or output.stderr, host, program, what)


def _install_error(
    code: int, output_text: str, host: Host, program: MonitoringProgram, what: str
) -> HostError | ReleaseError:
    detail = (output_text.strip().splitlines() or ["no error message"])[0][:300]
    state = "the previous installation is unchanged"
    if code in (43, 44) and "No space left" not in output_text:
        return ReleaseError(
            f"{what} failed: it was damaged in transfer: {detail}",
            host=host.name,
            state=state,
            remedy="run it again; if it fails again, check that host's disk and memory",
        )
    is_disk_full = code == 42 or "No space left" in output_text
    return CommandFailed(
        f"not enough disk space for {program.title}: {detail}" if is_disk_full else f"{what} failed: {detail}",
        host=host.name,
        state=state,
        remedy="free up disk space in /opt there, then run again" if is_disk_full else "run it again",
    )


@dataclass(frozen=True)
class MonitoringConfigFile:
    """A file to write, owned by root. Without ``content``, it contains ``secret``."""

    path: str
    content: bytes | None = field(repr=False)
    mode: int = 0o644
    group: str = "root"
    secret: SecretRef | None = None

    def fingerprint(self) -> str:
        """A string that is the same for equal files. Secrets are compared by reference, not by value."""
        identity = hashlib.sha256(self.content).hexdigest() if self.content is not None else str(self.secret)
        return f"{self.path} {self.mode:o} {self.group} {identity}"


def secret_config_file(program: MonitoringProgram, path: str, secret: SecretRef) -> MonitoringConfigFile:
    """A file with a secret that only root and the program can read."""
    return MonitoringConfigFile(path, None, 0o640, program.service, secret)


@dataclass(frozen=True)
class ConfigureMonitoringProgram:
    """Check a program's new configuration with its own tool, then replace the old one.

    Args:
        tool: Path of the tool that checks it; empty if there is none.
        remove: Obsolete files to delete.
        dirs: Directories to create: path and owner.
    """

    name: str
    main: str
    tool: str
    files: tuple[MonitoringConfigFile, ...]
    remove: tuple[str, ...]
    dirs: tuple[tuple[str, str], ...]

    def fingerprint(self) -> str:
        """See :class:`tasks.machines.plans.model.Action`."""
        files = "\0".join(file.fingerprint() for file in self.files)
        return f"configure {self.name} {self.tool} {files} {self.remove} {self.dirs}"

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Write the new files to a staging directory, check them with the program's tool, then replace the old files.

        Raises:
            Refused: The tool rejects them; the program keeps its previous configuration.
            InputError: A secret is not available; nothing was changed.
        """
        program = get_monitoring_program(self.name)
        staging_dir = f"{program.config_dir}.etcd-flows-new"
        staged_files = [(_staged_path(staging_dir, program, file.path), file) for file in self.files]
        writes = [
            FileWrite(staged_path, _resolve_content(file), file.mode, "root", file.group)
            for staged_path, file in staged_files
        ]
        setup_script = (
            f"require_root_path {program.config_dir}\nrm -rf -- {staging_dir}\numask 077\nmkdir -p -- "
            f"{staging_dir}/clusters\n"
            f"if [ -d {program.config_dir} ]; then cp -a -- {program.config_dir}/. {staging_dir}/; fi\n"
        )
        obsolete_paths = [_staged_path(staging_dir, program, path) for path in self.remove]
        config_dirs = [program.config_dir, program.clusters_dir] if program in PROGRAM_CLI_TOOLS else []
        setup_script += f"rm -rf -- {shlex.join(obsolete_paths)}\n" if obsolete_paths else ""
        commands = [
            *_build_validation_commands(program, staging_dir, self),
            "umask 022",
            *(mkdir_script(path, 0o755, owner, owner) for path, owner in self.dirs),
            f"install -d -m 0755 -- {shlex.join([*config_dirs, MONITORING_STATE_DIR])}",
            create_marker_script(pending_reload_path(program)),
            *(line for staged_path, file in staged_files for line in _move_commands(staged_path, file.path)),
            *([f"rm -rf -- {shlex.join(self.remove)}"] if self.remove else []),
            f"sync_dirs {shlex.join(config_dirs)}",
            f"rm -rf -- {staging_dir}",
        ]
        script = "\n".join(["", *commands, ""])
        try:
            shell.write_files(writes, before=setup_script, after=script)
        except CommandFailed as error:
            if error.code != _REJECTED_EXIT_CODE:
                raise
            raise Refused(
                f"{program.title} rejects its new configuration: "
                f"{error.last_lines.replace(f'{staging_dir}/', f'{program.config_dir}/')}",
                host=host.name,
                state=f"{program.title} keeps its previous configuration",
                remedy="correct the rule file or setting, then run again",
            ) from error


def _staged_path(staging_dir: str, program: MonitoringProgram, path: str) -> str:
    relative_path = path.removeprefix(f"{program.config_dir}/")
    return (
        f"{staging_dir}/{relative_path}"
        if relative_path != path
        else f"{staging_dir}/.outside/{path.rpartition('/')[2]}"
    )


def _resolve_content(file: MonitoringConfigFile) -> bytes:
    if file.content is not None:
        return file.content
    if file.secret is None:
        raise AssertionError(f"{file.path} has neither content nor secret")
    return resolve_secret(file.secret).reveal().encode()


def _build_validation_commands(
    program: MonitoringProgram, staging_dir: str, action: ConfigureMonitoringProgram
) -> list[str]:
    """Commands that check the files with the program's own tool, if it has one; rejected files are deleted."""
    main_config = _staged_path(staging_dir, program, action.main)
    commands = {
        PROMETHEUS: f"run_trusted {action.tool} check config {main_config}",
        ALERTMANAGER: f"run_trusted {action.tool} check-config {main_config}",
    }
    if program not in commands:
        return []
    # promtool continues after an invalid file, and lists the valid ones too.
    print_errors = "printf '%s\\n' \"$said\" | grep -vE 'SUCCESS|^Checking |^ *FAILED: *$' >&2 || :"
    reject = f"rm -rf -- {staging_dir}; {print_errors}; exit {_REJECTED_EXIT_CODE}"
    return [f"said=$({{ {commands[program]}; }} 2>&1 </dev/null) || {{ {reject}; }}"]


def _move_commands(staged_path: str, path: str) -> list[str]:
    directory = shlex.quote(posixpath.dirname(path))
    return [
        f"[ -d {directory} ] || mkdir -p -- {directory}",
        f"rename_durably {shlex.quote(staged_path)} {shlex.quote(path)}",
    ]


@dataclass(frozen=True)
class RemoveMonitoringPrograms(PlainAction):
    """Stop programs and remove the files that etcd-flows installed for them.

    Args:
        release_dirs: Glob patterns of release directories.
        empty_dirs: Directories to remove if they are empty, in this order.
    """

    units: tuple[str, ...]
    paths: tuple[str, ...]
    release_dirs: tuple[str, ...]
    empty_dirs: tuple[str, ...]

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Stop the programs, then remove their files. Missing units and files are ignored.

        Raises:
            CommandFailed: A program does not stop, or a file can't be removed.
        """
        units = shlex.join(self.units)
        stop = ""
        if units:
            stop = f"""
for unit in {units}; do
  systemctl_durably disable --now "$unit" 2>/dev/null || ! systemctl -q is-active "$unit"
done
"""
        script = f"""{stop}rm -rf -- {shlex.join(self.paths)} {" ".join(self.release_dirs)}
systemctl daemon-reload
rmdir --ignore-fail-on-non-empty -- {shlex.join(self.empty_dirs)} 2>/dev/null || true
sync_dirs {shlex.join([*self.paths, *self.empty_dirs])}
"""
        shell.run(script, timeout=_START_SECONDS, what="removing monitoring")


@dataclass(frozen=True)
class StartOrReloadProgram(PlainAction):
    """Start, reload or restart a program so that it runs with its current configuration.

    Args:
        release_dir: Directory of its release; other versions are removed.
        marker: Value of ``ETCD_FLOWS_UNIT`` in the process's environment if it was started from the current unit.
        ready: Command that succeeds once the program is ready.
    """

    name: str
    release_dir: str
    marker: str
    ready: tuple[str, ...]

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Start, restart or reload the program, and wait until it is ready. The verification step removes its marker of
        a pending reload.

        Raises:
            CommandFailed: The program has exited, or is not ready in time; the error has its own reason.
        """
        program = get_monitoring_program(self.name)
        ready = f"{shlex.join(self.ready)} >/dev/null 2>&1 </dev/null"
        values = shell_assignments(
            unit=program.unit,
            marker=self.marker,
            pending_file=pending_reload_path(program),
            seconds=str(int(_START_SECONDS) - 20),
            release_prefix=program.release_dir(""),
            home=self.release_dir,
        )
        script = values + UNIT_MARKER_SHELL_FUNCTION + shell_function("is_ready", ready) + _START_PROGRAM_SCRIPT
        output = shell.run(script, timeout=_START_SECONDS, check=False, what=f"starting {program.title}")
        if output.code:
            raise _start_error(shell, program, output.stderr)


def check_program_running(shell: Shell, program: MonitoringProgram) -> None:
    """Raise ``CommandFailed``, with the program's own reason, if it has exited since it was started."""
    if shell.run(f"systemctl -q is-active {program.unit}\n", check=False, what=f"checking {program.title}").code:
        raise _start_error(shell, program)


def _start_error(shell: Shell, program: MonitoringProgram, script_errors: str = "") -> CommandFailed:
    """The error with the program's log since its start, which is the time of its marker of a pending reload."""
    script = (
        f"since=$(date -r {pending_reload_path(program)} +%s.%6N || date -d '-1 minute' +%s)\n"
        "journalctl --sync || :\n"
        f'journalctl -q -u {program.unit} --since "@$since" --all -o cat --no-pager\n'
    )
    log = shell.run(script, check=False, what=f"reading the log of {program.title}").text
    lines = [line.strip() for line in log.splitlines() if not _PROGRESS_LOG_LINE.search(line)]
    lines.sort(key=lambda line: "level=warn" in line.lower())  # the error first
    reasons = [*lines[:_MAX_REASON_LINES], *script_errors.splitlines()]
    return CommandFailed(
        f"{program.title} does not start: {' | '.join(filter(None, reasons)) or 'its log has no reason'}",
        host=shell.host.name,
        state="its new configuration is installed",
        remedy=f"correct that, then run again; `journalctl -u {program.service}` there has the whole log",
    )
