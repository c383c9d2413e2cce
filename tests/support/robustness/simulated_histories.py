"""Histories of an honest product in a simulation, for the tests of the judge. Their arguments sabotage it."""

import json
from collections.abc import Mapping, Sequence
from typing import Any
from unittest.mock import Mock

from tests.support.cli.cluster_cli import CliResult
from tests.support.robustness.observations import MARKER_PREFIX
from tests.support.robustness.operator import Operator
from tests.support.robustness.printed_text import check_output, check_text
from tests.support.robustness.simulation import HOSTS, Simulation, build_copy

FIRST, SECOND, THIRD = (f"{host}:/1" for host in HOSTS)
RESTORE_BACKUP = "disaster-restore F --snapshot backup"
STATE_FILE = "etcd-01:/var/lib/etcd-flows/timeline.env"
SHORT_LEASE, LONG_LEASE = "leased/3600/etcd-01/000006", "leased/86400/etcd-01/000016"


def name_lost(copy: str, first: int | None, last: int, snapshot: str = "") -> dict[str, Any]:
    return {"copies": [copy], "first_revision": first, "last_revision": last, "snapshot": snapshot}


def name_not_compared(copy: str, last: int, snapshot: str = "") -> dict[str, Any]:
    return {"copies": [copy], "last_revision": last, "snapshot": snapshot}


def describe_loss(*entries: dict[str, Any], unknown: Mapping[str, str] = {}, **fields: object) -> dict[str, Any]:
    unknown_entries = [{"name": name, "reason": reason} for name, reason in unknown.items()]
    flags = {"later_writes": False, "logged": [], "leased_keys": 0}
    return {"lost": entries, "not_compared": [], "unknown": unknown_entries} | flags | fields


def describe_restore(source: str, revision: int, loss: dict[str, Any], undo: str = "") -> dict[str, Any]:
    return {
        "applied": True,
        "restored": {"number": 2, "source": source, "snapshot": source, "revision": revision},
        "loss": loss,
        "safety_snapshot": undo,
        "undo": f"etcd-flows disaster-restore F --snapshot {undo}" if undo else "",
    }


def describe_missing_data(snapshots: Sequence[str], text: str = "the cluster lacks writes") -> dict[str, Any]:
    error = {"check": "backups", "level": "error", "text": text}
    alternatives = [{"command": f"etcd-flows disaster-restore F --snapshot {name} --plan"} for name in snapshots]
    return {"findings": [error] if snapshots else [], "alternatives": alternatives}


def describe_healthy_cluster(data_text: str) -> dict[str, Any]:
    findings = [{"check": "data", "level": "ok", "text": data_text}] if data_text else []
    return {"diagnosis": "healthy", "findings": findings, "alternatives": []}


NOTHING_LOST = describe_loss()
PLANNED_LOSS = describe_loss(name_lost(FIRST, 11, 20), later_writes=True)
STORED_LOSS = describe_loss(name_lost(FIRST, 11, 22, "last"))
LOSS_OF_OTHER_SIDE = describe_loss(name_lost(FIRST, 11, 15, "others"))
OTHER_SIDE_NOT_COMPARED = describe_loss(not_compared=[name_not_compared(FIRST, 15, "others")])
UNKNOWN_LOSS = describe_loss(unknown={"etcd-01": "no-data", "etcd-02": "no-data"})


def name_logged(*writes: str) -> dict[str, Any]:
    """Return the loss that names these writes as left out of a log."""
    changes = [{"key": MARKER_PREFIX + write} for write in writes]
    return describe_loss(logged=[{"name": FIRST, "obstacle": "other-data", "changes": changes}])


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


def verify_backups(
    site: Simulation, *, passed: Sequence[str] = ("new",), failed: Sequence[str] = ("backup",), is_ok: bool = False
) -> None:
    site.store("new", FIRST)
    with site.fault():
        site.delete("backup")
    with site.run("verify-snapshots F") as report:
        copies = [{"snapshot": name, "ok": True, "why_failed": ""} for name in passed]
        copies += [{"snapshot": name, "ok": False, "why_failed": "modified"} for name in failed]
        report.update(ok=is_ok, verified=copies)


def roll_back(
    site: Simulation,
    *,
    plan: dict[str, Any] = PLANNED_LOSS,
    loss: dict[str, Any] = STORED_LOSS,
    restored_copy: str = "backup",
    reported_source: tuple[str, int] = ("backup", 10),
    bump: int = 1000,
    deleted_snapshots: Sequence[str] = (),
) -> None:
    """The members accept two writes between the safety snapshot and their stop. Then the directories are pruned."""
    site.write(10)
    with site.run(f"{RESTORE_BACKUP} --plan") as report:
        report.update(applied=False, loss=plan)
    with site.run(RESTORE_BACKUP) as report:
        site.store("safety", FIRST)
        site.write(2)
        site.restore(restored_copy, bump)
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
        site.restore("third")
        report.update(describe_restore("third", 20, loss, undo))
    site.end()


