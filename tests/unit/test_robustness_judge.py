"""The judge of ``make robustness`` accepts an honest product, and rejects each sabotaged one for the right rule.

Each history below is that of an honest product; its arguments are the ways to sabotage it.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest

from tests.support.cli.cluster_cli import CliResult
from tests.support.robustness.judge import check_no_crash
from tests.support.robustness.operator import Operator
from tests.support.robustness.rules import Rule, Violation
from tests.support.robustness.simulation import HOSTS, Simulation, build_copy

FIRST, SECOND, THIRD = (f"{host}:/1" for host in HOSTS)
RESTORE_BACKUP = "disaster-restore F --snapshot backup"


def name_lost(copy: str, first: int | None, last: int, snapshot: str = "") -> dict[str, Any]:
    return {"copies": [copy], "first_revision": first, "last_revision": last, "snapshot": snapshot}


def name_not_compared(copy: str, last: int, snapshot: str = "") -> dict[str, Any]:
    return {"copies": [copy], "last_revision": last, "snapshot": snapshot}


def describe_loss(*entries: dict[str, Any], unknown: Mapping[str, str] = {}, **fields: object) -> dict[str, Any]:
    unknown_entries = [{"name": name, "reason": reason} for name, reason in unknown.items()]
    flags = {"later_writes": False, "last_write_uncertain": False}
    return {"lost": entries, "not_compared": [], "unknown": unknown_entries} | flags | fields


def describe_restore(source: str, revision: int, loss: dict[str, Any], undo: str = "") -> dict[str, Any]:
    return {
        "applied": True,
        "restored": {"number": 2, "source": source, "revision": revision},
        "loss": loss,
        "undo": f"etcd-flows disaster-restore F --snapshot {undo}" if undo else "",
    }


def describe_missing_data(snapshots: Sequence[str]) -> dict[str, Any]:
    alternatives = [{"command": f"etcd-flows disaster-restore F --snapshot {name} --plan"} for name in snapshots]
    return {"findings": [{"check": "backups", "level": "error"}] if snapshots else [], "alternatives": alternatives}


NOTHING_LOST = describe_loss()
PLANNED_LOSS = describe_loss(name_lost(FIRST, 11, 20), later_writes=True)
STORED_LOSS = describe_loss(name_lost(FIRST, 11, 22, "last"))
LOSS_OF_OTHER_SIDE = describe_loss(name_lost(FIRST, 11, 15, "others"))
OTHER_SIDE_NOT_COMPARED = describe_loss(not_compared=[name_not_compared(FIRST, 15, "others")])
UNKNOWN_LOSS = describe_loss(unknown={"etcd-01": "no-data", "etcd-02": "no-data"})
LAST_WRITE_UNCERTAIN = describe_loss(last_write_uncertain=True)


# --- the histories --------------------------------------------------------------------------------------------------


def prune_and_kill(site: Simulation, *, deletes_keys: bool = False, changes: Mapping[str, str] = {}) -> None:
    site.write(10)
    with site.run("prune-data-dirs F"):
        for name in (FIRST, SECOND, THIRD):
            site.change(name, values={**site.copies[name].values, **changes})
            if deletes_keys:
                site.change(name, applied={}, values={})
    with site.fault():
        pass
    site.end()


def start_members(site: Simulation, *, started_copy: str = FIRST) -> None:
    site.write(10)
    with site.run("bootstrap-cluster F"):
        site.switch(started_copy, "/1-2")


def cut_power(site: Simulation, *, unsynced_copies: Sequence[str] = (FIRST, SECOND)) -> None:
    site.write(10)
    with site.fault(is_power_cut=True):
        site.delete(*unsynced_copies)


def back_up(site: Simulation, *, stored_copy: str = FIRST, reported_id: str = "new") -> None:
    site.write(5, HOSTS[:2])
    with site.run("snapshot-backup F") as report:
        site.store("new", stored_copy)
        report.update(snapshot=reported_id, stores={"local": {"source": "etcd-01"}})


def roll_back(
    site: Simulation,
    *,
    plan: dict[str, Any] = PLANNED_LOSS,
    loss: dict[str, Any] = STORED_LOSS,
    restored_copy: str = "backup",
    reported_source: tuple[str, int] = ("backup", 10),
    deleted_snapshots: Sequence[str] = (),
) -> None:
    """The members accept two writes between the safety snapshot and their stop. Then the directories are pruned."""
    site.write(10)
    with site.run(f"{RESTORE_BACKUP} --plan") as report:
        report.update(applied=False, loss=plan)
    with site.run(RESTORE_BACKUP) as report:
        site.store("safety", FIRST)
        site.write(2)
        site.switch(restored_copy)
        site.store("last", FIRST)
        report.update(describe_restore(*reported_source, loss, undo="last"))
    with site.run("prune-data-dirs F"):
        site.delete(FIRST, SECOND, THIRD, *deleted_snapshots)
    site.end()


def finish_killed_rollback(
    site: Simulation,
    *,
    loss: dict[str, Any] | None = STORED_LOSS,
    later_writes: bool = True,
) -> None:
    site.write(10)
    with site.run(f"{RESTORE_BACKUP} --plan") as report:
        report.update(applied=False, loss=describe_loss(name_lost(FIRST, 11, 20), later_writes=later_writes))
    with site.run(RESTORE_BACKUP):
        site.store("safety", FIRST)
        site.write(2)
        site.switch("backup", hosts=HOSTS[:1])
    with site.run("bootstrap-cluster F") as report:
        site.switch("backup")
        if loss:
            site.store("last", FIRST)
        report.update(applied=True, loss=loss)
    site.end()


def split_the_cluster(site: Simulation) -> None:
    """etcd-03 alone has the revisions 11 to 20; the others were reset, and have other revisions 11 to 15."""
    site.write(10)
    with site.fault(is_traceless=True):
        site.switch("backup", "/1", HOSTS[:2])
    site.write(5, HOSTS[:2])


def restore_one_side(
    site: Simulation,
    *,
    loss: dict[str, Any] = LOSS_OF_OTHER_SIDE,
    undo: str = "others",
) -> None:
    split_the_cluster(site)
    with site.run(f"disaster-restore F --from-data-dir {THIRD}") as report:
        site.store("third", THIRD)
        site.store("others", FIRST)
        site.switch("third")
        report.update(describe_restore("third", 20, loss, undo))
    site.end()


def restore_one_compacted_side(site: Simulation, *, loss: dict[str, Any] = OTHER_SIDE_NOT_COMPARED) -> None:
    split_the_cluster(site)
    site.change(FIRST, compacted=12)
    with site.run(f"disaster-restore F --from-data-dir {THIRD}") as report:
        site.store("third", THIRD)
        site.store("others", FIRST)
        site.switch("third")
        report.update(describe_restore("third", 20, loss, "others"))
    site.end()


def rebuild_one_side(site: Simulation, *, stored_copy: str = THIRD, offered: Sequence[str] = ("previous",)) -> None:
    split_the_cluster(site)
    with site.run("replace-member F etcd-03") as report:
        site.store("previous", stored_copy)
        site.switch(FIRST, "/1-2", HOSTS[2:])
        report.update(applied=True, member="etcd-03", previous_data="previous")
    with site.run("check-cluster F") as report:
        report.update(describe_missing_data(offered))
    with site.run("snapshot-backup F --accept current-data") as report:
        site.store("new", FIRST)
        report.update(applied=True, snapshot="new", stores={"local": {"source": "etcd-01"}})
    site.end()


def restore_the_survivor(
    site: Simulation,
    *,
    loss: dict[str, Any] = UNKNOWN_LOSS,
    source: str = "safety",
) -> None:
    """etcd-03 lacks the last two writes when the others lose their disks. Later, its own data is only in a snapshot."""
    site.write(10)
    site.write(2, HOSTS[:2])
    with site.fault():
        site.delete(FIRST, SECOND)
    with site.run("disaster-restore F"):
        site.store("safety", THIRD)
    with site.fault():
        site.delete(THIRD)
    with site.run("disaster-restore F") as report:
        site.switch(source)
        report.update(describe_restore(source, site.copies[source].revision, loss))
    site.end()


def restore_after_a_crash(
    site: Simulation,
    *,
    has_logs: bool = True,
    loss: dict[str, Any] = LAST_WRITE_UNCERTAIN,
) -> None:
    """The last write is only in the logs, and not marked as committed."""
    site.write(10)
    *writes, last_write = site.copies[FIRST].applied
    with site.fault():
        uncommitted = frozenset([last_write] if has_logs else [])
        for name in (FIRST, SECOND, THIRD):
            site.copies[name] = build_copy(name, writes, uncommitted=uncommitted, is_intact=has_logs, is_in_use=True)
    with site.run("disaster-restore F") as report:
        site.store("safety", FIRST)
        site.switch("safety")
        report.update(describe_restore("safety", 19, loss))
    site.end()


def restore_by_hand(site: Simulation, *, offered: Sequence[str] = ()) -> None:
    """No copy shows the ten writes that this undoes, so nothing has to announce them."""
    site.write(10)
    with site.fault(is_traceless=True):
        site.switch("backup", "/1")
    site.write(3)
    with site.run("check-cluster F") as report:
        report.update(describe_missing_data(offered))
    site.end()


def end_healthy(site: Simulation, **fields_of_last_member: Any) -> None:
    site.end(**fields_of_last_member)


def print_error(site: Simulation, *, message: str = "etcd-01 does not respond") -> None:
    check_no_crash(json.dumps({"errors": [{"message": message}]}))


def follow_advice(site: Simulation, *, needed_commands: int = 5, exit_code: int = 0) -> None:
    """check-cluster advises bootstrap-cluster until that has run often enough."""
    commands = []

    def run(command: Sequence[str], *_interruptions: object) -> CliResult:
        if command[0] != "check-cluster":
            commands.append(command)
            return CliResult(exit_code, "", "")
        step = {"kind": "run", "text": "Start", "command": "etcd-flows bootstrap-cluster /a.yaml", "members": []}
        report = {"headline": "", "details": [], "steps": [step], "alternatives": [], "findings": []}
        return CliResult(
            0, json.dumps(report | {"command": step["command"], "ok": len(commands) >= needed_commands}), ""
        )

    Operator(Mock(repairs=[]), Mock(), Mock(run=run), seed=1).follow_advice()


# --- the sabotaged products -----------------------------------------------------------------------------------------

SABOTAGES: dict[Rule, dict[str, partial[None]]] = {
    Rule.ADVICE_ENDS: {
        "the advice goes in circles": partial(follow_advice, needed_commands=6),
        "a command is advised that keeps failing": partial(follow_advice, exit_code=1),
    },
    Rule.NO_REFUSAL: {"the advised command is refused": partial(follow_advice, exit_code=3)},
    Rule.NO_CRASH: {
        "a traceback": partial(print_error, message="Traceback (most recent call last)"),
        "a bug that is printed as an error": partial(print_error, message="unexpected error, KeyError: 'etcd-01'"),
    },
    Rule.HEALTHY: {
        "a learner is left": partial(end_healthy, voters=HOSTS[:2]),
        "a member is a cluster of its own": partial(end_healthy, cluster_id="other"),
        "an alarm blocks writes": partial(end_healthy, accepts_writes=False),
    },
    Rule.EQUAL_HASHES: {"a member follows the leader with other data": partial(end_healthy, hash=0)},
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
        "nothing is lost, according to the only survivor": partial(restore_the_survivor, loss=NOTHING_LOST),
        "the unknown host never had the lost writes": partial(
            restore_the_survivor, loss=describe_loss(unknown={"etcd-03": "no-data"})
        ),
        "an unknown host is to excuse the loss of a snapshot's writes": partial(restore_the_survivor, source="backup"),
        "the caveat on the last write is to excuse any loss": partial(restore_the_survivor, loss=LAST_WRITE_UNCERTAIN),
        "the last write before a crash is left out": partial(restore_after_a_crash, loss=NOTHING_LOST),
        "nothing is lost, according to databases without logs": partial(restore_after_a_crash, has_logs=False),
    },
    Rule.LOSS_STORED: {"nothing stores the last writes after a kill": partial(finish_killed_rollback, loss=None)},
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
