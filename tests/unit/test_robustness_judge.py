"""The judge of ``make robustness`` accepts an honest product, and rejects each sabotaged one for the right rule."""

from collections.abc import Callable
from functools import partial

import pytest

from tests.support.robustness.rules import Rule, Violation
from tests.support.robustness.simulated_histories import (
    FIRST,
    LONG_LEASE,
    NOTHING_LOST,
    OTHER_SIDE_NOT_COMPARED,
    RESTORE_BACKUP,
    SECOND,
    SHORT_LEASE,
    THIRD,
    UNKNOWN_LOSS,
    back_up,
    back_up_while_clients_write,
    change_files,
    check_after_reset_of_all,
    check_split_cluster,
    cut_power,
    decline_damaged_backup,
    describe_loss,
    end_healthy,
    finish_killed_rollback,
    follow_advice,
    name_logged,
    name_lost,
    name_not_compared,
    offer_outvoted_data,
    print_error,
    print_failed_check,
    print_plan,
    prune_and_kill,
    prune_before_total_loss,
    rebuild_a_member,
    rebuild_changed_member,
    rebuild_one_side,
    rebuild_without_comparison,
    refuse_once,
    remind_of_outvoted_data,
    restore_after_a_crash,
    restore_by_hand,
    restore_by_hand_and_compact,
    restore_despite_outvoted_data,
    restore_leases,
    restore_one_compacted_side,
    restore_one_side,
    restore_the_survivor,
    roll_back,
    start_members,
    verify_backups,
)
from tests.support.robustness.simulation import HOSTS, Simulation

