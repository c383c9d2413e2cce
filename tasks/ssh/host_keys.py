"""Host keys: which keys a host may present, and storing an unknown key on first use if that is allowed.

paramiko's own known_hosts supports neither patterns nor ``@revoked`` nor several keys of one type, and requests only
the first known type from the server, which causes false mismatches; Fabric turns verification off. So keys are verified
here, according to sshd(8), SSH_KNOWN_HOSTS FILE FORMAT.
"""

from __future__ import annotations

import base64
import binascii
import fcntl
import fnmatch
import hashlib
import hmac
import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import paramiko

from tasks.config.cluster import bracket_ipv6
from tasks.errors import AccessDenied, EtcdFlowsError, InputError


@dataclass(frozen=True)
class SshPublicKey:
    """A public key in SSH's wire format: type and blob."""

    type: str
    blob: bytes

    @property
    def fingerprint(self) -> str:
        """The fingerprint in the format of ``ssh-keygen -l``."""
        digest = base64.b64encode(hashlib.sha256(self.blob).digest()).decode().rstrip("=")
        return f"{self.type} SHA256:{digest}"

    @property
    def line(self) -> str:
        """The key in the format of public key files and the cluster file."""
        return f"{self.type} {base64.b64encode(self.blob).decode()}"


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


def parse_ssh_public_key(text: str) -> SshPublicKey:
    """Parse ``ssh-ed25519 AAAA... comment``.

    Raises:
        ValueError: The text is not a public key.
    """
    kind, encoded, *_ = text.split()
    blob = base64.b64decode(encoded, validate=True)
    if not blob.startswith(len(kind).to_bytes(4, "big") + kind.encode()):
        raise ValueError(f"the key's content is not of the type {kind}")
    return SshPublicKey(kind, blob)


def parse_known_hosts(text: str, entry: str) -> KnownHostKeys:
    """The keys for ``entry`` in the text of a known_hosts file. Lines that cannot be read are skipped, as ssh does."""
    trusted: list[SshPublicKey] = []
    revoked: list[SshPublicKey] = []
    for line in text.splitlines():
        fields = line.split()
        if not fields or fields[0].startswith("#"):
            continue
        marker = fields.pop(0) if fields[0].startswith("@") else ""
        if len(fields) < 3 or marker == "@cert-authority" or not _matches(fields[0], entry):
            continue
        try:
            key = parse_ssh_public_key(" ".join(fields[1:3]))
        except ValueError:
            continue
        (revoked if marker == "@revoked" else trusted).append(key)
    return KnownHostKeys(tuple(trusted), tuple(revoked))


def _matches(names: str, entry: str) -> bool:
    if names.startswith("|1|"):
        return _matches_hash(names, entry)
    found = False
    for name in names.lower().split(","):
        # '[' is literal in known_hosts, but opens a set for fnmatch
        pattern = name.removeprefix("!").replace("[", "[[]")
        if fnmatch.fnmatchcase(entry.lower(), pattern):
            if name.startswith("!"):
                return False
            found = True
    return found


def _matches_hash(names: str, entry: str) -> bool:
    try:
        salt, digest = (base64.b64decode(part) for part in names[3:].split("|"))
    except (ValueError, binascii.Error):
        return False
    return hmac.compare_digest(hmac.new(salt, entry.encode(), hashlib.sha1).digest(), digest)


def load_known_host_keys(trust: HostKeyTrust) -> KnownHostKeys:
    """The keys that the host may show.

    Raises:
        InputError: The known_hosts file cannot be read.
    """
    try:
        found = parse_known_hosts(trust.known_hosts.read_text(errors="replace"), trust.known_hosts_name)
    except FileNotFoundError:
        found = KnownHostKeys((), ())
    except OSError as error:
        raise InputError(
            f"{trust.known_hosts} cannot be read: {error.strerror}",
            host=trust.host,
            state="no connection was opened",
            remedy="make it readable, or name another file with ssh.known_hosts",
        ) from error
    # The cluster file's loader has checked the pinned key.
    return found if trust.pinned is None else KnownHostKeys((parse_ssh_public_key(trust.pinned),), found.revoked)


def order_host_key_algorithms(types: Sequence[str], keys: Sequence[SshPublicKey]) -> list[str]:
    """Key algorithms in the order to offer: those of known keys first, so that we can verify what the host presents."""
    names = {key.type for key in keys}
    wanted = {name for name in types if name in names or (name.startswith("rsa-sha2-") and "ssh-rsa" in names)}
    return [name for name in types if name in wanted] + [name for name in types if name not in wanted]


