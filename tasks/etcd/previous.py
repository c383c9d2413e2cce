"""The setup that a member had before its cluster was adopted: kept on its host, so that it can be put back.

Every file that etcd-flows may replace is copied to ``previous/files`` in the record directory first. ``setup.json``
next to it is written last. The data is never copied: both setups use the same (rule 53).
"""

from __future__ import annotations

import posixpath
import shlex
from dataclasses import dataclass, replace
from typing import Annotated, Literal, cast

from pydantic import Field

from tasks.config.cluster import Cluster, Host
from tasks.errors import Refused
from tasks.etcd.actions import GIVE_SECONDS, PassGate, StartMember, chown_script, gate_seconds
from tasks.etcd.config import config_paths
from tasks.etcd.install import binary_paths
from tasks.etcd.unit import HEAD
from tasks.hosts.facts import HostFacts
from tasks.hosts.records import RecordFormat
from tasks.hosts.reported import FilePath, Name, Url, Version, Word, reading
from tasks.hosts.scripts import assignments
from tasks.hosts.services import STOP, SYSTEMD_UNIT
from tasks.hosts.shell import FileWrite, Shell
from tasks.plan import HostAction, Materials, PlainAction, Step, fingerprint


@dataclass(frozen=True)
class PreviousSetup:
    """How another tool ran a member."""

    unit: Annotated[str, Field(pattern=r"^[A-Za-z0-9][A-Za-z0-9:_.@-]*\.service$")]
    owner: Name  # of the data
    version: Version
    peer_url: Url
    ca: Word  # fingerprint
    expires: Annotated[int, Field(ge=0, lt=1 << 37)]  # Unix time at which the first of its certificates does
    needs: tuple[FilePath, ...]  # its program and certificates
    state: Literal["adopting", "adopted", "returning"] = "adopting"


FORMAT = RecordFormat("etcd-flows/previous-setup/1", PreviousSetup)


def _directory(host: Host) -> str:
    return f"{host.paths.record_dir}/previous"


def record_path(host: Host) -> str:
    """The file that describes the previous setup."""
    return f"{_directory(host)}/setup.json"


def previous_setup(host: Host, facts: HostFacts) -> PreviousSetup | None:
    """The previous setup of a host; None if it was not adopted.

    Raises:
        CommandFailed: The record is damaged.
    """
    seen = facts.files.get(record_path(host))
    with reading(host.name, record_path(host)):
        return FORMAT.from_json(seen.content or b"") if seen and seen.present else None


def is_ours(host: Host, facts: HostFacts) -> bool:
    """Whether etcd-flows has written the unit or the settings of a host."""
    files = (facts.files.get(path) for path in (host.paths.unit_file, host.paths.env_file))
    return any(one and HEAD.encode() in (one.content or b"") for one in files)


def _unit_path(host: Host, unit: str) -> str:
    return f"{posixpath.dirname(host.paths.unit_file)}/{unit}"


def drop_in_dirs(host: Host, unit: str) -> tuple[str, ...]:
    """Directories whose drop-ins would apply to our unit, since it also gets the name of the previous one."""
    return f"{host.paths.unit_file}.d", f"{_unit_path(host, unit)}.d"


_KEEP = """
rm -rf -- "$kept"
(umask 022; mkdir -p -- "${kept%/*/*}")
mkdir -p -- "$kept"
for path; do
  [ -e "$path" ] || [ -L "$path" ] || continue
  mkdir -p -- "$kept${path%/*}"
  cp -aT -- "$path" "$kept$path"
done
sync -f -- "$kept"
"""


