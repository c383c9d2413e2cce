"""Steps that write certificates to the hosts and verify that members use them."""

from __future__ import annotations

import json
import shlex
import ssl
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import UTC, datetime, timedelta

from cryptography import x509

from tasks.config.cluster import Cluster, Host
from tasks.errors import HealthCheckFailed, PkiError, Refused, raise_if_errors
from tasks.hosts.facts import FileFact, HostFacts
from tasks.hosts.services import describe_log_location
from tasks.output.units import format_age, plural
from tasks.pki.authority import CertificateAuthority, IssuedCertificate, load_ca
from tasks.pki.certificates import (
    CERT_BACKDATE,
    EXTERNAL_CLIENT_CERT_NAMES,
    HOST_CERT_NAMES,
    CertificateSpec,
    certificate_fingerprint,
    describe_certificate,
    format_utc_minute,
    is_issued_by,
    parse_pem_certificates,
)
from tasks.pki.client import client_cert_paths
from tasks.pki.renewal import (
    PKI_WRITE_MARKER,
    REASON_CERT_MISSING,
    CaDecision,
    CertificateDecision,
    decide_cluster_ca,
    decide_host_cert_renewals,
    host_cert_path,
    host_key_path,
    loaded_ca_checksum_path,
    parse_pki_write_marker,
    pki_write_marker_path,
    read_host_certificates,
    render_pki_write_marker,
)
from tasks.plans.model import NO_AUTHORITY_CHANGE, AuthorityChange, PlainAction, RunContext, Step
from tasks.ssh.shell import FileWrite, Shell
from tasks.ssh.tunnel import open_socket_via_host
from tasks.ssh.validation import translate_parse_errors


@dataclass(frozen=True)
class PkiPlan:
    """The planned changes to certificates."""

    authority: AuthorityChange  # what happens to the CA before the steps
    steps: tuple[Step, ...]  # at most one for each host
    notes: tuple[str, ...] = ()


#: Smallest value of ``renew_at``: the checks are as strict as for renewals, but nothing is renewed early.
RENEW_AT_STRICT_CHECK_ONLY = 1e-9

#: For plans that don't change certificates.
EMPTY_PKI_PLAN = PkiPlan(NO_AUTHORITY_CHANGE, ())


def plan_certificates(
    cluster: Cluster,
    facts: Mapping[str, HostFacts],
    authority: CertificateAuthority | None,
    *,
    now: datetime,
    renew_at: float = 0.0,
) -> PkiPlan:
    """Plan the certificates of all hosts. The CA's key is required only if something has to be signed or copied.

    Args:
        facts: Facts of all hosts, with the paths of :func:`tasks.pki.renewal.pki_fact_paths`.
        authority: From :func:`tasks.pki.authority.load_ca`; its key need not be loaded.

    Raises:
        Refused: A file on a host is not ours to replace, or the CA's key is required but not available.
        PkiError: Something has to be signed, but the CA has expired or is not valid yet.
    """
    if cluster.is_externally_managed:
        return EMPTY_PKI_PLAN
    ca = decide_cluster_ca(cluster, facts, authority)
    conflicts = list(ca.conflicts)
    create = authority is None and ca.pem_to_import is None
    key_here = create or (authority is not None and authority.can_issue)
    steps = []
    left_out: dict[str, list[str]] = {}
    if not conflicts:
        for host in cluster.hosts:
            judged = decide_host_cert_renewals(host, cluster, facts[host.name], ca.trusted, now, renew_at)
            conflicts += [verdict for verdict in judged if isinstance(verdict, Refused)]
            verdicts = [verdict for verdict in judged if isinstance(verdict, CertificateDecision)]
            if not key_here:
                verdicts, names = _without_others(verdicts)
                left_out |= {host.name: names} if names else {}
            step = _step(host, cluster, facts[host.name], ca, verdicts)
            steps += [step] if step else []
    issues = any(isinstance(step.action, WriteCertificates) and step.action.leaves for step in steps)
    if issues and not renew_at and not conflicts:  # a new member has to trust the others, as with renewals
        strictly = (
            decide_host_cert_renewals(host, cluster, facts[host.name], ca.trusted, now, RENEW_AT_STRICT_CHECK_ONLY)
            for host in cluster.hosts
        )
        conflicts += [verdict for each in strictly for verdict in each if isinstance(verdict, Refused)]
    raise_if_errors(conflicts, "certificates: some files can't be used")
    if not key_here:
        _refuse_without_key(cluster, facts, steps)
    if issues:
        _refuse_other_clocks(facts)
        if authority:
            authority.check_validity_period(now)
    notes = (
        *_left_out(cluster, facts, left_out),
        *_notes(cluster, facts, key_here=key_here, adopt=bool(ca.pem_to_import)),
    )
    return PkiPlan(AuthorityChange(create, ca.pem_to_import), tuple(steps), notes)


