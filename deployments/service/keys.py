"""The service's SSH keys, and the lines that services have in ``authorized_keys``.

There are two keys, since hosts in FIPS mode refuse Ed25519, and some others accept nothing else. Both have one of the
names that SSH clients try by default.
"""

import re
import socket
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from deployments.service.layout import SERVICE_SSH_DIR
from deployments.service.system import ServiceStep, get_service_account, read_service_file
from tasks.machines.ssh.scripts import shell_assignments

_GENERATORS: dict[Path, Callable[[], serialization.SSHPrivateKeyTypes]] = {
    SERVICE_SSH_DIR / "id_ed25519": Ed25519PrivateKey.generate,
    SERVICE_SSH_DIR / "id_ecdsa": partial(ec.generate_private_key, ec.SECP256R1()),
}
SERVICE_KEY_FILES = tuple(_GENERATORS)
_SERVICE_LINE = re.compile(
    r"([a-z0-9-]{1,40} [A-Za-z0-9+/=]{40,800}) etcd-flows@([\w.-]{1,253})"
    r"(?: from ([0-9a-fA-F.:]{2,45})(?: (SHA256:[A-Za-z0-9+/]{43}))?)?",
    re.ASCII,
)

#: Prints the address from which the login has come, and then the authorized keys.
READ_KEYS_SCRIPT = """
client=${SSH_CLIENT:-}
echo "${client%% *}"
cat "$HOME/.ssh/authorized_keys" 2>/dev/null || true
"""
_ADD_KEY_SCRIPT = """
if ! grep -qsF -- "$key" "$HOME/.ssh/authorized_keys"; then
  umask 077
  mkdir -p "$HOME/.ssh"
  cd "$HOME/.ssh"
  [ -z "$(tail -c 1 authorized_keys 2>/dev/null)" ] || echo >>authorized_keys
  printf '%s %s\\n' "$key" "$comment" >>authorized_keys
  sync authorized_keys . ..
fi
"""
_REMOVE_KEY_SCRIPT = """
if grep -qs -- "$pattern" "$HOME/.ssh/authorized_keys"; then
  sed -i --follow-symlinks "\\\\#$pattern#d" "$HOME/.ssh/authorized_keys"
  sync "$HOME/.ssh/authorized_keys" "$HOME/.ssh"
fi
"""


class ServiceKey(NamedTuple):
    """One of the service's keys: the public one, and the content of its file if that has to be written."""

    file: Path
    public: str
    new_private: bytes = b""


class AuthorizedKey(NamedTuple):
    """A line that ``service install`` has written on some machine.

    Args:
        address: That of the machine; empty if the host has seen only a gateway's.
        host_key: The fingerprint that SSH has presented at that address; empty if none.
    """

    public: str
    machine: str
    address: str
    host_key: str

    @property
    def identity(self) -> str:
        """The start of the line. With the name, one host can't pass off a person's key as that of a lost machine."""
        return f"{self.public} etcd-flows@{self.machine}"


def read_service_keys() -> list[ServiceKey]:
    """Return the service's keys; new ones for those that it lacks."""
    keys, openssh = list[ServiceKey](), (serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH)
    encoding = (serialization.Encoding.PEM, serialization.PrivateFormat.OpenSSH, serialization.NoEncryption())
    for file, generate in _GENERATORS.items():
        content = read_service_file(file)
        key = serialization.load_ssh_private_key(content, None) if content else generate()
        public = key.public_key().public_bytes(*openssh).decode()
        keys.append(ServiceKey(file, public, b"" if content else key.private_bytes(*encoding)))
    return keys


def plan_service_keys(keys: Iterable[ServiceKey]) -> Iterator[ServiceStep]:
    """Write the keys that are new."""

    def write() -> None:
        for key in new_keys:
            get_service_account().write_file(Path(f"{key.file}.pub"), f"{key.public} {_comment()}\n".encode())
            get_service_account().write_file(key.file, key.new_private)

    if new_keys := [key for key in keys if key.new_private]:
        yield ServiceStep(f"create the service's SSH keys: {', '.join(str(key.file) for key in new_keys)}", write)


def _comment() -> str:
    return f"etcd-flows@{socket.gethostname()}"


def parse_service_lines(authorized_keys: str) -> list[AuthorizedKey]:
    """Return the lines of all services; one that a person has written or edited is none of them. Pure."""
    matches = filter(None, map(_SERVICE_LINE.fullmatch, authorized_keys.splitlines()))
    return [AuthorizedKey(*match.groups("")) for match in matches]


def render_addition(public_keys: Iterable[str], place: str) -> str:
    """Return the script that authorizes keys as those of this machine's service; each line ends with ``place``."""
    return "".join(shell_assignments(key=key, comment=_comment() + place) + _ADD_KEY_SCRIPT for key in public_keys)


def render_removal(keys: Iterable[str]) -> str:
    """Return the script that removes the lines with these public keys or identities from ``authorized_keys``."""
    patterns = (key.replace(".", r"\.") + r"\([[:space:]]\|$\)" for key in keys)
    return "".join(shell_assignments(pattern=pattern) + _REMOVE_KEY_SCRIPT for pattern in patterns)
