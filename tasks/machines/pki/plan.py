"""Plans the changes to the certificates on the hosts; :mod:`.writing` has the step that makes them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta

from tasks.base.config.cluster import Cluster, Host
from tasks.base.messages import Command, Message, Wording
from tasks.base.output.units import format_age, plural
from tasks.errors import Refused, raise_if_errors
from tasks.machines.hosts.facts import FileFact, HostFacts
from tasks.machines.pki.authority import CertificateAuthority
from tasks.machines.pki.certificates import (
    CERT_BACKDATE,
    EXTERNAL_CLIENT_CERT_NAMES,
    HOST_CERT_NAMES,
    CertificateSpec,
    certificate_fingerprint,
)
from tasks.machines.pki.renewal import (
    REASON_CERT_MISSING,
    CaDecision,
    CertificateDecision,
    decide_cluster_ca,
    decide_host_cert_renewals,
    host_cert_path,
    host_key_path,
    pki_write_marker_path,
)
from tasks.machines.pki.writing import FilePermissions, WriteCertificates
from tasks.machines.plans.model import NO_AUTHORITY_CHANGE, AuthorityChange, Step


class CaKeyMissing(Refused):
    """A certificate has to be signed, and this machine lacks the CA's key."""


@dataclass(frozen=True)
class PkiPlan:
    """The planned changes to certificates."""

    authority: AuthorityChange  # what happens to the CA before the steps
    steps: tuple[Step, ...]  # at most one for each host
    notes: tuple[Wording, ...] = ()


#: Smallest value of ``renew_at``: the checks are as strict as for renewals, but nothing is renewed early.
RENEW_AT_STRICT_CHECK_ONLY = 1e-9

#: The part for certificates of a plan that changes none.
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
        facts: Facts of all hosts, with the paths of :func:`tasks.machines.pki.renewal.pki_fact_paths`.
        authority: The CA from :func:`tasks.machines.pki.authority.load_ca`; its key need not be loaded.
        renew_at: Renew certificates with at most this share (0 to 1) of their lifetime left; 0: only those about to
            expire.

    Raises:
        Refused: A file on a host is not ours to replace, or the CA's key is required but not available.
        PkiError: Something has to be signed, but the CA has expired or is not valid yet.
    """
    if cluster.is_externally_managed:
        return EMPTY_PKI_PLAN
    ca = decide_cluster_ca(cluster, facts, authority)
    conflicts = list(ca.conflicts)
    create = authority is None and ca.pem_to_import is None
    has_ca_key = create or (authority is not None and authority.can_issue)
    steps = []
    skipped_certs: dict[str, list[str]] = {}
    if not conflicts:
        for host in cluster.hosts:
            results = decide_host_cert_renewals(host, cluster, facts[host.name], ca.trusted, now, renew_at)
            conflicts += [decision for decision in results if isinstance(decision, Refused)]
            decisions = [decision for decision in results if isinstance(decision, CertificateDecision)]
            if not has_ca_key:
                decisions, names = _drop_missing_external_certs(decisions)
                skipped_certs[host.name] = names
            if step := _plan_host_certificates(host, cluster, facts[host.name], ca, decisions):
                steps.append(step)
    issues = any(isinstance(step.action, WriteCertificates) and step.action.leaves for step in steps)
    if issues and not renew_at and not conflicts:  # a new member has to trust the others, as with renewals
        strict_results = (
            decide_host_cert_renewals(host, cluster, facts[host.name], ca.trusted, now, RENEW_AT_STRICT_CHECK_ONLY)
            for host in cluster.hosts
        )
        conflicts += [decision for results in strict_results for decision in results if isinstance(decision, Refused)]
    raise_if_errors(conflicts, "certificates: some files can't be used")
    if not has_ca_key:
        _check_ca_key_not_needed(cluster, facts, steps)
    if issues:
        _check_host_clocks(facts)
    if issues and authority:
        authority.check_validity_period(now)
    notes = (
        *_skipped_certificate_notes(cluster, facts, skipped_certs),
        *_ca_key_notes(cluster, facts, has_ca_key=has_ca_key, adopt=bool(ca.pem_to_import)),
    )
    return PkiPlan(AuthorityChange(create, ca.pem_to_import), tuple(steps), notes)


def plan_certificate_repairs(cluster: Cluster, host: Host, facts: HostFacts, now: datetime) -> list[Step | Refused]:
    """Return what is wrong with the certificates of one host by its own CA: the conflicts, or else the repair."""
    ca = decide_cluster_ca(cluster.with_only_hosts([host.name]), {host.name: facts}, None)
    if ca.conflicts:
        return list(ca.conflicts)
    if not ca.trusted:  # the others can't be judged
        return [Step(host.name, "pki", f"write {host_cert_path(host, 'ca')}", why=REASON_CERT_MISSING)]
    results = decide_host_cert_renewals(host, cluster, facts, ca.trusted, now)
    if conflicts := [result for result in results if isinstance(result, Refused)]:
        return list(conflicts)
    decisions, _ = _drop_missing_external_certs(
        [result for result in results if isinstance(result, CertificateDecision)]
    )
    step = _plan_host_certificates(host, cluster, facts, ca, decisions)
    return [replace(step, why=step.why or "; ".join(step.changes))] if step else []


def _drop_missing_external_certs(
    decisions: Sequence[CertificateDecision],
) -> tuple[list[CertificateDecision], list[str]]:
    """Leave out missing certificates that no member needs, so that the plan is not refused for lack of the CA's key."""
    names = [
        decision.leaf.name
        for decision in decisions
        if decision.reason == REASON_CERT_MISSING and decision.leaf.name in EXTERNAL_CLIENT_CERT_NAMES
    ]
    return [decision for decision in decisions if decision.leaf.name not in names], names