def restore_one_compacted_side(site: Simulation, *, loss: dict[str, Any] = OTHER_SIDE_NOT_COMPARED) -> None:
    split_the_cluster(site)
    site.change(FIRST, compacted=12)
    with site.run(f"disaster-restore F --from-data-dir {THIRD}") as report:
        site.store("third", THIRD)
        site.store("others", FIRST)
        site.restore("third")
        report.update(describe_restore("third", 20, loss, "others"))
    site.end()


def rebuild_one_side(site: Simulation, *, stored_copy: str = THIRD, offered: Sequence[str] = ("previous",)) -> None:
    split_the_cluster(site)
    with site.run("replace-member F etcd-03") as report:
        site.store("previous", stored_copy)
        site.switch(FIRST, "/1-2", HOSTS[2:])
        report.update(applied=True, member="etcd-03", previous_data="previous", previous_data_verdict="different")
    with site.run("check-cluster F") as report:
        report.update(describe_missing_data(offered))
    with site.run("snapshot-backup F --accept current-data") as report:
        site.store("new", FIRST)
        report.update(applied=True, snapshot="new", stores={"local": {"source": "etcd-01"}})
    site.end()


def decline_damaged_backup(site: Simulation, *, offered: str = "newest") -> None:
    """Only a restore would find the damage. The backup before it has some of the writes that are given up."""
    for snapshot_id in ("older", "newest"):
        site.write(5)
        site.store(snapshot_id, FIRST)
    with site.fault(is_traceless=True):
        site.switch("backup", "/1")
        site.delete("newest")
    with site.run("check-cluster F") as report:
        report.update(describe_missing_data([offered]))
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
        site.restore(source)
        report.update(describe_restore(source, site.copies[source].revision, loss))
    site.end()


