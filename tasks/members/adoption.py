"""Moves members from the systemd units of another tool to the setup of etcd-flows (rule 53). Pure.

Until its turn, a member is observed and changed as with ``etcd.existing``. So there are two kinds of facts here: those
of :class:`ClusterState` are of the setup that runs each member now, the others of the setup that etcd-flows writes.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from urllib.parse import urlsplit

import yaml

from tasks.cluster.state import ClusterState
from tasks.config.cluster import Cluster, Host
from tasks.config.etcd import MANAGED_SETTINGS
from tasks.errors import CommandFailed, EtcdFlowsError, Refused, raise_if_errors
from tasks.etcd import bootstrap, unmanaged
from tasks.etcd.actions import StartMember, WriteConfig
from tasks.etcd.config import member_config_dirs, render_config_files, render_etcd_env
from tasks.etcd.identity import member_identity_error
from tasks.etcd.install import InstallRelease
from tasks.etcd.members import auth_remedy, auth_remedy_or, etcdctl_command, last_error_line
from tasks.etcd.previous_setup import (
    DisablePreviousUnit,
    PreviousSetup,
    SavePreviousSetup,
    has_managed_config,
    plan_on_previous_setup,
    plan_restore_previous_setup,
    plan_save_previous_setup,
    plan_start_previous_unit,
    read_previous_setup,
    unit_drop_in_dirs,
)
from tasks.etcd.versions import NEWEST_ETCD_VERSIONS
from tasks.hosts.env_file import parse_env_file
from tasks.hosts.facts import HostFacts
from tasks.members.bootstrap import ClusterIdentity, plan_data_dir_assignment
from tasks.members.checks import merge_identical_errors
from tasks.members.defragment import quota_too_low_errors
from tasks.members.membership import MOVE_LEADERSHIP_SUMMARY, MoveLeadership
from tasks.members.rolling import (
    plan_pending_restart_hooks,
    restart_downtime_notes,
    unlisted_member_errors,
    wrap_in_restart_hooks,
)
from tasks.output.units import format_host_names as names_of
from tasks.pki.authority import CertificateAuthority
from tasks.pki.certificates import HOST_CERT_NAMES, certificate_fingerprint, certificate_sans, host_sans, is_issued_by
from tasks.pki.plan import EMPTY_PKI_PLAN, PkiPlan, plan_certificates
from tasks.pki.renewal import host_cert_path, host_key_path, read_host_certificates
from tasks.plans.model import Phase, PlainAction, Plan, RunContext, Step, make_plan
from tasks.plans.phases import HostPhase
from tasks.ssh.shell import Shell
from tasks.ssh.validation import build_validated, translate_parse_errors
from tasks.timelines import rules

FLOW = "adopt-cluster"
_PEER_NAME = "ETCD_PEER_CERT_ALLOWED_HOSTNAME"


def find_previous_units(cluster: Cluster, facts: Mapping[str, HostFacts]) -> dict[str, str]:
    """The unit of another tool that runs each member which does not have our setup yet, by host name.

    Raises:
        Refused: No systemd unit runs such a member.
    """
    units, reasons = dict[str, str](), list[EtcdFlowsError]()
    for host in cluster.hosts:
        seen = facts[host.name]
        setup, users = read_previous_setup(host, seen), seen.data_dir.users
        if has_managed_config(host, seen) or host.service != "systemd":
            continue
        if unit := setup.unit if setup else unmanaged.systemd_unit_of_process(users[0]) if users else "":
            units[host.name] = unit
        elif users:
            reasons += unmanaged.data_dir_in_use_errors(host, seen)[:1]
        else:
            message = f"no etcd is running with data in {host.paths.data_dir}"
            remedy = f"correct data_dir, or start the member. To repair it, {_with_existing(cluster)}"
            reasons.append(Refused(message, host=host.name, remedy=remedy))
    raise_if_errors(reasons)
    return units


def _with_existing(cluster: Cluster) -> str:
    return f"set `existing` below `etcd` in the cluster file again, and run: {cluster.command('check-cluster')}"


def plan_adoption(
    cluster: Cluster,
    facts: Mapping[str, HostFacts],
    found: ClusterState,
    authority: CertificateAuthority | None,
    fresh: ClusterIdentity,
) -> tuple[PkiPlan, Plan]:
    """Plan to give all members the setup of the cluster file, or what is left of that after an interruption.

    Args:
        found: Of the cluster with the units of :func:`find_previous_units`.

    Raises:
        Refused: A member is not healthy, its CA is not available, or its clients would lose something.
    """
    theirs = [host for host in found.cluster.hosts if host.existing]
    running = [host for host in theirs if found.facts[host.name].service.running]
    kept = {host.name: one for host in cluster.hosts if (one := read_previous_setup(host, facts[host.name]))}
    if not theirs and all(one.state == "adopted" for one in kept.values()):
        return EMPTY_PKI_PLAN, make_plan(FLOW, cluster.name, ())
    new = [host for host in theirs if host.name not in kept]
    raise_if_errors([*_unfit(cluster, found, new), *_without_data(cluster, facts, kept)])
    raise_if_errors(
        merge_identical_errors(
            one for host in running for one in _lost(cluster, host, found.facts[host.name], authority)
        )
    )
    setups = kept | {host.name: _setup(host, found.facts[host.name]) for host in new}
    pki = plan_certificates(cluster, facts, authority, now=datetime.now(UTC))
    hosts = [host for host in cluster.hosts if host.name in setups and setups[host.name].state != "adopted"]
    hosts.sort(key=lambda host: host.name in found.statuses and found.statuses[host.name].is_leader)
    # An interrupted run has stopped these, or given them settings that do not work.
    down = [host for host in hosts if not found.facts[host.name].service.running or _is_stuck(found, host)]
    left = [host for host in hosts if host not in down and found.cluster.host(host.name).existing]
    data, then = plan_data_dir_assignment(found, fresh) if left else ([], found.observed)
    if not down and rules.advise_recovery(then) != "healthy":
        raise Refused("the members do not all have current data", remedy=_with_existing(cluster))
    moves = {host.name: _Move(cluster, host, setups[host.name], found.facts[host.name]) for host in hosts}
    prepare = (*(step for host in (*down, *left) for step in moves[host.name].prepare(facts[host.name])), *pki.steps)
    phases = [
        HostPhase(
            "save-setup",
            "keep the previous setup",
            tuple(plan_save_previous_setup(one, setups[one.name], _pairs(cluster, one)) for one in new),
        ),
        *(
            replace(phase, steps=tuple(plan_on_previous_setup(setups[step.host], step) for step in phase.steps))
            for phase in data
        ),
        HostPhase("install-etcd", "prepare the hosts", prepare),
        HostPhase(
            "switch-member",
            "finish an interrupted change",
            tuple(step for host in down for step in moves[host.name].switch()),
        ),
        plan_pending_restart_hooks(cluster, facts),
        HostPhase(
            "check-member", "verify that all members are healthy", tuple(_read_step(host) for host in cluster.hosts)
        ),
        *(moves[host.name].phase() for host in left),
        *(moves[host.name].restrict() for host in hosts if host in (*down, *left) or _is_open(host, found)),
        HostPhase("finish-adoption", "finish the adoption", tuple(moves[host.name].finish() for host in hosts)),
    ]
    return pki, make_plan(FLOW, cluster.name, phases, (*_notes(cluster, found), *pki.notes))


def _without_data(cluster: Cluster, facts: Mapping[str, HostFacts], names: Iterable[str]) -> list[EtcdFlowsError]:
    """Refuse to continue with members that have lost their data meanwhile."""
    lost = (cluster.host(name) for name in names if not facts[name].data_dir.has_wal)
    return [one for host in lost for one in unmanaged.adoption_state_errors(cluster, host, facts[host.name])]


def _is_stuck(found: ClusterState, host: Host) -> bool:
    return found.quorum is not None and host.name not in found.quorum.healthy


def _is_open(host: Host, found: ClusterState) -> bool:
    """Whether a member of ours still accepts every certificate of the CA from a peer."""
    return not (found.facts[host.name].service.environ or {}).get(_PEER_NAME)


def _pairs(cluster: Cluster, host: Host) -> tuple[str, ...]:
    """Certificates and keys that may be replaced. No copy of the CA's key is made without need."""
    keys = (*HOST_CERT_NAMES, *(["ca"] if cluster.pki.ca_key == "hosts" else []))
    return *(host_cert_path(host, name) for name in ("ca", *HOST_CERT_NAMES)), *(
        host_key_path(host, name) for name in keys
    )