def _skipped_certificate_notes(
    cluster: Cluster, facts: Mapping[str, HostFacts], skipped_certs: Mapping[str, Sequence[str]]
) -> list[Wording]:
    """Notes about certificates that were left out, and how to get them issued."""
    host_names = [host_name for host_name, names in skipped_certs.items() if names]
    if not host_names:
        return []
    names = ", ".join(sorted({name for names in skipped_certs.values() for name in names}))
    return [
        Message(
            f"not issued on {', '.join(host_names)}: {names}, because the CA's private key is not here; no member "
            "needs this. To have it issued, ",
            missing_ca_key_remedy(cluster, facts),
        )
    ]


def missing_ca_key_remedy(cluster: Cluster, facts: Mapping[str, HostFacts]) -> Wording:
    """Say where the CA's key may be, and what to do if it is lost."""
    directory = cluster.pki.state_dir
    holders = [host for host in cluster.hosts if facts[host.name].file(host_key_path(host, "ca")).kind == "file"]
    if (directory / "ca-next.key").exists() and not holders:
        issue = Command("rotate-ca", "--stage", "issue", "--plan", cluster=cluster)
        return Message("let the new CA sign, once all clients trust it: ", issue)
    if not holders:
        remedy = f"put the CA's ca.crt and ca.key into {directory} (directory 0700, ca.key 0600) and run again"
        if any(facts[host.name].file(host_cert_path(host, "ca")).present for host in cluster.hosts):
            rotate = Command("rotate-ca", "--stage", "trust", "--plan", cluster=cluster)
            return Message(f"{remedy}. If the key is lost, replace the CA: ", rotate)
        return (
            f"{remedy}. If the key is lost, delete ca.crt there: a new CA is made, and all clients need new "
            "certificates"
        )
    name, directory_path = holders[0].name, holders[0].paths.pki_dir
    return (
        f"copy ca.crt and ca.key from {name}:{directory_path} into {directory} (directory 0700, ca.key 0600) and "
        "run again"
    )


def _check_ca_key_not_needed(cluster: Cluster, facts: Mapping[str, HostFacts], steps: Sequence[Step]) -> None:
    signing_steps = [step for step in steps if isinstance(step.action, WriteCertificates) and step.action.needs_ca_key]
    if signing_steps:
        what = "; ".join(f"{step.host}: {step.summary}" for step in signing_steps)
        raise CaKeyMissing(
            f"the private key of the CA is required, but not in {cluster.pki.state_dir} ({what})",
            remedy=missing_ca_key_remedy(cluster, facts),
        )


#: Seconds that a host's clock may be behind or ahead of the worker's, which sets the dates in certificates. On a host
#: further behind, a new certificate would not be valid yet; on one further ahead, it might already have expired.
MAX_CLOCK_BEHIND_SECONDS = (CERT_BACKDATE - timedelta(minutes=1)).total_seconds()
MAX_CLOCK_AHEAD_SECONDS = timedelta(days=1).total_seconds()


def _check_host_clocks(facts: Mapping[str, HostFacts]) -> None:
    offsets = {
        name: host_facts.clock_offset for name, host_facts in facts.items() if host_facts.clock_offset is not None
    }
    for side, sign, limit in (("ahead of", -1, MAX_CLOCK_BEHIND_SECONDS), ("behind", 1, MAX_CLOCK_AHEAD_SECONDS)):
        skews = {name: sign * seconds for name, seconds in offsets.items()}
        skews = {name: seconds for name, seconds in skews.items() if seconds - facts[name].clock_error > limit}
        if skews:
            raise Refused(
                f"the clock of this machine is {format_age(max(skews.values()))} {side} {', '.join(skews)}: new "
                "certificates would get dates that are wrong there",
                remedy="synchronize these clocks with a time server (`timedatectl set-ntp true`), then run again",
            )


