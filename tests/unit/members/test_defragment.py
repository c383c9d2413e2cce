"""A full cluster accepts writes again while one of its hosts is down."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from flows import maintain_cluster
from flows.declarations.clusters import MaintainCluster
from tasks.cluster.facts import add_lost_host_remedies
from tasks.cluster.state import ClusterState, build_cluster_state
from tasks.config.cluster import Cluster
from tasks.config.snapshots import StoreSettings
from tasks.config.values import parse_size_setting
from tasks.errors import EtcdFlowsError, HealthCheckFailed, HostUnreachable
from tasks.etcd.members import ClusterView
from tasks.hosts.facts import HostFacts
from tasks.members import defragment
from tasks.members.defragment import Defragment, SnapshotBeforeCompaction, quota_too_low_errors
from tests.support.hosts.simulation import bare
from tests.support.members.member_facts import CLUSTER, HOSTS, make_cluster_views, member

DOWN: dict[str, EtcdFlowsError] = {HOSTS[2].name: HostUnreachable("no route to host", host=HOSTS[2].name)}
FACTS = {host.name: member(host) for host in HOSTS[:2]}


def views(*alarms: str) -> dict[str, ClusterView]:
    """What the first two members say; the first one is the leader."""
    return dict(make_cluster_views(("runs", "runs", "off"), alarms))


@pytest.fixture(autouse=True)
def full(monkeypatch: pytest.MonkeyPatch) -> None:
    """The members report that the database of the first one is full."""

    def look_around(
        cluster: Cluster, facts: Mapping[str, HostFacts], errors: Mapping[str, EtcdFlowsError]
    ) -> ClusterState:
        return build_cluster_state(cluster, facts, errors, views("memberID:160 alarm:NOSPACE"))

    monkeypatch.setattr(maintain_cluster, "inspect_members", look_around)


def test_no_member_is_restarted() -> None:
    steps = maintain_cluster.draft_maintenance(CLUSTER, FACTS, DOWN, every=False).plan.steps
    assert [(step.host, step.name) for step in steps] == [
        ("etcd-02", "compact"),
        ("etcd-02", "defragment"),
        ("etcd-01", "defragment"),
        ("etcd-02", "disarm"),
        ("etcd-02", "gate"),
        ("etcd-01", "gate"),
    ]
    assert isinstance(steps[1].action, Defragment)
    assert "replace-member prod-a etcd-03 --confirm prod-a" in steps[1].action.grow, "for a larger quota"


def test_largest_prefixes_that_can_not_be_read_do_not_hide_that_clients_can_write(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Only they need the client ports: all other steps work through SSH."""
    warn, unread = Mock(), HostUnreachable("no client port can be reached", state="nothing was changed")
    for name, value in {
        "load": lambda *_: CLUSTER,
        "look": lambda _: (CLUSTER, FACTS, DOWN),
        "answering": lambda *_: {},
        "publish_plan": Mock(),
        "apply_change": lambda change: change.shown,
        "find_largest": Mock(side_effect=unread),
        "emit": warn,
    }.items():
        monkeypatch.setattr(maintain_cluster, name, value)
    run = maintain_cluster.maintain_cluster
    result = run("prod-a", MaintainCluster(every=False, largest=True))
    assert (result.applied, result.largest) == (True, ())
    assert "no client port can be reached" in warn.call_args.args[1]
    with pytest.raises(HostUnreachable):
        run("prod-a", MaintainCluster(every=False, largest=True, plan_only=True))