def _without_others(verdicts: Sequence[CertificateDecision]) -> tuple[list[CertificateDecision], list[str]]:
    """Leave out missing certificates that no member needs, so that the plan is not refused for lack of the CA's key."""
    names = [
        v.leaf.name for v in verdicts if v.reason == REASON_CERT_MISSING and v.leaf.name in EXTERNAL_CLIENT_CERT_NAMES
    ]
    return [v for v in verdicts if v.leaf.name not in names], names


def _left_out(cluster: Cluster, facts: Mapping[str, HostFacts], left_out: Mapping[str, Sequence[str]]) -> list[str]:
    """Notes about certificates that were left out, and how to get them issued."""
    if not left_out:
        return []
    names = ", ".join(sorted({name for names in left_out.values() for name in names}))
    return [
        f"not issued on {', '.join(left_out)}: {names}, because the CA's private key is not here; no member needs "
        f"this. To have it issued, {_how_to_get_the_key(cluster, facts)}"
    ]


def _how_to_get_the_key(cluster: Cluster, facts: Mapping[str, HostFacts]) -> str:
    directory = cluster.pki.state_dir
    holders = [host for host in cluster.hosts if facts[host.name].file(host_key_path(host, "ca")).kind == "file"]
    if not holders:
        said = f"put the CA's ca.crt and ca.key into {directory} (directory 0700, ca.key 0600) and run again"
        if any(facts[host.name].file(host_cert_path(host, "ca")).present for host in cluster.hosts):
            rotate = cluster.command("rotate-ca", "--stage", "trust", "--plan")
            return f"{said}. If the key is lost, replace the CA: {rotate}"
        return (
            f"{said}. If the key is lost, delete ca.crt there: a new CA is made, and all clients need new certificates"
        )
    name, where = holders[0].name, holders[0].paths.pki_dir
    return f"copy ca.crt and ca.key from {name}:{where} into {directory} (directory 0700, ca.key 0600) and run again"


def _refuse_without_key(cluster: Cluster, facts: Mapping[str, HostFacts], steps: Sequence[Step]) -> None:
    wanting = [step for step in steps if isinstance(step.action, WriteCertificates) and step.action.needs_ca_key]
    if wanting:
        what = "; ".join(f"{step.host}: {step.summary}" for step in wanting)
        raise Refused(
            f"the private key of the CA is required, but not in {cluster.pki.state_dir} ({what})",
            remedy=_how_to_get_the_key(cluster, facts),
        )


#: Seconds that a host's clock may be behind or ahead of the worker's, which sets the dates in certificates. On a host
#: further behind, a new certificate would not be valid yet; on one further ahead, it might already have expired.
MAX_CLOCK_BEHIND_SECONDS, MAX_CLOCK_AHEAD_SECONDS = (
    (CERT_BACKDATE - timedelta(minutes=1)).total_seconds(),
    timedelta(days=1).total_seconds(),
)


