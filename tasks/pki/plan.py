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
from tasks.errors import GateFailed, PkiError, Refused, refuse
from tasks.hosts.facts import FileFact, HostFacts
from tasks.hosts.reported import reading
from tasks.hosts.services import log_location
from tasks.hosts.shell import FileWrite, Shell
from tasks.hosts.tunnel import connection_through
from tasks.pki.authority import Authority, IssuedLeaf, load_authority
from tasks.pki.certificates import (
    CLOCK_SKEW,
    FOR_OTHERS,
    LEAF_NAMES,
    LeafSpec,
    describe,
    fingerprint,
    issued_by,
    read_certificates,
    when,
)
from tasks.pki.client import client_files
from tasks.pki.judge import (
    MARKER,
    MISSING,
    CaVerdict,
    Verdict,
    cert_path,
    certificates_of,
    judge_authority,
    judge_leaves,
    key_path,
    marker_path,
    read_marker,
    render_marker,
    trusted_path,
)
from tasks.plan import Materials, PlainAction, Step
from tasks.reporting.human import age, plural


@dataclass(frozen=True)
class PkiPlan:
    """The planned changes to certificates."""

    create_authority: bool  # no CA exists yet: create one before the steps
    adopt_authority: bytes | None  # content of the hosts' ca.crt, to be stored in the state directory before the steps
    steps: tuple[Step, ...]  # at most one for each host
    notes: tuple[str, ...] = ()


#: Smallest value of ``renew_at``: the checks are as strict as for renewals, but nothing is renewed early.
ANY = 1e-9

#: For plans that don't change certificates.
NO_CERTIFICATES = PkiPlan(False, None, ())


def plan_pki(
    cluster: Cluster,
    facts: Mapping[str, HostFacts],
    authority: Authority | None,
    *,
    now: datetime,
    renew_at: float = 0.0,
) -> PkiPlan:
    """Plan the certificates of all hosts. The CA's key is required only if something has to be signed or copied.

    Args:
        facts: Facts of all hosts, with the paths of :func:`tasks.pki.judge.fact_paths`.
        authority: From :func:`tasks.pki.authority.load_authority`; its key need not be loaded.

    Raises:
        Refused: A file on a host is not ours to replace, or the CA's key is required but not available.
        PkiError: Something has to be signed, but the CA has expired or is not valid yet.
    """
    if cluster.keeps_setup:
        return NO_CERTIFICATES
    ca = judge_authority(cluster, facts, authority)
    conflicts = list(ca.conflicts)
    create = authority is None and ca.adopt is None
    key_here = create or (authority is not None and authority.can_issue)
    steps = []
    left_out: dict[str, list[str]] = {}
    if not conflicts:
        for host in cluster.hosts:
            judged = judge_leaves(host, cluster, facts[host.name], ca.trusted, now, renew_at)
            conflicts += [verdict for verdict in judged if isinstance(verdict, Refused)]
            verdicts = [verdict for verdict in judged if isinstance(verdict, Verdict)]
            if not key_here:
                verdicts, names = _without_others(verdicts)
                left_out |= {host.name: names} if names else {}
            step = _step(host, cluster, facts[host.name], ca, verdicts)
            steps += [step] if step else []
    issues = any(isinstance(step.action, WritePki) and step.action.leaves for step in steps)
    if issues and not renew_at and not conflicts:  # a new member has to trust the others, as with renewals
        strictly = (judge_leaves(host, cluster, facts[host.name], ca.trusted, now, ANY) for host in cluster.hosts)
        conflicts += [verdict for each in strictly for verdict in each if isinstance(verdict, Refused)]
    refuse(conflicts, "certificates: some files can't be used")
    if not key_here:
        _refuse_without_key(cluster, facts, steps)
    if issues:
        _refuse_other_clocks(facts)
        if authority:
            authority.demand_valid(now)
    notes = (*_left_out(cluster, facts, left_out), *_notes(cluster, facts, key_here=key_here, adopt=bool(ca.adopt)))
    return PkiPlan(create, ca.adopt, tuple(steps), notes)


