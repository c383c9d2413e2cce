"""The setup that a member had before its cluster was adopted: kept on its host, so that it can be put back.

Every file that etcd-flows may replace is copied to ``previous/files`` in the record directory first. The record
(:mod:`tasks.machines.hosts.adoption_record`) is written last. The data is never copied: both setups use the same
(design.md#adoption).
"""

import posixpath
import shlex
from dataclasses import dataclass, replace
from typing import cast

from tasks.base.config.cluster import Cluster, Host
from tasks.errors import Refused
from tasks.machines.hosts.adoption_record import (
    PREVIOUS_SETUP_FORMAT,
    PreviousSetup,
    previous_setup_dir,
    previous_setup_path,
)
from tasks.machines.hosts.kinds.own_setup import MANAGED_FILE_HEADER
from tasks.machines.hosts.systemd_units import SYSTEMCTL_STOP, SYSTEMD_UNIT
from tasks.machines.install.actions import (
    CHOWN_TIMEOUT_SECONDS,
    StartMember,
    WaitUntilReady,
    chown_script,
    readiness_timeout,
)
from tasks.machines.install.binaries import etcd_binary_paths
from tasks.machines.install.config import member_config_paths
from tasks.machines.plans.model import HostAction, PlainAction, RunContext, Step, fingerprint
from tasks.machines.ssh.scripts import load_script, shell_assignments
from tasks.machines.ssh.shell import FileWrite, Shell


def _unit_path(host: Host, unit: str) -> str:
    return f"{posixpath.dirname(host.paths.unit_file)}/{unit}"


def unit_drop_in_dirs(host: Host, unit: str) -> tuple[str, ...]:
    """Return the directories whose drop-ins would apply to our unit, which also gets the previous one's name."""
    return f"{host.paths.unit_file}.d", f"{_unit_path(host, unit)}.d"


_COPY_FILES_SCRIPT = """
rm -rf -- "$kept"
(umask 022; mkdir -p -- "${kept%/*/*}")
mkdir -p -- "$kept"
for path; do
  require_root_path "${path%/*}"
  [ -e "$path" ] || [ -L "$path" ] || continue
  mkdir -p -- "$kept${path%/*}"
  cp -aT -- "$path" "$kept$path"
done
sync_trees "$kept"
"""


@dataclass(frozen=True)
class SavePreviousSetup(PlainAction):
    """Write the record of the previous setup.

    Args:
        paths: Files to copy first, unless there is a record already.
    """

    setup: PreviousSetup
    paths: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        PREVIOUS_SETUP_FORMAT.to_json(self.setup)  # an invalid one fails the plan, not the step

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Copy the files, then write the record."""
        record = previous_setup_path(host)
        values = f"{shell_assignments(kept=f'{previous_setup_dir(host)}/files')}set -- {shlex.join(self.paths)}"
        copy = f"{values}\nif [ ! -e {shlex.quote(record)} ]; then{_COPY_FILES_SCRIPT}fi\n" if self.paths else ""
        shell.write_files([FileWrite(record, PREVIOUS_SETUP_FORMAT.to_json(self.setup), 0o600)], before=copy)


def plan_save_previous_setup(host: Host, setup: PreviousSetup, certificates: tuple[str, ...]) -> Step:
    """Copy all files that etcd-flows may replace.

    Args:
        certificates: Paths of the certificates and keys that etcd-flows will manage.
    """
    unit = (_unit_path(host, setup.unit), *unit_drop_in_dirs(host, setup.unit))
    paths = dict.fromkeys((*member_config_paths(host), *etcd_binary_paths(host), *unit, *certificates))
    summary = f"copy the files that will be replaced to {previous_setup_dir(host)}"
    return Step(host.name, "keep", summary, SavePreviousSetup(setup, tuple(paths)))


@dataclass(frozen=True)
class RemovePreviousSetup(PlainAction):
    """Remove the record and the copies, once they have been put back."""

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Remove them."""
        record, directory = map(shlex.quote, (previous_setup_path(host), previous_setup_dir(host)))
        shell.run(f"remove_durably {record}\nremove_durably {directory}\n")


# A unit is disabled first: after a power cut, no unit starts with half of its files.
_STOP_UNIT_FUNCTION = f"""
stop() {{
  [ "$(systemctl show -p LoadState --value "$1")" != loaded ] || systemctl_durably disable "$1"
  [ "$(systemctl show -p ActiveState --value "$1")" = inactive ] || {SYSTEMCTL_STOP} "$1"
  systemctl reset-failed "$1" 2>/dev/null || :
}}
"""

