"""The CAs' files in the state directory during the three stages of rotate-ca, with time for clients in between.

1. ``trust``: a new CA is created, unless the operator has provided one, and all members trust both. The old one signs.
2. ``issue``: the new CA signs all certificates; the old one is still trusted, for clients.
3. ``retire``: only the new CA is trusted.

etcd reads its own certificates again for each connection, but the trusted CAs only when it starts, so the first and the
last stage restart the members. The state directory records the progress: ``ca-next.*`` is the new CA until it signs,
``ca-former.*`` is the previous CA from then on. Nothing is deleted.
"""

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime

from cryptography import x509

from tasks.base.config.cluster import Cluster, Host
from tasks.base.config.etcd import PkiSettings
from tasks.base.local import state_dir
from tasks.base.local.durable import remove_durably, rename_durably
from tasks.base.messages import Command, Message, Wording
from tasks.base.run import task
from tasks.errors import PkiError, Refused
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.pki.authority import (
    CertificateAuthority,
    check_ca_can_sign,
    import_ca_certificate,
    load_ca,
    parse_ca,
    read_ca_passphrase,
)
from tasks.machines.pki.certificates import (
    HOST_CERT_NAMES,
    KEY_GENERATORS,
    PrivateKey,
    build_ca_subject,
    certificate_to_pem,
    create_ca_certificate,
    describe_certificate,
    is_issued_by,
    parse_pem_certificates,
    private_key_to_pem,
)
from tasks.machines.pki.renewal import host_cert_path, loaded_ca_checksum_path
from tasks.machines.plans.model import PlainAction, RunContext, Step
from tasks.machines.ssh.shell import FileWrite, Shell


@dataclass(frozen=True)
class CaRotation:
    """Progress of the CA replacement, according to the state directory."""

    signer: CertificateAuthority  # the CA that signs now
    # The new CA while it does not sign yet; None before the first stage and from the second one on.
    next_ca: x509.Certificate | None
    previous_ca: x509.Certificate | None  # the CA that signed before; None if there was none
    # The key of `next_ca`, until it is stored.
    next_ca_key: PrivateKey | None = field(default=None, repr=False)

    @property
    def is_previous_ca_trusted(self) -> bool:
        """Whether the previous CA is still trusted, because clients may have certificates of it."""
        return self.previous_ca in self.signer.trusted

    @property
    def next_stage(self) -> str:
        """The stage to run next; ``trust`` starts a new replacement."""
        if self.next_ca in self.signer.trusted:
            return "issue"
        return "retire" if self.is_previous_ca_trusted else "trust"

    def with_next_ca_signing(self) -> CaRotation:
        """The progress after the new CA has become the signing one."""
        if self.next_ca is None:
            return self
        trusted = tuple(dict.fromkeys((self.next_ca, *self.signer.trusted)))
        signer = replace(
            self.signer, cert=self.next_ca, cert_pem=_bundle_to_pem(trusted), trusted=trusted, has_key_file=True
        )
        return CaRotation(signer, None, self.signer.cert)


def read_ca_rotation(settings: PkiSettings, hosts_ca_pem: bytes | None = None) -> CaRotation:
    """Read the progress from the state directory. The key of the signing CA is not needed, since it may be lost.

    Args:
        hosts_ca_pem: The ca.crt of the hosts, which counts if the state directory has none.

    Raises:
        Refused: There is no CA.
        PkiError: A file can't be read.
    """
    signer = load_ca(settings, with_key=False)
    if signer is None and hosts_ca_pem:
        signer = parse_ca(hosts_ca_pem, "the hosts' ca.crt")
    if signer is None:
        raise Refused(
            f"the CA is not in {settings.state_dir}",
            remedy=Message(
                "copy that directory from the machine that created the cluster; if it is lost, create it (mode 0700), "
                "and copy only ca.crt into it from a member (by default /etc/etcd/pki/ca.crt). If the cluster is not "
                "set up yet: ",
                Command("bootstrap-cluster", "--plan"),
            ),
        )
    return CaRotation(signer, _read_ca_certificate(settings, "ca-next"), _read_ca_certificate(settings, "ca-former"))


def _read_ca_certificate(settings: PkiSettings, name: str) -> x509.Certificate | None:
    path = settings.state_dir / f"{name}.crt"
    pem = state_dir.read_local_file(path, private=False)
    try:
        return None if pem is None else parse_pem_certificates(pem)[0]
    except ValueError as error:
        remedy = "copy it again from the machine that replaces the CA, or from a backup of this directory"
        raise PkiError(f"{path}: {error}", remedy=remedy) from error


def list_cluster_cas(settings: PkiSettings, authority: CertificateAuthority) -> tuple[x509.Certificate, ...]:
    """List the cluster's CAs that this machine knows: those in use, the next one, and the one before.

    Raises:
        PkiError: One of their files is invalid.
    """
    others = (_read_ca_certificate(settings, name) for name in ("ca-next", "ca-former"))
    return (authority.cert, *authority.trusted, *filter(None, others))