def _setup(host: Host, facts: HostFacts) -> PreviousSetup:
    ca, *leaves = (read_host_certificates(host, facts, name)[0] for name in ("ca", "server", "peer"))
    expires = int(min(one.not_valid_after_utc for one in (ca, *leaves)).timestamp())
    files = (value for name, value in (facts.service.environ or {}).items() if name.endswith("_FILE"))
    needs = tuple(dict.fromkeys(path for path in (facts.service.program, *files) if path.startswith("/")))
    known = {
        "owner": facts.data_dir.base_owner,
        "version": facts.etcd_version,
        "ca": certificate_fingerprint(ca),
        "needs": needs,
    }
    with translate_parse_errors(host.name):
        return build_validated(PreviousSetup, unit=host.existing, peer_url=host.peer_url, expires=expires, **known)


@dataclass(frozen=True)
class _Move:
    """The steps that move one member.

    Args:
        facts: Of the setup that it has now.
    """

    cluster: Cluster
    host: Host
    setup: PreviousSetup
    facts: HostFacts

    def prepare(self, ours: HostFacts) -> Iterator[Step]:
        host, version = self.host, self.cluster.release.version
        if account := bootstrap.plan_system_user(self.cluster, host, ours):
            yield account
        summary = f"install etcd {version} in {host.paths.install_dir}"
        yield Step(host.name, "release", summary, InstallRelease(version, ours.arch))

    def switch(self) -> tuple[Step, ...]:
        """Replace the unit. The other members may still have certificates without the name of peers."""
        cluster, host, unit, user = self.cluster, self.host, self.setup.unit, self.cluster.etcd.user
        extra = {_PEER_NAME: ""} if cluster.etcd.allowed_peer_names else {}
        between = replace(cluster, etcd=cluster.etcd.model_copy(update={"extra": cluster.etcd.extra | extra}))
        aside = tuple(
            f"- {path}" for path in self.facts.service.drop_ins if path.startswith(unit_drop_in_dirs(host, unit))
        )
        stop = Step(
            host.name, "stop", f"stop and disable {unit}", DisablePreviousUnit(), changes=aside, destructive=True
        )
        write = WriteConfig(member_config_dirs(host), render_config_files(between, host))
        start = StartMember(restart=False, data_dir=host.paths.data_dir, new_owner=f"{user}:{user}")
        return (
            plan_on_previous_setup(self.setup, stop),
            Step(host.name, "config", "write settings, unit and etcdctl wrapper", write),
            Step(host.name, "start", f"give the data to the user {user}, and start etcd", start),
            bootstrap.plan_readiness_check(cluster, host),
        )

    def phase(self) -> Phase:
        cluster, host = self.cluster, self.host
        steps = wrap_in_restart_hooks(
            cluster, host, (Step(host.name, "leadership", MOVE_LEADERSHIP_SUMMARY, MoveLeadership()), *self.switch())
        )
        undo = (plan_restore_previous_setup(host, self.setup), *plan_start_previous_unit(cluster, host, self.setup))
        return HostPhase(
            "adopt-member",
            f"adopt {host.name}",
            steps,
            undo=(*undo, *wrap_in_restart_hooks(cluster, host, (), after=True)),
        )

    def restrict(self) -> Phase:
        """Refuse clients' certificates on the peer port (rule 28), which is possible once all members have ours."""
        cluster, host = self.cluster, self.host
        steps = (
            Step(host.name, "leadership", MOVE_LEADERSHIP_SUMMARY, MoveLeadership()),
            Step(host.name, "restrict", f"set {_PEER_NAME}", WriteConfig((), render_config_files(cluster, host))),
            Step(host.name, "restart", "restart etcd", StartMember(restart=True), destructive=True),
            bootstrap.plan_readiness_check(cluster, host),
        )
        name = f"let {host.name} accept only members as peers"
        return HostPhase(
            "run-hooks", name, wrap_in_restart_hooks(cluster, host, steps) if cluster.etcd.allowed_peer_names else ()
        )

    def finish(self) -> Step:
        return Step(
            self.host.name, "finish", "record the adoption", SavePreviousSetup(replace(self.setup, state="adopted"))
        )


