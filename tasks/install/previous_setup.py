"""The setup that a member had before its cluster was adopted: kept on its host, so that it can be put back.

Every file that etcd-flows may replace is copied to ``previous/files`` in the record directory first. ``setup.json``
next to it is written last. The data is never copied: both setups use the same (rule 53).
"""

from __future__ import annotations

import posixpath
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Annotated, Literal, cast

from pydantic import Field

from tasks.config.cluster import Cluster, Host
from tasks.errors import Refused
from tasks.hosts.facts import HostFacts
from tasks.hosts.json_records import JsonRecordFormat
from tasks.hosts.kinds.own_setup import MANAGED_FILE_HEADER
from tasks.hosts.systemd_units import SYSTEMCTL_STOP, SYSTEMD_UNIT
from tasks.install.actions import CHOWN_TIMEOUT_SECONDS, StartMember, WaitUntilReady, chown_script, readiness_timeout
from tasks.install.binaries import etcd_binary_paths
from tasks.install.config import member_config_paths
from tasks.plans.model import HostAction, PlainAction, RunContext, Step, fingerprint
from tasks.ssh.scripts import load_script, shell_assignments
from tasks.ssh.shell import FileWrite, Shell
from tasks.untrusted_input import (
    AbsolutePathOrEmpty,
    MemberUrl,
    SafeName,
    SafeWord,
    VersionString,
    translate_parse_errors,
)


@dataclass(frozen=True)
class PreviousSetup:
    """How another tool ran a member."""

    unit: Annotated[str, Field(pattern=r"^[A-Za-z0-9][A-Za-z0-9:_.@-]*\.service$")]
    owner: SafeName  # of the data
    version: VersionString
    peer_url: MemberUrl
    ca: SafeWord  # fingerprint of its CA certificate
    expires: Annotated[int, Field(ge=0, lt=1 << 37)]  # Unix time at which its first certificate expires
    needs: tuple[AbsolutePathOrEmpty, ...]  # paths of its program and certificates
    state: Literal["adopting", "adopted", "returning"] = "adopting"


PREVIOUS_SETUP_FORMAT = JsonRecordFormat("etcd-flows/previous-setup/1", PreviousSetup)


def _previous_setup_dir(host: Host) -> str:
    return f"{host.paths.record_dir}/previous"


def previous_setup_path(host: Host) -> str:
    """The file that describes the previous setup."""
    return f"{_previous_setup_dir(host)}/setup.json"


def read_previous_setup(host: Host, facts: HostFacts) -> PreviousSetup | None:
    """The previous setup of a host; None if it was not adopted.

    Raises:
        CommandFailed: The record is damaged.
    """
    record = facts.files.get(previous_setup_path(host))
    with translate_parse_errors(host.name, previous_setup_path(host)):
        return PREVIOUS_SETUP_FORMAT.from_json(record.content or b"") if record and record.present else None


def find_unfinished_setup(cluster: Cluster, facts: Mapping[str, HostFacts]) -> PreviousSetup | None:
    """Return the record of an unfinished return or adoption, in this order; None if no host in ``facts`` has one."""
    setups = previous_setups_by_host(cluster.with_only_hosts(facts), facts).values()
    unfinished_setups = [setup for setup in setups if setup.state != "adopted"]
    return max(unfinished_setups, key=lambda setup: setup.state == "returning", default=None)


def has_managed_config(host: Host, facts: HostFacts) -> bool:
    """Whether etcd-flows has written the unit or the settings of a host."""
    files = (facts.files.get(path) for path in (host.paths.unit_file, host.paths.env_file))
    return any(file and MANAGED_FILE_HEADER.encode() in (file.content or b"") for file in files)


def _unit_path(host: Host, unit: str) -> str:
    return f"{posixpath.dirname(host.paths.unit_file)}/{unit}"


def unit_drop_in_dirs(host: Host, unit: str) -> tuple[str, ...]:
    """Directories whose drop-ins would apply to our unit, since it also gets the name of the previous one."""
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
        values = f"{shell_assignments(kept=f'{_previous_setup_dir(host)}/files')}set -- {shlex.join(self.paths)}"
        copy = f"{values}\nif [ ! -e {shlex.quote(record)} ]; then{_COPY_FILES_SCRIPT}fi\n" if self.paths else ""
        shell.write_files([FileWrite(record, PREVIOUS_SETUP_FORMAT.to_json(self.setup), 0o600)], before=copy)