@pytest.mark.parametrize("every", [True, False])
def test_restarts_wait_for_the_host_but_keys_can_be_read(monkeypatch: pytest.MonkeyPatch, every: bool) -> None:
    found = {"prefix": "/registry/events/", "keys": 1, "bytes": 1, "writes": 1}
    for name, value in {
        "load": CLUSTER,
        "look": (CLUSTER, FACTS, DOWN),
        "look_around": build_cluster_state(CLUSTER, FACTS, DOWN, views()),
        "answering": {},
        "publish_plan": None,
        "find_largest": (found,),
    }.items():
        monkeypatch.setattr(maintain_cluster, name, lambda *_, value=value: value)
    run = maintain_cluster.maintain_cluster
    with pytest.raises(HostUnreachable, match="put a new machine in its place"):
        run("prod-a", MaintainCluster(every=every, largest=every))
    result = run("prod-a", MaintainCluster(every=False, largest=True))
    assert (result.plan.steps, result.largest) == ((), (found,))
    (note,) = result.plan.notes
    assert note.startswith("no member is defragmented: no route to host; if the host is permanently lost")


def test_a_larger_quota_needs_the_host_back_or_replaced() -> None:
    """Unless there is no cluster yet, or the others have no quorum."""
    remedy = str(add_lost_host_remedies(CLUSTER, FACTS, DOWN)["etcd-03"])
    assert "put a new machine in its place and run: etcd-flows replace-member prod-a etcd-03" in remedy
    assert "also works, but then clients can't write while one of the others restarts" in remedy
    assert add_lost_host_remedies(CLUSTER, {"etcd-01": FACTS["etcd-01"]}, DOWN) == DOWN
    assert add_lost_host_remedies(CLUSTER, {host.name: bare(CLUSTER, host) for host in HOSTS[:2]}, DOWN) == DOWN


def test_no_restart_while_the_cluster_file_lacks_a_member() -> None:
    """It is down, and was deleted from the file: a larger quota would need restarts, which would cost the quorum."""
    two = replace(CLUSTER, hosts=HOSTS[:2])
    steps = maintain_cluster.draft_maintenance(two, FACTS, {}, every=False).plan.steps
    assert "disarm" in {step.name for step in steps}


def test_a_larger_quota_is_no_way_out_while_a_host_is_down() -> None:
    """If the stores don't work either, only consent is left."""
    store = StoreSettings(name="local", directory=Path("/srv"))
    stored = replace(CLUSTER, snapshots=CLUSTER.snapshots.replace(stores=(store,)))
    first = maintain_cluster.draft_maintenance(stored, FACTS, DOWN, every=False).plan.steps[0]
    assert first.action == SnapshotBeforeCompaction(needed=True, instead="")


def test_the_quota_that_a_remedy_names_can_be_set(monkeypatch: pytest.MonkeyPatch) -> None:
    full = replace(views()[HOSTS[0].name].status, db_bytes=8 << 30, quota_bytes=8 << 30)
    monkeypatch.setattr(defragment, "get_status_via_etcdctl", lambda _: full)
    monkeypatch.setattr(defragment, "shell_for_running_member", lambda shell: shell)
    shell = Mock(host=HOSTS[0])
    shell.run.return_value.text, shell.run.return_value.stderr = "0", ""
    with pytest.raises(HealthCheckFailed, match="still full") as caught:
        Defragment(8 << 30, "/var/lib/etcd", "bootstrap-cluster").apply(shell, HOSTS[0], Mock())
    (named,) = re.findall(r"set etcd.quota to (.+) or more", caught.value.remedy or "")
    assert parse_size_setting(named) == 16 << 30


def test_a_quota_that_the_database_already_exceeds_is_refused() -> None:
    """The members would restart with it, pass their gates, and refuse the next write."""
    statuses = {name: replace(one.status, db_bytes=3 << 30) for name, one in views().items()}
    environ = {"ETCD_QUOTA_BACKEND_BYTES": str(8 << 30)}
    facts = {name: replace(one, service=replace(one.service, environ=environ)) for name, one in FACTS.items()}

    def refused(quota: int) -> set[str | None]:
        lower = replace(CLUSTER, etcd=CLUSTER.etcd.model_copy(update={"quota": quota}))
        return {one.host for one in quota_too_low_errors(lower, facts, statuses)}

    assert refused(2 << 30) == set(statuses)
    assert refused(4 << 30) == refused(16 << 30) == set()
