"""check-cluster: check members, certificates, disks, backups, monitoring and drift (read-only)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime

from flows.bootstrap_cluster import plan_bootstrap
from flows.declarations.clusters import CheckCluster
from flows.reports.common import CheckResult
from flows.runtime.cluster_flow import cluster_flow
from tasks.cluster.advice import Advice, advise_from_endpoints
from tasks.cluster.facts import gather_facts
from tasks.cluster.hashes import get_member_hashes
from tasks.cluster.inspect import advise_from_live_state, find_newest_backup, inspect_members
from tasks.cluster.member_status import attribute_corrupt_alarms, get_member_statuses, hosts_with_running_member
from tasks.cluster.metrics import publish_metrics
from tasks.cluster.quorum import can_compare_hashes, diverged_members, has_equal_hashes
from tasks.cluster.state import ClusterState, from_data_dir_args
from tasks.cluster.summary import ClusterOverview, publish_overview
from tasks.config.cluster import Cluster
from tasks.config.etcd import CERTIFICATE_ERROR_DAYS, CERTIFICATE_WARNING_DAYS
from tasks.errors import EtcdFlowsError, InputError, MultipleErrors, Refused
from tasks.etcd.bootstrap import drained_marker_path
from tasks.etcd.endpoints import endpoint_expiry_findings, endpoint_health_findings
from tasks.etcd.health import host_health_findings, member_health_findings, member_metrics_findings
from tasks.etcd.identity import find_cluster_uuid
from tasks.etcd.install import with_installed_version
from tasks.etcd.members import (
    MAX_HASHED_BYTES,
    ClusterView,
    MemberStatus,
    cluster_with_running_settings,
    count_voters,
    is_auth_error,
)
from tasks.etcd.tasks import get_cluster_view, get_endpoint_cert_expiries, get_member_metrics, get_member_status
from tasks.findings import Finding
from tasks.hosts.facts import HostFacts
from tasks.hosts.lock import BACKUP_FLOW_NAMES, read_lock_owners
from tasks.members.bootstrap import ClusterIdentity
from tasks.members.rolling import plan_pending_restart_hooks
from tasks.monitoring.files import monitoring_host
from tasks.monitoring.flow_metrics import MetricUpdate, member_host_metrics, prometheus_cert_metrics
from tasks.monitoring.tasks import read_prometheus_cert_expiry, read_scrape_targets
from tasks.monitoring.verification import HEALTH_OK
from tasks.output.artifacts import publish_findings
from tasks.output.events import publish_event
from tasks.output.progress import emit
from tasks.output.units import plural
from tasks.pki.authority import load_ca_without_key
from tasks.pki.renewal import host_cert_expiries, missing_sans_by_cert
from tasks.pki.rotation import read_ca_rotation
from tasks.restore.hooks import pending_hook_names
from tasks.snapshots.backup.source_member import get_operator_client_files
from tasks.snapshots.catalog.retention import max_backup_age_for_cron
from tasks.ssh.parallel import collect_task_results

#: Findings, metrics of the members, the next step, and what the members say about themselves.
ClusterCheckOutcome = tuple[tuple[Finding, ...], list[MetricUpdate], Advice, ClusterOverview]


@cluster_flow(CheckCluster)
def check_cluster(cluster: Cluster, options: CheckCluster) -> CheckResult:
    spec = cluster
    try:
        findings, updates, advice, overview = (_look if spec.hosts else _ask)(spec, deep=options.deep)
    except InputError:
        raise  # reported at the end of a deployment's run, as an invalid cluster file is
    except EtcdFlowsError as error:
        publish_event("cluster.unhealthy", spec.name, {"why": error.message})
        publish_overview(spec, ClusterOverview(spec.name, spec.cli_argument, attention=[error.message]))
        raise
    findings = (*findings, *_publish_metrics(spec, updates))
    result = CheckResult(spec.name, findings, advice=advice)
    publish_findings("check", spec.name, result.advised, f"Check of {spec.name}", advice.text if advice.command else "")
    errors = [f"{found.host or spec.name}: {found.text}" for found in findings if found.level == "error"]
    sick = errors or advice.action != "none"
    publish_event(
        "cluster.unhealthy" if sick else "cluster.healthy", spec.name, {"errors": errors, "advice": advice.text}
    )
    overview.attention = [advice.text] if advice.action != "none" else errors
    publish_overview(spec, overview)
    return result


def _publish_metrics(spec: Cluster, updates: list[MetricUpdate]) -> list[Finding]:
    """Publish metrics about the members. Returns findings about that, and about Prometheus's client certificate."""
    now, found = datetime.now(UTC), list[Finding]()
    # A monitoring host that does not respond is reported by _monitored().
    ends, _ = collect_task_results(
        {spec.name: read_prometheus_cert_expiry.submit(spec)} if spec.monitoring_host else {}
    )
    if spec.monitoring_host and (end := ends.get(spec.name)) is not None:
        updates.append(prometheus_cert_metrics(spec.monitoring_host.host.name, end))
        text = f"Prometheus's client certificate expire{'s' if end > now else 'd'} on {end:%Y-%m-%d}"
        due = (end - now).total_seconds() / 86400 < CERTIFICATE_WARNING_DAYS
        remedy = spec.command("renew-certificates") if due else ""
        found.append(Finding("warning" if due else "ok", "certificates", text, spec.monitoring_host.host.name, remedy))
    problem = publish_metrics(spec, *updates)
    if not problem:
        return found
    remedy = "until check-cluster can report to Prometheus again, alerts about backups, certificates and clocks use "
    remedy += "outdated values"
    return [*found, Finding("warning", "metrics", f"results are not reported to Prometheus: {problem}", None, remedy)]