@dataclass(frozen=True)
class WriteRecord(PlainAction):
    """Write the record of the previous setup.

    Args:
        paths: Files to copy first, unless there is a record already.
    """

    setup: PreviousSetup
    paths: tuple[str, ...] = ()

    def apply(self, shell: Shell, host: Host, materials: Materials) -> None:
        """Copy the files, then write the record."""
        record = record_path(host)
        values = f"{assignments(kept=f'{_directory(host)}/files')}set -- {shlex.join(self.paths)}"
        copy = f"{values}\nif [ ! -e {shlex.quote(record)} ]; then{_KEEP}fi\n" if self.paths else ""
        shell.write_files([FileWrite(record, FORMAT.to_json(self.setup), 0o600)], before=copy)


def keep_step(host: Host, setup: PreviousSetup, certificates: tuple[str, ...]) -> Step:
    """Copy all files that etcd-flows may replace.

    Args:
        certificates: Paths of the certificates and keys that etcd-flows will manage.
    """
    unit = (_unit_path(host, setup.unit), *drop_in_dirs(host, setup.unit))
    paths = dict.fromkeys((*config_paths(host), *binary_paths(host), *unit, *certificates))
    summary = f"copy the files that will be replaced to {_directory(host)}"
    return Step(host.name, "keep", summary, WriteRecord(setup, tuple(paths)))


@dataclass(frozen=True)
class RemoveRecord(PlainAction):
    """Remove the record and the copies, once they have been put back."""

    def apply(self, shell: Shell, host: Host, materials: Materials) -> None:
        """Remove them."""
        record, directory = map(shlex.quote, (record_path(host), _directory(host)))
        shell.run(f"rm -f -- {record}\nsync -f -- {shlex.quote(host.paths.record_dir)}\nrm -rf -- {directory}\n")


# Disabled first: after a power cut, no unit starts with half of its files.
_STOP = f"""
stop() {{
  [ "$(systemctl show -p LoadState --value "$1")" != loaded ] || systemctl -q disable "$1"
  [ "$(systemctl show -p ActiveState --value "$1")" = inactive ] || {STOP} "$1"
  systemctl reset-failed "$1" 2>/dev/null || :
}}
"""

_ALIAS = "etcd-flows-alias.conf"
# The previous name becomes an alias of our unit, so that services which require it still start. `systemctl disable`
# removes the link, and `enable` makes it again from the drop-in. An instance of a template can't be an alias.
_PUT_ASIDE = f"""
stop {SYSTEMD_UNIT}
stop "$etcd_runs"
. "$etcd_state"
etcd_move
etcd_link
rm -rf -- "$@"
case $etcd_runs in
  {SYSTEMD_UNIT}) ;;
  *@*) ln -sfT /dev/null "$previous" ;;
  *)
    umask 022
    ln -sfT -- "$unit" "$previous"
    mkdir -- "$unit.d"
    printf '[Install]\\nAlias=%s\\n' "$etcd_runs" >"$unit.d/{_ALIAS}" ;;
esac
"""


@dataclass(frozen=True)
class PutAside(PlainAction):
    """Stop the previous unit, and keep it from starting; for a host as :func:`as_previous` describes it."""

    def apply(self, shell: Shell, host: Host, materials: Materials) -> None:
        """Stop the unit, remove its drop-ins, and move the data into the directory of its timeline."""
        drop_ins = shlex.join(drop_in_dirs(host, host.existing))
        values = assignments(unit=host.paths.unit_file, previous=_unit_path(host, host.existing))
        script = f"{values}set -- {drop_ins}\n{_STOP}{_PUT_ASIDE}"
        shell.run(script, timeout=GIVE_SECONDS, what=f"stopping {host.existing}")


_PUT_BACK = f"""
! grep -qsF -- "$head" "$unit" || stop {SYSTEMD_UNIT}
for path; do [ -e "$kept$path" ] || [ -L "$kept$path" ] || rm -f -- "$path"; done
rm -f -- "$unit.d/{_ALIAS}"
rmdir -- "$unit.d" 2>/dev/null || :
(cd -- "$kept" && find . ! -type d) | while IFS= read -r path; do
  path=${{path#.}}
  (umask 022; mkdir -p -- "${{path%/*}}")
  cp -aT --remove-destination -- "$kept$path" "$path.etcd-flows"
  mv -fT -- "$path.etcd-flows" "$path"
done
sync
systemctl daemon-reload
if [ -e "$etcd_state" ] && . "$etcd_state" && [ -d "$ETCD_DATA_DIR" ]; then etcd_link; fi
"""


