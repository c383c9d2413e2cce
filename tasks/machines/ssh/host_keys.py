"""Host keys: which keys a host may present, and storing an unknown key on first use if that is allowed.

paramiko's own known_hosts supports neither patterns nor ``@revoked`` nor several keys of one type, and requests only
the first known type from the server, which causes false mismatches; Fabric turns verification off. So keys are verified
here, according to sshd(8), SSH_KNOWN_HOSTS FILE FORMAT.
"""

import base64
import binascii
import fnmatch
import hashlib
import hmac
import os
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from tasks.base.config.cluster import bracket_ipv6
from tasks.base.config.current_cluster import get_current_cluster
from tasks.base.config.ssh_public_key import SshPublicKey, parse_ssh_public_key
from tasks.base.local.file_locks import wait_for_lock
from tasks.base.local.service_account import is_service_account
from tasks.base.messages import NO_CLUSTER, Command
from tasks.errors import AccessDenied, InputError


@dataclass(frozen=True)
class HostKeyTrust:
    """How to verify the key of one host."""

    host: str
    address: str
    port: int
    pinned: str | None  # the only key allowed, or None to use ``known_hosts``
    known_hosts: Path
    accept_new: bool  # whether an unknown host's key is accepted and stored
    role: str = ""  # prefix of the address in messages, for a jump host

    @property
    def pin_setting(self) -> str:
        """The setting in the cluster file that pins the key."""
        return "ssh.jump.host_key" if self.role else "ssh.host_key"

    @property
    def known_hosts_name(self) -> str:
        """The host's name in known_hosts; with a port other than 22, ``[address]:port``."""
        return self.address if self.port == 22 else f"[{self.address}]:{self.port}"


@dataclass(frozen=True)
class KnownHostKeys:
    """The keys of one host in known_hosts."""

    trusted: tuple[SshPublicKey, ...]
    revoked: tuple[SshPublicKey, ...]


class UntrustedHostKey(AccessDenied):
    """A host has presented a key that is unknown, or that is not the expected one.

    Args:
        expected_keys: Empty if the host is unknown.
    """

    def __init__(self, trust: HostKeyTrust, presented_key: SshPublicKey, expected_keys: Sequence[SshPublicKey]) -> None:
        self.trust, self.presented_key, self.has_changed = trust, presented_key, bool(expected_keys)
        subject, received = f"the host key of {_describe_endpoint(trust)}", presented_key.fingerprint
        if expected_keys:
            source = trust.pin_setting if trust.pinned else trust.known_hosts
            expected = ", ".join(key.fingerprint for key in expected_keys)
            message = f"{subject} is not the expected one: received {received}, expected {expected} ({source})"
            message += "; the host was reinstalled, or another machine is answering"
        else:
            message = f"{subject} is unknown: the host sent {received}, {trust.known_hosts} has none"
        correction = (
            self.manual_correction if trust.pinned else f"run `{join_trust_commands([self.known_hosts_command])}`"
        )
        remedy = f"compare the fingerprint with `{self.fingerprint_command}` on the host's console; if it is right, "
        remedy += correction if expected_keys else f"{correction}; or trust first use: ssh.host_keys: accept-new"
        super().__init__(message, host=trust.host, state="nothing was sent to the host", remedy=remedy)

    @property
    def fingerprint_command(self) -> str:
        """The command that shows the fingerprint of such a key on the host itself."""
        return self.presented_key.fingerprint_command

    @property
    def manual_correction(self) -> str:
        """How to pin the presented key."""
        return f"set {self.trust.pin_setting} in the cluster file to `{self.presented_key.line}`"

    @property
    def known_hosts_command(self) -> str:
        """The command that makes it the host's key in known_hosts. It needs no connection, and so no jump host.

        The service's file is not the operator's to write: the service gets the key from theirs.
        """
        file, name = self.trust.known_hosts, self.trust.known_hosts_name
        line = shlex.quote(f"{name} {self.presented_key.line}")
        if is_service_account():
            removal = ["touch ~/.ssh/known_hosts", f"ssh-keygen -R {shlex.quote(name)}"] if self.has_changed else []
            return " && ".join(["mkdir -p -m 700 ~/.ssh", *removal, f"echo {line} >> ~/.ssh/known_hosts"])
        commands = []
        if not file.parent.is_dir():  # as for a user who has never used ssh
            commands.append(shlex.join(["mkdir", "-p", "-m", "700", str(file.parent)]))
        if self.has_changed:
            commands.append(shlex.join(["ssh-keygen", "-R", name, "-f", str(file)]))
        commands.append(f"echo {line} >> {shlex.quote(str(file))}")
        return " && ".join(commands)


def join_trust_commands(commands: Sequence[str]) -> str:
    """Return one command line; for the service, it ends with the handover of the keys, and of access to those hosts."""
    handover = Command("service install", cluster=get_current_cluster() or NO_CLUSTER)
    return " && ".join([*commands, str(handover)] if is_service_account() else commands)


def parse_known_hosts(text: str, host_name: str) -> KnownHostKeys:
    """Return the keys of a host in the text of a known_hosts file. Invalid lines are skipped, as ssh does."""
    trusted: list[SshPublicKey] = []
    revoked: list[SshPublicKey] = []
    for line in text.splitlines():
        fields = line.split()
        if not fields or fields[0].startswith("#"):
            continue
        marker = fields.pop(0) if fields[0].startswith("@") else ""
        if len(fields) < 3 or marker == "@cert-authority" or not _matches_host(fields[0], host_name):
            continue
        try:
            key = parse_ssh_public_key(" ".join(fields[1:3]))
        except ValueError:
            continue
        (revoked if marker == "@revoked" else trusted).append(key)
    return KnownHostKeys(tuple(trusted), tuple(revoked))