_UNIT_NAMES = shell_assignments(our_unit=SYSTEMD_UNIT, alias_file="etcd-flows-alias.conf")
_DISABLE_PREVIOUS_UNIT_SCRIPT = load_script(__file__, "disable_previous_unit.sh")


@dataclass(frozen=True)
class DisablePreviousUnit(PlainAction):
    """Stop the previous unit, and keep it from starting. It needs :class:`ApplyToPreviousSetup`."""

    unit: str

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Stop the unit, remove its drop-ins, and move the data into the directory of its timeline."""
        drop_ins = shlex.join(unit_drop_in_dirs(host, self.unit))
        values = shell_assignments(unit=host.paths.unit_file, previous=_unit_path(host, self.unit))
        script = f"{values}{_UNIT_NAMES}set -- {drop_ins}\n{_STOP_UNIT_FUNCTION}{_DISABLE_PREVIOUS_UNIT_SCRIPT}"
        shell.run(script, timeout=CHOWN_TIMEOUT_SECONDS, what=f"stopping {self.unit}")


_RESTORE_PREVIOUS_SETUP_SCRIPT = load_script(__file__, "restore_previous_setup.sh")


@dataclass(frozen=True)
class RestorePreviousSetup(PlainAction):
    """Put the previous files back, without starting etcd. It needs :class:`ApplyToPreviousSetup`."""

    unit: str
    owner: str

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Stop our unit, replace its files, and give the current data to the previous one."""
        managed_paths = shlex.join((*member_config_paths(host), _unit_path(host, self.unit)))
        values = shell_assignments(
            kept=f"{previous_setup_dir(host)}/files", head=MANAGED_FILE_HEADER, unit=host.paths.unit_file
        )
        owner = f'[ ! -d "$etcd_base" ] || {chown_script(host.paths.data_dir, f"{self.owner}:")}'
        script = (
            f"{values}{_UNIT_NAMES}set -- {managed_paths}\n{_STOP_UNIT_FUNCTION}{_RESTORE_PREVIOUS_SETUP_SCRIPT}{owner}"
        )
        shell.run(script, timeout=CHOWN_TIMEOUT_SECONDS, what="putting the previous setup back")


@dataclass(frozen=True)
class CheckPreviousFilesExist(PlainAction):
    """Make sure that files of the previous setup exist, or that there are copies of them."""

    paths: tuple[str, ...]

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Look for them; nothing is changed."""
        values = f"{shell_assignments(kept=f'{previous_setup_dir(host)}/files')}set -- {shlex.join(self.paths)}\n"
        script = values + 'for path; do [ -e "$path" ] || [ -e "$kept$path" ] || echo "$path"; done'
        if missing := shell.run(script).text:
            message = f"the previous setup would not start without {', '.join(missing.splitlines())}"
            raise Refused(message, host=host.name, remedy="install these files again, or keep the current setup")


@dataclass(frozen=True)
class ApplyToPreviousSetup:
    """Apply an action with the shell functions for another tool's unit, which runs or will run the member."""

    unit: str
    action: HostAction

    def fingerprint(self) -> str:
        """See :class:`tasks.machines.plans.model.Action`."""
        return fingerprint(self.unit, self.action.fingerprint())

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Apply it."""
        host = host.with_other_unit(self.unit)
        self.action.apply(Shell(host, shell.guard), host, context)


def plan_on_previous_setup(setup: PreviousSetup, step: Step) -> Step:
    """Return the step in a form that acts on the previous unit, not on that of etcd-flows."""
    return replace(step, action=ApplyToPreviousSetup(setup.unit, cast(HostAction, step.action)))


def plan_restore_previous_setup(host: Host, setup: PreviousSetup) -> Step:
    """Put the previous files back; etcd is not started."""
    summary = f"put the files of {setup.unit} back, and give the data to the user {setup.owner}"
    return plan_on_previous_setup(
        setup, Step(host.name, "put-back", summary, RestorePreviousSetup(setup.unit, setup.owner), destructive=True)
    )


def plan_start_previous_unit(
    cluster: Cluster, host: Host, setup: PreviousSetup, *, gate: bool = True
) -> tuple[Step, ...]:
    """Start the previous unit on the current data; with ``gate``, wait until it serves."""
    start = Step(host.name, "start", f"start {setup.unit} now and at every boot", StartMember(restart=False))
    ready = Step(
        host.name, "gate", f"read and write through {host.client_url}", WaitUntilReady(readiness_timeout(cluster), True)
    )
    return tuple(plan_on_previous_setup(setup, step) for step in ((start, ready) if gate else (start,)))
