"""A real local host whose member is only a process with etcd's settings, and whose etcdctl is a script."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from tasks.base.config.cluster import Host


def install_program(host: Host, name: str, script: str) -> None:
    """Install a shell script as a program of a local host."""
    path = Path(host.paths.install_dir, name)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)


@contextmanager
def member_started_with_port(host: Host, port: int) -> Iterator[Host]:
    """Yield the local host with a systemd service that was started with this client port; nothing listens there."""
    url = replace(host, client_port=port).client_url
    settings = {"ETCD_ADVERTISE_CLIENT_URLS": url, "ETCD_LISTEN_CLIENT_URLS": url}
    with (
        subprocess.Popen(["/bin/cat"], stdin=subprocess.PIPE, env=settings) as process,
        pytest.MonkeyPatch.context() as patch,
    ):
        install_program(host, "etcd", "echo 'etcd Version: 3.6.16'")
        install_program(host, "systemctl", f"printf '%s\\n' LoadState=loaded ActiveState=active MainPID={process.pid}")
        patch.setenv("PATH", host.paths.install_dir, prepend=os.pathsep)
        yield replace(host, service="systemd")