def _without_others(verdicts: Sequence[Verdict]) -> tuple[list[Verdict], list[str]]:
    """Leave out missing certificates that no member needs, so that the plan is not refused for lack of the CA's key."""
    names = [v.leaf.name for v in verdicts if v.reason == MISSING and v.leaf.name in FOR_OTHERS]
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
    holders = [host for host in cluster.hosts if facts[host.name].file(key_path(host, "ca")).kind == "file"]
    if not holders:
        said = f"put the CA's ca.crt and ca.key into {directory} (directory 0700, ca.key 0600) and run again"
        if any(facts[host.name].file(cert_path(host, "ca")).present for host in cluster.hosts):
            rotate = cluster.command("rotate-ca", "--stage", "trust", "--plan")
            return f"{said}. If the key is lost, replace the CA: {rotate}"
        return (
            f"{said}. If the key is lost, delete ca.crt there: a new CA is made, and all clients need new certificates"
        )
    name, where = holders[0].name, holders[0].paths.pki_dir
    return f"copy ca.crt and ca.key from {name}:{where} into {directory} (directory 0700, ca.key 0600) and run again"


def _refuse_without_key(cluster: Cluster, facts: Mapping[str, HostFacts], steps: Sequence[Step]) -> None:
    wanting = [step for step in steps if isinstance(step.action, WritePki) and step.action.needs_ca_key]
    if wanting:
        what = "; ".join(f"{step.host}: {step.summary}" for step in wanting)
        raise Refused(
            f"the private key of the CA is required, but not in {cluster.pki.state_dir} ({what})",
            remedy=_how_to_get_the_key(cluster, facts),
        )


#: Seconds that a host's clock may be behind or ahead of the worker's, which sets the dates in certificates. On a host
#: further behind, a new certificate would not be valid yet; on one further ahead, it might already have expired.
BEHIND, AHEAD = (CLOCK_SKEW - timedelta(minutes=1)).total_seconds(), timedelta(days=1).total_seconds()


def _refuse_other_clocks(facts: Mapping[str, HostFacts]) -> None:
    offsets = {name: seen.clock_offset for name, seen in facts.items() if seen.clock_offset is not None}
    for side, sign, most in (("ahead of", -1, BEHIND), ("behind", 1, AHEAD)):
        wrong = {name: sign * seconds for name, seconds in offsets.items()}
        wrong = {name: seconds for name, seconds in wrong.items() if seconds - facts[name].clock_error > most}
        if wrong:
            raise Refused(
                f"the clock of this machine is {age(max(wrong.values()))} {side} {', '.join(wrong)}: new "
                "certificates would get dates that are wrong there",
                remedy="synchronize these clocks with a time server (`timedatectl set-ntp true`), then run again",
            )


def _step(host: Host, cluster: Cluster, facts: HostFacts, ca: CaVerdict, verdicts: Sequence[Verdict]) -> Step | None:
    issue = [verdict for verdict in verdicts if not verdict.keep]
    # Always copied with new certificates: the existing key may belong to another CA, and keys are never read.
    copy_key = cluster.pki.ca_key == "hosts" and (bool(issue) or not facts.file(key_path(host, "ca")).present)
    modes, mode_changes = _wrong_modes(host, facts, [verdict.leaf for verdict in verdicts if verdict.keep])
    action = WritePki(
        host=host.name,
        pki_dir=host.paths.pki_dir,
        ca=fingerprint(ca.trusted[0]) if ca.trusted else None,
        leaves=tuple(verdict.leaf for verdict in issue),
        write_ca=not facts.file(cert_path(host, "ca")).present,
        copy_ca_key=copy_key,
        modes=modes,
        clear_marker=facts.file(marker_path(host)).present,
    )
    names = "all certificates" if len(issue) == len(LEAF_NAMES) else ", ".join(one.leaf.name for one in issue)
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


def _why(issue: Sequence[Verdict]) -> str:
    names: dict[str, list[str]] = {}
    for verdict in issue:
        names.setdefault(verdict.reason, []).append(verdict.leaf.name)
    if len(names) == 1 and len(issue) == len(LEAF_NAMES):
        return issue[0].reason
    return "; ".join(f"{', '.join(leaves)}: {reason}" for reason, leaves in names.items())


