"""Builds and runs ``go_client.go``, an application that logs in with a password."""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from tasks.base.config.release import DEFAULT_ETCD_VERSION
from tests.lab.system import run_outside_lab, wait_until
from tests.support.skips import NOT_RUN


@dataclass(frozen=True)
class GoClient:
    """The running program; ``output`` gets a line for each write."""

    output: Path

    def wait_for_next_write(self) -> None:
        """Wait until one more write has succeeded."""
        size = self.output.stat().st_size
        wait_until("the Go client writes", lambda: self.output.stat().st_size > size, 90)


@contextmanager
def run_go_client(settings: Mapping[str, str], earlier_writes: int) -> Iterator[GoClient]:
    """Run it during the block, which starts after its first login; ``settings`` are as in Patroni's ``etcd3``."""
    go = shutil.which("go") or shutil.which("/usr/local/go/bin/go")
    if go is None:
        pytest.skip(f"{NOT_RUN}there is no Go toolchain to build a client")
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        run_outside_lab(lambda: _build(go, directory))
        client = GoClient(directory / "output")
        with client.output.open("wb") as output:
            process = subprocess.Popen([directory / "client", str(earlier_writes)], env=settings, stdout=output)
        try:
            client.wait_for_next_write()
            yield client
        finally:
            process.kill()
            process.wait()


def _build(go: str, directory: Path) -> None:
    """The options and the modules are those with which the lab builds etcd, so that Go's cache has the packages."""
    shutil.copy(Path(__file__).with_suffix(".go"), directory)
    environ = os.environ | {"CGO_ENABLED": "0", "GOFLAGS": "-mod=mod"}
    for step in ("mod init client", f"get go.etcd.io/etcd/etcdctl/v3@v{DEFAULT_ETCD_VERSION}", "build -trimpath"):
        subprocess.run([go, *step.split()], cwd=directory, env=environ, check=True)