def restore_after_a_crash(
    site: Simulation,
    *,
    has_logs: bool = True,
    loss: dict[str, Any] | None = None,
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
        site.restore("safety")
        report.update(describe_restore("safety", 19, loss or name_logged(last_write)))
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


def restore_by_hand_and_compact(site: Simulation, *, compacted: int = 12, text: str = "it may lack backup") -> None:
    with site.fault(is_traceless=True):
        site.switch("backup", "/1")
    site.write(3)
    for name in (FIRST, SECOND, THIRD):
        site.change(name, compacted=compacted)
    with site.run("check-cluster F") as report:
        report.update(describe_missing_data(["backup"], text))


def prune_before_total_loss(site: Simulation, *, deleted_copies: Sequence[str] = ()) -> None:
    site.write(10)
    site.store("new", FIRST)
    with site.run("prune-data-dirs F"):
        site.delete(*deleted_copies)
    with site.fault():
        site.delete(FIRST, SECOND, THIRD)


def rebuild_a_member(
    site: Simulation, *, is_stored: bool = True, verdict: str = "different", deleted_copies: Sequence[str] = ()
) -> None:
    split_the_cluster(site)
    with site.run("replace-member F etcd-03") as report:
        if is_stored:
            site.store("previous", THIRD)
        site.switch(FIRST, "/1-2", HOSTS[2:])
        site.delete(*deleted_copies)
        report.update(ok=True, applied=True, member="etcd-03", previous_data="previous" if is_stored else "")
        report.update(previous_data_verdict=verdict)


def rebuild_changed_member(site: Simulation, *, verdict: str = "different") -> None:
    site.change(THIRD, constant_value="changed")
    with site.run("replace-member F etcd-03") as report:
        site.store("previous", THIRD)
        site.change("previous", constant_value="changed")
        site.switch(FIRST, "/1-2", HOSTS[2:])
        report.update(applied=True, member="etcd-03", previous_data="previous", previous_data_verdict=verdict)
        report.update(previous_data_outvoted=verdict == "different")


def remind_of_outvoted_data(site: Simulation, *, text: str = "previous was outvoted") -> None:
    rebuild_changed_member(site)
    with site.run("check-cluster F") as report:
        report.update(describe_healthy_cluster("the same up to revision 10"))
        report["findings"].append({"check": "backups", "level": "warning", "text": text})


def offer_outvoted_data(
    site: Simulation, *, offered: Sequence[str] = ("backup", "previous"), text: str = "OUTVOTED"
) -> None:
    rebuild_changed_member(site)
    with site.run("check-cluster F") as report:
        steps = [{"command": f"etcd-flows disaster-restore F --snapshot {name}", "text": text} for name in offered]
        report.update(ok=False, findings=[], alternatives=steps)


def restore_despite_outvoted_data(site: Simulation, *, command: str = RESTORE_BACKUP) -> None:
    rebuild_changed_member(site)
    with site.run(command) as report:
        site.restore("backup")
        report.update(describe_restore("backup", 10, describe_loss(name_lost("previous", None, 10, "previous"))))


def rebuild_without_comparison(site: Simulation, *, compacted: int = 12) -> None:
    split_the_cluster(site)
    site.change(FIRST, compacted=compacted)
    with site.run("replace-member F etcd-03") as report:
        site.store("previous", THIRD)
        site.switch(FIRST, "/1-2", HOSTS[2:])
        report.update(applied=True, member="etcd-03", previous_data="previous", previous_data_verdict="not-compared")
    site.end()


def back_up_while_clients_write(site: Simulation, *, member: str = "etcd-01") -> None:
    site.write(5, HOSTS[:2])
    with site.run("snapshot-backup F") as report:
        site.store("new", f"{member}:/1")
        site.write(5, HOSTS[:2])
        report.update(ok=True, snapshot="new", stores={"local": {"source": member}})


def change_files(site: Simulation, *, command: str = "bootstrap-cluster F", file: str = STATE_FILE) -> None:
    with site.run(command):
        site.files[file] = "changed"


def check_split_cluster(site: Simulation, *, options: str = "", text: str = "the same up to revision 10") -> None:
    split_the_cluster(site)
    with site.run(f"check-cluster F {options}") as report:
        report.update(describe_healthy_cluster(text))


def check_after_reset_of_all(
    site: Simulation, *, is_noticed: bool = True, later_writes: int = 15, compacted: int = 22
) -> None:
    """The cluster may have passed the revision of the newest backup, and have been compacted."""
    site.write(10)
    site.store("new", FIRST)
    with site.fault(is_traceless=True):
        site.switch("backup", "/1")
    site.write(later_writes)
    for name in (FIRST, SECOND, THIRD):
        site.change(name, compacted=compacted)
    with site.run("check-cluster F") as report:
        healthy_report = describe_healthy_cluster("the same up to revision 15")
        report.update(describe_missing_data(["new"]) if is_noticed else healthy_report)


def restore_leases(site: Simulation, *, restored_keys: Sequence[str] = (LONG_LEASE,)) -> None:
    site.change("backup", leased_keys=frozenset([SHORT_LEASE, LONG_LEASE]))
    with site.run(RESTORE_BACKUP) as report:
        site.restore("backup")
        for host in HOSTS:
            site.change(f"{host}:/2", leased_keys=frozenset(restored_keys))
        report.update(describe_restore("backup", 10, NOTHING_LOST))


def print_plan(
    site: Simulation, *, loss: dict[str, Any] = STORED_LOSS, text: str = "undone 12 writes; kept in last"
) -> None:
    check_text(RESTORE_BACKUP.split(), {"applied": False, "loss": loss}, text)


def print_failed_check(site: Simulation, *, text: str = "prod-a: 1 error; 9 checks passed") -> None:
    check_text(["check-cluster"], {"ok": False, "command": "", "findings": []}, text)


def end_healthy(site: Simulation, **fields_of_last_member: Any) -> None:
    site.end(**fields_of_last_member)


def print_error(site: Simulation, *, message: str = "etcd-01 does not respond") -> None:
    check_output(json.dumps({"errors": [{"message": message}]}))


def follow_advice(site: Simulation, *, needed_commands: int = 5, exit_code: int = 0, reason_count: int = 9) -> None:
    """check-cluster advises bootstrap-cluster until that has run often enough, for several reasons in turn."""
    _follow_rounds([(f"reason {number % reason_count}", exit_code) for number in range(needed_commands)])


def refuse_once(site: Simulation, *, before: str = "member-stopped", after: str = "member-corrupt") -> None:
    """The advised command is refused, is advised again, and succeeds; the diagnosis can change in between."""
    _follow_rounds([(before, 3), (after, 0)])


def _follow_rounds(rounds: list[tuple[str, int]]) -> None:
    """Each round has a diagnosis, and the exit code of the advised command. After the last, the cluster is healthy."""

    def run(command: Sequence[str], *_interruptions: object) -> CliResult:
        diagnosis, exit_code = rounds[0] if rounds else ("healthy", 0)
        if command[0] != "check-cluster":
            rounds.pop(0)
            return CliResult(exit_code, "", "")
        step = {"kind": "run", "text": "Start", "command": "etcd-flows bootstrap-cluster /a.yaml", "members": []}
        report = {
            "diagnosis": diagnosis,
            "headline": "",
            "details": [],
            "steps": [step],
            "alternatives": [],
            "findings": [],
            "promises": [],
        }
        return CliResult(0, json.dumps(report | {"command": step["command"]}), "")

    Operator(Mock(repairs=[]), Mock(), Mock(run=run), seed=1).follow_advice()