def _plan_host_certificates(
    host: Host, cluster: Cluster, facts: HostFacts, ca: CaDecision, decisions: Sequence[CertificateDecision]
) -> Step | None:
    renewals = [decision for decision in decisions if not decision.keep]
    # The CA's key is always copied with new certificates: the existing key may belong to another CA, and keys are never
    # read.
    copy_key = cluster.pki.ca_key == "hosts" and (bool(renewals) or not facts.file(host_key_path(host, "ca")).present)
    modes, mode_changes = _find_wrong_permissions(
        host, facts, [decision.leaf for decision in decisions if decision.keep]
    )
    action = WriteCertificates(
        host=host.name,
        pki_dir=host.paths.pki_dir,
        ca=certificate_fingerprint(ca.trusted[0]) if ca.trusted else None,
        leaves=tuple(decision.leaf for decision in renewals),
        write_ca=not facts.file(host_cert_path(host, "ca")).present,
        copy_ca_key=copy_key,
        modes=modes,
        clear_marker=facts.file(pki_write_marker_path(host)).present,
    )
    names = (
        "all certificates"
        if len(renewals) == len(HOST_CERT_NAMES)
        else ", ".join(decision.leaf.name for decision in renewals)
    )
    parts = [
        (bool(renewals), f"issue {names}"),
        (action.write_ca, "write ca.crt"),
        (copy_key, "write ca.key"),
        (bool(modes), f"correct owner or mode of {plural(len(modes), 'file')}"),
        (action.clear_marker and not renewals, "remove the marker of an earlier run"),
    ]
    summary = "; ".join(text for applies, text in parts if applies)
    if not summary:
        return None
    placed = [f"+ {name}" for name, is_written in (("ca.crt", action.write_ca), ("ca.key", copy_key)) if is_written]
    changes = (*placed, *(line for decision in renewals for line in decision.changes), *mode_changes)
    return Step(host.name, "pki", summary, action, _summarize_reasons(renewals), changes)


def _summarize_reasons(renewals: Sequence[CertificateDecision]) -> str:
    names: dict[str, list[str]] = {}
    for decision in renewals:
        names.setdefault(decision.reason, []).append(decision.leaf.name)
    if len(names) == 1 and len(renewals) == len(HOST_CERT_NAMES):
        return renewals[0].reason
    return "; ".join(f"{', '.join(leaves)}: {reason}" for reason, leaves in names.items())


def _find_wrong_permissions(
    host: Host, facts: HostFacts, kept: Sequence[CertificateSpec]
) -> tuple[tuple[FilePermissions, ...], tuple[str, ...]]:
    """Return the kept files and the directory if owner or mode is wrong, and a line about each for the plan."""
    as_root = facts.login_user == "root" or host.ssh.sudo != "none"
    expected = [(host_cert_path(host, "ca"), 0o644, "root"), (host_key_path(host, "ca"), 0o600, "root")]
    for leaf in kept:
        expected += [
            (host_cert_path(host, leaf.name), 0o644, "root"),
            (host_key_path(host, leaf.name), leaf.key_mode, leaf.key_group),
        ]
    modes, changes = [], []
    for path, mode, group in expected:
        file = facts.file(path)
        owner = f"root:{group}" if as_root else None
        if file.kind == "file" and (file.mode != mode or (owner and _format_owner(file) != owner)):
            modes.append(FilePermissions(path, mode, owner))
            changes.append(
                f"~ {path}: {file.mode:04o} {_format_owner(file)} -> {mode:04o} {owner or _format_owner(file)}"
            )
    directory = facts.file(host.paths.pki_dir)
    # The etcd user must be able to enter the directory, and only the owner may write to it.
    if directory.kind == "dir" and (directory.mode & 0o022 or not directory.mode & 0o001):
        modes.append(FilePermissions(host.paths.pki_dir, 0o755, "root:root" if as_root else None))
        changes.append(f"~ {host.paths.pki_dir}: {directory.mode:04o} -> 0755")
    return tuple(modes), tuple(changes)


def _format_owner(fact: FileFact) -> str:
    return f"{fact.owner}:{fact.group}"


def _ca_key_notes(
    cluster: Cluster, facts: Mapping[str, HostFacts], *, has_ca_key: bool, adopt: bool
) -> tuple[str, ...]:
    if cluster.pki.ca_key == "hosts":
        return ()
    directory_path = cluster.pki.state_dir
    holders = [host.name for host in cluster.hosts if facts[host.name].file(host_key_path(host, "ca")).present]
    if not holders:
        copy = "copy that directory from the machine that created the cluster"
        return (
            (f"the CA's private key is not in {directory_path}, so no certificate can be renewed: {copy}",)
            if adopt
            else ()
        )
    keep = f"keep it only in {directory_path} and delete it on the hosts, or set pki.ca_key: hosts"
    if not has_ca_key:
        keep = f"copy the key to {directory_path}, or no certificate can be issued if these hosts are lost"
    return (
        f"the CA's private key is on {', '.join(holders)}: root there can sign certificates for the whole cluster; "
        f"{keep}",
    )
