"""Which data a member uses: the actions that write state files and data directories. Each can be repeated.

The state file is replaced as a whole, and only if it is still the one that the plan was made for: a step of an
interrupted run that arrives late changes nothing.
"""

import hashlib
import shlex
from collections.abc import Sequence
from dataclasses import dataclass

from tasks.base.config.cluster import Host
from tasks.machines.hosts.data_dir_files import (
    PREPARED_RECORD_FILE,
    REPLACED_MARKER,
    START_EMPTY_MARKER,
    TIMELINE_RECORD_FILE,
)
from tasks.machines.hosts.env_file import parse_env_file
from tasks.machines.hosts.facts import HostFacts, record_copy_name
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.hosts.kinds.base import SERVICE_STOP_SECONDS
from tasks.machines.plans.model import PlainAction, RunContext, Step, fingerprint
from tasks.machines.ssh.scripts import as_owner_script, load_script, shell_assignments, shell_function
from tasks.machines.ssh.shell import FileWrite, Shell
from tasks.machines.timelines.host_timelines import get_state_file
from tasks.machines.timelines.record import StateFile, Timeline, timeline_data_dir

#: Seconds for a member to stop before it is killed, if its data is stored or given up.
HELD_MEMBER_KILL_SECONDS = 1.0
#: The same for one that can't have accepted a write for some time, and so has nothing left to commit.
IDLE_MEMBER_KILL_SECONDS = 0.2

_CHECK_STATE_UNCHANGED_SCRIPT = """
now=$(printf %s "$(cat -- "$state" 2>/dev/null)" | sha256sum)
case ${now%% *} in "$before" | "$after") ;; *)
  echo "$state was changed by another run or user: nothing was written" >&2
  exit 1 ;;
esac
"""

_COPY_RECORDS_SCRIPT = load_script(__file__, "copy_records.sh")


# Only its name counts, so it needs no temporary file, which a power cut would leave forever.
_WRITE_RECORD_COPY_SCRIPT = """
require_root_path "${copy%/*}"
(umask 022; mkdir -p -- "${copy%/*}"; head -c "$size" >"$copy")
sync_trees "$copy"
sync_dirs "${copy%/*}" "${copy%/*/*}"
"""


def write_record_copy(shell: Shell, timeline: Timeline) -> None:
    """Write root's copy of a record. That is done before the record is written; without that, it means nothing."""
    content = timeline.to_bytes()
    values = shell_assignments(
        copy=f"{shell.host.paths.timelines_dir}/{record_copy_name(content)}", size=str(len(content))
    )
    shell.run(values + _WRITE_RECORD_COPY_SCRIPT, stdin=[content], what="recording the timeline")