def prepare_rotation_stage(
    settings: PkiSettings, cluster_name: str, rotation: CaRotation, stage: str, now: datetime
) -> CaRotation:
    """The progress with which a stage changes the hosts: ``trust`` needs a new CA, and ``issue`` signs with it.

    Changes no file: the plan is shown first, then :func:`save_rotation_stage` writes this to the state directory.

    Raises:
        PkiError: The operator has provided the new CA, and it is the current one, or could not sign in ``issue``.
    """
    # An interrupted stage `issue` also leaves the signing CA in ca-next.crt, but has moved its key.
    if rotation.next_ca == rotation.signer.cert and (settings.state_dir / "ca-next.key").exists():
        raise state_dir.unusable_pki_file_error(
            f"{settings.state_dir / 'ca-next.crt'} is the CA that signs already",
            "put the new CA there, and its key into ca-next.key; or remove both, to have a self-signed CA created",
        )
    if stage == "issue":
        return rotation.with_next_ca_signing()
    if rotation.next_ca and rotation.next_ca not in rotation.signer.trusted:
        check_ca_can_sign(settings, "ca-next", now)
    if stage != "trust" or rotation.next_ca or rotation.is_previous_ca_trusted:
        return rotation
    read_ca_passphrase(settings)  # a plan must not pass if the new key could not be stored
    key = KEY_GENERATORS[settings.key_type]()
    return replace(rotation, next_ca=create_ca_certificate(key, cluster_name, settings.ca_days, now), next_ca_key=key)


@task("save-ca")
def save_rotation_stage(settings: PkiSettings, prepared: CaRotation, stage: str) -> None:
    """Write what :func:`prepare_rotation_stage` has prepared to the state directory. Can be repeated.

    Raises:
        Refused: Another run has created a new CA meanwhile.
    """
    directory = settings.state_dir
    if load_ca(settings, with_key=False) is None:
        import_ca_certificate(settings, prepared.signer.cert_pem)
    if stage == "issue":
        switch_signing_ca(settings)
    elif prepared.next_ca and prepared.next_ca_key:
        with state_dir.lock_directory(directory):
            if _read_ca_certificate(settings, "ca-next") not in (None, prepared.next_ca):
                raise Refused("another run has just created a new CA", remedy="run this stage again")
            state_dir.write_file_atomically(
                directory / "ca-next.key", private_key_to_pem(prepared.next_ca_key, read_ca_passphrase(settings)), 0o600
            )
            state_dir.write_file_atomically(directory / "ca-next.crt", certificate_to_pem(prepared.next_ca), 0o644)


@task("update-local-ca")
def write_local_ca_bundle(settings: PkiSettings, rotation: CaRotation, *, retire: bool) -> None:
    """Write the CAs that the members trust now to the operator's ca.crt, the signing one first.

    Args:
        retire: Whether the previous CA is no longer trusted; its files are kept as ``ca-former.*``.
    """
    trusted = (*rotation.signer.trusted, *((rotation.next_ca,) if rotation.next_ca else ()))
    remaining_cas = [cert for cert in trusted if not (retire and cert == rotation.previous_ca)]
    with state_dir.lock_directory(settings.state_dir):
        state_dir.write_file_atomically(settings.state_dir / "ca.crt", _bundle_to_pem(remaining_cas), 0o644)


def switch_signing_ca(settings: PkiSettings) -> None:
    """Make the new CA the signing one. Can be interrupted at any time and run again: ``ca-next.crt`` is removed last.

    Between the two writes, the key belongs to the second certificate of the bundle;
    :func:`tasks.machines.pki.authority.load_ca` finds the signing one by its key.
    """
    directory = settings.state_dir
    with state_dir.lock_directory(directory):
        next_ca_pem = state_dir.read_local_file(directory / "ca-next.crt", private=False)
        key = state_dir.read_local_file(directory / "ca-next.key", private=True)
        trusted = parse_pem_certificates((directory / "ca.crt").read_bytes())
        if next_ca_pem is None:
            return
        new_ca = parse_pem_certificates(next_ca_pem)[0]
        if key is not None:
            old_ca = next(certificate for certificate in trusted if certificate != new_ca)
            if previous_key := state_dir.read_local_file(directory / "ca.key", private=True):
                state_dir.write_file_atomically(directory / "ca-former.key", previous_key, 0o600)
            state_dir.write_file_atomically(directory / "ca-former.crt", certificate_to_pem(old_ca), 0o644)
            rename_durably(directory / "ca-next.key", directory / "ca.key")
        state_dir.write_file_atomically(directory / "ca.crt", _bundle_to_pem((new_ca, *trusted)), 0o644)
        remove_durably(directory / "ca-next.crt")