def plan_save_previous_setup(host: Host, setup: PreviousSetup, certificates: tuple[str, ...]) -> Step:
    """Copy all files that etcd-flows may replace.

    Args:
        certificates: Paths of the certificates and keys that etcd-flows will manage.
    """
    unit = (_unit_path(host, setup.unit), *unit_drop_in_dirs(host, setup.unit))
    paths = dict.fromkeys((*member_config_paths(host), *etcd_binary_paths(host), *unit, *certificates))
    summary = f"copy the files that will be replaced to {_previous_setup_dir(host)}"
    return Step(host.name, "keep", summary, SavePreviousSetup(setup, tuple(paths)))


@dataclass(frozen=True)
class RemovePreviousSetup(PlainAction):
    """Remove the record and the copies, once they have been put back."""

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Remove them."""
        record, directory = map(shlex.quote, (previous_setup_path(host), _previous_setup_dir(host)))
        shell.run(f"remove_durably {record}\nremove_durably {directory}\n")


# Disabled first: after a power cut, no unit starts with half of its files.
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
    """Stop the previous unit, and keep it from starting; for a host as :func:`with_previous_unit` describes it."""

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Stop the unit, remove its drop-ins, and move the data into the directory of its timeline."""
        drop_ins = shlex.join(unit_drop_in_dirs(host, host.existing))
        values = shell_assignments(unit=host.paths.unit_file, previous=_unit_path(host, host.existing))
        script = f"{values}{_UNIT_NAMES}set -- {drop_ins}\n{_STOP_UNIT_FUNCTION}{_DISABLE_PREVIOUS_UNIT_SCRIPT}"
        shell.run(script, timeout=CHOWN_TIMEOUT_SECONDS, what=f"stopping {host.existing}")


_RESTORE_PREVIOUS_SETUP_SCRIPT = load_script(__file__, "restore_previous_setup.sh")


@dataclass(frozen=True)
class RestorePreviousSetup(PlainAction):
    """Put the previous files back, without starting etcd; for a host as :func:`with_previous_unit` describes it."""

    owner: str

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Stop our unit, replace its files, and give the current data to the previous one."""
        managed_paths = shlex.join((*member_config_paths(host), _unit_path(host, host.existing)))
        values = shell_assignments(
            kept=f"{_previous_setup_dir(host)}/files", head=MANAGED_FILE_HEADER, unit=host.paths.unit_file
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
        values = f"{shell_assignments(kept=f'{_previous_setup_dir(host)}/files')}set -- {shlex.join(self.paths)}\n"
        script = values + 'for path; do [ -e "$path" ] || [ -e "$kept$path" ] || echo "$path"; done'
        if missing := shell.run(script).text:
            message = f"the previous setup would not start without {', '.join(missing.splitlines())}"
            raise Refused(message, host=host.name, remedy="install these files again, or keep the current setup")


def with_previous_unit(host: Host, unit: str) -> Host:
    """A host whose member is run by that unit of another tool."""
    return replace(host, existing=unit)


def has_previous_unit(host: Host) -> bool:
    """Whether a host of :func:`cluster_with_previous_units` is still run by the unit of another tool."""
    return bool(host.existing)


def cluster_with_previous_units(cluster: Cluster, units: dict[str, str]) -> Cluster:
    """A cluster in which the members with these names are run by units of another tool."""
    return replace(cluster, hosts=tuple(with_previous_unit(host, units.get(host.name, "")) for host in cluster.hosts))


@dataclass(frozen=True)
class ApplyToPreviousSetup:
    """Apply an action to the previous setup of a host, as if the cluster file had ``etcd.existing``."""

    unit: str
    action: HostAction

    def fingerprint(self) -> str:
        """See :class:`tasks.plans.model.Action`."""
        return fingerprint(self.unit, self.action.fingerprint())

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Apply it."""
        host = with_previous_unit(host, self.unit)
        self.action.apply(Shell(host, shell.guard), host, context)


def plan_on_previous_setup(setup: PreviousSetup, step: Step) -> Step:
    """A step that is applied to the previous setup."""
    return replace(step, action=ApplyToPreviousSetup(setup.unit, cast(HostAction, step.action)))


def plan_restore_previous_setup(host: Host, setup: PreviousSetup) -> Step:
    """Put the previous files back; etcd is not started."""
    summary = f"put the files of {setup.unit} back, and give the data to the user {setup.owner}"
    return plan_on_previous_setup(
        setup, Step(host.name, "put-back", summary, RestorePreviousSetup(setup.owner), destructive=True)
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


def previous_setups_by_host(cluster: Cluster, facts: Mapping[str, HostFacts]) -> dict[Host, PreviousSetup]:
    """Return the previous setup of each host that was adopted."""
    return {host: setup for host in cluster.hosts if (setup := read_previous_setup(host, facts[host.name]))}