def _refuse_other_clocks(facts: Mapping[str, HostFacts]) -> None:
    offsets = {name: seen.clock_offset for name, seen in facts.items() if seen.clock_offset is not None}
    for side, sign, most in (("ahead of", -1, MAX_CLOCK_BEHIND_SECONDS), ("behind", 1, MAX_CLOCK_AHEAD_SECONDS)):
        wrong = {name: sign * seconds for name, seconds in offsets.items()}
        wrong = {name: seconds for name, seconds in wrong.items() if seconds - facts[name].clock_error > most}
        if wrong:
            raise Refused(
                f"the clock of this machine is {format_age(max(wrong.values()))} {side} {', '.join(wrong)}: new "
                "certificates would get dates that are wrong there",
                remedy="synchronize these clocks with a time server (`timedatectl set-ntp true`), then run again",
            )


def _step(
    host: Host, cluster: Cluster, facts: HostFacts, ca: CaDecision, verdicts: Sequence[CertificateDecision]
) -> Step | None:
    issue = [verdict for verdict in verdicts if not verdict.keep]
    # Always copied with new certificates: the existing key may belong to another CA, and keys are never read.
    copy_key = cluster.pki.ca_key == "hosts" and (bool(issue) or not facts.file(host_key_path(host, "ca")).present)
    modes, mode_changes = _wrong_modes(host, facts, [verdict.leaf for verdict in verdicts if verdict.keep])
    action = WriteCertificates(
        host=host.name,
        pki_dir=host.paths.pki_dir,
        ca=certificate_fingerprint(ca.trusted[0]) if ca.trusted else None,
        leaves=tuple(verdict.leaf for verdict in issue),
        write_ca=not facts.file(host_cert_path(host, "ca")).present,
        copy_ca_key=copy_key,
        modes=modes,
        clear_marker=facts.file(pki_write_marker_path(host)).present,
    )
    names = "all certificates" if len(issue) == len(HOST_CERT_NAMES) else ", ".join(one.leaf.name for one in issue)
    parts = [
        (bool(issue), f"issue {names}"),
        (action.write_ca, "write ca.crt"),
        (copy_key, "write ca.key"),
        (bool(modes), f"correct owner or mode of {plural(len(modes), 'file')}"),
        (action.clear_marker and not issue, "remove the marker of an earlier run"),
    ]
    summary = "; ".join(text for applies, text in parts if applies)
    if not summary:
        return None
    placed = [f"+ {name}" for name, wanted in (("ca.crt", action.write_ca), ("ca.key", copy_key)) if wanted]
    changes = (*placed, *(line for verdict in issue for line in verdict.changes), *mode_changes)
    return Step(host.name, "pki", summary, action, _why(issue), changes)


def _why(issue: Sequence[CertificateDecision]) -> str:
    names: dict[str, list[str]] = {}
    for verdict in issue:
        names.setdefault(verdict.reason, []).append(verdict.leaf.name)
    if len(names) == 1 and len(issue) == len(HOST_CERT_NAMES):
        return issue[0].reason
    return "; ".join(f"{', '.join(leaves)}: {reason}" for reason, leaves in names.items())


