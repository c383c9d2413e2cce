"""Each reason not to restore, and the option that overrides it."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from typing import Any

import pytest

from tasks.base.config.cluster import Cluster, RestoreHooks
from tasks.base.config.secrets import SecretRef
from tasks.base.copy_id import CopyId
from tasks.base.messages import Command
from tasks.data.cluster.state import ClusterState, build_cluster_state
from tasks.data.copies import ClusterComparison, RestoreSource, SnapshotChoice
from tasks.data.copies.restore_source import OtherCopies
from tasks.data.snapshots.database import DatabaseContents
from tasks.errors import EtcdFlowsError, Refused
from tasks.machines.etcd.leases import GrantedLease
from tasks.machines.etcd.members import ManifestMember
from tasks.machines.hosts.facts import FileFact, HostFacts
from tasks.machines.install.host_steps import pending_hooks_path, unstored_data_path
from tasks.machines.timelines.record import TimelineSource
from tasks.operations.restore import checks, repetition
from tasks.operations.restore.contents import REVOKED_TTL_BY_LEASE_OPTION
from tasks.operations.restore.model import RestoreRequest
from tests.support.members.member_facts import (
    CURRENT_TIMELINE,
    make_cluster_state,
    make_cluster_views,
    make_member_facts,
)
from tests.support.restore.restores import SNAPSHOT, make_cluster, make_restore, make_state
from tests.support.restore.sources import change_source, make_source

NEWEST, NAMED = SnapshotChoice(), SnapshotChoice(SNAPSHOT)


@pytest.fixture(autouse=True)
def _ask_no_host(monkeypatch: pytest.MonkeyPatch) -> None:
    """These hosts exist only as facts."""
    monkeypatch.setattr("tasks.health.advice.live.probe_members", lambda *_: {})
    monkeypatch.setattr("tasks.health.advice.live.compare_with_heads", lambda *_: ClusterComparison())


def refused_with(message: str) -> AbstractContextManager[object]:
    """Expect an error that matches the message; no error if it is empty."""
    return pytest.raises(EtcdFlowsError, match=message) if message else nullcontext()


def make_state_of(conditions: str, lost_hosts: tuple[str, ...] = ()) -> ClusterState:
    words: list[Any] = conditions.split()
    return make_cluster_state(*words, lost_hosts=lost_hosts, cluster=make_cluster(len(words)))


def with_facts(state: ClusterState, change: Callable[[HostFacts], HostFacts]) -> ClusterState:
    """The same state, with other facts of the first host."""
    return replace(state, facts={**state.facts, "etcd-01": change(state.facts["etcd-01"])})


def make_cluster_with_missing_secret() -> Cluster:
    cluster = make_cluster(hooks=True)
    hook = replace(cluster.restore.before_stop[0], secrets=(("TOKEN", SecretRef("env", "A_VARIABLE_THAT_IS_NOT_SET")),))
    return replace(cluster, restore=RestoreHooks((hook,)))


@pytest.mark.parametrize(
    ("cluster", "restore_request", "message"),
    [
        (make_cluster(), RestoreRequest(NEWEST, lost_hosts=("etcd-03",)), ""),
        (make_cluster(), RestoreRequest(NEWEST, lost_hosts=("etcd-3",)), "--dead etcd-3: the cluster file has no such"),
        (make_cluster(), RestoreRequest(SnapshotChoice(store="offsite")), "offsite"),
        (make_cluster_with_missing_secret(), RestoreRequest(NEWEST), "A_VARIABLE_THAT_IS_NOT_SET"),
        (make_cluster_with_missing_secret(), RestoreRequest(NEWEST, accept=("no-hooks",)), ""),
    ],
)
def test_a_request_is_refused_if_it_needs_what_is_not_there(
    cluster: Cluster, restore_request: RestoreRequest, message: str
) -> None:
    with refused_with(message):
        checks.check_request(cluster, restore_request)


@pytest.mark.parametrize(
    ("conditions", "choice", "lost_hosts", "accept", "message"),
    [
        ("emptied emptied emptied", NEWEST, "", "", ""),
        ("runs runs runs", NEWEST, "", "", "no restore is needed"),
        ("runs runs runs", NAMED, "", "", ""),
        ("runs runs emptied", NEWEST, "", "", "no restore is needed"),
        ("stopped stopped stopped", NEWEST, "", "", "a restore is not the next step"),
        ("stalled stalled stalled", NEWEST, "", "", "a restore is not the next step"),
        ("stalled stalled stalled", NEWEST, "", "failed-start", ""),
        ("emptied emptied off", NAMED, "", "", "etcd-03 unreachable: the newest data may be there"),
        ("emptied emptied off", NAMED, "etcd-03", "", ""),
        ("emptied emptied emptied", NAMED, "etcd-03", "", "etcd-03 is declared lost, but it responds"),
        ("emptied emptied denied", NAMED, "", "", "login as ops was refused"),
        ("emptied emptied denied", NAMED, "etcd-03", "", ""),
        ("emptied emptied unmounted", NAMED, "", "", "DATA DISK NOT MOUNTED"),
        ("stopped off off", NAMED, "etcd-02 etcd-03", "", "etcd-02, etcd-03 may still have newer data"),
        ("stopped off off", NAMED, "etcd-02 etcd-03", "old-members-off", ""),
        ("new new new", NAMED, "", "", "previous machines may still have newer data"),
    ],
)
def test_a_restore_is_refused_if_less_is_enough_or_newer_data_may_be_out_of_reach(
    conditions: str, choice: SnapshotChoice, lost_hosts: str, accept: str, message: str
) -> None:
    state = make_state_of(conditions, tuple(lost_hosts.split()))
    request = RestoreRequest(choice, accept=("blocked-peers", *accept.split()), lost_hosts=state.lost_hosts)
    with refused_with(message):
        checks.check_restore_allowed(state, request)


def test_a_host_whose_member_still_serves_cannot_be_declared_lost() -> None:
    """Only its SSH is unreachable: without it, the member that responds would have no quorum."""
    state = make_state_of("runs off off", ("etcd-02", "etcd-03"))
    first, *others = state.observed.hosts
    hosts = (first, *(host._replace(reach="cut", etcd=first.etcd) for host in others))
    request = RestoreRequest(NAMED, accept=("blocked-peers", "old-members-off"), lost_hosts=state.lost_hosts)
    with pytest.raises(Refused):
        checks.check_restore_allowed(replace(state, observed=state.observed._replace(hosts=hosts)), request)


def test_a_restore_does_not_change_the_user_of_running_members() -> None:
    state = make_state("runs", "runs", "runs")
    unit = FileFact(state.cluster.hosts[0].paths.unit_file, "file", content=b"[Service]\nUser=other\n")
    state = with_facts(state, lambda facts: replace(facts, files={**facts.files, unit.path: unit}))
    with pytest.raises(Refused, match="etcd runs as other"):
        checks.check_restore_allowed(state, RestoreRequest(NAMED, accept=("blocked-peers",)))


@pytest.mark.parametrize(("accept", "message"), [((), "port is blocked"), (("blocked-peers",), "")])
def test_blocked_peers_stop_a_restore_unless_accepted(
    accept: tuple[str, ...], message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The end-to-end tests block real ports."""
    monkeypatch.setattr(checks, "blocked_peer_errors", lambda *_, **__: [Refused("the port is blocked")])
    with refused_with(message):
        checks.check_restore_allowed(make_state("emptied", "emptied", "emptied"), RestoreRequest(NAMED, accept=accept))