def _matches_host(patterns: str, host_name: str) -> bool:
    if patterns.startswith("|1|"):
        return _matches_hash(patterns, host_name)
    is_match = False
    for name in patterns.lower().split(","):
        # '[' is literal in known_hosts, but opens a set for fnmatch
        pattern = name.removeprefix("!").replace("[", "[[]")
        if fnmatch.fnmatchcase(host_name.lower(), pattern):
            if name.startswith("!"):
                return False
            is_match = True
    return is_match


def _matches_hash(patterns: str, host_name: str) -> bool:
    try:
        salt, digest = (base64.b64decode(part) for part in patterns[3:].split("|"))
    except ValueError, binascii.Error:
        return False
    return hmac.compare_digest(hmac.new(salt, host_name.encode(), hashlib.sha1).digest(), digest)


def load_known_host_keys(trust: HostKeyTrust) -> KnownHostKeys:
    """Return the keys that the host may present: the pinned one, or else those in known_hosts.

    Raises:
        InputError: The known_hosts file cannot be read.
    """
    try:
        text = trust.known_hosts.read_text("utf-8-sig", errors="replace")
        known_keys = parse_known_hosts(text, trust.known_hosts_name)
    except FileNotFoundError:
        known_keys = KnownHostKeys((), ())
    except OSError as error:
        raise InputError(
            f"{trust.known_hosts} cannot be read: {error.strerror}",
            host=trust.host,
            state="no connection was opened",
            remedy="make it readable, or name another file with ssh.known_hosts",
        ) from error
    # The cluster file's loader has checked the pinned key.
    return (
        known_keys if trust.pinned is None else KnownHostKeys((parse_ssh_public_key(trust.pinned),), known_keys.revoked)
    )


def order_host_key_algorithms(algorithms: Sequence[str], keys: Sequence[SshPublicKey]) -> list[str]:
    """Key algorithms in the order to offer: those of known keys first, so that we can verify what the host presents."""
    known_types = {key.type for key in keys}
    preferred = {
        name
        for name in algorithms
        if name in known_types or (name.startswith("rsa-sha2-") and "ssh-rsa" in known_types)
    }
    return [name for name in algorithms if name in preferred] + [name for name in algorithms if name not in preferred]


def verify_host_key(trust: HostKeyTrust, presented_key: SshPublicKey) -> None:
    """Verify the key that a host has presented; store it if the host is new and ``trust.accept_new`` is set.

    Raises:
        AccessDenied: The key is unknown, changed or revoked.
    """
    keys = load_known_host_keys(trust)
    if presented_key in keys.revoked:
        raise _host_key_error(
            trust,
            f"the host key {presented_key.fingerprint} of {_describe_endpoint(trust)} is marked @revoked in "
            f"{trust.known_hosts}",
            "find out who answers at this address; give the host a new key",
        )
    if presented_key in keys.trusted:
        return
    if keys.trusted or not trust.accept_new:
        raise UntrustedHostKey(trust, presented_key, keys.trusted)
    _store_host_key(trust, presented_key)


def _host_key_error(trust: HostKeyTrust, message: str, remedy: str) -> AccessDenied:
    return AccessDenied(message, host=trust.host, state="nothing was sent to the host", remedy=remedy)


def _describe_endpoint(trust: HostKeyTrust) -> str:
    return f"{trust.role}{bracket_ipv6(trust.address)}:{trust.port}"


def _store_host_key(trust: HostKeyTrust, presented_key: SshPublicKey) -> None:
    """Store a key, unless another worker has just stored one for this host: they must agree."""
    try:
        known_keys = add_known_host(
            trust.known_hosts, trust.known_hosts_name, f"{trust.known_hosts_name} {presented_key.line}"
        )
    except OSError as error:
        raise InputError(
            f"could not write {trust.known_hosts}: {error.strerror}",
            host=trust.host,
            state="nothing was sent to the host",
            remedy="accept-new must store the key: make the file writable, or set another with ssh.known_hosts",
        ) from error
    if (known_keys.trusted or known_keys.revoked) and presented_key not in known_keys.trusted:
        raise UntrustedHostKey(trust, presented_key, (*known_keys.trusted, *known_keys.revoked))


def add_known_host(path: Path, host_name: str, line: str) -> KnownHostKeys:
    """Append a line to a ``known_hosts`` file, unless it has keys for that host; returns those.

    Raises:
        OSError: The file can't be written.
    """
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    descriptor = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
    with os.fdopen(descriptor, "r+b", buffering=0) as file:
        wait_for_lock(file)
        text = file.read()
        known_keys = parse_known_hosts(text.decode("utf-8-sig", errors="replace"), host_name)
        if not known_keys.trusted and not known_keys.revoked:
            separator = b"" if not text or text.endswith(b"\n") else b"\n"
            file.write(separator + f"{line}\n".encode())
            os.fsync(file.fileno())
        return known_keys


#: Bits that an RSA key needs at least (NIST SP 800-57 part 1, table 4); OpenSSH still accepts 1024.
MIN_RSA_HOST_KEY_BITS = 2048


def check_host_key_size(trust: HostKeyTrust, presented_key: SshPublicKey, bits: int) -> None:
    """Refuse an RSA key that is too short.

    Raises:
        AccessDenied: It is.
    """
    if presented_key.type == "ssh-rsa" and bits < MIN_RSA_HOST_KEY_BITS:
        raise _host_key_error(
            trust,
            f"the host key of {_describe_endpoint(trust)} has only {bits} bits: others could forge it",
            "create new keys on the host (remove /etc/ssh/ssh_host_rsa_key*, run `ssh-keygen -A`, restart sshd); "
            f"then put its ed25519 key into {trust.pin_setting} or {trust.known_hosts}",
        )
