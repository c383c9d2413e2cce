"""The settings of a member, from what ``sources.sh`` has printed on its host. Pure."""

import posixpath
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from tasks.machines.hosts.fact_lines import FactLines
from tasks.machines.hosts.settings.invocations import (
    PlannedStart,
    parse_loaded_unit,
    parse_unit_files,
    plan_pod_start,
    plan_unit_start,
)
from tasks.machines.hosts.settings.reader import Invocation, StartSettings, Word, is_setting_true, read_settings
from tasks.machines.hosts.static_pods import StaticPod, parse_static_pod
from tasks.machines.ssh.scripts import load_script

#: Defines the shell functions ``print_process_sources PID`` and ``print_unit_sources UNIT``.
SOURCE_FUNCTIONS = load_script(__file__, "sources.sh")


@dataclass(frozen=True)
class MemberSettings:
    """What was read about one member.

    Args:
        running: The settings of its process; None if there is none. Its configuration file is read as it is now.
        next: The settings of its next start; None if it has no unit or manifest.
        start: What the unit or the manifest says about that start.
        after_reload: The settings that the files of a unit give, which systemd may not have read yet.
        running_files: Files that ``running`` names, by path, with the rights of the process; empty if unreadable.
        next_files: Likewise for ``next``, by their paths in the settings.
        pod: Its static pod, which may see files under other paths than the host.
        pod_user: The number of the user of that pod.
    """

    running: StartSettings | None = None
    next: StartSettings | None = None
    start: PlannedStart | None = None
    after_reload: StartSettings | None = None
    running_files: Mapping[str, bytes] = field(default_factory=dict, repr=False)
    next_files: Mapping[str, bytes] = field(default_factory=dict, repr=False)
    pod: StaticPod | None = None
    pod_user: int | None = None

    def find_host_path(self, path: str) -> str:
        """Return the host's path of one in the settings of the next start."""
        return (self.pod and self.pod.host_path(path)) or path

    def find_forcing_file(self) -> str:
        """Return the file with which the next start would form a cluster of its own; empty if there is none."""
        for settings in (self.after_reload, self.next):
            word = settings.words.get("ETCD_FORCE_NEW_CLUSTER") if settings else None
            if settings and word and is_setting_true(word.text):
                origin = self.find_host_path(word.origin) if word.origin == settings.config_file else word.origin
                return origin or "the script that has started etcd"
        for word in self.start.unread_words if self.start else ():
            name, _, text = word.text.partition("=")
            alone = read_settings(Invocation((word,), {name: Word(text)}), {})
            if is_setting_true(alone.values.get("ETCD_FORCE_NEW_CLUSTER")):
                return word.origin
        return ""

    @property
    def next_problem(self) -> str:
        """Why etcd would refuse the settings of its next start; empty unless that is certain."""
        if self.next is None or self.start is None:
            return ""
        path = self.next.config_file
        # Such a file may be in the image of a pod, or exist only while the unit runs.
        is_out_of_sight = path.startswith("/run/") or bool(self.pod and not self.pod.host_path(path))
        if path and is_out_of_sight and not self.next_files.get(path):
            return ""
        return self.next.problem if self.start.shows_command or path else ""


def parse_member_settings(lines: FactLines, without_file: str = "") -> MemberSettings:
    """Read the settings of a member; a configuration file counts only if the host was asked for it.

    Args:
        without_file: A file with variables that is taken as empty.

    Raises:
        ValueError: The output is damaged.
    """
    process, running_files = _parse_process(lines), _parse_files(lines, "process_file")
    member = MemberSettings(read_settings(process, running_files) if process else None, running_files=running_files)
    member = _with_pod(member, lines) if lines.rows("pod_manifest") else member
    start, written_start = (member.start, None) if member.start else _parse_unit(lines, without_file)
    if start is None:
        return member
    invocation = start.invocation
    if process and not start.shows_command:  # a script will most likely do again what it has done before
        variables = {**process.variables, **invocation.variables}
        invocation = Invocation(process.arguments, variables, process.directory)
    files = _parse_files(lines, "next_file")
    after_reload = read_settings(written_start.invocation, files) if written_start else None
    return replace(
        member, next=read_settings(invocation, files), start=start, after_reload=after_reload, next_files=files
    )


def _parse_files(lines: FactLines, key: str) -> dict[str, bytes]:
    return {lines.decode_text(path): lines.decode_bytes(content) for path, content in lines.rows(key, 2)}


def _split_at_nul(content: bytes) -> list[str]:
    return content.decode(errors="replace").removesuffix("\0").split("\0")


def _parse_process(lines: FactLines) -> Invocation | None:
    for directory, command in _parse_files(lines, "process_command").items():
        pairs = (
            pair.partition("=") for pair in _split_at_nul(lines.decode_bytes(lines.first("process_variables") or ""))
        )
        variables = {name: Word(text) for name, _, text in pairs if name}
        if command:  # a process that has just ended has none
            return Invocation(tuple(map(Word, _split_at_nul(command)[1:])), variables, directory or "/")
    return None


def _parse_unit(lines: FactLines, without_file: str) -> tuple[PlannedStart | None, PlannedStart | None]:
    """Return the start of the unit that systemd has loaded, and that of its files; None if there is no unit."""
    properties = b"".join(_parse_files(lines, "unit_properties").values()).decode(errors="replace")
    if "ExecStart={" not in properties:
        return None, None
    files = {path: content.decode(errors="replace") for path, content in _parse_files(lines, "unit_file").items()}
    files.pop(without_file, None)
    values = dict(line.partition("=")[::2] for line in properties.splitlines())
    (unit_name,) = _parse_files(lines, "unit_properties")
    # Of two drop-ins with one name, that in /etc counts; they apply in the order of their names (systemd.unit(5)).
    drop_ins = [*values.get("DropInPaths", "").split(), *(path for path in files if f"/system/{unit_name}.d/" in path)]
    by_name = {posixpath.basename(path): path for path in drop_ins}
    paths = [values.get("FragmentPath", ""), *(by_name[name] for name in sorted(by_name) if name.endswith(".conf"))]
    written = parse_unit_files({path: files.get(path, "") for path in paths})
    return plan_unit_start(parse_loaded_unit(properties, written), files), plan_unit_start(written, files)


def _with_pod(member: MemberSettings, lines: FactLines) -> MemberSettings:
    ((path, content),) = _parse_files(lines, "pod_manifest").items()
    planned = plan_pod_start(path, content)
    if planned is None:
        return member
    return replace(member, start=planned.start, pod=parse_static_pod(path, content), pod_user=planned.user)