def make_restored_state(conditions: str, source: TimelineSource, *, clone: bool = False) -> ClusterState:
    """A cluster whose current timeline was made from this source."""
    state, timeline = make_state_of(conditions), replace(CURRENT_TIMELINE, source=source, clone=clone)
    facts = {
        host.name: make_member_facts(host, running=state.facts[host.name].service.running, timeline=timeline)
        for host in state.cluster.hosts
    }
    return replace(state, facts=facts)


FROM_SNAPSHOT = TimelineSource("snapshot", SNAPSHOT)
AT_REVISION_7 = TimelineSource("snapshot", f"{SNAPSHOT}@7", revision=7)
OTHER_SNAPSHOT = "20261223T143000Z-00000000"
AGAIN = Command("disaster-restore", "--again", cluster="prod-a")


def make_fetched_source(name: str = SNAPSHOT, revision: int = 0) -> RestoreSource:
    return make_source(name, revision=revision)


@pytest.mark.parametrize(
    ("source", "choice", "fetched", "is_completed"),
    [
        (FROM_SNAPSHOT, NAMED, make_fetched_source(), True),
        (FROM_SNAPSHOT, SnapshotChoice("before 2026-12-24"), make_fetched_source(), True),
        (FROM_SNAPSHOT, NAMED, make_fetched_source(OTHER_SNAPSHOT), False),
        (AT_REVISION_7, NAMED, make_fetched_source(), False),
        (FROM_SNAPSHOT, NEWEST, make_fetched_source(), False),
        (FROM_SNAPSHOT, SnapshotChoice("latest"), make_fetched_source(), False),
        (TimelineSource("file", "a.db"), SnapshotChoice(file="/b/a.db"), make_fetched_source("file:a.db"), True),
        (TimelineSource("file", "a.db"), SnapshotChoice(file="/b/a.db"), make_fetched_source("file:a.db", 7), False),
        (TimelineSource("directory", "a:/b"), SnapshotChoice(data_dir="a:/b"), make_fetched_source("a:/b"), True),
        (TimelineSource("empty"), NAMED, make_fetched_source(), False),
    ],
)
def test_a_restore_counts_as_completed_only_if_it_had_the_same_source(
    source: TimelineSource, choice: SnapshotChoice, fetched: RestoreSource, is_completed: bool
) -> None:
    timeline = repetition.find_completed_restore(make_restored_state("runs runs runs", source), choice, fetched, AGAIN)
    assert (timeline is not None) is is_completed


