"""What a plan needs before it can start: programs on the hosts, and keys, stores and releases on this machine.

This is the one list for ``--plan``, for the run, and for what check-cluster says about a restore (design.md#needs).
What a flow needs to compute its plan, such as SSH or the snapshot to restore, is not in it: without that, there is no
plan.
"""

from collections.abc import Callable, Mapping, Sequence

from tasks.base.config.cluster import Cluster
from tasks.base.findings import Finding
from tasks.base.local.state_dir import check_state_dir_writable
from tasks.data.cluster.readable_snapshots import check_can_decrypt_new_snapshots, unopened_snapshot_error
from tasks.data.cluster.safety_snapshot import not_stored_error
from tasks.data.snapshots import Keyring, Repository
from tasks.errors import EtcdFlowsError, Refused, merge_identical_errors, raise_if_errors
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.programs import describe_missing_programs, format_install_remedy
from tasks.machines.install.download import fetch_etcd_releases
from tasks.machines.pki.authority import load_ca, load_ca_without_key, read_ca_passphrase
from tasks.machines.pki.writing import WriteCertificates
from tasks.machines.plans.model import Plan


def check_needs(
    cluster: Cluster,
    plan: Plan,
    facts: Mapping[str, HostFacts],
    *,
    plan_only: bool,
    preflight: Sequence[Finding] = (),
    fetch_releases: Callable[[Cluster, Plan], object] = fetch_etcd_releases,
) -> None:
    """Check that a plan can start. Flows call this before they end for ``--plan``. No host or store is changed.

    Args:
        facts: The facts of the hosts that respond, by name.
        plan_only: Whether the flow ends here. The releases are then fetched here, as ``apply_plan`` would do first.
        preflight: The findings of the preflight checks, if they have run. They cover the programs, and can be waived.
        fetch_releases: Downloads what the plan installs.

    Raises:
        EtcdFlowsError: Something is missing; the error names all of it.
    """
    if plan.empty:
        return
    errors: list[EtcdFlowsError] = []
    if not preflight:
        errors += missing_program_errors({name: facts[name] for name in plan.hosts if name in facts})
    errors += collect_error(lambda: _check_ca_for_plan(cluster, plan))
    needs = {phase.needs for phase in plan.phases}
    if needs & {"keys", "store", "upload"}:
        snapshot_errors = collect_error(lambda: Keyring(cluster).check_can_store())
        if "upload" in needs:
            snapshot_errors = snapshot_errors or collect_error(lambda: Keyring(cluster).check_can_upload())
        if needs & {"store", "upload"}:
            snapshot_errors += collect_error(lambda: check_any_store_writable(cluster))
        errors += [not_stored_error(error) for error in snapshot_errors]
    if "age-key" in needs:
        errors += map(unopened_snapshot_error, collect_error(lambda: check_can_decrypt_new_snapshots(cluster)))
    raise_if_errors(errors)
    if plan_only:
        fetch_releases(cluster, plan)


def collect_error(check: Callable[[], object]) -> list[EtcdFlowsError]:
    """Run a check, and return its error as a list, so that all that is missing can be named at once."""
    try:
        check()
    except EtcdFlowsError as error:
        return [error]
    return []


def missing_program_errors(facts: Mapping[str, HostFacts]) -> list[Refused]:
    """Return the errors about programs that hosts lack; hosts that lack the same ones share an error. Pure."""
    return merge_identical_errors(
        Refused(describe_missing_programs(programs), host=name, remedy=format_install_remedy(programs))
        for name, host_facts in facts.items()
        if (programs := host_facts.missing_tools)
    )


def check_any_store_writable(cluster: Cluster, *, by_writing: bool = False) -> None:
    """Open the stores for :meth:`Repository.check_any_store_writable`; raises ``InputError`` if there is none."""
    with Repository.connect(cluster) as repository:
        repository.check_any_store_writable(by_writing=by_writing)


def _check_ca_for_plan(cluster: Cluster, plan: Plan) -> None:
    """Whether the CA's key exists is decided with the plan; whether it can be used shows only when it is loaded."""
    if plan.authority.create or plan.authority.adopt:
        check_state_dir_writable(cluster.pki.state_dir)
    actions = [step.action for step in plan.steps if isinstance(step.action, WriteCertificates)]
    signers = {action.ca for action in actions if action.needs_ca_key}
    if not signers:
        return
    read_ca_passphrase(cluster.pki)
    authority = load_ca_without_key(cluster)
    if authority and authority.fingerprint in signers:  # otherwise, the run creates or replaces it first
        load_ca(cluster.pki)