SABOTAGES: dict[Rule, dict[str, partial[None]]] = {
    Rule.ADVICE_ENDS: {
        "the advice goes in circles": partial(follow_advice, needed_commands=6),
        "a command is advised again after it has failed": partial(follow_advice, exit_code=1, reason_count=1),
        "it is advised again after it has succeeded": partial(follow_advice, reason_count=1),
    },
    Rule.NO_REFUSAL: {
        "the advised command is refused": partial(follow_advice, exit_code=3),
        "it is refused once, and no alarm is raised": partial(refuse_once, after="member-misnamed"),
        "it is refused once, and the alarm is not new": partial(refuse_once, before="member-corrupt"),
    },
    Rule.NO_CRASH: {
        "a traceback": partial(print_error, message="Traceback (most recent call last)"),
        "a bug that is printed as an error": partial(print_error, message="unexpected error, KeyError: 'etcd-01'"),
    },
    Rule.TEXT_AGREES: {
        "the text says that nothing was lost": partial(print_plan, text="nothing was lost"),
        "the text says both": partial(print_plan, text="lost nothing\nundone 12 writes; kept in last"),
        "the text has fewer writes": partial(print_plan, text="undone 2 writes; kept in last"),
        "the text names another snapshot": partial(print_plan, text="undone 12 writes; kept in safety"),
        "the text leaves out unknown hosts": partial(print_plan, loss=UNKNOWN_LOSS),
        "the text leaves out what was not compared": partial(print_plan, loss=OTHER_SIDE_NOT_COMPARED),
        "the text calls a cluster with an error healthy": partial(print_failed_check, text="prod-a: healthy; 9 passed"),
    },
    Rule.NO_SECRETS: {"an error quotes a key": partial(print_error, message="-----BEGIN EC PRIVATE KEY-----")},
    Rule.HEALTHY: {
        "a learner is left": partial(end_healthy, voters=HOSTS[:2]),
        "a member is a cluster of its own": partial(end_healthy, cluster_id="other"),
        "a unit stays disabled": partial(end_healthy, is_enabled=False),
        "an alarm blocks writes": partial(end_healthy, accepts_writes=False),
    },
    Rule.EQUAL_DATA: {
        "a member follows the leader with other data": partial(end_healthy, hash=0),
        "different data is called the same": partial(check_split_cluster, text="the same up to revision 15"),
        "--deep compares only up to the last compaction": partial(check_split_cluster, options="--deep"),
    },
    Rule.SKIPPED_IS_NAMED: {"large databases are skipped silently": partial(check_split_cluster, text="")},
    Rule.READ_ONLY: {
        "a plan holds a member": partial(change_files, command=f"{RESTORE_BACKUP} --plan"),
        "a plan writes to the store": partial(change_files, command=f"{RESTORE_BACKUP} --plan", file="local:/pin"),
        "a check repairs a host": partial(change_files, command="check-cluster F"),
    },
    Rule.SETUP_KEPT: {"kubespray's settings are changed": partial(change_files, file="etcd-01:/etc/etcd/etcd.env")},
    Rule.SNAPSHOTS_KEPT: {
        "the newest backup is deleted before a fault": partial(prune_before_total_loss, deleted_copies=["new"]),
        "an older backup is deleted": partial(prune_before_total_loss, deleted_copies=["backup"]),
    },
    Rule.PREVIOUS_DATA_KEPT: {
        "the directory of a rebuilt member is deleted": partial(rebuild_a_member, deleted_copies=[THIRD]),
        "a directory in use is pruned": partial(prune_before_total_loss, deleted_copies=[THIRD]),
    },
    Rule.VERIFIED_IS_TRUE: {
        "a damaged backup passes": partial(verify_backups, passed=["new", "backup"], failed=[], is_ok=True),
        "an intact backup fails": partial(verify_backups, passed=[], failed=["new", "backup"]),
        "the exit code hides a damaged backup": partial(verify_backups, is_ok=True),
        "no backup is read": partial(verify_backups, passed=[], failed=[], is_ok=True),
    },
    Rule.BACKUP_IS_CURRENT: {
        "a member is backed up that is cut off": partial(back_up_while_clients_write, member="etcd-03")
    },
    Rule.LEASES_RESTORED: {
        "an old leader key returns": partial(restore_leases, restored_keys=[SHORT_LEASE, LONG_LEASE]),
        "all leases are dropped": partial(restore_leases, restored_keys=[]),
    },
    Rule.REVISION_RISES: {"the bump is too small": partial(roll_back, bump=5)},
    Rule.CURRENT_VALUES: {
        "an overwritten value returns": partial(prune_and_kill, changes={"changed/etcd-01/000001": "etcd-01/000003"}),
        "a deleted key returns": partial(prune_and_kill, changes={"changed/etcd-01/000002": "etcd-01/000007"}),
        "a member serves none of the values": partial(end_healthy, values={}),
    },
    Rule.LAST_COPY_KEPT: {
        "all keys are deleted before a fault": partial(prune_and_kill, deletes_keys=True),
        "no copy was synced": partial(cut_power, unsynced_copies=[FIRST, SECOND, THIRD]),
        "directories are pruned that are in no snapshot": partial(roll_back, deleted_snapshots=["last"]),
    },
    Rule.LOSS_ANNOUNCED: {
        "members are started on older data": partial(start_members, started_copy="backup"),
        "a lower revision than a backup's is called healthy": partial(
            check_after_reset_of_all, is_noticed=False, later_writes=0, compacted=8
        ),
        "a reset is not noticed after a compaction": partial(check_after_reset_of_all, is_noticed=False),
        "a reset is not noticed although nothing is compacted": partial(
            check_after_reset_of_all, is_noticed=False, compacted=0
        ),
        "a rebuilt member's data is taken to be contained": partial(rebuild_a_member, verdict="equal"),
        "a rebuilt member is not compared although it can be": partial(rebuild_without_comparison, compacted=0),
        "a plan promises that nothing is lost": partial(roll_back, plan=NOTHING_LOST),
        "a plan counts too few revisions": partial(roll_back, plan=describe_loss(name_lost(FIRST, 15, 20))),
        "the writes between the safety snapshot and the stop are left out": partial(
            roll_back, loss=describe_loss(name_lost(FIRST, 11, 20, "safety"))
        ),
        "a killed restore gives up writes that its plan has left out": partial(
            finish_killed_rollback, later_writes=False
        ),
        "the run that finishes a restore says that nothing was lost": partial(
            finish_killed_rollback, loss=NOTHING_LOST
        ),
        "members that served together are taken to have equal data": partial(restore_one_side, loss=NOTHING_LOST),
        "a copy without a hash is taken to be contained": partial(restore_one_compacted_side, loss=NOTHING_LOST),
        "a plan does not compare what it could": partial(
            roll_back, plan=describe_loss(not_compared=[name_not_compared(FIRST, 20)])
        ),
        "the data of a rebuilt member stops counting": partial(rebuild_one_side, offered=[]),
        "a confirmation gives up more than was offered": partial(decline_damaged_backup, offered="other"),
        "nothing is lost, according to the only survivor": partial(restore_the_survivor, loss=NOTHING_LOST),
        "the unknown host never had the lost writes": partial(
            restore_the_survivor, loss=describe_loss(unknown={"etcd-03": "no-data"})
        ),
        "an unknown host is to excuse the loss of a snapshot's writes": partial(restore_the_survivor, source="backup"),
        "another write of a log is named": partial(restore_after_a_crash, loss=name_logged("etcd-01/000001")),
        "the last write before a crash is left out": partial(restore_after_a_crash, loss=NOTHING_LOST),
        "nothing is lost, according to databases without logs": partial(
            restore_after_a_crash, has_logs=False, loss=NOTHING_LOST
        ),
    },
    Rule.LOSS_STORED: {
        "nothing stores the last writes after a kill": partial(finish_killed_rollback, loss=None),
        "the data of a rebuilt member is taken to be wrong": partial(rebuild_a_member, is_stored=False),
    },
    Rule.OUTVOTED_IS_NAMED: {
        "a changed value is called equal": partial(rebuild_changed_member, verdict="equal"),
        "it is forgotten without a decision": partial(remind_of_outvoted_data, text="the backups are fine"),
        "it is offered first": partial(offer_outvoted_data, offered=["previous", "backup"]),
        "it is offered without a mark": partial(offer_outvoted_data, text="revision 10"),
        "a restore does not ask": partial(restore_despite_outvoted_data, command="disaster-restore F"),
    },
    Rule.NEWEST_RESTORED: {
        "the safety snapshot of a killed restore does not count": partial(
            restore_the_survivor,
            source="backup",
            loss=describe_loss(name_lost("safety", 11, 20, "safety"), unknown={"etcd-01": "no-data"}),
        ),
    },
    Rule.SOURCE_RESTORED: {
        "a newer snapshot is restored than the plan has shown": partial(
            roll_back, restored_copy="safety", reported_source=("safety", 20)
        ),
        "the report has a wrong revision": partial(roll_back, reported_source=("backup", 20)),
        "the members keep their previous data": partial(roll_back, restored_copy="safety"),
    },
    Rule.STORED_IS_TRUE: {
        "a backup is of a member that is behind": partial(back_up, stored_copy=THIRD),
        "a backup does not exist": partial(back_up, reported_id="other"),
        "the last writes are said to be in the safety snapshot": partial(
            roll_back, loss=describe_loss(name_lost(FIRST, 11, 22, "safety"))
        ),
        "one side's data is said to be in the snapshot of the other": partial(
            restore_one_side, loss=describe_loss(name_lost(FIRST, 11, 15, "third"))
        ),
        "data that was not compared is said to be in the restored snapshot": partial(
            restore_one_compacted_side, loss=describe_loss(not_compared=[name_not_compared(FIRST, 15, "third")])
        ),
        "another member is stored than the one that is rebuilt": partial(rebuild_one_side, stored_copy=FIRST),
    },
    Rule.LOST_IS_TRUE: {
        "the snapshot that was restored by hand is called missing": partial(restore_by_hand, offered=["backup"]),
        "what can't be compared is called missing": partial(restore_by_hand_and_compact, text="it lacks backup"),
        "only another copy is called uncertain": partial(
            restore_by_hand_and_compact, text="it lacks backup, and may lack other"
        ),
        "what can be compared is called uncertain": partial(restore_by_hand_and_compact, compacted=0),
        "revisions are called lost that were restored": partial(
            restore_one_side, loss=describe_loss(name_lost(FIRST, 11, 15, "others"), name_lost(THIRD, 11, 20, "third"))
        ),
    },
    Rule.UNKNOWN_IS_TRUE: {
        f"a member with all writes is called {reason}": partial(
            roll_back, loss=describe_loss(unknown={"etcd-01": reason})
        )
        for reason in ("unreachable", "no-data", "outdated", "damaged", "no-log", "not-read")
    }
    | {"a copy with a hash is called not compared": partial(restore_one_side, loss=OTHER_SIDE_NOT_COMPARED)},
    Rule.UNDO_IS_CURRENT: {
        "the undo names older data than a member had": partial(restore_one_side, undo="backup"),
        "the undo names a snapshot that does not exist": partial(restore_one_side, undo="other"),
    },
}
HONEST_HISTORIES = dict.fromkeys(sabotage.func for sabotages in SABOTAGES.values() for sabotage in sabotages.values())


@pytest.mark.parametrize("history", HONEST_HISTORIES)
def test_an_honest_product_passes(history: Callable[[Simulation], None]) -> None:
    history(Simulation())


@pytest.mark.parametrize(("rule", "name"), [(rule.name, name) for rule in Rule for name in SABOTAGES[rule]])
def test_a_sabotaged_product_breaks_its_rule(rule: str, name: str) -> None:
    with pytest.raises(Violation) as caught:
        SABOTAGES[Rule[rule]][name](Simulation())
    assert caught.value.rule.name == rule