def _changes(cluster: Cluster, host: Host, facts: HostFacts) -> list[str]:
    """Settings of a member that get another value; not those that only say where files are, or how it first started."""
    now, then = facts.service.environ or {}, parse_env_file(render_etcd_env(cluster, host))
    names = sorted(name for name in now if not name.endswith("_FILE") and name not in bootstrap.FIRST_START_SETTINGS)
    names = [name for name in names if now[name].lower() != then.get(name, "").lower()]
    return [f"{name}: {now[name]} -> {then.get(name, 'not set')}" for name in names]


@dataclass(frozen=True)
class ReadAsOperator(PlainAction):
    """Read through a member with the certificate that etcd-flows has issued, whichever unit runs it."""

    def apply(self, shell: Shell, host: Host, materials: RunContext) -> None:
        """Read a key; that needs a quorum."""
        out = shell.run(f"{etcdctl_command(host, timeout=15)} get / >/dev/null\n", check=False)
        if not out.ok:
            raise CommandFailed(
                f"could not read through {host.client_url}: {last_error_line(out.stderr)}",
                host=host.name,
                state="this run has stopped no member that was running",
                remedy=auth_remedy_or(out.stderr, "see the member's log, correct the cause, and run this again"),
            )


def _read_step(host: Host) -> Step:
    return Step(host.name, "read", "read with the new client certificate", ReadAsOperator())


