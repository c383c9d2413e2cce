"""Reading a cluster, and judging it: the one verdict of check-cluster, ``status`` and the overview page."""

from collections.abc import Sequence
from dataclasses import replace

from flows.checks.hooks import restart_hook_findings
from tasks.base.config.cluster import Cluster
from tasks.base.output.progress import EARLY_PROGRESS_SECONDS, report_if_slow, report_phase
from tasks.base.run import task
from tasks.data.cluster.facts import gather_facts
from tasks.data.cluster.inspect import inspect_members
from tasks.data.cluster.member_status import get_member_reports
from tasks.data.snapshots import Catalog
from tasks.health.advice.evidence import Evidence, NewestBackup
from tasks.health.advice.failed_runs import read_failed_runs
from tasks.health.advice.live import add_cause_of_full_database, add_lock_owner, look_closer
from tasks.health.checks.backups import compare_with_copies, read_stores
from tasks.health.checks.data import compare_members
from tasks.health.checks.kubernetes import read_control_planes
from tasks.health.checks.voters import assess_voters
from tasks.health.model import AnyCheck, Selection
from tasks.health.observe import Observation
from tasks.health.registry import find_blockers, load_checks, run_checks, select_checks
from tasks.health.verdict import Verdict, select_diagnosed_errors
from tasks.machines.etcd.connect import list_member_endpoints
from tasks.machines.etcd.tasks import get_cluster_view, get_endpoint_cert_expiries
from tasks.machines.parallel import ContextThreadPool, run_on_hosts
from tasks.machines.pki.renewal import member_cert_expiries
from tasks.operations.control_plane.record import find_unfinished_nodes
from tasks.operations.restore.previous_data import add_unfinished_restore


def list_checks(*selections: Selection) -> list[AnyCheck]:
    """Return the checks in these selections, including those that ask the flows."""
    return select_checks(load_checks("flows.checks"), *selections)


@report_if_slow("checking the data, the backups and the settings", EARLY_PROGRESS_SECONDS)
def judge_cluster(observation: Observation, *, deep: bool = False, accept: tuple[str, ...] = ()) -> Verdict:
    """Read what else the diagnosis rests on, and run all checks of the members and the stores.

    Args:
        deep: Compare all data, even if that stalls the clients of a large database.
        accept: The risks that the operator accepts.
    """
    is_deep = deep and not observation.evidence.lock_owner  # no member is stalled during another run
    observation = replace(observation, is_deep=is_deep, accept=accept)
    with ContextThreadPool(2) as pool:
        stores, voters = pool.submit(read_stores, observation), pool.submit(assess_voters, observation)
        data = compare_members(observation)
        catalogs = stores.result().catalogs
        comparison = compare_with_copies(observation)
    control_planes = read_control_planes(observation)  # afterwards, since a hash stalls the API servers
    observation = replace(observation, catalogs=catalogs).with_evidence(
        data_difference=data.difference,
        backup=stores.result().newest,
        missing_data=comparison.missing,
        wrong_voters=voters.result().wrong_voters,
        api_servers=control_planes.statuses,
        kubernetes_certificates=control_planes.certificates,
    )
    results = task("run-checks")(run_checks)(list_checks("members", "stores"), observation)
    evidence = replace(
        observation.evidence,
        blockers={flow: find_blockers(results, flow) for flow in observation.advice.flows},
        failed_runs=read_failed_runs(observation.cluster),
        health_errors=select_diagnosed_errors(results),
    )
    return Verdict(replace(observation, evidence=add_lock_owner(evidence)), results)


def judge_stores(cluster: Cluster, backup: NewestBackup | None, catalogs: Sequence[Catalog]) -> Verdict:
    """Run the checks that need only the stores; of this verdict, only what is about the stores has a meaning.

    Args:
        backup: The newest one; None if the cluster file has no store.
        catalogs: The catalogs of the stores that could be read.
    """
    observation = replace(Observation.of_cluster_file(cluster), catalogs=catalogs).with_evidence(backup=backup)
    return Verdict(observation, run_checks(list_checks("stores"), observation))


@task("inspect-cluster")
def inspect_health(cluster: Cluster) -> Observation:
    """Read the state of hosts and members, and look closer at those that do not serve.

    Raises:
        InputError: ``etcd.extra`` is invalid for the etcd version of the cluster.
        Refused: Two hosts are the same machine.
    """
    return _inspect_hosts(cluster) if cluster.hosts else _inspect_endpoints(cluster)


@report_phase("check the members")
def _inspect_endpoints(cluster: Cluster) -> Observation:
    """Query members that another tool manages, through their client ports."""
    endpoints = list_member_endpoints(cluster)
    views, errors = run_on_hosts(endpoints, get_cluster_view.submit)
    tls_endpoints = [member for member in endpoints if member.certificate]
    expiries, _ = run_on_hosts(tls_endpoints, get_endpoint_cert_expiries.submit)
    evidence = Evidence.from_client_ports(cluster, views, errors)
    return Observation(add_cause_of_full_database(evidence), expiries)


@report_phase("check hosts and members")
def _inspect_hosts(cluster: Cluster) -> Observation:
    observation = _read_hosts_and_members(cluster)
    has_begun_to_serve = any(probe.client_port == "serves" for probe in observation.evidence.probes.values())
    leader_ids = {view.status.leader_id for view in observation.views.values()}
    if has_begun_to_serve or ("0" in leader_ids and len(leader_ids) > 1):
        return _read_hosts_and_members(cluster)  # as after an election: the advice would be for a state that has ended
    return observation


def _read_hosts_and_members(cluster: Cluster) -> Observation:
    cluster, facts, host_errors = gather_facts(cluster)
    hook_findings = tuple(restart_hook_findings(cluster, facts))
    state = inspect_members(cluster, facts, host_errors, get_member_reports(cluster, facts))
    expiries = {name: member_cert_expiries(cluster, host_facts) for name, host_facts in facts.items()}
    evidence = add_unfinished_restore(Evidence(state, unfinished_nodes=tuple(find_unfinished_nodes(state))))
    return Observation(look_closer(evidence), expiries, hook_findings)