def test_a_restore_does_not_count_as_completed_while_its_members_do_not_serve() -> None:
    for state in (make_restored_state("stalled stalled stalled", FROM_SNAPSHOT), make_state_of("new new new")):
        assert repetition.find_completed_restore(state, NAMED, make_fetched_source(), AGAIN) is None


def make_state_with_pending_hook() -> ClusterState:
    state = replace(make_restored_state("runs runs runs", FROM_SNAPSHOT), cluster=make_cluster(hooks=True))
    hook = state.cluster.restore.after_verification[0]
    note = FileFact(pending_hooks_path(state.cluster.hosts[0]), "file", content=hook.name.encode())
    return with_facts(state, lambda facts: replace(facts, files={**facts.files, note.path: note}))


def make_state_with_alarm() -> ClusterState:
    state = make_restored_state("runs runs runs", FROM_SNAPSHOT)
    views = make_cluster_views(["runs"] * 3, alarms=[f"memberID:{0xA0} alarm:NOSPACE"])
    return build_cluster_state(state.cluster, state.facts, views=views)


@pytest.mark.parametrize(
    ("state", "finding", "repair"),
    [
        (make_restored_state("runs runs stopped", FROM_SNAPSHOT), "etcd-03", "bootstrap-cluster"),
        (make_restored_state("runs runs emptied", FROM_SNAPSHOT), "etcd-03", "replace-member"),
        (make_state_with_pending_hook(), "clients may still be stopped", "bootstrap-cluster"),
        (make_state_with_alarm(), "DATABASE FULL", "maintain-cluster"),
    ],
)
def test_a_repeated_restore_offers_both_ways_while_work_remains(state: ClusterState, finding: str, repair: str) -> None:
    with pytest.raises(Refused, match=f"was last restored from {SNAPSHOT} .*{finding}") as refusal:
        repetition.find_completed_restore(state, NAMED, make_fetched_source(), AGAIN)
    assert "interrupted" not in str(refusal.value)
    remedy = refusal.value.remedy or ""
    assert f"`etcd-flows {repair} " in str(remedy).partition("Or: ")[0]
    assert str(remedy).endswith(str(AGAIN))


