"""Plans of maintain-cluster: defragmentation, and a full cluster that accepts writes again while a host is down."""

import re
from dataclasses import replace
from pathlib import Path

import pytest

from flows.declarations.clusters import MaintainCluster
from flows.maintain_cluster import plan_maintenance
from tasks.base.config.cluster import Cluster
from tasks.base.config.snapshots import StoreSettings
from tasks.base.config.values import parse_size_setting
from tasks.data.cluster.facts import add_lost_host_remedies
from tasks.data.cluster.state import ClusterState, build_cluster_state
from tasks.errors import EtcdFlowsError, HostUnreachable
from tasks.machines.etcd.members import ClusterView
from tasks.machines.etcd.quota import quota_too_low_errors
from tasks.machines.plans.model import Plan
from tasks.operations.maintenance.checks import lock_for_maintenance
from tasks.operations.maintenance.largest_prefixes import find_largest_prefixes, find_largest_prefixes_or_warn
from tasks.operations.maintenance.nospace import SnapshotBeforeCompaction, still_full_error
from tasks.operations.maintenance.online import survey_from_state
from tests.support.hosts.local_cluster import (
    BROKEN_LOCK_ERROR,
    break_locks,
    make_local_cluster,
)
from tests.support.hosts.simulation import bare_host_facts
from tests.support.members.member_facts import (
    CLUSTER,
    HOSTS,
    Condition,
    make_cluster_state,
    make_cluster_views,
    make_member_facts,
)
from tests.support.plans.examples import plan_example_maintenance
from tests.support.plans.outline import list_task_names

DOWN: dict[str, EtcdFlowsError] = {HOSTS[2].name: HostUnreachable("no route to host", host=HOSTS[2].name)}
FACTS = {host.name: make_member_facts(host) for host in HOSTS[:2]}


NOSPACE = ["memberID:160 alarm:NOSPACE"]
STORED = replace(
    CLUSTER, snapshots=CLUSTER.snapshots.replace(stores=(StoreSettings(name="local", directory=Path("/srv")),))
)


def make_options(*, every: bool = False, largest: bool = False) -> MaintainCluster:
    return MaintainCluster(every=every, largest=largest)


def make_views(*alarms: str) -> dict[str, ClusterView]:
    """What the first two members report; the first one is the leader."""
    return dict(make_cluster_views(("runs", "runs", "off"), alarms))


def full_state(cluster: Cluster = CLUSTER) -> ClusterState:
    """The database is full, and the third host is down."""
    return build_cluster_state(cluster, FACTS, DOWN, make_views(*NOSPACE))


def tasks_and_hosts(plan: Plan) -> list[tuple[str, tuple[str, ...]]]:
    return [(phase.task, phase.hosts) for phase in plan.phases]


def test_members_are_defragmented_by_one_restart_each_the_leader_last() -> None:
    state = make_cluster_state("runs", "runs", "runs")
    assert plan_maintenance(state, make_options()).empty, "they are not fragmented"
    plan = plan_example_maintenance()
    assert tasks_and_hosts(plan) == [
        ("check-member", ("etcd-01", "etcd-02", "etcd-03")),
        ("restart-member", ("etcd-02",)),
        ("restart-member", ("etcd-03",)),
        ("restart-member", ("etcd-01",)),
    ]
    assert [step.name for step in plan.phases[-1].steps] == ["leadership", "defragment", "gate"]


def test_a_full_database_is_stored_compacted_and_defragmented_without_a_restart() -> None:
    plan = plan_maintenance(full_state(STORED), make_options())
    assert tasks_and_hosts(plan) == [
        ("store-history", ("etcd-02",)),
        ("compact-history", ("etcd-02",)),
        ("defragment-member", ("etcd-02",)),
        ("defragment-member", ("etcd-01",)),
        ("clear-alarm", ("etcd-02",)),
    ]
    assert [step.name for step in plan.steps] == ["store-history", "compact", "defragment", "defragment", "disarm"]
    assert str(plan.notes[0]).startswith("etcd-03: not changed")


def test_unreadable_prefixes_are_only_a_warning_after_a_maintenance(tmp_path: Path) -> None:
    """Only they need the client ports and a client certificate: all other steps work through SSH."""
    cluster = replace(CLUSTER, pki=CLUSTER.pki.replace(state_dir=tmp_path))
    with pytest.raises(EtcdFlowsError):
        find_largest_prefixes(cluster)
    assert find_largest_prefixes_or_warn(cluster) == []


@pytest.mark.parametrize("every", [True, False])
def test_restarts_are_refused_while_a_host_is_down(every: bool) -> None:
    with pytest.raises(HostUnreachable, match="put a new machine in its place"):
        plan_maintenance(make_cluster_state("runs", "runs", "off"), make_options(every=every, largest=every))


def test_the_largest_prefixes_can_be_listed_while_a_host_is_down() -> None:
    plan = plan_maintenance(make_cluster_state("runs", "runs", "off"), make_options(largest=True))
    assert plan.empty
    (note,) = plan.notes
    assert str(note).startswith("no member is defragmented: no route to host; if the host is permanently lost")


