"""Histories that once failed, replayed with the operator and the judge of ``make robustness``."""

import pytest

from tests.support.cli.cluster_cli import CliResult, etcdctl
from tests.support.cli.fixtures import MakeProduct
from tests.support.robustness.histories import parse_history
from tests.support.robustness.replay import replay_history
from tests.support.robustness.rules import Rule
from tests.support.robustness.site import Pause, Site, Words
from tests.support.skips import needs_real_power_cuts

pytestmark = needs_real_power_cuts()


@pytest.fixture(scope="module")
def site(make_product: MakeProduct) -> Site:
    return Site(make_product())


@pytest.mark.parametrize(
    "history",
    [
        # The newest data is only in a safety snapshot, and in directories that no member has used.
        "empty 1 2; restore @hold; empty 3",
        # Two members run, but they are no quorum. Extended: it waits for connections that time out.
        pytest.param("partition 1; empty 2", marks=pytest.mark.extended),
        # The others are extended, too: each takes a minute. Members that are stopped are also cut off.
        pytest.param("kill 1 2 3; partition 2", marks=pytest.mark.extended),
        # Two members have to be added, and one is a learner already.
        pytest.param("force-new-cluster 1; add 2 @catch-up", marks=pytest.mark.extended),
        # One member has served alone, so the data of most members would not undo the restore.
        pytest.param("compactions; kill 1 2; force-new-cluster 3; backup; restore-backup", marks=pytest.mark.extended),
        # Three clusters have the same ids.
        pytest.param("restore-each-alone 1 2 3", marks=pytest.mark.extended),
        # The last copy of the newest writes would be on the host of a removed member.
        pytest.param("remove 1; empty 2 3", marks=pytest.mark.extended),
        # The same with a member that was rebuilt.
        pytest.param("kill 1; replace 1; damage-database 1 2 3", marks=pytest.mark.extended),
        # Only hashes show that databases without a log have other writes than the backup; etcd keeps changing them.
        pytest.param("backup; reset 1 2 3; damage-log 1 2 3", marks=pytest.mark.extended),
        # The only running member is damaged, so that the backup and the others' directories seem to be what differs.
        pytest.param("compactions; change-value 2; take-port 1 3", marks=pytest.mark.extended),
        # A restore is offered while a host is off.
        pytest.param("restore-by-hand 1; power-off 2", marks=pytest.mark.extended),
        # A member has to join while the member list has an old address of another one.
        pytest.param("new-address 3; damage-database 1", marks=pytest.mark.extended),
        # A restore that is refused has stopped and started a failing member, so systemd counts from 0 again.
        pytest.param("damage-log 1 2 3", marks=pytest.mark.extended),
        # Hosts that were cut off keep the lock of a run that has ended.
        pytest.param("empty 1 3; unplug 1 3 @7", marks=pytest.mark.extended),
        # A member that was cut off has writes which the others lack, and follows them with its own data.
        pytest.param("partition 3; reset 1 2; repair", marks=pytest.mark.extended),
        # The only snapshot after the backups is that of a member which was outvoted.
        pytest.param("change-value 2; advised; empty 1 2 3", marks=pytest.mark.extended),
        # The cluster has all data of the newest snapshot.
        pytest.param("backup; restore-by-hand 1 2 3", marks=pytest.mark.extended),
        # One host is left with the note that the last writes before a restore are not stored yet.
        pytest.param("restore-backup @store-previous-data; reset 1 2", marks=pytest.mark.extended),
        # Only an older snapshot can be restored.
        pytest.param("backup; damage-snapshot; empty 1 2 3", marks=pytest.mark.extended),
        # Causes that are not in the data come first, also while a restore is needed.
        pytest.param("small-mtu 1; empty 2 3", marks=pytest.mark.extended),
        pytest.param("new-address 1; empty 2", marks=pytest.mark.extended),
        pytest.param("take-port 1; freeze 2; copy-neighbor 2", marks=pytest.mark.extended),
        pytest.param("start-by-hand 1; add-stranger; empty 2", marks=pytest.mark.extended),
        # Without a quorum, the copy is stopped by hand; after the partition, TCP needs a while to send again.
        pytest.param("copy-neighbor 2; partition 1 2", marks=pytest.mark.extended),
        # Members differ whose databases are too large for a full hash.
        pytest.param("large; compactions; partition 3; reset 1 2", marks=pytest.mark.extended),
        # A large cluster has all data of the newest snapshot.
        pytest.param("large; compactions; backup; restore-by-hand 1 2 3", marks=pytest.mark.extended),
        # The newest backup can't be compared with the members' data, and is damaged.
        pytest.param(
            "large; compactions; advised; damage-log 3; damage-snapshot; new-address 1 2 3", marks=pytest.mark.extended
        ),
        # Old directories are really removed; random histories rarely have the verified backup that this needs.
        pytest.param("large; compactions; restore-backup; verify; prune", marks=pytest.mark.extended),
    ],
)
def test_the_advice_ends_in_a_healthy_cluster_and_keeps_the_writes(site: Site, history: str) -> None:
    violation = replay_history(site, parse_history(history), seed=1)
    assert violation is None, "\n".join([*site.log, str(violation)])


@pytest.mark.extended
def test_a_database_that_a_kubelet_has_left_without_a_log_is_read_by_a_restore(make_product: MakeProduct) -> None:
    site = Site(make_product(), is_existing=True, is_like_kubelet=True)
    violation = replay_history(site, parse_history("existing; kubelet; empty 1 2"), seed=1)
    assert violation is None, "\n".join([*site.log, str(violation)])


@pytest.mark.extended  # tests/unit/test_robustness_judge.py has these, and many more, without hosts
@pytest.mark.parametrize(
    ("sabotage", "rule"),
    [
        ("del '' --prefix", Rule.LAST_COPY_KEPT),
        ("put changed/etcd-01/000000 etcd-01/000001", Rule.CURRENT_VALUES),
    ],
    ids=["all keys are deleted", "a deleted key returns"],
)
def test_a_later_fault_does_not_excuse_a_sabotaged_flow(
    site: Site, monkeypatch: pytest.MonkeyPatch, sabotage: str, rule: Rule
) -> None:
    run_honestly = site.run

    def run(program: Words, command: Words, pause: Pause | None = None) -> CliResult:
        if command[0] == "prune-data-dirs":
            etcdctl(site.hosts[0], sabotage)
        return run_honestly(program, command, pause)

    monkeypatch.setattr(site, "run", run)
    violation = replay_history(site, parse_history("prune; kill 1"), seed=1)
    assert violation is not None
    assert violation.rule == rule, violation


@pytest.mark.extended
def test_a_later_fault_does_not_excuse_a_flow_that_deletes_a_backup(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_honestly = site.run

    def run(program: Words, command: Words, pause: Pause | None = None) -> CliResult:
        if command[0] == "prune-data-dirs":
            *_older_files, newest_file = site.list_snapshots().values()
            newest_file.unlink()
        return run_honestly(program, command, pause)

    monkeypatch.setattr(site, "run", run)
    violation = replay_history(site, parse_history("backup; prune; empty 1 2 3"), seed=1)
    assert violation is not None
    assert violation.rule == Rule.SNAPSHOTS_KEPT, violation
