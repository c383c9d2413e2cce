"""The advice for each situation, and that the advised command accepts that situation."""

import itertools
import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, cast, get_args

import pytest

from tasks.data.cluster.member_ids import find_unstarted_founders
from tasks.data.cluster.quorum import Quorum
from tasks.data.cluster.state import ClusterState, build_cluster_state
from tasks.data.copies import SnapshotChoice
from tasks.errors import InputError, StoreError
from tasks.health.advice.diagnoses import diagnose
from tasks.health.advice.evidence import Evidence, NewestBackup
from tasks.health.advice.model import Advice
from tasks.health.advice.restore import list_other_sources
from tasks.machines.etcd.members import MemberListEntry
from tasks.machines.hosts.facts import EtcdIds, HostFacts
from tasks.machines.install.binaries import with_installed_version
from tasks.machines.install.unmanaged import required_data_owner
from tasks.machines.timelines import rules
from tasks.operations.bootstrap.phases import plan_start_stopped_members
from tasks.operations.restore import checks
from tasks.operations.restore.model import RestoreRequest
from tests.support.members.join_plans import plan_join_of
from tests.support.members.member_facts import (
    BASIC_CONDITIONS,
    CLUSTER,
    CURRENT_TIMELINE,
    HOSTS,
    OLD_TIMELINE,
    Condition,
    make_cluster_state,
    make_cluster_views,
    make_member_facts,
    make_state_with_versions,
)

BACKUP = NewestBackup("20261222T000000Z-6f3a9c1e", 120, verified_at=180, data_position=(1, 1))
UNREAD, NONE = (
    NewestBackup(problems=(StoreError("store s3 can't be reached"),)),
    NewestBackup(problems=(InputError("no snapshot yet"),), stores_empty=True),
)
BOOTSTRAP, RESTORE = "bootstrap-cluster prod-a", "disaster-restore prod-a --plan"
REPLACE = "replace-member prod-a etcd-03 --confirm prod-a"


def advise(state: ClusterState, backup: NewestBackup | None = None) -> Advice:
    return diagnose(Evidence(state, backup=backup))


@pytest.mark.parametrize(
    ("conditions", "backup", "diagnosis", "command"),
    [
        ("runs off denied", None, "host-blocked", ""),
        ("runs runs reinstalled", None, "member-stopped", BOOTSTRAP),
        ("reinstalled reinstalled off", None, "not-installed", BOOTSTRAP),
        ("runs runs held", None, "restore-interrupted", BOOTSTRAP),
        ("runs runs old", None, "member-without-data", REPLACE),
        ("runs runs emptied", None, "member-without-data", REPLACE),
        ("runs runs deleted", None, "member-without-data", REPLACE),
        ("runs runs new", None, "member-without-data", REPLACE),
        ("runs runs corrupt", None, "member-corrupt", REPLACE),
        ("runs runs alone", None, "two-clusters", REPLACE),
        ("alone alone stopped", None, "two-clusters", ""),
        ("runs runs restarting", None, "member-exits", BOOTSTRAP),
        ("runs runs full", None, "disk-unwritable", BOOTSTRAP),
        ("stalled stalled emptied", None, "member-silent", ""),
        ("stalled stalled off", None, "member-silent", ""),
        ("stalled damaged damaged", BACKUP, "majority-without-data", RESTORE),
        ("exits held held", BACKUP, "members-held", RESTORE),
        ("exits emptied emptied", BACKUP, "majority-without-data", RESTORE),
        ("runs runs removed", None, "member-not-listed", "add-member prod-a etcd-03 --confirm prod-a"),
        ("runs emptied off", None, "majority-unreachable", ""),
        ("runs emptied new", BACKUP, "majority-without-data", RESTORE),
        ("held held held", BACKUP, "members-held", RESTORE),
        ("damaged damaged damaged", BACKUP, "no-usable-data", RESTORE),
        ("emptied emptied emptied", BACKUP, "no-data", RESTORE),
        ("emptied emptied emptied", UNREAD, "no-data", "snapshots list prod-a"),
        ("new new new", UNREAD, "no-data", "snapshots list prod-a"),
        ("new new new", BACKUP, "no-data", "bootstrap-cluster prod-a --from-snapshot latest --plan"),
        ("new new new", NONE, "hosts-new", "bootstrap-cluster prod-a --plan"),
    ],
)
def test_each_cluster_state_gets_the_expected_diagnosis_and_command(
    conditions: str, backup: NewestBackup | None, diagnosis: str, command: str
) -> None:
    advice = advise(make_cluster_state(*conditions.split()), backup)  # type: ignore[arg-type]
    assert (advice.diagnosis, str(advice.command)) == (diagnosis, f"etcd-flows {command}" if command else "")


