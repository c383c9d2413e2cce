from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tasks.machines.ssh.shell import close_all_connections
from tests.support.ssh.client import SshClient
from tests.support.ssh.sshd import BINARY, Sshd


@pytest.fixture
def make_sshd(tmp_path: Path) -> Iterator[Callable[..., Sshd]]:
    if not BINARY:
        pytest.fail("openssh-server is needed for these tests: apt-get install openssh-server")
    servers: list[Sshd] = []

    def make(name: str = "sshd", **settings: object) -> Sshd:
        server = Sshd(tmp_path / name, **settings)  # type: ignore[arg-type]
        servers.append(server)
        return server.start()

    yield make
    close_all_connections()
    for server in servers:
        server.stop()


@pytest.fixture
def sshd(make_sshd: Callable[..., Sshd]) -> Sshd:
    server = make_sshd()
    server.write_known_hosts()
    return server


@pytest.fixture
def ssh_client(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[SshClient]:
    client = SshClient(tmp_path_factory.mktemp("home"))
    monkeypatch.delenv("SSH_AUTH_SOCK", raising=False)
    monkeypatch.setenv("PATH", client.environ["PATH"])
    with client.cleanup:
        yield client
