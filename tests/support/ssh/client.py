"""OpenSSH's client with a home directory of its own: its configuration, keys, agent and certificates."""

import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from tasks.base.config.cluster import Host
from tests.lab.system import wait_until
from tests.support.ssh.sshd import Sshd, generate_key

# A ProxyCommand as those of cloud providers: only it knows where the host is.
_RELAY = """
import os, socket, sys, threading
server = socket.create_connection(("127.0.0.1", int(sys.argv[1])))
def send():
    while data := os.read(0, 65536):
        server.sendall(data)
    os._exit(0)
threading.Thread(target=send, daemon=True).start()
while data := server.recv(65536):
    sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()
os._exit(0)
"""


class SshClient:
    """A user of ssh. It ignores $HOME, so a program of that name, first in the PATH, passes the configuration."""

    def __init__(self, home: Path) -> None:
        self.home, self.directory = home, home / ".ssh"
        self.known_hosts = self.directory / "known_hosts"
        self.cleanup = ExitStack()
        self.directory.mkdir(mode=0o700)
        (home / "bin").mkdir()
        self._write_program("ssh", f'exec {shutil.which("ssh")} -F {self.directory}/config "$@"')
        self.environ = {"HOME": str(home), "PATH": f"{home}/bin:{os.environ['PATH']}"}
        self.configure("")

    def _write_program(self, name: str, command: str) -> Path:
        program = self.home / "bin" / name
        program.write_text(f"#!/bin/sh\n{command}\n")
        program.chmod(0o755)
        return program

    def configure(self, text: str) -> None:
        """Write the configuration; by default, no file of the real user or of this machine is used."""
        defaults = f"Host *\nUserKnownHostsFile {self.known_hosts}\nGlobalKnownHostsFile /dev/null\nIdentityFile none\n"
        (self.directory / "config").write_text(f"{text}\n{defaults}")

    def add_host(self, sshd: Sshd, options: str = "", **ssh: object) -> Host:
        """Configure the alias ``node`` for a server, and return the host that is reached with it."""
        self.trust(sshd.known_hosts_name, sshd.public_key())
        self.configure(f"Host node\n{options}\n{describe_server(sshd)}\nIdentityFile {sshd.directory}/login")
        return sshd.host(alias="node", address="node.invalid", port=22, key=None, **ssh)

    def trust(self, name: str, key: str, file: Path | None = None) -> None:
        """Add a line to known_hosts."""
        with (file or self.known_hosts).open("a") as stream:
            stream.write(f"{name} {key}\n")

    def create_key(self, name: str, passphrase: str = "", kind: str = "ed25519") -> Path:
        """Create a key in ~/.ssh."""
        return generate_key(self.directory / name, kind, passphrase)

    def start_agent(self, *keys: Path, passphrase: str = "") -> Path:
        """Start an agent that has these keys, and return its socket."""
        path = self.home / "agent"
        agent = subprocess.Popen(["ssh-agent", "-D", "-a", str(path)], stdout=subprocess.DEVNULL)
        self.cleanup.enter_context(agent)
        self.cleanup.callback(agent.terminate)
        wait_until("the agent listens", path.exists, 30)
        askpass = self._write_program("askpass", f"echo '{passphrase}'")
        variables = {"SSH_AUTH_SOCK": str(path), "SSH_ASKPASS": str(askpass), "SSH_ASKPASS_REQUIRE": "force"}
        subprocess.run(["ssh-add", "-q", *keys], env=self.environ | variables, stdin=subprocess.DEVNULL, check=True)
        return path

    def start_master(self, *arguments: str) -> None:
        """Log in, and leave the connection open at ~/.ssh/master."""
        path = self.directory / "master"
        master = subprocess.Popen(["ssh", "-oBatchMode=yes", "-NMS", str(path), *arguments], env=self.environ)
        self.cleanup.enter_context(master)
        self.cleanup.callback(master.terminate)
        wait_until("ssh has logged in", path.exists, 30)

    def proxy_command(self, sshd: Sshd) -> str:
        """Return the option that leads to a server, whatever the host's name is."""
        (self.home / "relay.py").write_text(_RELAY)
        return f"ProxyCommand {sys.executable} -IS {self.home}/relay.py {sshd.port}"

    def can_log_in(self, destination: str) -> bool:
        """Return whether ``ssh DESTINATION true`` works without a question."""
        command = ["ssh", "-oBatchMode=yes", destination, "true"]
        return subprocess.run(command, env=self.environ, start_new_session=True, timeout=60).returncode == 0


def describe_server(sshd: Sshd) -> str:
    """Return the options with a server's address and port."""
    return f"HostName {sshd.address}\nPort {sshd.port}"


def sign_key(authority: Path, key: Path, principal: str, *options: str) -> Path:
    """Create a certificate next to a key, and return its path."""
    command = ["ssh-keygen", "-q", "-s", str(authority), "-I", "test", "-n", principal, *options, f"{key}.pub"]
    subprocess.run(command, check=True)
    return Path(f"{key}-cert.pub")


def read_public_key(key: Path) -> str:
    """Return the public key of a private key's file."""
    return Path(f"{key}.pub").read_text().strip()