@pytest.mark.parametrize(
    ("members", "diagnosis", "instruction"),
    [
        ("runs 3.7.4, runs 3.7.4, too-old 3.5.36", "member-without-data", REPLACE),
        ("stalled 3.7.4, too-old 3.5.36, too-old 3.5.36", "majority-without-data", RESTORE),
        ("runs 3.6.17, runs 3.6.17, too-old 3.5.7", "member-without-data", REPLACE),  # it lacks a patch release
        ("runs 3.7.4, runs 3.7.4, exits 3.5.36", "member-exits", BOOTSTRAP),
        ("runs 3.6.17, runs 3.6.17, too-old 3.6.17", "member-exits", REPLACE),
        ("too-old 3.5.36, too-old 3.5.36, too-old 3.5.36", "programs-too-old", 'version: "3.6.'),
        ("too-old 3.6.17, too-old 3.6.17, too-old 3.6.17", "programs-too-old", 'version: "3.7.'),
        ("too-old 3.5.7, too-old 3.5.7, too-old 3.5.7", "programs-too-old", 'version: "3.5.'),
        ("too-old 3.5.36, too-old 3.5.36, old 3.5.36", "programs-too-old", 'version: "3.6.'),
        ("too-old 3.4.30, too-old 3.4.30, too-old 3.4.30", "member-exits", "invalid downgrade"),
        ("too-old 3.7.4, too-old 3.7.4, too-old 3.7.4", "member-exits", "invalid downgrade"),
    ],
)
def test_a_member_that_is_too_old_is_never_advised_to_skip_a_version(
    members: str, diagnosis: str, instruction: str
) -> None:
    advice = advise(make_state_with_versions(members), BACKUP)
    assert advice.diagnosis == diagnosis
    assert instruction in str(advice.text)


def test_a_host_that_has_missed_a_restore_does_not_keep_the_others_on_its_version() -> None:
    state = make_state_with_versions("too-old 3.5.36, too-old 3.5.36, old 3.5.36")
    cluster = state.cluster.with_version("3.6.17")
    assert with_installed_version(cluster, state.facts).release.version == "3.6.17"


def list_step_kinds(advice: Advice) -> list[str]:
    return [step.kind for step in advice.steps]


def list_alternatives(advice: Advice) -> list[str]:
    return [str(step.command) for step in advice.alternatives]


def with_data_dirs(state: ClusterState, **changes_by_host: dict[str, Any]) -> dict[str, HostFacts]:
    """The facts, with changes of the data directories of the hosts ``first``, ``second`` and ``third``."""
    changes = [changes_by_host.get(position, {}) for position in ("first", "second", "third")]
    return {
        name: replace(facts, data_dir=replace(facts.data_dir, **change))
        for (name, facts), change in zip(state.facts.items(), changes, strict=True)
    }


@pytest.mark.parametrize(
    ("conditions", "ids", "unusable"),
    [
        ("runs runs stopped", "a0:c a1:c a2:c", ""),
        ("runs runs stopped", "a0:c a1:c b2:hand", "etcd-03"),
        ("runs runs stopped", "a0:c a1:c b2:c", "etcd-03"),  # removed and added again
        ("runs runs stalled", "a0:c a1:c b2:c", "etcd-03"),
        ("runs runs stopped", "a0:c a1:c -", ""),
        ("stopped stopped stopped", "a0:hand a1:hand a2:hand", ""),  # all were restored by hand
        ("stopped stopped stopped", "a0:recorded a1:hand a2:recorded", "etcd-02"),
        ("stopped stopped emptied", "a0:recorded a1:hand -", "etcd-02"),
        ("stopped prepared prepared", "a0:recorded a1:old a2:old", ""),  # a restore has just been committed
    ],
)
def test_only_members_with_the_ids_of_their_cluster_are_started(conditions: str, ids: str, unusable: str) -> None:
    host_conditions = cast(list[Condition], conditions.split())
    pairs = [
        None if pair == "-" else EtcdIds(*pair.split(":"))
        for pair in ids.replace("recorded", CURRENT_TIMELINE.etcd_id).split()
    ]
    first, second, third = ({"ids": pair} for pair in pairs)
    facts = with_data_dirs(make_cluster_state(*host_conditions), first=first, second=second, third=third)
    state = build_cluster_state(CLUSTER, facts, views=make_cluster_views(host_conditions))
    steps, _ = rules.sequence(state.observed, rules.next_start_step)
    assert " ".join(state.damaged) == unusable
    assert unusable not in [step.host.name for step in steps]