@pytest.mark.parametrize(
    ("source", "choice", "message"),
    [
        (FROM_SNAPSHOT, SnapshotChoice(SNAPSHOT[:13]), "was last restored"),
        (FROM_SNAPSHOT, SnapshotChoice(OTHER_SNAPSHOT), ""),
        (FROM_SNAPSHOT, NEWEST, ""),
        (AT_REVISION_7, SnapshotChoice(f"{SNAPSHOT[:13]}@7"), "was last restored"),
        (AT_REVISION_7, NAMED, ""),
        (TimelineSource("file", "a.db"), SnapshotChoice(file="/backups/a.db"), ""),  # it may have been overwritten
    ],
)
def test_only_an_id_is_recognized_before_its_data_is_fetched(
    source: TimelineSource, choice: SnapshotChoice, message: str
) -> None:
    with refused_with(message):
        repetition.check_repeated_id(make_restored_state("runs runs stopped", source), choice, AGAIN)


SHORT_LEASE = GrantedLease("a1", 30, (b"/leader",))
LONG_LEASE = GrantedLease("b2", 90_000, (b"/token",))


def check_repeated_request(
    contents: dict[str, Any], view: dict[str, Any], first_leases: str = "", leases: str = ""
) -> None:
    """Check a request for a snapshot with these contents, if the members report this about authentication."""
    state = make_restored_state("runs runs runs", FROM_SNAPSHOT)
    views = {name: replace(replace(member_view, auth_revision=7), **view) for name, member_view in state.views.items()}
    timeline = replace(CURRENT_TIMELINE, revoked_ttl=REVOKED_TTL_BY_LEASE_OPTION[first_leases])
    database = DatabaseContents(100, 100, 0, 20, (), (), False, (), (), "3.6", 1, 1, (), auth_revision=7)
    source = make_source(contents=replace(database, **contents), revision=0)
    repetition.check_data_unchanged(replace(state, views=views), timeline, source, leases, AGAIN)


@pytest.fixture
def without_client_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    """The component tests write to real members."""
    monkeypatch.setattr(repetition, "_describe_key_changes", lambda state, timeline: "")


@pytest.mark.usefixtures("without_client_writes")
@pytest.mark.parametrize(
    ("contents", "view", "message"),
    [
        ({}, {}, ""),
        ({"auth_enabled": True}, {"reports_auth_enabled": True}, ""),
        ({"auth_enabled": True}, {"reports_auth_enabled": True, "auth_revision": 8}, "users or roles are not those"),
        ({}, {"auth_revision": 8}, "but its users or roles are not those"),
        ({"auth_enabled": True}, {}, "authentication is disabled"),
        ({}, {"reports_auth_enabled": True}, "authentication is enabled"),
        ({}, {"auth_revision": 0}, "unknown whether users or roles"),
    ],
)
def test_a_repeated_restore_is_refused_unless_users_and_roles_are_those_of_the_snapshot(
    contents: dict[str, Any], view: dict[str, Any], message: str
) -> None:
    with refused_with(message):
        check_repeated_request(contents, view)


@pytest.mark.usefixtures("without_client_writes")
@pytest.mark.parametrize(
    ("lease", "first_leases", "leases", "message"),
    [
        (LONG_LEASE, "drop", "", "other leases"),
        (LONG_LEASE, "", "drop", "other leases"),
        (SHORT_LEASE, "keep", "", "other leases"),
        (LONG_LEASE, "drop", "drop", ""),
        (SHORT_LEASE, "drop", "", ""),
        (replace(LONG_LEASE, keys=()), "drop", "", ""),
    ],
)
def test_a_repeated_restore_is_refused_if_it_would_keep_other_leases(
    lease: GrantedLease, first_leases: str, leases: str, message: str
) -> None:
    with refused_with(message):
        check_repeated_request({"leases": (lease,)}, {}, first_leases, leases)