def verify_host_key(trust: HostKeyTrust, shown: SshPublicKey) -> None:
    """Verify the key that a host has presented; store it if the host is new and ``first_use`` is set.

    Raises:
        AccessDenied: The key is unknown, changed or revoked.
    """
    keys = load_known_host_keys(trust)
    if shown in keys.revoked:
        raise _refusal(
            trust,
            f"the host key {shown.fingerprint} of {_where(trust)} is marked @revoked in {trust.known_hosts}",
            "find out who answers at this address; give the host a new key",
        )
    if shown in keys.trusted:
        return
    if keys.trusted:
        raise _changed(trust, shown, keys.trusted)
    if not trust.accept_new:
        raise _unknown(trust, shown)
    _remember(trust, shown)


def _refusal(trust: HostKeyTrust, message: str, remedy: str) -> AccessDenied:
    return AccessDenied(message, host=trust.host, state="nothing was sent to the host", remedy=remedy)


def _where(trust: HostKeyTrust) -> str:
    return f"{trust.role}{bracket_ipv6(trust.address)}:{trust.port}"


def _into(trust: HostKeyTrust, shown: SshPublicKey) -> str:
    """The command that stores a key. It needs no connection: the host may be reachable only through a jump host.

    A user who has never used ssh has no directory for keys yet.
    """
    folder = trust.known_hosts.parent
    create = "" if folder.is_dir() else f"mkdir -p -m 700 {folder} && "
    return f"{create}echo '{trust.known_hosts_name} {shown.line}' >> {trust.known_hosts}"


def _unknown(trust: HostKeyTrust, shown: SshPublicKey) -> EtcdFlowsError:
    return _refusal(
        trust,
        f"the host key of {_where(trust)} is unknown: the host sent {shown.fingerprint}, {trust.known_hosts} has none",
        "compare the fingerprint with `ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub` on the host's console; "
        f"if it is right: `{_into(trust, shown)}`, or set {trust.pin_setting} to that key; "
        "or trust first use: ssh.host_keys: accept-new",
    )


def _changed(trust: HostKeyTrust, shown: SshPublicKey, expected: Sequence[SshPublicKey]) -> EtcdFlowsError:
    source = trust.pin_setting if trust.pinned is not None else str(trust.known_hosts)
    wanted = ", ".join(key.fingerprint for key in expected)
    if trust.pinned is not None:
        fix = f"replace {trust.pin_setting} in the cluster file"
    else:
        fix = (
            f"remove the old one with `ssh-keygen -R '{trust.known_hosts_name}' -f {trust.known_hosts}` and add "
            "the new one"
        )
    return _refusal(
        trust,
        f"the host key of {_where(trust)} is not the expected one: received {shown.fingerprint}, expected {wanted} "
        f"({source}); another machine may be answering",
        f"if the host was reinstalled, check the new key on its console, then {fix}",
    )


def _remember(trust: HostKeyTrust, shown: SshPublicKey) -> None:
    """Append one line under a file lock: two workers that connect to a new host at the same time agree on its key."""
    path = trust.known_hosts
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        descriptor = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise InputError(
            f"could not write {path}: {error.strerror}",
            host=trust.host,
            state="nothing was sent to the host",
            remedy="accept-new must store the key: make the file writable, or set another with ssh.known_hosts",
        ) from error
    with os.fdopen(descriptor, "r+b", buffering=0) as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        text = file.read()
        now = parse_known_hosts(text.decode(errors="replace"), trust.known_hosts_name)
        if shown in now.trusted:
            return
        if now.trusted or now.revoked:
            raise _changed(trust, shown, now.trusted)
        gap = b"" if not text or text.endswith(b"\n") else b"\n"
        file.write(gap + f"{trust.known_hosts_name} {shown.line}\n".encode())
        os.fsync(file.fileno())


#: Bits that an RSA key needs at least (NIST SP 800-57 part 1, table 4); OpenSSH still accepts 1024.
MIN_RSA_HOST_KEY_BITS = 2048


class VerifyingHostKeyPolicy(paramiko.MissingHostKeyPolicy):  # type: ignore[misc]
    """Verifies every host key: paramiko's own list of keys is kept empty, so that it always asks this policy."""

    def __init__(self, trust: HostKeyTrust) -> None:
        self._trust = trust

    def missing_host_key(self, client: Any, hostname: str, key: Any) -> None:
        """Called by paramiko before anything is sent to the host."""
        if key.get_name() == "ssh-rsa" and key.get_bits() < MIN_RSA_HOST_KEY_BITS:
            raise _refusal(
                self._trust,
                f"the host key of {_where(self._trust)} has only {key.get_bits()} bits: others could forge it",
                "create new keys on the host (remove /etc/ssh/ssh_host_rsa_key*, run `ssh-keygen -A`, restart sshd); "
                f"then put its ed25519 key into {self._trust.pin_setting} or {self._trust.known_hosts}",
            )
        verify_host_key(self._trust, SshPublicKey(key.get_name(), key.asbytes()))