@pytest.mark.parametrize(("third_id", "is_founder"), [("fd422379fda50e48", True), ("a8266ecf031671f3", False)])
def test_a_voter_that_was_added_later_is_not_taken_for_one_left_behind(third_id: str, *, is_founder: bool) -> None:
    """The ids are those of the cluster in etcd's own Procfile."""
    members = (
        MemberListEntry("8211f1d0f64f3269", "etcd-01", (), ("https://a:2379",), False),
        MemberListEntry("91bc3c398fb3c146", "etcd-02", (), ("https://b:2379",), False),
        MemberListEntry(third_id, "etcd-03", (), (), False),
    )
    quorum = Quorum(members, (), (), (), 0, {member.name: member for member in members}, "ef37ad9dc622a7c4")
    cluster = replace(CLUSTER, etcd=CLUSTER.etcd.model_copy(update={"existing": "etcd.service"}))
    assert find_unstarted_founders(cluster, quorum) == (["etcd-03"] if is_founder else [])


@pytest.mark.parametrize(
    ("conditions", "free_mib", "database_mib", "is_named"),
    [
        ("runs emptied emptied", 200, 0, True),
        ("runs emptied emptied", 300, 0, False),
        ("runs emptied emptied", 300, 30, False),
        ("runs emptied emptied", 300, 40, True),
        ("runs runs emptied", 200, 0, True),
        ("runs runs emptied", 300, 0, False),
        ("runs runs stopped", 200, 0, False),
        ("alone alone alone", 200, 0, True),  # for the alternatives
    ],
)
def test_the_disk_space_that_the_advised_command_lacks_is_named(
    conditions: str, free_mib: int, database_mib: int, is_named: bool
) -> None:
    state = make_cluster_state(*cast(list[Condition], conditions.split()))
    facts = with_data_dirs(state, first={"database_bytes": database_mib << 20}, third={"free_bytes": free_mib << 20})
    assert ("space" in list_step_kinds(advise(replace(state, facts=facts), BACKUP))) == is_named


def test_a_store_that_may_have_newer_data_is_named_before_the_restore() -> None:
    backup = replace(UNREAD, unreadable=UNREAD.problems)
    next_step = advise(make_cluster_state("runs", "emptied", "emptied"), backup)
    assert list_step_kinds(next_step) == ["store", "run"]
    assert list_alternatives(next_step) == ["etcd-flows disaster-restore prod-a --accept older-data --plan"]


@pytest.mark.parametrize(
    ("conditions", "needs_store"),
    [
        ("runs runs removed", True),
        ("alone alone stopped", True),
        ("runs runs emptied", False),
        ("runs runs stopped", False),
    ],
)
def test_a_missing_store_is_named_first_if_the_advised_command_stores_data(conditions: str, needs_store: bool) -> None:
    state = make_cluster_state(*conditions.split())  # type: ignore[arg-type]
    advice = advise(state, NewestBackup(problems=(StoreError("/backups does not exist"),), stores_missing=True))
    assert ("store" in list_step_kinds(advice)) == needs_store


@pytest.mark.parametrize(("recorded_count", "is_split"), [(1, False), (3, True)])
def test_a_member_that_was_restored_alone_is_not_taken_for_a_second_cluster(
    recorded_count: int, is_split: bool
) -> None:
    state = make_cluster_state("alone", "off", "off")
    facts = {
        "etcd-01": make_member_facts(
            HOSTS[0], timeline=replace(CURRENT_TIMELINE, members=CURRENT_TIMELINE.members[:recorded_count])
        )
    }
    advice = advise(build_cluster_state(CLUSTER, facts, state.host_errors, state.views))
    assert ("TWO CLUSTERS" in advice.headline) == is_split
    assert advice.command == ("" if is_split else "etcd-flows add-member prod-a etcd-02 --confirm prod-a")


