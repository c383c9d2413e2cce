"""A host's public key, as the cluster file and ``known_hosts`` have it (RFC 4253, 6.6)."""

import base64
import hashlib
import shlex
from dataclasses import dataclass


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
    def fingerprint_command(self) -> str:
        """The command that shows the fingerprint of such a host key on the host itself."""
        kind = self.type.removeprefix("ssh-").partition("-")[0]
        return shlex.join(["ssh-keygen", "-lf", f"/etc/ssh/ssh_host_{kind}_key.pub"])

    @property
    def line(self) -> str:
        """The key in the format of public key files and the cluster file."""
        return f"{self.type} {base64.b64encode(self.blob).decode()}"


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