@dataclass(frozen=True)
class WriteStateFile:
    """Replace the state file.

    Args:
        before: Content of the file that the plan was made for; empty if there was none.
    """

    state: StateFile
    before: str = ""

    def __post_init__(self) -> None:
        self.state.to_bytes()  # an invalid one fails the plan, not the step

    def fingerprint(self) -> str:
        """See ``Action``. A timeline's number is the time of the plan, so it does not count."""
        return fingerprint("state", self.state.held, self.state.joins)

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Write the file if it has not been changed since."""
        content, path = self.state.to_bytes(), host.paths.state_file
        before = hashlib.sha256(self.before.encode().rstrip(b"\n")).hexdigest()
        after = hashlib.sha256(content.rstrip(b"\n")).hexdigest()
        check = shell_assignments(before=before, after=after, state=path) + _CHECK_STATE_UNCHANGED_SCRIPT
        owner = get_host_kind(host).file_owner
        if not self.before:
            check += shell_assignments(base=host.paths.data_dir, copies=host.paths.timelines_dir) + _COPY_RECORDS_SCRIPT
        shell.write_files([FileWrite(path, content, 0o644, owner, owner)], before=check)


@dataclass(frozen=True)
class StopAndHoldMember(WriteStateFile):
    """Hold a member in its state file, then stop it, so that nothing starts it in between.

    Args:
        kill_after: Seconds after which etcd is killed; None to wait until it has stopped (design.md#outage).
    """

    kill_after: float | None = None

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Hold and stop the member."""
        super().apply(shell, host, context)
        script = get_host_kind(host).hold_script(self.kill_after)
        shell.run(script, timeout=SERVICE_STOP_SECONDS + 60, what="stopping etcd")


@dataclass(frozen=True)
class RecordTimeline(PlainAction):
    """Record the timeline of existing data, when a cluster is adopted."""

    path: str
    timeline: Timeline

    def fingerprint(self) -> str:
        """See ``Action``. The path may have the time of the plan, so it does not count."""
        return fingerprint("record")

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Write the file into the data directory."""
        write_record_copy(shell, self.timeline)
        link = get_host_kind(host).adopt_data_script(self.path)
        record = FileWrite(f"{self.path}/{TIMELINE_RECORD_FILE}", self.timeline.to_bytes(), 0o600)
        shell.as_owner_of(host.paths.data_dir).write_files([record], before=link)


# Interrupted runs leave directories in which etcd has never started.
_CREATE_DATA_DIR_SCRIPT = f"""
for old in "$base"/{"[0-9]" * 14}*; do
  [ ! -d "$old" ] || [ -e "$old/member" ] || rm -rf -- "$old"
done
mkdir -p -m 0700 -- "$path"
"""


@dataclass(frozen=True)
class CreateEmptyDataDir(PlainAction):
    """Create a data directory for a member that starts without data.

    Args:
        joins: Whether it gets its data from the others; otherwise it is part of a new cluster.
    """

    path: str
    timeline: Timeline
    joins: bool = False

    def __post_init__(self) -> None:
        self.timeline.to_bytes()  # an invalid one fails the plan, not the step

    def fingerprint(self) -> str:
        """See :class:`tasks.machines.plans.model.Action`."""
        return fingerprint("empty", self.joins)

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Create the directory."""
        owner = get_host_kind(host).get_data_owner(context.cluster)
        shell.run(base_data_dir_script(host, owner), what=f"preparing {host.paths.data_dir}")
        write_record_copy(shell, self.timeline)
        record = f"{self.path}/{TIMELINE_RECORD_FILE if self.joins else PREPARED_RECORD_FILE}"
        files = [
            FileWrite(f"{self.path}/{START_EMPTY_MARKER}", b"", 0o600),
            FileWrite(record, self.timeline.to_bytes(), 0o600),
        ]
        create = shell_assignments(base=host.paths.data_dir, path=self.path) + _CREATE_DATA_DIR_SCRIPT
        shell.as_owner_of(host.paths.data_dir).write_files(files, before=create)


@dataclass(frozen=True)
class SwitchToEmptyDataDir(WriteStateFile):
    """Switch a member that joins to its new directory, and mark its previous data as replaced.

    Args:
        replaced: Directories that must not be used any more unless the operator names them.
    """

    replaced: tuple[str, ...] = ()

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Write the state file, then mark the directories."""
        super().apply(shell, host, context)
        shell.run(mark_data_dirs_replaced_script(host, self.replaced), what="marking the previous data")


_EXPLAIN_FAILED_CHANGE_SCRIPT = """ || {
  owner=$(stat -c %u:%g -- "$base")
  echo "if files there are root's, run on the host: chown -hR $owner $(quote_word "$base")" >&2
  exit 1
}
"""


def change_data_script(host: Host, script: str) -> str:
    """Return a command that runs a script as the owner of the data directory, and explains if that user can't.

    The script must follow no link in the directories below: they may be etcd's, although the top one is root's.
    """
    command = as_owner_script(host.paths.data_dir, script).rstrip()
    return f"{{ {shell_assignments(base=f'{host.paths.data_dir}/')}{command}{_EXPLAIN_FAILED_CHANGE_SCRIPT}}}\n"


_MARK_REPLACED_SCRIPT = f"""
for path; do
  [ -d "$path" ] && [ ! -e "$path/{REPLACED_MARKER}" ] || continue
  rm -f -- "$path/{REPLACED_MARKER}"
  dd if=/dev/null of="$path/{REPLACED_MARKER}" conv=excl status=none
  sync_dirs "$path"
done
"""


def mark_data_dirs_replaced_script(host: Host, directories: Sequence[str]) -> str:
    """Return a script that marks those of these data directories that exist as those of a replaced member."""
    if not directories:
        return ""
    return change_data_script(host, f"set -- {shlex.join(directories)}{_MARK_REPLACED_SCRIPT}")


_CREATE_BASE_DIR_SCRIPT = """
[ -d "$base" ] || (create_and_enter_dir "$base" && chmod 0700 .)
if [ -n "$user" ] && [ "$(stat -L -c %U:%a -- "$base")" != "$user:700" ]; then
  (enter_dir "$base" && chown -- "$user:" . && chmod 0700 .)
fi
"""


def base_data_dir_script(host: Host, user: str) -> str:
    """A script that creates the cluster file's data directory, which contains the others, for etcd's user."""
    return shell_assignments(base=host.paths.data_dir, user=user) + _CREATE_BASE_DIR_SCRIPT


def build_state_file(
    host: Host, facts: HostFacts, timeline: Timeline, directory: str = "", *, held: bool = False
) -> StateFile:
    """The state file with which a member uses a timeline.

    Args:
        directory: The data directory, if it is not the timeline's own.
    """
    mount_point = facts.data_dir.mounted_on
    return StateFile(
        timeline.number,
        directory or timeline_data_dir(host, timeline.number),
        timeline.initial_cluster,
        timeline.token,
        held,
        mount_point if mount_point != "/" else "",
    )


def plan_stop_and_hold(
    host: Host, facts: HostFacts, previous: StateFile | None, held: StateFile, *, kill_after: float | None
) -> Step:
    """Stop a member, and make sure that nothing starts it.

    Args:
        previous: Its state file when the step runs, which the plan may write first; None if it has none.
        held: The state file that replaces it.
        kill_after: See :class:`StopAndHoldMember`.
    """
    reason = "it is running" if facts.service.running else "it must not start automatically"
    before = previous.to_bytes().decode() if previous and previous != get_state_file(facts) else facts.state
    action = StopAndHoldMember(held, before, kill_after)
    return Step(host.name, "hold", "stop and hold etcd: not even a reboot starts it", action, reason, destructive=True)


def data_dirs_to_replace(facts: HostFacts) -> tuple[str, ...]:
    """Directories with data that a rebuilt member must not use any more."""
    return tuple(directory.path for directory in facts.data_dir.all if not directory.replaced)


@dataclass(frozen=True)
class RemoveOldDataDirs(PlainAction):
    """Remove data directories that are not in use."""

    paths: tuple[str, ...]

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Remove them, unless etcd uses one by now. A directory loses its log first, so that it is never started."""
        shell.run(remove_data_dirs_script(host, self.paths), timeout=1800.0, what="removing old data directories")


_CHECK_DATA_DIRS_UNUSED_SCRIPT = load_script(__file__, "check_data_dirs_unused.sh")

_REMOVE_DATA_DIRS_SCRIPT = f"""
for path; do
  [ ! -d "$path" ] || find "$path" -maxdepth 3 -name '*.wal' -delete
  sync_dirs "$path/member/wal" "$path/wal"
  remove_durably "$path"
  case $path in */member) remove_durably "${{path%/*}}/{TIMELINE_RECORD_FILE}" "${{path%/*}}/{REPLACED_MARKER}" ;; esac
done
"""


def remove_data_dirs_script(host: Host, paths: Sequence[str]) -> str:
    """A script that removes directories after checking that neither the state file nor a running etcd uses them."""
    arguments = f"set -- {shlex.join(paths)}\n"
    status = shell_function("status", get_host_kind(host).status_script())
    check = shell_assignments(state_file=host.paths.state_file) + status + arguments + _CHECK_DATA_DIRS_UNUSED_SCRIPT
    return check + change_data_script(host, arguments + _REMOVE_DATA_DIRS_SCRIPT)


def plan_state_file_cleanup(host: Host, facts: HostFacts) -> Step | None:
    """Remove the settings that someone has added to the state file: they override those of the cluster file."""
    state_file = get_state_file(facts)
    if state_file is None or not get_host_kind(host).reads_state_file:
        return None
    names = sorted(parse_env_file(facts.state).keys() - parse_env_file(state_file.to_bytes().decode()).keys())
    if not names:
        return None
    summary = f"remove {', '.join(names)} from {host.paths.state_file}"
    return Step(
        host.name, "settings", summary, WriteStateFile(state_file, facts.state), "it overrides the cluster file"
    )