def test_an_offered_restore_gives_up_hosts_that_are_off_and_says_to_bring_them_back_first() -> None:
    advice = advise(make_cluster_state("alone", "stopped", "off"))
    assert (advice.steps[0].kind, advice.steps[0].members) == ("bring-back", ("etcd-03",))
    restore_command, _ = list_alternatives(advice)
    assert restore_command.endswith("--dead etcd-03 --plan")


@pytest.mark.parametrize(
    ("damaged_names", "offered_names"),
    [(["etcd-02"], ["etcd-03"]), (["etcd-03"], ["etcd-02"]), (["etcd-02", "etcd-03"], [])],
)
def test_only_directories_whose_database_is_not_damaged_are_offered(
    damaged_names: list[str], offered_names: list[str]
) -> None:
    state = make_cluster_state("alone", "stopped", "stopped")
    sources = {name: f"{name}:{facts.data_dir.path}" for name, facts in state.facts.items()}
    first, second, third = ({"database_header": b"garbage" * (name in damaged_names)} for name in state.facts)
    advice = advise(replace(state, facts=with_data_dirs(state, first=first, second=second, third=third)))
    assert list_alternatives(advice)[:-1] == [
        state.restore_command("--from-data-dir", sources[name]) for name in offered_names
    ]


@pytest.mark.parametrize(
    ("conditions", "fallback", "commands"),
    [
        ("emptied emptied emptied", "b", ["disaster-restore prod-a --snapshot b --plan"]),
        ("emptied emptied emptied", "", []),
        ("runs emptied emptied", "b", ["--from-data-dir etcd-01:", "--snapshot b"]),
    ],
)
def test_a_restore_that_finds_its_snapshot_damaged_offers_all_other_data(
    conditions: str, fallback: str, commands: list[str]
) -> None:
    steps, alternatives = list_other_sources(make_cluster_state(*cast(list[Condition], conditions.split())), fallback)
    offered = [str(step.command) for step in (*steps, *alternatives) if step.command]
    assert [part in command for part, command in zip(commands, offered, strict=True)] == [True] * len(commands)


@pytest.mark.parametrize(
    ("conditions", "backup", "is_offered"),
    [
        ("damaged emptied emptied", None, True),
        ("damaged emptied emptied", NONE, True),
        ("damaged emptied emptied", replace(BACKUP, as_of=999), True),
        ("damaged emptied emptied", replace(BACKUP, as_of=1000.5), True),
        ("damaged emptied emptied", replace(BACKUP, as_of=1001), False),
        ("damaged emptied stopped", None, False),
        ("damaged emptied off", None, False),
        ("damaged runs runs", None, False),
        ("stopped emptied emptied", None, False),
    ],
)
def test_a_salvage_is_offered_only_if_no_intact_copy_is_as_new_and_never_as_a_step(
    conditions: str, backup: NewestBackup | None, is_offered: bool
) -> None:
    state = make_cluster_state(*cast(list[Condition], conditions.split()))
    data_dir = replace(state.facts["etcd-01"].data_dir, database_bytes=1 << 20, database_written=1000)
    facts = {**state.facts, "etcd-01": replace(state.facts["etcd-01"], data_dir=data_dir)}
    advice = advise(replace(state, facts=facts), backup)
    assert ("salvage" in advice.flows) == is_offered
    assert "salvage" not in [step.command.name for step in advice.steps]


def test_hosts_with_data_from_before_a_restore_are_not_called_empty() -> None:
    advice = advise(make_cluster_state("emptied", "old", "old"), BACKUP)
    assert advice.headline == "QUORUM LOST: No member has current data."


def test_data_that_a_second_restore_has_prepared_is_not_overlooked() -> None:
    state = make_cluster_state("emptied", "old", "old")
    hosts = tuple(host._replace(ready=(CURRENT_TIMELINE.number + 1, 5, 1)) for host in state.observed.hosts)
    advice = advise(replace(state, observed=state.observed._replace(hosts=hosts)), NONE)
    assert (str(advice.headline).startswith("QUORUM LOST: A restore was interrupted"), advice.flow) == (
        True,
        "disaster-restore",
    )


