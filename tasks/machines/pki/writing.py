"""The step that issues certificates and writes them to a host; :mod:`.plan` decides which."""

import json
import shlex
from dataclasses import asdict, dataclass
from datetime import UTC, datetime

from tasks.base.config.cluster import Host
from tasks.errors import PkiError
from tasks.machines.pki.authority import CertificateAuthority, IssuedCertificate
from tasks.machines.pki.certificates import (
    CertificateSpec,
)
from tasks.machines.pki.renewal import (
    PKI_WRITE_MARKER,
    render_pki_write_marker,
)
from tasks.machines.plans.model import RunContext, Step
from tasks.machines.ssh.scripts import remove_files_script
from tasks.machines.ssh.shell import FileWrite, Shell


@dataclass(frozen=True)
class FilePermissions:
    """Required mode and owner of a file that is kept."""

    path: str
    mode: int
    owner: str | None  # ``user:group``; None without root access, where files belong to the login user


@dataclass(frozen=True)
class WriteCertificates:
    """Write certificates to one host."""

    host: str
    pki_dir: str
    ca: str | None  # fingerprint of the CA in the plan; None if this run creates the CA
    leaves: tuple[CertificateSpec, ...]
    write_ca: bool
    copy_ca_key: bool
    modes: tuple[FilePermissions, ...]  # kept files whose owner or mode is wrong
    clear_marker: bool

    @property
    def needs_ca_key(self) -> bool:
        """Whether the CA's private key is required."""
        return bool(self.leaves) or self.copy_ca_key

    def fingerprint(self) -> str:
        """The whole action as text; it contains no secret."""
        return json.dumps(asdict(self), sort_keys=True)

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """See :func:`issue_and_write_certificates`."""
        if not isinstance(context.authority, CertificateAuthority):
            directory_path = context.cluster.pki.state_dir
            raise PkiError(f"the CA was removed from {directory_path} after the plan was made", remedy="run again")
        issue_and_write_certificates(shell, self, context.authority, now=datetime.now(UTC))


def is_issuing_peer_cert(step: Step) -> bool:
    """Whether the step issues a certificate that members show to each other."""
    return isinstance(step.action, WriteCertificates) and any(leaf.name == "peer" for leaf in step.action.leaves)


def issue_and_write_certificates(
    shell: Shell, action: WriteCertificates, authority: CertificateAuthority, *, now: datetime
) -> None:
    """Issue and write certificates. Can be interrupted at any time and run again.

    One round trip: marker, keys and certificates, in this order (each is synced to disk before the next), then file
    modes and the removal of the marker.

    Raises:
        PkiError: The CA is not the one in the plan, or its key is required but not available.
        HostError: The host is unreachable, or the files could not be written.
    """
    if action.ca not in (None, authority.fingerprint):
        raise PkiError(
            "the CA has changed since the plan was created",
            host=action.host,
            state="nothing was changed on this host",
            remedy="run again: the plan will be recomputed",
        )
    issued = [(leaf, authority.issue(leaf, now)) for leaf in action.leaves]
    shell.write_files(pki_files_to_write(action, authority, issued), after=finish_pki_write_script(action))


def pki_files_to_write(
    action: WriteCertificates, authority: CertificateAuthority, issued: list[tuple[CertificateSpec, IssuedCertificate]]
) -> list[FileWrite]:
    """The files to write, in order."""
    directory = action.pki_dir
    files = []
    if issued:
        marker = render_pki_write_marker({leaf.name: pair.cert_pem for leaf, pair in issued})
        files.append(FileWrite(f"{directory}/{PKI_WRITE_MARKER}", marker, 0o644))
    if action.copy_ca_key:
        files.append(FileWrite(f"{directory}/ca.key", authority.key_pem(), 0o600))
    if action.write_ca:
        files.append(FileWrite(f"{directory}/ca.crt", authority.cert_pem, 0o644))
    for leaf, pair in issued:
        files.append(FileWrite(f"{directory}/{leaf.name}.key", pair.key_pem, leaf.key_mode, "root", leaf.key_group))
    for leaf, pair in issued:
        files.append(FileWrite(f"{directory}/{leaf.name}.crt", pair.cert_pem, 0o644))
    return files


def finish_pki_write_script(action: WriteCertificates) -> str:
    """Script that corrects owners and modes and removes the marker; empty if there is nothing to do."""
    lines = []
    for permissions in action.modes:
        path = shlex.quote(permissions.path)
        # etcd reads its key at each handshake: in this order, the right group always can, and no other group ever can.
        user, _, group = (permissions.owner or "").partition(":")
        lines.append(f"require_root_path {shlex.quote(action.pki_dir)}; [ ! -L {path} ] || require_root_path {path}")
        if group:
            lines.append(f"chown -- :{shlex.quote(group)} {path}")
        lines.append(f"chmod {permissions.mode:04o} -- {path}")
        if user:
            lines.append(f"chown -- {shlex.quote(user)} {path}")
        lines.append(f"sync_trees {path}")
    if action.leaves or action.clear_marker:
        lines.append(remove_files_script([f"{action.pki_dir}/{PKI_WRITE_MARKER}"]))
    return "\n".join(lines)