def _notes(cluster: Cluster, found: ClusterState) -> Iterator[str]:
    yield from restart_downtime_notes(found.quorum) if found.quorum else ()
    yield "data, member ids and the CA stay the same, so clients keep their certificates"
    changed = dict[str, list[str]]()
    for host in (host for host in found.cluster.hosts if host.existing):
        for line in _changes(cluster, host, found.facts[host.name]):
            changed.setdefault(line, []).append(host.name)
    yield from (f"{names_of(names)}: {line}" for line, names in changed.items())
    if any(view.auth_enabled for view in found.views.values()):
        yield auth_remedy()
    yield "from now on, the previous tool must not manage etcd on these hosts: it would overwrite the unit"
    for package in {name for facts in found.facts.values() for name in facts.data_dir.purged_by}:
        yield f"leave the package {package} installed: removing it stops etcd, and purging it deletes /var/lib/etcd"
    if cluster.client_certificate:
        yield "afterwards, remove client_certificate from the cluster file: etcd-flows then uses and renews its own"
    yield f"to return to the previous setup: {cluster.command('destroy-cluster', '--plan')}"


def _unfit(cluster: Cluster, found: ClusterState, new: list[Host]) -> list[EtcdFlowsError]:
    """Why these members, which no run has changed yet, can't be moved now."""
    seen, facts = found.quorum, found.facts
    reasons = [*unmanaged.mixed_cluster_errors(found.statuses), *quota_too_low_errors(cluster, facts, found.statuses)]
    reasons += unlisted_member_errors(cluster, seen, "all members are adopted together") if seen else ()
    for host in new:
        mine, entry = facts[host.name], seen.membership_of(host) if seen else None
        conflict = member_identity_error(cluster, host, mine)
        if (
            first := (conflict,)
            if conflict
            else unmanaged.unmanageable_data_errors(cluster, host, mine) or tuple(_unsafe(host, mine))
        ):
            reasons += first
        elif seen is None or entry is None or host.name not in seen.healthy:
            reasons.append(Refused("this member is not healthy", host=host.name, remedy=_with_existing(cluster)))
        elif entry.peer_urls != (host.peer_url,):
            message = f"the member list has {', '.join(entry.peer_urls)}, the cluster file {host.peer_url}"
            reasons.append(Refused(message, host=host.name, remedy="correct peer_address or peer_port of this host"))
        elif mine.etcd_version != cluster.release.version:
            remedy = (
                f"with the current tool, give all members the same version of etcd {', '.join(NEWEST_ETCD_VERSIONS)}"
            )
            reasons.append(Refused(f"the member runs etcd {mine.etcd_version}", host=host.name, remedy=remedy))
    return reasons


def _unsafe(host: Host, facts: HostFacts) -> Iterator[Refused]:
    """Settings that etcd-flows does not support, and that only the current tool can remove safely."""
    env = facts.service.environ or {}
    listen = ("ETCD_LISTEN_CLIENT_URLS", "ETCD_LISTEN_PEER_URLS")
    loose = [f"http in {name}" for name in listen if "http://" in env.get(name, "http://localhost")]
    loose += [name for name in ("ETCD_AUTO_TLS", "ETCD_PEER_AUTO_TLS") if unmanaged.is_setting_true(env.get(name))]
    # etcd asks for client certificates as soon as it has a CA for them (ServerConfig in client/pkg/transport).
    if loose := loose or ([] if env.get("ETCD_TRUSTED_CA_FILE") else ["no ETCD_TRUSTED_CA_FILE"]):
        yield Refused(
            f"etcd accepts connections without certificates ({', '.join(loose)}), which etcd-flows does not support",
            host=host.name,
            remedy=(
                "once all clients have certificates, require them with its own tool. Or, "
                f"{unmanaged.migrate_data_remedy()}"
            ),
        )
    for name, (why, first) in _UNSAFE.items():
        if unmanaged.is_setting_true(env.get(name)):
            remedy = f"{first}remove this setting with the current tool, and restart the member"
            yield Refused(f"etcd runs with {name}: {why}", host=host.name, remedy=remedy)