def test_a_database_of_root_is_given_back_before_anything_is_restored() -> None:
    state = make_cluster_state("exits", "exits", "exits")
    owners = {"owner": "etcd", "file_owners": ("etcd", "root")}
    facts = with_data_dirs(state, first=owners, second=owners, third=owners)
    assert required_data_owner(CLUSTER, HOSTS[0], facts["etcd-01"]) == "etcd:etcd"
    advice = advise(replace(state, facts=facts), BACKUP)
    assert (list_step_kinds(advice), str(advice.command)) == (["fix", "fix", "fix", "run"], f"etcd-flows {BOOTSTRAP}")
    assert advice.details == ("etcd-01, etcd-02, etcd-03: a reason that nobody has seen before",)


def test_a_learner_without_a_host_is_removed_before_a_member_joins() -> None:
    state = make_cluster_state("runs", "runs", "emptied")
    learner = MemberListEntry("beef", "", ("https://192.0.2.99:2380",), (), learner=True)
    views = {name: replace(view, members=(*view.members, learner)) for name, view in state.views.items()}
    advice = advise(build_cluster_state(CLUSTER, state.facts, views=views))
    assert advice.command == "etcd-flows etcdctl prod-a -- member remove beef"


@pytest.mark.parametrize(("last", "command"), [("stalled", f"etcd-flows {REPLACE}"), ("off", "")])
def test_a_learner_is_finished_before_another_member_joins(last: Condition, command: str) -> None:
    state = make_cluster_state("alone", "removed", last)
    view = state.views["etcd-01"]
    learner = MemberListEntry("a2", HOSTS[2].name, (HOSTS[2].peer_url,), (), learner=True)
    views = {"etcd-01": replace(view, members=(*view.members, learner))}
    state = build_cluster_state(CLUSTER, state.facts, state.host_errors, views)
    advice = advise(state)
    assert (str(advice.command), advice.members) == (command, ("etcd-03",))
    check_advised_flow_accepts(state, advice)


def test_a_joining_member_leaves_another_new_machine_alone() -> None:
    plan = plan_join_of(make_cluster_state("alone", "new", "new"), "etcd-02", "add-member")
    assert "etcd-03" not in plan.hosts


def test_a_new_cluster_that_does_not_start_has_lost_no_quorum() -> None:
    state = make_cluster_state("never started", "never started", "never started")
    state_with_drift = replace(state, drift=dict.fromkeys(state.facts, ()))
    for advice, step_kinds in ((advise(state), ["fix", "run"]), (advise(state_with_drift), ["run"])):
        assert (list_step_kinds(advice), str(advice.command)) == (step_kinds, f"etcd-flows {BOOTSTRAP}")
        assert str(advice.headline).startswith("The cluster was created, but etcd has never served")


@pytest.mark.parametrize(("moved", "command"), [(3, f"etcd-flows {RESTORE}"), (2, "")])
def test_only_members_that_all_have_new_addresses_are_restored_for_that(moved: int, command: str) -> None:
    previous_urls = [f"https://192.0.2.{n}:2380" if n < moved else host.peer_url for n, host in enumerate(HOSTS)]
    member_list = tuple(
        MemberListEntry(f"a{n}", host.name, (previous_urls[n],), (), False) for n, host in enumerate(HOSTS)
    )
    state = replace(make_cluster_state("stalled", "stalled", "stalled"), member_list=member_list)
    assert advise(state, BACKUP).command == command


def test_a_member_that_votes_and_serves_is_healthy_although_its_files_name_an_older_timeline() -> None:
    facts = {
        **make_cluster_state("runs", "runs", "runs").facts,
        "etcd-03": make_member_facts(HOSTS[2], timeline=OLD_TIMELINE),
    }
    state = build_cluster_state(CLUSTER, facts, views=make_cluster_views(["runs"] * 3))
    assert advise(state).is_healthy


def test_a_login_that_all_hosts_refuse_is_explained_once() -> None:
    advice = advise(make_cluster_state("denied", "denied", "denied"))
    assert advice.text == "etcd-01, etcd-02, etcd-03: login as ops was refused. What to do: check ssh.user"