def test_a_restore_does_not_count_as_completed_before_the_previous_data_is_stored() -> None:
    state = make_restored_state("runs runs runs", FROM_SNAPSHOT)
    host, old_data = state.cluster.hosts[0], make_state_of("old old old").facts["etcd-01"].data_dir.all[0]
    note = FileFact(unstored_data_path(host), "file", content=f"{old_data.path}\n".encode())

    def add_unstored_data(facts: HostFacts) -> HostFacts:
        data_dir = replace(facts.data_dir, all=(old_data, *facts.data_dir.all))
        return replace(facts, data_dir=data_dir, files={**facts.files, note.path: note})

    with pytest.raises(Refused, match="a restore is unfinished"):
        repetition.find_completed_restore(with_facts(state, add_unstored_data), NAMED, make_fetched_source(), AGAIN)


@pytest.mark.parametrize(
    ("source", "is_clone", "snapshot", "asks_for_clone", "message"),
    [
        (FROM_SNAPSHOT, False, SNAPSHOT[:13], False, ""),
        (FROM_SNAPSHOT, False, "latest", False, ""),
        (TimelineSource("file", "a.db"), True, "latest", True, ""),
        (FROM_SNAPSHOT, False, OTHER_SNAPSHOT, False, "already have the data of a cluster"),
        (AT_REVISION_7, False, SNAPSHOT, False, "already have the data of a cluster"),
        (TimelineSource("file", "a.db"), False, SNAPSHOT, False, "already have the data of a cluster"),
        (FROM_SNAPSHOT, False, SNAPSHOT, True, "already have the data of a cluster"),
        (TimelineSource("empty"), False, "latest", False, "already have the data of a cluster"),
    ],
)
def test_a_bootstrap_from_a_snapshot_never_replaces_data(
    source: TimelineSource, is_clone: bool, snapshot: str, asks_for_clone: bool, message: str
) -> None:
    request = RestoreRequest(SnapshotChoice(snapshot), creates_cluster=True, clone=asks_for_clone)
    state = make_restored_state("runs runs runs", source, clone=is_clone)
    assert not repetition.is_created_from_snapshot(make_state_of("new new new"), state.cluster, request)
    with refused_with(message):
        assert repetition.is_created_from_snapshot(state, state.cluster, request)


OWN_SNAPSHOT = make_source(SNAPSHOT, version="3.6.16", cluster="prod-a", uuid=CURRENT_TIMELINE.uuid)
#: Nothing listens there.
OLD_MEMBER = ManifestMember(
    id="b1", name="old-01", peer_urls=("https://127.0.0.9:2",), client_urls=("https://127.0.0.9:1",), learner=False
)


def make_file(*members: str, alarms: tuple[str, ...] = ()) -> RestoreSource:
    """A file has no cluster's name, only the ids and peer URLs of its members."""
    contents = DatabaseContents(100, 100, 0, 20, (), alarms, False, (), (), "3.6", 1, 1, members)
    return change_source(OWN_SNAPSHOT, name=CopyId("file:a.db"), cluster="", uuid="", contents=contents)


def with_old_member(source: RestoreSource) -> RestoreSource:
    return replace(source, others=OtherCopies(members=(OLD_MEMBER,)))


CREATES: dict[str, Any] = {"creates_cluster": True}


@pytest.mark.parametrize(
    ("fetched", "options", "message"),
    [
        (OWN_SNAPSHOT, {}, ""),
        (replace(OWN_SNAPSHOT, uuid="uuid-2"), {}, "belongs to the cluster"),
        (make_file("c1", "https://10.0.0.11:2380"), {}, ""),
        (make_file("c1", "https://10.9.9.9:2380"), {}, "has other members"),
        (make_file("c1", "https://10.9.9.9:2380"), {"accept": ("other-cluster",)}, ""),
        (make_file("c1", "https://10.9.9.9:2380"), CREATES, ""),
        (with_old_member(make_file("c1")), {**CREATES, "clone": True}, "has other members"),
        (with_old_member(make_file("b1")), {}, ""),
        (with_old_member(make_file("https://10.0.0.11:2380")), {**CREATES, "clone": True}, ""),
        (make_file(alarms=("CORRUPT",)), {}, "has a CORRUPT alarm"),
        (make_file(alarms=("CORRUPT",)), {"accept": ("corrupt",)}, ""),
        (with_old_member(OWN_SNAPSHOT), CREATES, "old-01 may still have newer data"),
        (with_old_member(OWN_SNAPSHOT), {**CREATES, "accept": ("old-members-off",)}, ""),
        (with_old_member(OWN_SNAPSHOT), {**CREATES, "clone": True}, ""),
    ],
)
def test_data_is_refused_if_it_is_foreign_or_corrupt_or_its_members_may_return(
    fetched: RestoreSource, options: dict[str, Any], message: str
) -> None:
    with refused_with(message):
        checks.check_source_allowed(
            make_state("stopped", "stopped", "stopped"), fetched, RestoreRequest(NAMED, **options)
        )