def _ask(spec: Cluster, *, deep: bool) -> ClusterCheckOutcome:
    """Check members that another tool manages, through their client ports."""
    emit("phase", "check the members")
    views, silent = collect_task_results({one.name: get_cluster_view.submit(one) for one in spec.endpoints})
    # Not every member serves metrics on its client port.
    vitals, _ = collect_task_results({name: get_member_metrics.submit(spec.member(name)) for name in views})
    ends, _ = collect_task_results(
        {one.name: get_endpoint_cert_expiries.submit(one) for one in spec.endpoints if one.certificate}
    )

    def data() -> tuple[int, int]:
        return 0, _newest(
            collect_task_results({name: get_member_status.submit(spec.member(name)) for name in views})[0]
        )

    findings = (
        *endpoint_health_findings(spec, views, silent, {name: one.quota for name, one in vitals.items()}),
        *member_metrics_findings(spec, vitals),
        *endpoint_expiry_findings(ends),
        *_same_data(spec, {}, views, deep=deep),
        _compare_backup(spec, "", data),
    )
    now = datetime.now(UTC)
    updates = [member_host_metrics(name, now, ends.get(name, {})) for name in views]
    overview = _overview(spec, views, (end for each in ends.values() for end in each.values()))
    return findings, updates, advise_from_endpoints(spec, views, tuple(silent)), overview


def _overview(spec: Cluster, views: Mapping[str, ClusterView], ends: Iterable[datetime]) -> ClusterOverview:
    found = ClusterOverview(spec.name, spec.cli_argument)
    found.add_members(spec, [view.status for view in views.values()], ends)
    return found


def _look(spec: Cluster, *, deep: bool) -> ClusterCheckOutcome:
    """Check hosts and members."""
    emit("phase", "check the hosts")
    spec, facts, down = gather_facts(spec)
    drained = [*_drained(spec, facts)]  # first, since a run that is restarting members may end soon
    emit("phase", "check the members")
    asked = cluster_with_running_settings(spec, facts)
    views, silent = collect_task_results(
        {host.name: get_cluster_view.submit(host) for host in hosts_with_running_member(spec, facts)}
    )
    views = attribute_corrupt_alarms(asked, views)
    found = inspect_members(spec, facts, down, views)
    advice = None if views else _denied(spec, silent)
    if advice is None and found.quorum is None:
        advice = _disconnected(spec, facts)
    advice = advice or advise_from_live_state(found)
    if advice.action == "none" and pending_hook_names(facts, spec):
        said = "The members are healthy, but their clients may still be stopped after a restore. Start them."
        advice = Advice("start", said, spec.command("bootstrap-cluster"))
    findings = (
        *host_health_findings(spec, facts, down),
        *(
            endpoint_health_findings(spec, views, silent, {})
            if spec.is_externally_managed
            else member_health_findings(spec, views, silent)
        ),
        *drained,
        *(_theirs(spec, facts) if spec.is_externally_managed else host_certificate_findings(spec, facts)),
        *_measured(spec, views),
        *_same_data(asked, facts, views, deep=deep),
        _backups(found),
        *_hooks(found),
        *_monitored(spec),
        *(drift_findings(found) if advice.action in ("none", "start") and not spec.is_externally_managed else ()),
    )
    now = datetime.now(UTC)
    ends = {name: host_cert_expiries(spec.host(name), seen) for name, seen in facts.items()}
    updates = [member_host_metrics(name, now, ends[name], seen) for name, seen in facts.items()]
    known = (end for each in ends.values() for end in each.values() if end)
    return findings, updates, advice, _overview(spec, views, known)