def _wrong_modes(
    host: Host, facts: HostFacts, kept: Sequence[CertificateSpec]
) -> tuple[tuple[FilePermissions, ...], tuple[str, ...]]:
    """Kept files, and the directory, with a wrong owner or mode; and a line about each for the plan."""
    as_root = facts.login_user == "root" or host.ssh.sudo != "none"
    wanted = [(host_cert_path(host, "ca"), 0o644, "root"), (host_key_path(host, "ca"), 0o600, "root")]
    for leaf in kept:
        wanted += [
            (host_cert_path(host, leaf.name), 0o644, "root"),
            (host_key_path(host, leaf.name), leaf.key_mode, leaf.key_group),
        ]
    modes, changes = [], []
    for path, mode, group in wanted:
        found = facts.file(path)
        owner = f"root:{group}" if as_root else None
        if found.kind == "file" and (found.mode != mode or (owner and _owner(found) != owner)):
            modes.append(FilePermissions(path, mode, owner))
            changes.append(f"~ {path}: {found.mode:04o} {_owner(found)} -> {mode:04o} {owner or _owner(found)}")
    directory = facts.file(host.paths.pki_dir)
    # The etcd user must be able to enter the directory, and only the owner may write to it.
    if directory.kind == "dir" and (directory.mode & 0o022 or not directory.mode & 0o001):
        modes.append(FilePermissions(host.paths.pki_dir, 0o755, "root:root" if as_root else None))
        changes.append(f"~ {host.paths.pki_dir}: {directory.mode:04o} -> 0755")
    return tuple(modes), tuple(changes)


def _owner(fact: FileFact) -> str:
    return f"{fact.owner}:{fact.group}"


def _notes(cluster: Cluster, facts: Mapping[str, HostFacts], *, key_here: bool, adopt: bool) -> tuple[str, ...]:
    if cluster.pki.ca_key == "hosts":
        return ()
    where = cluster.pki.state_dir
    holders = [host.name for host in cluster.hosts if facts[host.name].file(host_key_path(host, "ca")).present]
    if not holders:
        copy = "copy that directory from the machine that created the cluster"
        return (f"the CA's private key is not in {where}, so no certificate can be renewed: {copy}",) if adopt else ()
    keep = f"keep it only in {where} and delete it on the hosts, or set pki.ca_key: hosts"
    if not key_here:
        keep = f"copy the key to {where}, or no certificate can be issued if these hosts are lost"
    return (
        f"the CA's private key is on {', '.join(holders)}: root there can sign certificates for the whole cluster; "
        f"{keep}",
    )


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

    def apply(self, shell: Shell, host: Host, materials: RunContext) -> None:
        """See :func:`issue_and_write_certificates`."""
        if not isinstance(materials.authority, CertificateAuthority):
            where = materials.cluster.pki.state_dir
            raise PkiError(f"the CA was removed from {where} after the plan was made", remedy="run again")
        issue_and_write_certificates(shell, self, materials.authority, now=datetime.now(UTC))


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
        marker = render_pki_write_marker({leaf.name: made.cert_pem for leaf, made in issued})
        files.append(FileWrite(f"{directory}/{PKI_WRITE_MARKER}", marker, 0o644))
    if action.copy_ca_key:
        files.append(FileWrite(f"{directory}/ca.key", authority.key_pem(), 0o600))
    if action.write_ca:
        files.append(FileWrite(f"{directory}/ca.crt", authority.cert_pem, 0o644))
    for leaf, made in issued:
        files.append(FileWrite(f"{directory}/{leaf.name}.key", made.key_pem, leaf.key_mode, "root", leaf.key_group))
    for leaf, made in issued:
        files.append(FileWrite(f"{directory}/{leaf.name}.crt", made.cert_pem, 0o644))
    return files


def finish_pki_write_script(action: WriteCertificates) -> str:
    """Script that corrects owners and modes and removes the marker; empty if there is nothing to do."""
    lines = []
    for wanted in action.modes:
        path = shlex.quote(wanted.path)
        # etcd reads its key at each handshake: in this order, the right group always can, and no other group ever can.
        user, _, group = (wanted.owner or "").partition(":")
        lines += [f"chown -- :{shlex.quote(group)} {path}"] if group else []
        lines.append(f"chmod {wanted.mode:04o} -- {path}")
        lines += [f"chown -- {shlex.quote(user)} {path}"] if user else []
    if action.leaves or action.clear_marker:
        directory = shlex.quote(action.pki_dir)
        lines += [f"rm -f -- {directory}/{PKI_WRITE_MARKER}", f"sync -- {directory}"]
    return "\n".join(lines)