#: Settings, why they are refused, and what to do before they are removed.
_UNSAFE = {
    "ETCD_ENABLE_V2": ("keys of the v2 API are in no snapshot, so a restore would lose them", "move them to v3, "),
    "ETCD_FORCE_NEW_CLUSTER": ("after a rollback, it would form a cluster of its own", ""),
}
#: Settings that send the log to the journal, which is the default.
_LOGS = ("ETCD_LOGGER", "ETCD_LOG_OUTPUTS")
#: Keys below ``etcd`` whose default could harm a cluster that has another value: its setting, and etcd's default.
_TUNING = {
    "heartbeat_ms": ("ETCD_HEARTBEAT_INTERVAL", "100"),
    "election_ms": ("ETCD_ELECTION_TIMEOUT", "1000"),
    "tls_min_version": ("ETCD_TLS_MIN_VERSION", "TLS1.2"),
}


def _lost(cluster: Cluster, host: Host, facts: HostFacts, authority: CertificateAuthority | None) -> Iterator[Refused]:
    """What clients or peers have now, and would not have with the cluster file."""
    env, where = facts.service.environ or {}, cluster.pki.state_dir
    trusted, server, peer = (read_host_certificates(host, facts, name) for name in ("ca", "server", "peer"))
    if not all(chain and is_issued_by(chain[-1], trusted[:1]) for chain in (server, peer)):
        message = f"the member's certificates are not all signed by the first CA in {env.get('ETCD_TRUSTED_CA_FILE')}"
        remedy = f"etcd-flows uses one CA for everything. To keep the setup, {_with_existing(cluster)}"
        yield Refused(message, host=host.name, remedy=remedy)
        return
    if not (authority and authority.can_issue and set(authority.trusted) == set(trusted)):
        yield Refused(
            f"the members' CA, with its key, is not in {where}: new certificates have to be signed with it",
            host=host.name,
            remedy=f"copy {env['ETCD_TRUSTED_CA_FILE']} from a host to {where}/ca.crt, and its key to ca.key next to "
            "it (directory 0700, key 0600)",
        )
    known = {name for each in cluster.hosts for name in host_sans(each, cluster.pki.extra_sans)}
    names = [name for name in certificate_sans(server[0]) if name not in known]
    missing = {"etcd": _settings(cluster, env), "pki": {"extra_sans": names} if names else {}}
    if others := _listens_elsewhere(host, env):
        message = f"etcd also listens for clients on {', '.join(others)}"
        remedy = 'for other addresses, set listen_address of this host to "0.0.0.0" or "::". Other ports are not '
        remedy += "supported: once no client uses them, close them with the current tool"
        yield Refused(message, host=host.name, remedy=remedy)
    if missing := {section: keys for section, keys in missing.items() if keys}:
        text = yaml.safe_dump(missing, default_flow_style=True, width=10_000, sort_keys=False).strip()[1:-1]
        message = "etcd has settings that the cluster file lacks"
        yield Refused(message, host=host.name, remedy=f"add them, with these values or others: {text}")


def _settings(cluster: Cluster, env: Mapping[str, str]) -> dict[str, object]:
    """Keys below ``etcd`` that the cluster file does not set, with the values that a member has."""
    found: dict[str, object] = {
        key: int(value) if value.isdecimal() else value
        for key, (name, default) in _TUNING.items()
        if (value := env.get(name) or default) != str(getattr(cluster.etcd, key))
    }
    mode, kept = env.get("ETCD_AUTO_COMPACTION_MODE") or "periodic", env.get("ETCD_AUTO_COMPACTION_RETENTION") or "0"
    compaction = {"mode": mode, "retention": f"{kept}h" if mode == "periodic" and kept.isdecimal() else kept}
    if compaction != cluster.etcd.auto_compaction.model_dump():  # history that was compacted does not come back
        found["auto_compaction"] = compaction
    found = {key: value for key, value in found.items() if key not in cluster.etcd.model_fields_set}
    known = {*_LOGS, *MANAGED_SETTINGS, *_UNSAFE, *cluster.etcd.extra}
    extra = {name: value for name, value in sorted(env.items()) if name.startswith("ETCD_") and name not in known}
    return found | ({"extra": extra} if extra else {})


def _listens_elsewhere(host: Host, env: Mapping[str, str]) -> list[str]:
    """URLs at which a member serves clients now, and would not with the cluster file."""
    everywhere = ipaddress.ip_address(host.listen_address).is_unspecified
    known = (host.listen_address, "127.0.0.1", "localhost")
    urls = map(urlsplit, env.get("ETCD_LISTEN_CLIENT_URLS", "").split(","))
    return [url.geturl() for url in urls if url.port != host.client_port or not (everywhere or url.hostname in known)]