def _denied(spec: Cluster, silent: Mapping[str, EtcdFlowsError]) -> Advice | None:
    """Advice if etcd's authentication refuses even the status, as in etcd 3.5.28 to 3.5.31 and 3.6.9 to 3.6.11."""
    names = tuple(name for name, error in silent.items() if is_auth_error(error.message))
    if not names:
        return None
    said = (
        "etcd's authentication refuses etcd-flows: create its users (check-cluster shows how). If that times out, "
        f"there is no quorum; then run: {spec.command('disaster-restore', '--plan')}"
    )
    return Advice("fix", said, members=names)


def _disconnected(spec: Cluster, facts: Mapping[str, HostFacts]) -> Advice | None:
    """Advice if the members run without a quorum because their certificates have expired, or are of other hosts."""
    now, reasons, expired = datetime.now(UTC), dict[str, str](), set[str]()
    for host in (spec.host(name) for name, seen in facts.items() if seen.service.running):
        ends = host_cert_expiries(host, facts[host.name])
        if old := {name for name in ("ca", "server", "peer") if (end := ends.get(name)) and end <= now}:
            expired |= old
            reasons[host.name] = "have expired"
        elif missing_sans_by_cert(host, facts[host.name]):
            reasons[host.name] = "are for other hosts"
    if len(spec.hosts) - len(reasons) >= spec.quorum:
        return None
    why = " or ".join(dict.fromkeys(reasons.values()))
    said = f"QUORUM LOST: the certificates on {', '.join(reasons)} {why}, so the members refuse each other."
    return Advice("fix", said, _renewal(spec, "ca" if "ca" in expired else "", _stage(spec))[1], tuple(reasons))


def _drained(spec: Cluster, facts: Mapping[str, HostFacts]) -> Iterator[Finding]:
    """Members whose clients may still be stopped after an interrupted restart; none while a run may restart them."""
    left = plan_pending_restart_hooks(spec.with_only_hosts(facts), facts).steps
    working = read_lock_owners(spec.with_only_hosts(facts).hosts)[0] if left else {}
    if any(one and one.flow not in BACKUP_FLOW_NAMES for one in working.values()):
        return
    for step in left:
        text = "maintenance.after_restart did not run, or failed: clients of this member may be stopped"
        by_hand = f"{spec.maintenance.after_restart} && rm {drained_marker_path(spec.host(step.host))}"
        remedy = f"{spec.command('maintain-cluster')}; or run this on the host: `{by_hand}`"
        yield Finding("error", "maintenance", text, step.host, remedy)


def _measured(spec: Cluster, views: Mapping[str, ClusterView]) -> Iterator[Finding]:
    """Latencies, watchers and leases of the members that answer."""
    vitals, silent = collect_task_results({name: get_member_metrics.submit(spec.host(name)) for name in views})
    yield from member_metrics_findings(spec, vitals)
    for name, error in (
        () if spec.is_externally_managed else silent.items()
    ):  # another tool may not have enabled metrics
        yield Finding("warning", "latency", f"not measured: {error.message}", name, error.remedy or "")


def _same_data(
    spec: Cluster, facts: Mapping[str, HostFacts], views: Mapping[str, ClusterView], *, deep: bool
) -> Iterator[Finding]:
    """Whether the members have the same data."""
    largest = max((view.status.db_bytes for view in views.values()), default=0)
    if len(views) < 2 or (largest > MAX_HASHED_BYTES and not deep):
        return
    try:
        held = get_member_hashes(
            [spec.member(name) for name in views], {name: view.status for name, view in views.items()}
        )
    except EtcdFlowsError as error:
        yield Finding("warning", "data", f"not compared: {error.message}", error.host, error.remedy or "")
        return
    if not can_compare_hashes(held):
        yield Finding("warning", "data", "not compared: revisions are compacted too often", None, "run this again")
    elif has_equal_hashes(held):
        revision = max(one.revision for one in held.values() if one)
        yield Finding("ok", "data", f"all members have the same data at revision {revision}")
    else:
        odd = diverged_members(held, count_voters(next(iter(views.values())).members))
        differ = "the members have different data, without a majority"
        text = f"the data on {', '.join(odd)} differs from the majority" if odd else differ
        yield Finding("error", "data", text, odd[0] if odd else None, _rebuild(spec, facts, odd, next(iter(views))))