@pytest.mark.parametrize(
    ("conditions", "alarms", "locked_hosts"),
    [
        (("runs", "stopped", "runs"), NOSPACE, ["etcd-01", "etcd-03"]),
        (("runs", "runs", "runs"), NOSPACE, []),  # its member serves: the alarm would return immediately
        (("runs", "runs", "off"), NOSPACE, []),  # no majority is left
        (("runs", "runs", "runs"), [], []),  # restarts need all hosts
    ],
)
def test_a_host_with_a_full_disk_is_left_out_only_to_clear_the_alarm(
    tmp_path: Path, conditions: tuple[Condition, ...], alarms: list[str], locked_hosts: list[str]
) -> None:
    state = make_cluster_state(*conditions, alarms=alarms, cluster=make_local_cluster(tmp_path))
    lock = lock_for_maintenance(state, plan_maintenance(state, make_options(every=True)))
    break_locks(state.cluster, ["etcd-02"])
    if locked_hosts:
        with lock as locked:
            assert [host.name for host in locked.lock.hosts] == locked_hosts
    else:
        with pytest.raises(EtcdFlowsError, match=BROKEN_LOCK_ERROR), lock:
            pass


def test_a_larger_quota_needs_the_host_back_or_replaced() -> None:
    """Unless there is no cluster yet, or the others have no quorum."""
    remedy = str(add_lost_host_remedies(CLUSTER, FACTS, DOWN)["etcd-03"])
    assert "put a new machine in its place and run: etcd-flows replace-member prod-a etcd-03" in remedy
    assert "also works, but then clients can't write while one of the others restarts" in remedy
    assert add_lost_host_remedies(CLUSTER, {"etcd-01": FACTS["etcd-01"]}, DOWN) == DOWN
    assert (
        add_lost_host_remedies(CLUSTER, {host.name: bare_host_facts(CLUSTER, host) for host in HOSTS[:2]}, DOWN) == DOWN
    )


def test_the_alarm_is_cleared_without_a_restart_if_the_cluster_file_lacks_a_member() -> None:
    """It is down, and was deleted from the file: a larger quota would need restarts, which would cost the quorum."""
    state = build_cluster_state(replace(CLUSTER, hosts=HOSTS[:2]), FACTS, {}, make_views(*NOSPACE))
    plan = plan_maintenance(state, make_options())
    assert "clear-alarm" in list_task_names(plan)
    assert "restart-member" not in list_task_names(plan)


def test_a_larger_quota_is_not_suggested_while_a_host_is_down() -> None:
    """If the stores don't work either, only consent is left."""
    first_step = plan_maintenance(full_state(STORED), make_options()).steps[0]
    assert first_step.action == SnapshotBeforeCompaction(needed=True, instead="")


def test_the_quota_that_a_remedy_names_can_be_set() -> None:
    survey = survey_from_state(full_state())
    error = still_full_error(CLUSTER, survey, replace(survey.statuses["etcd-01"], db_bytes=8 << 30))
    (suggested_quota,) = re.findall(r"set etcd.quota to (.+) or more", str(error.remedy or ""))
    assert parse_size_setting(suggested_quota) == 16 << 30
    assert "replace-member prod-a etcd-03 --confirm prod-a" in (error.remedy or ""), "a larger quota needs all members"


@pytest.mark.parametrize(("is_reconfigured", "port", "quota"), [(False, 12379, 1 << 30), (True, 2379, 8 << 30)])
def test_a_full_member_is_reached_with_the_settings_that_it_has_by_then(
    is_reconfigured: bool, port: int, quota: int
) -> None:
    """The cluster file was changed; etcd 3.5 does not report its quota."""
    url = "https://127.0.0.1:12379"
    environ = {"ETCD_ADVERTISE_CLIENT_URLS": url, "ETCD_LISTEN_CLIENT_URLS": url}
    environ["ETCD_QUOTA_BACKEND_BYTES"] = str(1 << 30)
    facts = {name: replace(facts, service=replace(facts.service, environ=environ)) for name, facts in FACTS.items()}
    state = full_state()
    old_views = {
        name: replace(view, status=replace(view.status, quota_bytes=None)) for name, view in state.views.items()
    }
    survey = survey_from_state(replace(state, facts=facts, views=old_views), is_reconfigured=is_reconfigured)
    assert survey.addresses["etcd-01"].client_url.endswith(f":{port}")
    assert survey.quota_bytes == quota


def test_a_quota_that_the_database_already_exceeds_is_refused() -> None:
    """The members would restart with it, pass their gates, and refuse the next write."""
    statuses = {name: replace(view.status, db_bytes=3 << 30) for name, view in make_views().items()}
    environ = {"ETCD_QUOTA_BACKEND_BYTES": str(8 << 30)}
    facts = {
        name: replace(host_facts, service=replace(host_facts.service, environ=environ))
        for name, host_facts in FACTS.items()
    }

    def refused_hosts(quota: int) -> set[str | None]:
        lower = replace(CLUSTER, etcd=CLUSTER.etcd.model_copy(update={"quota": quota}))
        return {error.host for error in quota_too_low_errors(lower, facts, statuses)}

    assert refused_hosts(2 << 30) == set(statuses)
    assert refused_hosts(4 << 30) == refused_hosts(16 << 30) == set()
