"""A host's copy of the history of the cluster file's settings; see :mod:`tasks.base.config.setting_history`."""

import shlex
from collections.abc import Iterable, Mapping

from tasks.base.config.cluster import Cluster, Host
from tasks.base.config.setting_history import ENCRYPTION, SettingHistory
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.parallel import in_thread, run_on_hosts
from tasks.machines.ssh.shell import FileWrite, open_shell


def history_file_path(host: Host) -> str:
    """The file with the history. 0.3.0 has lines of another form in it, and ignores ours."""
    return f"{host.paths.record_dir}/replaced-settings"


def get_host_history(host: Host, facts: HostFacts) -> SettingHistory:
    """Return the history in a host's facts. Pure."""
    return _parse_history(facts.file(history_file_path(host)).text)


def merge_host_histories(cluster: Cluster, facts: Mapping[str, HostFacts]) -> SettingHistory:
    """Return what the hosts have recorded. Unlike a store's history, nobody can write that after leaving. Pure."""
    histories = (get_host_history(host, facts[host.name]) for host in cluster.with_only_hosts(facts).hosts)
    return SettingHistory(frozenset(line for history in histories for line in history.lines))


def _parse_history(text: str) -> SettingHistory:
    """Only a signed manifest can retire an age key, since that stops backups."""
    return SettingHistory(frozenset(line for line in text.split() if f":{ENCRYPTION}" not in line))


def read_host_histories(cluster: Cluster, hosts: Iterable[Host]) -> list[SettingHistory]:
    """Read the histories of those of the hosts that respond."""

    def read(host: Host) -> SettingHistory:
        path = shlex.quote(history_file_path(host))
        with open_shell(host) as shell:
            output = shell.run(f"[ ! -f {path} ] || cat -- {path}", what="reading the history of the settings")
        return _parse_history(output.text)

    return list(run_on_hosts(list(hosts) if cluster.supports("setup") else [], in_thread(read)).results.values())


def list_replaced_digests(host: Host, facts: HostFacts) -> set[str]:
    """Return the lines of release 0.3.0: the SHA-256 of each ``VARIABLE=value`` or unset variable that it replaced."""
    return {line for line in get_host_history(host, facts).lines if ":" not in line}


def write_host_history(host: Host, facts: HostFacts, history: SettingHistory) -> None:
    """Replace a host's history; the lines of release 0.3.0 stay."""
    lines = sorted(history.lines | list_replaced_digests(host, facts))
    content, owner = "".join(f"{line}\n" for line in lines).encode(), get_host_kind(host).file_owner
    with open_shell(host) as shell:
        shell.write_files([FileWrite(history_file_path(host), content, 0o600, owner, owner)])