def _rebuild(spec: Cluster, facts: Mapping[str, HostFacts], odd: Sequence[str], first: str) -> str:
    """What to do about different data.

    Args:
        odd: Members whose data differs from the majority; empty if there is none.
        first: A member that responds.
    """
    if odd and spec.hosts:
        return spec.member_change_command("replace-member", odd[0])
    if odd:
        save = spec.command(
            "etcdctl", "--", "snapshot", "save", "odd.db", f"--endpoints={spec.member(odd[0]).client_url}"
        )
        return f"store its data: {save}. Then remove it (`etcdctl member remove`), and add it again without data"
    said = "on each member, read keys whose correct values you know (with `etcdctl get`). "
    if spec.endpoints:
        said += (
            "Store the data of each (`etcdctl snapshot save`). Then remove those with wrong data, one by one, and add "
        )
        return f"{said}them again without data"
    command = spec.command("disaster-restore", *from_data_dir_args(first, facts[first].data_dir.path), "--plan")
    return f"{said}If those of {first} are right, restore its data on all members: {command}"


def _backups(found: ClusterState) -> Finding:
    """The newest backup of a cluster with hosts."""
    spec = found.cluster
    try:
        uuid = find_cluster_uuid(spec, found.facts)
    except Refused:  # a host belongs to another cluster, as the advice says
        uuid = ""
    return _compare_backup(
        spec,
        uuid,
        lambda: (
            (found.current_timeline_number, _newest(get_member_statuses(spec, found.facts))) if found.statuses else None
        ),
    )


def _newest(statuses: Mapping[str, MemberStatus]) -> int:
    return max((status.revision for status in statuses.values()), default=0)


def _compare_backup(spec: Cluster, uuid: str, members: Callable[[], tuple[int, int] | None]) -> Finding:
    """Compare the newest backup with the schedule, and with the members, which may have been reset to older data.

    Args:
        members: Reads timeline and revision of the members, after the backup was read; None if they are unknown.
    """
    backup = find_newest_backup(spec, uuid=uuid)
    if backup is None:
        remedy = "add snapshots.stores to the cluster file"
        return Finding("warning", "backups", "there are none: no store is configured in the cluster file", None, remedy)
    take, stored = spec.command("snapshot-backup"), spec.command("snapshots list")
    if backup.problem:
        remedy = take if backup.stores_empty else f"{stored}; if no snapshot can be used: {take}"
        return Finding("warning", "backups", backup.problem, None, remedy)
    text = f"the newest is {backup.text}"
    now = members()
    if now and backup.data_position > now:
        text += "; it has newer data than the members, which may have been reset to an old state"
        restore = spec.command("disaster-restore", "--snapshot", backup.name, "--plan")
        restore = restore if spec.hosts else "docs/existing-clusters.md shows how to restore it"
        remedy = f"if that was on purpose: {take}; otherwise: {restore}"
        return Finding("error", "backups", text, None, remedy)
    schedule = spec.snapshots.schedule
    if schedule and backup.age_seconds > max_backup_age_for_cron(schedule).total_seconds():
        return Finding("warning", "backups", f"{text}; the scheduled backup ({schedule}) is overdue", None, take)
    return Finding(
        "warning" if backup.unreadable_reason else "ok",
        "backups",
        text,
        None,
        stored if backup.unreadable_reason else "",
    )


def _monitored(spec: Cluster) -> Iterator[Finding]:
    """Whether Prometheus on the monitoring host has metrics of the members; without them, no alert fires."""
    if spec.monitoring is None or spec.monitoring.host is None:
        return
    host = monitoring_host(spec).host.name
    seen, failed = collect_task_results({host: read_scrape_targets.submit(spec, get_operator_client_files(spec))})
    remedy = spec.command("enable-monitoring")
    for error in failed.values():
        text = f"alerts may not fire, since Prometheus does not respond: {error.message}"
        yield Finding("warning", "monitoring", text, host, remedy)
    for targets in seen.values():
        # A member that is down is reported by check_members().
        blind = [one for one in targets if one.state == "unknown" or (one.state == "down" and one.health == HEALTH_OK)]
        if blind:
            names = ", ".join(one.member for one in blind)
            yield Finding("warning", "monitoring", f"Prometheus has no metrics from {names}", host, remedy)
        else:
            yield Finding("ok", "monitoring", "Prometheus has metrics from all members", host)