def removable_pki_files(cluster: Cluster, host: Host, facts: HostFacts) -> tuple[str, ...]:
    """Files to remove: pairs signed by the host's CA, incomplete pairs of an interrupted run, the marker, and ca.crt.

    ca.crt is the last path. Certificates of other CAs and keys without a certificate are kept. The copy of the CA's key
    from ``pki.ca_key: hosts`` is removed only if the state directory contains the key of that CA. Any other ca.key may
    be the only copy, so it is kept, with its ca.crt.
    """
    trusted = read_host_certificates(host, facts, "ca")
    marker = parse_pki_write_marker(facts.file(pki_write_marker_path(host)).content)
    paths: list[str] = []
    for name in HOST_CERT_NAMES:
        cert, key = facts.file(host_cert_path(host, name)), facts.file(host_key_path(host, name))
        found = read_host_certificates(host, facts, name)
        if is_issued_by(found[0], trusted) if found else name in marker and not cert.present:
            paths += [fact.path for fact in (key, cert) if fact.kind == "file"]
    paths += [
        path for path in (pki_write_marker_path(host), loaded_ca_checksum_path(host)) if facts.file(path).kind == "file"
    ]
    key_there = facts.file(host_key_path(host, "ca")).present
    if key_there and not (cluster.pki.ca_key == "hosts" and _kept(cluster, trusted)):
        return tuple(paths)
    paths += [host_key_path(host, "ca")] if key_there else []
    return (*paths, host_cert_path(host, "ca")) if trusted else tuple(paths)


def _kept(cluster: Cluster, trusted: tuple[x509.Certificate, ...]) -> bool:
    try:
        authority = load_ca(cluster.pki, with_key=False)
    except PkiError:
        return False
    return authority is not None and authority.has_key_file and authority.cert in trusted


@dataclass(frozen=True)
class VerifyServedCertificates(PlainAction):
    """Verify the certificates on the client port and the peer port of a running member."""

    serves_clients: bool = True  # whether it serves clients: without a quorum, it completes no TLS handshake with them

    def apply(self, shell: Shell, host: Host, materials: RunContext) -> None:
        """Compare the certificates in use with the files, which etcd reads again for each connection.

        Raises:
            GateFailed: The member uses another certificate, or one that the CA did not sign.
        """
        ca = client_cert_paths(materials.cluster.pki).ca
        for name, address, port in (
            *([("server", host.loopback_address, host.client_port)] if self.serves_clients else []),
            ("peer", host.peer_listen_address, host.peer_port),
        ):
            path = host_cert_path(host, name)
            with translate_parse_errors(host.name, path):
                wanted = parse_pem_certificates(
                    shell.run(f"cat -- {shlex.quote(path)}\n", what=f"reading {path}").stdout
                )[0]
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.load_verify_locations(ca)
            context.check_hostname = False  # the certificate is compared below
            try:
                with open_socket_via_host(host, address, port, 20) as way, context.wrap_socket(way) as link:
                    served = x509.load_der_x509_certificate(link.getpeercert(binary_form=True) or b"")
            except OSError as error:
                raise self._failed(host, f"a TLS handshake with port {port} failed: {error}") from error
            if certificate_fingerprint(served) != certificate_fingerprint(wanted):
                end = format_utc_minute(served.not_valid_after_utc)
                what = (
                    f"port {port} still serves {describe_certificate(served)} (expires on {end}), not the "
                    f"certificate in {path}"
                )
                raise self._failed(host, what)

    def _failed(self, host: Host, what: str) -> HealthCheckFailed:
        others = "later hosts were not changed" if self.serves_clients else "the other hosts have theirs, too"
        return HealthCheckFailed(
            what,
            host=host.name,
            state=f"the new certificates are on this host; {others}",
            remedy=f"{describe_log_location(host)} show the reason. If etcd can't read the new files, correct "
            "that before you "
            "restart etcd, or it won't start. Then run this again",
        )