@dataclass(frozen=True)
class PutBack(PlainAction):
    """Put the previous files back, without starting etcd; for a host as :func:`as_previous` describes it."""

    owner: str

    def apply(self, shell: Shell, host: Host, materials: Materials) -> None:
        """Stop our unit, replace its files, and give the current data to the previous one."""
        ours = shlex.join((*config_paths(host), _unit_path(host, host.existing)))
        values = assignments(kept=f"{_directory(host)}/files", head=HEAD, unit=host.paths.unit_file)
        owner = f'[ ! -d "$etcd_base" ] || {chown_script(host.paths.data_dir, f"{self.owner}:")}'
        script = f"{values}set -- {ours}\n{_STOP}{_PUT_BACK}{owner}"
        shell.run(script, timeout=GIVE_SECONDS, what="putting the previous setup back")


@dataclass(frozen=True)
class RequireFiles(PlainAction):
    """Make sure that files of the previous setup exist, or that there are copies of them."""

    paths: tuple[str, ...]

    def apply(self, shell: Shell, host: Host, materials: Materials) -> None:
        """Look for them; nothing is changed."""
        values = f"{assignments(kept=f'{_directory(host)}/files')}set -- {shlex.join(self.paths)}\n"
        if missing := shell.run(
            values + 'for path; do [ -e "$path" ] || [ -e "$kept$path" ] || echo "$path"; done'
        ).text:
            message = f"the previous setup would not start without {', '.join(missing.splitlines())}"
            raise Refused(message, host=host.name, remedy="install these files again, or keep the current setup")


def as_previous(host: Host, unit: str) -> Host:
    """A host whose member is run by that unit of another tool."""
    return replace(host, existing=unit)


def with_previous(cluster: Cluster, units: dict[str, str]) -> Cluster:
    """A cluster in which the members with these names are run by units of another tool."""
    return replace(cluster, hosts=tuple(as_previous(host, units.get(host.name, "")) for host in cluster.hosts))


@dataclass(frozen=True)
class AsPrevious:
    """Apply an action to the previous setup of a host, as if the cluster file had ``etcd.existing``."""

    unit: str
    action: HostAction

    def fingerprint(self) -> str:
        """See :class:`tasks.plan.Action`."""
        return fingerprint(self.unit, self.action.fingerprint())

    def apply(self, shell: Shell, host: Host, materials: Materials) -> None:
        """Apply it."""
        host = as_previous(host, self.unit)
        self.action.apply(Shell(host, shell.guard), host, materials)


def as_before(setup: PreviousSetup, step: Step) -> Step:
    """A step that is applied to the previous setup."""
    return replace(step, action=AsPrevious(setup.unit, cast(HostAction, step.action)))


def put_back(host: Host, setup: PreviousSetup) -> Step:
    """Put the previous files back; etcd is not started."""
    summary = f"put the files of {setup.unit} back, and give the data to the user {setup.owner}"
    return as_before(setup, Step(host.name, "put-back", summary, PutBack(setup.owner), destructive=True))


def start_previous(cluster: Cluster, host: Host, setup: PreviousSetup, *, gate: bool = True) -> tuple[Step, ...]:
    """Start the previous unit on the current data; with ``gate``, wait until it serves."""
    start = Step(host.name, "start", f"start {setup.unit} now and at every boot", StartMember(restart=False))
    ready = Step(host.name, "gate", f"read and write through {host.client_url}", PassGate(gate_seconds(cluster), True))
    return tuple(as_before(setup, step) for step in ((start, ready) if gate else (start,)))