def _bundle_to_pem(certificates: Iterable[x509.Certificate]) -> bytes:
    return b"".join(certificate_to_pem(certificate) for certificate in dict.fromkeys(certificates))


# CAs and certificates on the hosts. Pure.


def cas_trusted_by_host(host: Host, facts: HostFacts) -> tuple[x509.Certificate, ...]:
    """All CAs in the host's ca.crt.

    Raises:
        Refused: The file can't be read.
    """
    path = host_cert_path(host, "ca")
    try:
        return parse_pem_certificates(facts.file(path).content or b"")
    except ValueError as error:
        remedy: Wording = Message(Command("check-cluster").in_backticks, " reports what is wrong with the certificates")
        if not facts.file(path).present:
            remove, add = (Command(f"{what}-member", host.name, "--plan") for what in ("remove", "add"))
            remedy = Message(
                f"if {host.name} is a new machine, run ",
                remove.in_backticks,
                ", and delete it from the cluster file. After the remaining stages of rotate-ca, add it to the file "
                "again, and run ",
                add.in_backticks,
            )
        raise Refused(f"{path}: {error}", host=host.name, remedy=remedy) from error


def certs_signed_by_other_ca(cluster: Cluster, facts: Mapping[str, HostFacts], signer: x509.Certificate) -> list[str]:
    """Certificates on the hosts that were signed by another CA, as ``HOST: NAME.crt``."""
    certificates = []
    for host in cluster.hosts:
        for name in HOST_CERT_NAMES:
            content = facts[host.name].file(host_cert_path(host, name)).content
            if content and not is_issued_by(parse_pem_certificates(content)[0], (signer,)):
                certificates.append(f"{host.name}: {name}.crt")
    return certificates


def apiserver_hosts_on_old_ca(
    cluster: Cluster, facts: Mapping[str, HostFacts], previous_ca: x509.Certificate
) -> list[str]:
    """Hosts whose kube-apiserver has a client certificate of the previous CA, as far as the hosts show it."""
    host_names = []
    for host in cluster.hosts:
        contents = (facts[host.name].file(path).content for path in get_host_kind(host).neighbor_certificate_paths)
        if any(content and is_issued_by(parse_pem_certificates(content)[0], (previous_ca,)) for content in contents):
            host_names.append(host.name)
    return host_names


def find_host_with_unknown_ca(cluster: Cluster, facts: Mapping[str, HostFacts], rotation: CaRotation) -> Host | None:
    """A host that trusts a CA of this cluster that is not in the state directory; None if there is none."""
    known_cas = {*rotation.signer.trusted, rotation.next_ca, rotation.previous_ca}
    subject = build_ca_subject(cluster.name)
    cas_by_host = {host: cas_trusted_by_host(host, facts[host.name]) for host in cluster.hosts}
    for host, trusted_cas in cas_by_host.items():
        if any(cert.subject == subject and cert not in known_cas for cert in trusted_cas):
            return host
    return None


@dataclass(frozen=True)
class WriteCaTrustFile(PlainAction):
    """Write one public file to the host's PKI directory."""

    path: str
    content: bytes = field(repr=False)

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Replace the file atomically."""
        shell.write_files([FileWrite(self.path, self.content, 0o644)])


@dataclass(frozen=True)
class CaTrustChange:
    """The steps that make a member trust other CAs: write ca.crt, and after its restart record that it uses them."""

    write: Step | None  # None if ca.crt is already correct, and the member only has to be restarted
    record: Step


def plan_ca_trust_change(
    host: Host, facts: HostFacts, add: Iterable[x509.Certificate], drop: x509.Certificate | None
) -> CaTrustChange | None:
    """The steps left on a host; None if its member was started with these CAs. Other CAs in its ca.crt are kept.

    Args:
        add: The CAs that it must trust.
        drop: The CA that it must no longer trust, if any.
    """
    current_cas = cas_trusted_by_host(host, facts)
    target_cas = tuple(cert for cert in dict.fromkeys((*add, *current_cas)) if cert != drop)
    if set(target_cas) == set(current_cas):
        content = facts.file(host_cert_path(host, "ca")).content or b""
    else:
        content = _bundle_to_pem(target_cas)
    checksum = hashlib.sha256(content).hexdigest().encode()
    if facts.file(loaded_ca_checksum_path(host)).content == checksum:
        return None
    changes = (
        *(f"- {describe_certificate(cert)}" for cert in current_cas if cert not in target_cas),
        *(f"+ {describe_certificate(cert)}" for cert in target_cas if cert not in current_cas),
    )
    path = host_cert_path(host, "ca")
    record = WriteCaTrustFile(loaded_ca_checksum_path(host), checksum)
    write = Step(host.name, "trust", f"write {path}", WriteCaTrustFile(path, content), changes=changes)
    return CaTrustChange(
        write if changes else None, Step(host.name, "trusted", "record which CAs it was started with", record)
    )
