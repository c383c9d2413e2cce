"""A three-member cluster on loopback, like the demo's, for tests that need neither systemd nor SSH."""

import contextlib
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from deployments.cli.commands import demo
from tasks.base.config.cluster import Cluster
from tasks.base.config.load import load_cluster
from tasks.machines.etcd.etcdctl import etcdctl_command_line
from tests.support.cli.checks import assert_no_error
from tests.support.cli.fork_server import FORK_SERVER
from tests.support.cli.outputs import assert_matches_schema, schema_name

ROOT = Path(__file__).parents[3]
CLI = (sys.executable, "-m", "deployments.cli.main")
NAMES = tuple(demo.DEMO_MEMBERS)


def _schema_name(program: tuple[str, ...], words: tuple[str, ...]) -> str:
    """Return the name of the output schema; a group such as ``restores`` may be part of ``program``."""
    return schema_name(*(program[len(CLI) :] if program[: len(CLI)] == CLI else ()), *words)


@dataclass
class LoopbackCluster:
    """A cluster file, its members' directories, and a store, all below one directory."""

    root: Path
    environ: dict[str, str]
    name: str = "demo"

    @property
    def file(self) -> Path:
        """The cluster file."""
        return self.root / f"{self.name}.yaml"

    def rename(self, name: str) -> None:
        """Give another name to a cluster that is not built yet, and to its file."""
        text = self.file.read_text().replace(f"name: {self.name}\n", f"name: {name}\n", 1)
        self.file.unlink()
        self.name = name
        self.file.write_text(text)

    @property
    def cluster(self) -> Cluster:
        """The cluster, loaded from its file."""
        return load_cluster(self.file).cluster

    def environment(self) -> dict[str, str]:
        """Return the environment of a run."""
        clean = {"HOME": str(self.root), "PATH": os.environ["PATH"], "LANG": "C.UTF-8", "PYTHONPATH": str(ROOT)}
        return clean | self.environ

    def argv(self, *words: str, program: tuple[str, ...] = CLI) -> list[str]:
        """Return the arguments of ``etcd-flows VERB CLUSTER_FILE WORD... --json``."""
        return [*program, words[0], str(self.file), *words[1:], "--json"]

    def run(self, *words: str, code: int = 0, program: tuple[str, ...] = CLI) -> dict[str, Any]:
        """Run the command line, and return its JSON output with the additional key ``stderr``."""
        result = FORK_SERVER.run(self.argv(*words, program=program), self.root, self.environment())
        assert result.returncode == code, f"{words}: {result.returncode}\n{result.stdout}{result.stderr}"
        document: dict[str, Any] = (
            assert_matches_schema(_schema_name(program, words), result.stdout) if result.stdout else {}
        )
        return {**document, "stderr": result.stderr}

    def check_members(self) -> dict[str, Any]:
        """Run check-cluster, which must find no error, and return its report. The backups may break their promises."""
        result = FORK_SERVER.run(self.argv("check-cluster"), self.root, self.environment())
        report: dict[str, Any] = assert_matches_schema("check-cluster", result.stdout)
        assert_no_error(report, result.returncode)
        return report

    @contextmanager
    def continuous_backup(self) -> Iterator[None]:
        """Run continuous-backup during the block, and kill it at the end, as if its worker had died."""
        words = ("continuous-backup", str(self.file))
        with (self.root / "follow.log").open("ab") as log:
            run = subprocess.Popen([*CLI, *words], cwd=self.root, env=self.environment(), stderr=log)
        try:
            yield
        finally:
            run.kill()
            run.wait()

    def etcdctl(self, member: str, command: str) -> str:
        """Run etcdctl against one member, and return its stdout."""
        line = f"{etcdctl_command_line(self.cluster.host(member))} {command}"
        return subprocess.run(["sh", "-c", line], check=True, capture_output=True, text=True, timeout=30).stdout

    def pids(self) -> dict[str, int]:
        """Return the process id of each running member, by name."""
        pids = {}
        for name in NAMES:
            for pid, program in demo.find_processes_under(self.root / name).items():
                with contextlib.suppress(OSError):
                    # skip `etcd --version`
                    if program == "etcd" and b"ETCD_DATA_DIR=" in Path(f"/proc/{pid}/environ").read_bytes():
                        pids[name] = pid
        return pids

    def record_path(self, member: str, path: str) -> Path:
        """Return the path of a file in a member's record directory."""
        return Path(self.cluster.host(member).paths.record_dir) / path


@contextmanager
def run_loopback_cluster(
    mirror: Path,
    version: str,
    environ: dict[str, str],
    extra_lines: str = "",
    bootstrap_replacements: Mapping[str, str] | None = None,
    settings: Mapping[str, str] | None = None,
) -> Iterator[LoopbackCluster]:
    """Bootstrap a cluster with a directory store; stop and delete it after the block.

    Args:
        extra_lines: Lines to append to the cluster file.
        bootstrap_replacements: Replacements in the cluster file that apply only to the bootstrap.
        settings: Lines to add to sections of the cluster file, by section name.
    """
    with bare_loopback_hosts(mirror, version, environ) as loopback_cluster:
        text = loopback_cluster.file.read_text() + extra_lines
        for section, lines in (settings or {}).items():
            text = text.replace(f"\n{section}:\n", f"\n{section}:\n{lines}", 1)
        first_text = text
        for final_text, before in (bootstrap_replacements or {}).items():
            first_text = first_text.replace(final_text, before)
        loopback_cluster.file.write_text(first_text)
        loopback_cluster.run("bootstrap-cluster")
        loopback_cluster.file.write_text(text)
        yield loopback_cluster


@contextmanager
def bare_loopback_hosts(mirror: Path, version: str, environ: dict[str, str]) -> Iterator[LoopbackCluster]:
    """Write the file of a cluster that does not exist yet; stop and delete all that is there after the block."""
    root = Path(tempfile.mkdtemp(prefix="efl-loop-", dir="/tmp"))
    try:
        loopback_cluster = LoopbackCluster(root, environ)
        text = demo.render_demo_cluster_file(root, version)
        loopback_cluster.file.write_text(text.replace("source: ./release", f"source: {shlex.quote(str(mirror))}"))
        (root / "backups").mkdir()
        yield loopback_cluster
    finally:
        demo.stop_processes_under(root)
        shutil.rmtree(root, ignore_errors=True)
