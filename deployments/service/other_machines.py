"""Which other machines' services have keys on a cluster's hosts, and which of these machines are lost.

Each line in ``authorized_keys`` has the address of its machine, and the key that SSH presents there. A host may have
forged all that, so it only leads to a proposal.
"""

import ipaddress
import socket
from collections.abc import Collection, Iterable, Sequence
from contextlib import closing, suppress
from typing import NamedTuple

import paramiko

from deployments.service.keys import AuthorizedKey, parse_service_lines
from tasks.base.config.ssh_public_key import SshPublicKey

_SSH_PORT, _CONNECT_SECONDS = 22, 3
_MAX_ADDRESSES = 4


class OtherMachine(NamedTuple):
    """A machine, and the lines that its service has on the hosts."""

    name: str
    lines: list[AuthorizedKey]

    def explain_loss(self) -> str:
        """Return why it seems to be lost; empty if it may be in use, as when none of its addresses is known."""
        places = sorted({(line.address, line.host_key) for line in self.lines if line.address})
        reasons = [_explain_absence(*place) for place in places] if len(places) <= _MAX_ADDRESSES else []
        return ", and ".join(dict.fromkeys(reasons)) if all(reasons) else ""


def find_other_machines(
    members_keys: Sequence[str], jump_hosts_keys: Sequence[str], own_keys: Collection[str]
) -> list[OtherMachine]:
    """Return the machines in the members' ``authorized_keys``. Only a jump host may know their addresses. Pure."""

    def parse(texts: Iterable[str]) -> list[AuthorizedKey]:
        return [line for text in texts for line in parse_service_lines(text) if line.public not in own_keys]

    lines = parse(members_keys)
    identities = {line.identity for line in lines}
    lines += [line for line in parse(jump_hosts_keys) if line.identity in identities]
    names = sorted({line.machine for line in lines})
    return [OtherMachine(name, [line for line in lines if line.machine == name]) for name in names]


def describe_this_machine(address: str) -> str:
    """Return the end of this machine's lines, for a host that sees it at this address; empty for a gateway's."""
    if not _is_own_address(address):
        return ""
    return f" from {address} {_read_host_key(address) or ''}".rstrip()


def _explain_absence(address: str, host_key: str) -> str:
    if _is_own_address(address):
        return f"this machine has its address, {address}"
    presented_key = _read_host_key(address)
    if presented_key is None:
        return f"nothing responds at {address}"
    is_replaced = host_key and presented_key and presented_key != host_key
    return f"SSH at {address} has another host key now" if is_replaced else ""


def _is_own_address(address: str) -> bool:
    """Not for loopback, where a host sees everyone who comes through a tunnel. No packet is sent."""
    with suppress(OSError, ValueError):
        parsed = ipaddress.ip_address(address)
        with socket.socket(socket.AF_INET6 if parsed.version == 6 else socket.AF_INET, socket.SOCK_DGRAM) as route:
            route.connect((address, _SSH_PORT))
            return route.getsockname()[0] == address and not parsed.is_loopback
    return False


def _read_host_key(address: str) -> str | None:
    """Its fingerprint, without a login. Empty if the machine refuses, or shows no key; None if it does not respond."""
    try:
        connection = socket.create_connection((str(ipaddress.ip_address(address)), _SSH_PORT), _CONNECT_SECONDS)
    except ConnectionRefusedError, ValueError:
        return ""
    except OSError:
        return None
    with connection, suppress(paramiko.SSHException, OSError, EOFError), closing(paramiko.Transport(connection)) as ssh:
        ssh.start_client(timeout=_CONNECT_SECONDS)
        key = ssh.get_remote_server_key()
        return SshPublicKey(key.get_name(), key.asbytes()).fingerprint.split()[-1]
    return ""