def _wrong_modes(
    host: Host, facts: HostFacts, kept: Sequence[LeafSpec]
) -> tuple[tuple[FileMode, ...], tuple[str, ...]]:
    """Kept files, and the directory, with a wrong owner or mode; and a line about each for the plan."""
    as_root = facts.login_user == "root" or host.ssh.sudo != "none"
    wanted = [(cert_path(host, "ca"), 0o644, "root"), (key_path(host, "ca"), 0o600, "root")]
    for leaf in kept:
        wanted += [
            (cert_path(host, leaf.name), 0o644, "root"),
            (key_path(host, leaf.name), leaf.key_mode, leaf.key_group),
        ]
    modes, changes = [], []
    for path, mode, group in wanted:
        found = facts.file(path)
        owner = f"root:{group}" if as_root else None
        if found.kind == "file" and (found.mode != mode or (owner and _owner(found) != owner)):
            modes.append(FileMode(path, mode, owner))
            changes.append(f"~ {path}: {found.mode:04o} {_owner(found)} -> {mode:04o} {owner or _owner(found)}")
    directory = facts.file(host.paths.pki_dir)
    # The etcd user must be able to enter the directory, and only the owner may write to it.
    if directory.kind == "dir" and (directory.mode & 0o022 or not directory.mode & 0o001):
        modes.append(FileMode(host.paths.pki_dir, 0o755, "root:root" if as_root else None))
        changes.append(f"~ {host.paths.pki_dir}: {directory.mode:04o} -> 0755")
    return tuple(modes), tuple(changes)


def _owner(fact: FileFact) -> str:
    return f"{fact.owner}:{fact.group}"


def _notes(cluster: Cluster, facts: Mapping[str, HostFacts], *, key_here: bool, adopt: bool) -> tuple[str, ...]:
    if cluster.pki.ca_key == "hosts":
        return ()
    where = cluster.pki.state_dir
    holders = [host.name for host in cluster.hosts if facts[host.name].file(key_path(host, "ca")).present]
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
class FileMode:
    """Required mode and owner of a file that is kept."""

    path: str
    mode: int
    owner: str | None  # ``user:group``; None without root access, where files belong to the login user


@dataclass(frozen=True)
class WritePki:
    """Write certificates to one host."""

    host: str
    pki_dir: str
    ca: str | None  # fingerprint of the CA in the plan; None if this run creates the CA
    leaves: tuple[LeafSpec, ...]
    write_ca: bool
    copy_ca_key: bool
    modes: tuple[FileMode, ...]  # kept files whose owner or mode is wrong
    clear_marker: bool

    @property
    def needs_ca_key(self) -> bool:
        """Whether the CA's private key is required."""
        return bool(self.leaves) or self.copy_ca_key

    def fingerprint(self) -> str:
        """The whole action as text; it contains no secret."""
        return json.dumps(asdict(self), sort_keys=True)

    def apply(self, shell: Shell, host: Host, materials: Materials) -> None:
        """See :func:`write_pki`."""
        if not isinstance(materials.authority, Authority):
            where = materials.cluster.pki.state_dir
            raise PkiError(f"the CA was removed from {where} after the plan was made", remedy="run again")
        write_pki(shell, self, materials.authority, now=datetime.now(UTC))


def issues_peer(step: Step) -> bool:
    """Whether the step issues a certificate that members show to each other."""
    return isinstance(step.action, WritePki) and any(leaf.name == "peer" for leaf in step.action.leaves)


def write_pki(shell: Shell, action: WritePki, authority: Authority, *, now: datetime) -> None:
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
    shell.write_files(files_of(action, authority, issued), after=finish_script(action))


def files_of(action: WritePki, authority: Authority, issued: list[tuple[LeafSpec, IssuedLeaf]]) -> list[FileWrite]:
    """The files to write, in order."""
    directory = action.pki_dir
    files = []
    if issued:
        marker = render_marker({leaf.name: made.cert_pem for leaf, made in issued})
        files.append(FileWrite(f"{directory}/{MARKER}", marker, 0o644))
    if action.copy_ca_key:
        files.append(FileWrite(f"{directory}/ca.key", authority.key_pem(), 0o600))
    if action.write_ca:
        files.append(FileWrite(f"{directory}/ca.crt", authority.cert_pem, 0o644))
    for leaf, made in issued:
        files.append(FileWrite(f"{directory}/{leaf.name}.key", made.key_pem, leaf.key_mode, "root", leaf.key_group))
    for leaf, made in issued:
        files.append(FileWrite(f"{directory}/{leaf.name}.crt", made.cert_pem, 0o644))
    return files


