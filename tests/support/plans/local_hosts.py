"""Hosts that are directories of this machine, and phases that really run on them, under a real lock."""

import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tasks.base.config.cluster import Host
from tasks.data.cluster.locking import Locked, host_lock
from tasks.machines.plans.model import PlainAction, RunContext, Step
from tasks.machines.plans.phases import HostPhase
from tasks.machines.ssh.shell import Shell
from tests.support.config import etcd_specs


@dataclass(frozen=True)
class RunScript(PlainAction):
    """Run a shell script on the host."""

    script: str

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Raises ``CommandFailed`` if the script fails."""
        shell.run(f"{self.script}\n")


class LocalHosts:
    """The hosts ``a`` and ``b``, below one directory; their phases write to one log."""

    def __init__(self, root: Path) -> None:
        self.root = root
        ssh = etcd_specs.LOCAL.replace(sudo="none")
        hosts = (etcd_specs.make_host(name, ssh=ssh, paths=etcd_specs.make_paths(str(root / name))) for name in "ab")
        self.cluster = etcd_specs.make_cluster(*hosts)
        self._log = root / "log"
        self._log.touch()

    @property
    def log(self) -> list[str]:
        """The names of the phases that have succeeded, once for each of their hosts, in order."""
        return self._log.read_text().split()

    def phase(
        self, name: str, script: str = "true", *, hosts: str = "a", destructive: bool = False, milestone: str = ""
    ) -> HostPhase:
        """Return a phase that runs a script in ``root``, then logs its name; ``hosts`` has one letter per host."""
        action = RunScript(f"cd {shlex.quote(str(self.root))}\n{script}\necho {name} >>log")
        steps = tuple(Step(host, name, name, action, destructive=destructive) for host in hosts)
        return HostPhase(name, name, steps, milestone=milestone)

    @contextmanager
    def lock(self) -> Iterator[Locked[None]]:
        """Hold the cluster's lock."""
        with host_lock(self.cluster.hosts, self.cluster.name, "a-flow") as (lock, _):
            yield Locked(lock, None)

    def lose_lock(self) -> None:
        """Write the id of another run on all hosts, as a run does that takes the lock over."""
        for host in self.cluster.hosts:
            Path(host.paths.record_dir, "lock.run").write_text("another-run\n")