#: How to continue a replacement of the CA, by its next stage.
_NEXT = {
    "issue": "once all clients trust the new CA, let it issue the certificates",
    "retire": "once all clients have certificates of the new CA, remove the old one",
}


def _stage(cluster: Cluster) -> str:
    """The next stage of replacing the CA."""
    with suppress(EtcdFlowsError):  # without the CA's files, rotate-ca names the stage on the machine that has them
        return read_ca_rotation(cluster.pki).next_stage
    return "trust"


def _renewal(cluster: Cluster, name: str, stage: str) -> tuple[str, str]:
    """What to do about a certificate, given by its file name without ``.crt``, and the command."""
    if name == "ca":
        return _NEXT.get(stage, "replace it"), cluster.command("rotate-ca", "--stage", stage, "--plan")
    return "replace it", cluster.command("renew-certificates")


def _theirs(cluster: Cluster, facts: Mapping[str, HostFacts]) -> Iterator[Finding]:
    """Certificates that another tool manages."""
    ends = {name: host_cert_expiries(cluster.host(name), seen) for name, seen in facts.items()}
    return endpoint_expiry_findings(
        {name: {kind: end for kind, end in one.items() if end} for name, one in ends.items()}
    )


def host_certificate_findings(cluster: Cluster, facts: Mapping[str, HostFacts]) -> Iterator[Finding]:
    """For each host, certificates of other hosts; if there are none, the certificate that expires first."""
    now, stage = datetime.now(UTC), _stage(cluster)
    for host in cluster.with_only_hosts(facts).hosts:
        known = [(end, name) for name, end in host_cert_expiries(host, facts[host.name]).items() if end]
        if not known:
            yield Finding("warning", "certificates", "no certificate could be read", host.name)
            continue
        # No certificate is valid longer than its CA: if both expire at the same time, report the CA.
        ends, name = min(known, key=lambda one: (one[0], one[1] != "ca"))
        days = (ends - now).total_seconds() / 86400
        text = f"{name}.crt expire{'s' if days > 0 else 'd'} on {ends:%Y-%m-%d}"
        text += f", in {plural(int(days), 'day')}" if days > 0 else ""
        remedy = ": ".join(_renewal(cluster, name, stage))
        wrong = missing_sans_by_cert(host, facts[host.name])
        for leaf, addresses in wrong.items():
            said = f"{leaf}.crt is not valid for {', '.join(addresses)}: it may have been copied from another host"
            yield Finding("error", "certificates", said, host.name, ": ".join(_renewal(cluster, leaf, stage)))
        if days < CERTIFICATE_WARNING_DAYS:
            yield Finding(
                "error" if days < CERTIFICATE_ERROR_DAYS else "warning", "certificates", text, host.name, remedy
            )
        elif not wrong:
            yield Finding("ok", "certificates", f"the first to expire: {text}", host.name)


def _hooks(found: ClusterState) -> Iterator[Finding]:
    """Hooks that start the clients after a restore, and have not run."""
    if left := pending_hook_names(found.facts, found.cluster):
        text = f"after a restore, hooks did not run, or failed: {', '.join(left)}; clients may be stopped"
        yield Finding("error", "hooks", text, None, found.cluster.command("bootstrap-cluster"))


def drift_findings(found: ClusterState) -> list[Finding]:
    """Differences between the hosts and the cluster file: the steps that bootstrap-cluster would run."""
    cluster = with_installed_version(
        found.cluster, found.facts
    )  # another one in the file is reported by check_versions
    if len(found.facts) < len(cluster.hosts):
        return [Finding("warning", "drift", "not compared: not all hosts could be observed")]
    found = replace(found, cluster=cluster)
    try:
        plan = plan_bootstrap(
            found, load_ca_without_key(cluster), ClusterIdentity(found.current_timeline_number, "none", "none")
        )
    except EtcdFlowsError as error:
        each = error.errors if isinstance(error, MultipleErrors) else (error,)
        return [Finding("error", "drift", one.message, one.host, one.remedy or "") for one in each]
    steps = [step for step in plan.steps if step.name != "gate"]
    if not steps:
        return [Finding("ok", "drift", "the hosts match the cluster file")]
    remedy = f"see `{cluster.command('bootstrap-cluster', '--plan')}`"
    text = "bootstrap-cluster would {}"
    return [
        Finding("warning", "drift", text.format(f"{one.summary}{f' ({one.why})' if one.why else ''}"), one.host, remedy)
        for one in steps
    ]