def finish_script(action: WritePki) -> str:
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
        lines += [f"rm -f -- {directory}/{MARKER}", f"sync -- {directory}"]
    return "\n".join(lines)


def removable(cluster: Cluster, host: Host, facts: HostFacts) -> tuple[str, ...]:
    """Files to remove: pairs signed by the host's CA, incomplete pairs of an interrupted run, the marker, and ca.crt.

    ca.crt is the last path. Certificates of other CAs and keys without a certificate are kept. The copy of the CA's key
    from ``pki.ca_key: hosts`` is removed only if the state directory contains the key of that CA. Any other ca.key may
    be the only copy, so it is kept, with its ca.crt.
    """
    trusted = certificates_of(host, facts, "ca")
    marker = read_marker(facts.file(marker_path(host)).content)
    paths: list[str] = []
    for name in LEAF_NAMES:
        cert, key = facts.file(cert_path(host, name)), facts.file(key_path(host, name))
        found = certificates_of(host, facts, name)
        if issued_by(found[0], trusted) if found else name in marker and not cert.present:
            paths += [fact.path for fact in (key, cert) if fact.kind == "file"]
    paths += [path for path in (marker_path(host), trusted_path(host)) if facts.file(path).kind == "file"]
    key_there = facts.file(key_path(host, "ca")).present
    if key_there and not (cluster.pki.ca_key == "hosts" and _kept(cluster, trusted)):
        return tuple(paths)
    paths += [key_path(host, "ca")] if key_there else []
    return (*paths, cert_path(host, "ca")) if trusted else tuple(paths)


def _kept(cluster: Cluster, trusted: tuple[x509.Certificate, ...]) -> bool:
    try:
        authority = load_authority(cluster.pki, with_key=False)
    except PkiError:
        return False
    return authority is not None and authority.key_here and authority.cert in trusted


@dataclass(frozen=True)
class VerifyHandshake(PlainAction):
    """Verify the certificates on the client port and the peer port of a running member."""

    serves: bool = True  # whether it serves clients: without a quorum, it completes no TLS handshake with them

    def apply(self, shell: Shell, host: Host, materials: Materials) -> None:
        """Compare the certificates in use with the files, which etcd reads again for each connection.

        Raises:
            GateFailed: The member uses another certificate, or one that the CA did not sign.
        """
        ca = client_files(materials.cluster.pki).ca
        for name, address, port in (
            *([("server", host.loopback, host.client_port)] if self.serves else []),
            ("peer", host.peer_listen_address, host.peer_port),
        ):
            path = cert_path(host, name)
            with reading(host.name, path):
                wanted = read_certificates(shell.run(f"cat -- {shlex.quote(path)}\n", what=f"reading {path}").stdout)[0]
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.load_verify_locations(ca)
            context.check_hostname = False  # the certificate is compared below
            try:
                with connection_through(host, address, port, 20) as way, context.wrap_socket(way) as link:
                    served = x509.load_der_x509_certificate(link.getpeercert(binary_form=True) or b"")
            except OSError as error:
                raise self._failed(host, f"a TLS handshake with port {port} failed: {error}") from error
            if fingerprint(served) != fingerprint(wanted):
                end = when(served.not_valid_after_utc)
                what = f"port {port} still serves {describe(served)} (expires on {end}), not the certificate in {path}"
                raise self._failed(host, what)

    def _failed(self, host: Host, what: str) -> GateFailed:
        others = "later hosts were not changed" if self.serves else "the other hosts have theirs, too"
        return GateFailed(
            what,
            host=host.name,
            state=f"the new certificates are on this host; {others}",
            remedy=f"{log_location(host)} show the reason. If etcd can't read the new files, correct that before you "
            "restart etcd, or it won't start. Then run this again",
        )