def test_members_that_the_cluster_file_lacks_are_added_to_it_first() -> None:
    next_step = advise(make_cluster_state("runs", "runs", "runs", member_count=4))
    assert (next_step.diagnosis, "etcd-09" in next_step.headline) == ("voters-not-in-file", True), next_step


def test_a_restore_without_unreachable_hosts_is_advised_only_as_a_last_resort() -> None:
    advice = advise(make_cluster_state("runs", "off", "off"))
    assert (advice.headline, list_step_kinds(advice)) == ("QUORUM LOST: 2 of 3 hosts unreachable.", ["bring-back"])
    assert list_alternatives(advice) == [
        "etcd-flows disaster-restore prod-a --accept old-members-off --dead etcd-02 --dead etcd-03 --plan"
    ]


@pytest.mark.parametrize(
    ("last", "alarm", "command"),
    [
        ("runs", "NOSPACE", "etcd-flows maintain-cluster prod-a"),
        ("off", "NOSPACE", "etcd-flows maintain-cluster prod-a"),
        ("corrupt", "NOSPACE", f"etcd-flows {REPLACE}"),
    ],
)
def test_an_alarm_gets_the_command_that_clears_it(last: Condition, alarm: str, command: str) -> None:
    assert (
        advise(make_cluster_state("runs", "runs", last, alarms=[f"memberID:{0xA0} alarm:{alarm}"])).command == command
    )


def check_advised_flow_accepts(state: ClusterState, next_step: Advice) -> None:
    """Raise the error of the flow that the advice names, if it refuses this."""
    if next_step.diagnosis in ("restore-interrupted", "not-installed", "member-stopped", "member-exits"):
        assert not plan_start_stopped_members(state).empty
    elif next_step.steps and next_step.steps[-1].kind == "run" and next_step.flow in ("add-member", "replace-member"):
        flow, _, name, *_ = str(next_step.command).split()[1:]
        assert not plan_join_of(state, name, flow).empty
    elif "disaster-restore" in next_step.text:
        dead = tuple(re.findall(r"--dead ([\w-]+)", str(next_step.text)))
        accept: tuple[str, ...] = ("old-members-off", "blocked-peers")  # neither can be seen in the facts
        accept += tuple(re.findall(r"--accept (\S+)", str(next_step.command)))
        source = "/data" if "--from-data-dir" in next_step.text else ""
        checks.check_restore_allowed(state, RestoreRequest(SnapshotChoice(data_dir=source), accept, dead))


@pytest.mark.parametrize(
    "choices",
    [BASIC_CONDITIONS, pytest.param(get_args(Condition), marks=pytest.mark.extended)],
    ids=["basic conditions", "all conditions"],
)
def test_no_command_refuses_what_is_advised(choices: Sequence[Condition]) -> None:
    """Nor is a restore advised while a majority of the hosts serves."""
    for conditions in itertools.combinations_with_replacement(choices, len(HOSTS)):
        state = make_cluster_state(*conditions)
        check_advice(state, conditions)


def check_advice(state: ClusterState, conditions: Sequence[str]) -> None:
    """Assert that the advice has a command that is accepted, or says what a person has to do."""
    next_step = advise(state, BACKUP)
    try:
        check_advised_flow_accepts(state, next_step)
    except Exception as error:
        raise AssertionError(f"{' '.join(conditions)}: {next_step.text}") from error
    if len({*state.serving_members} - {*state.damaged}) > len(HOSTS) // 2:
        assert "disaster-restore" not in next_step.command, (conditions, next_step.text)
    if not state.views:
        assert "still serve" not in next_step.text, (conditions, next_step.text)
    assert next_step.diagnosis != "unknown", conditions
    check_shape(next_step)


def check_shape(advice: Advice) -> None:
    """Assert that the headline is short, that commands are only in steps, and that nothing follows the command."""
    texts = [advice.headline, *advice.details, *(step.text for step in advice.steps)]
    assert len(str(advice.headline)) <= 140, advice.headline
    assert not [text for text in texts if "etcd-flows " in text and "prod-a" in text]
    assert bool(advice.steps) != advice.is_healthy, advice
    assert not [step for step in advice.steps[:-1] if step.command], advice