@pytest.mark.parametrize(
    ("source", "name", "is_refused"),
    [
        (with_old_member(OWN_SNAPSHOT), "staging", False),
        (with_old_member(OWN_SNAPSHOT), "", True),
        (with_old_member(make_file("b1")), "", True),
        (with_old_member(make_file("c1", "https://127.0.0.9:2")), "", True),  # from before a restore of the original
        (with_old_member(make_file("c1")), "", False),  # its stores have only an earlier copy
    ],
)
def test_a_clone_needs_another_name_than_its_original(source: RestoreSource, name: str, *, is_refused: bool) -> None:
    owner = make_state_of("stopped").cluster
    with refused_with("would share the original's CA" if is_refused else ""):
        checks.check_clone_is_separate(replace(owner, name=name or owner.name), owner, source)


@pytest.mark.parametrize(("peer_url", "machines"), [("https://old:2380", "old"), ("http://localhost:2380", "these")])
def test_the_machines_to_fence_are_named_by_an_address_that_is_theirs(peer_url: str, machines: str) -> None:
    source = replace(OWN_SNAPSHOT, others=OtherCopies(members=(replace(OLD_MEMBER, peer_urls=(peer_url,)),)))
    with pytest.raises(Refused) as refusal:
        checks.check_source_allowed(make_state_of("stopped"), source, RestoreRequest(NAMED, **CREATES))
    assert str(refusal.value.remedy).startswith(f"remove {machines} ")


@pytest.mark.parametrize(
    ("versions", "is_refused"),
    [
        ("3.5.36 3.5.36 3.5.36", True),  # only the cluster file has the new version
        ("3.6.16 3.5.36 3.5.36", False),
        ("3.6.16 3.6.16 3.5.36", False),
        ("3.6.16 3.6.16 3.6.16", True),
    ],
)
def test_data_of_an_older_etcd_needs_no_override_during_the_upgrade(versions: str, *, is_refused: bool) -> None:
    state = make_state("stopped", "stopped", "stopped")
    facts = {
        name: replace(host_facts, etcd_version=version)
        for (name, host_facts), version in zip(state.facts.items(), versions.split(), strict=True)
    }
    source = change_source(OWN_SNAPSHOT, version="3.5.36", contents=replace(OWN_SNAPSHOT.contents, storage_version=""))
    with refused_with("is from etcd 3.5.36" if is_refused else ""):
        checks.check_source_allowed(replace(state, facts=facts), source, RestoreRequest(NAMED))


@pytest.mark.parametrize(
    ("conditions", "installed_version", "message"),
    [
        ("stopped stopped stopped", "3.6.16", ""),
        ("stopped stopped stopped", "3.6.15", ""),
        ("stopped stopped stopped", "3.4.30", r"3\.4\.30"),
        ("full stopped stopped", "3.6.16", "has 0 B free"),
        ("stopped read-only stopped", "3.6.16", "is read-only"),
        ("stopped foreign stopped", "3.6.16", "prod-b"),
    ],
)
def test_a_restore_is_refused_if_one_host_cannot_get_the_data(
    conditions: str, installed_version: str, message: str
) -> None:
    state = with_facts(make_state_of(conditions), lambda facts: replace(facts, etcd_version=installed_version))
    with refused_with(message):
        checks.check_hosts_can_restore(make_restore(state))
