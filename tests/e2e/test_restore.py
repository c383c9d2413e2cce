"""A cluster is restored: to an earlier state, after interruptions, from one member, and from the store alone.

The tests share the hosts, and run in order.
"""

import re
import shlex
import shutil
import time
from functools import partial

import pytest

from tasks.machines.releases.etcd_versions import DEFAULT_ETCD_VERSION
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.lab.system import wait_until
from tests.support.cli.cluster_cli import STATE_FILE, assert_healthy, cluster_id, describe_tree, etcdctl
from tests.support.cli.fixtures import MakeProduct
from tests.support.interruptions.injection import (
    KILLED,
    POWER_CUT,
    InterruptionKind,
    interrupt,
    wait_until_hosts_are_clean,
)
from tests.support.restore.scenario import (
    AFTER,
    BEFORE,
    RestoreScenario,
    assert_one_cluster,
    assert_restored,
    prepare_scenario,
    read_revision,
)


@pytest.fixture(scope="module")
def scenario(lab: Lab, make_product: MakeProduct) -> RestoreScenario:
    return prepare_scenario(make_product(), lab.boot_fresh_hosts(3), ssh={"connect_timeout": 3})


def fingerprint_hosts(scenario: RestoreScenario) -> list[str]:
    """Describe the files that a restore changes, and the running processes."""
    script = "pidof etcd; ls -A /var/lib/etcd /var/lib/etcd-flows"
    return [
        describe_tree(host, "/etc/etcd", "/etc/systemd/system", "/opt", STATE_FILE) + host.exec(script)
        for host in scenario.hosts
    ]


def test_a_plan_and_refusals_change_nothing(scenario: RestoreScenario) -> None:
    before = fingerprint_hosts(scenario)
    product, file = scenario.product, str(scenario.file)
    plan_result = product.run_ok("disaster-restore", "--file", file, "--plan").json["plan"]
    assert f"members afterwards: etcd-01, etcd-02, etcd-03, running etcd {DEFAULT_ETCD_VERSION}" in plan_result["notes"]

    def assert_refused(*words: str, code: int = 3) -> str:
        result = product.run("disaster-restore", *words)
        assert result.code == code, result.output
        return result.output

    assert "expected the cluster's name, 'prod-a'" in assert_refused("--file", file, "--confirm", "prod-b")
    assert "healthy (3/3 members)" in assert_refused("--confirm", "prod-a")
    assert "it responds" in assert_refused("--file", file, "--confirm", "prod-a", "--dead", "etcd-03")
    tampered = product.directory / "tampered.db"
    content = bytearray(scenario.file.read_bytes())
    content[len(content) // 2] ^= 1
    tampered.write_bytes(content)
    assert "checksum mismatch" in assert_refused("--file", str(tampered), "--confirm", "prod-a", code=1)
    scenario.hosts[2].block_ssh()
    try:
        assert "--dead etcd-03" in assert_refused("--file", file, "--confirm", "prod-a")
    finally:
        scenario.hosts[2].unblock_ssh()
    assert fingerprint_hosts(scenario) == before
    assert_healthy(scenario.hosts)


class Watcher:
    """A client that watches a key and, after losing the watch, resumes from its last revision, as informers do."""

    def __init__(self, host: LabHost) -> None:
        self._host = host
        extract_revision = "sed -n 's/^\"Revision\" : //p'"
        host.exec(
            f"rm -f /root/watch.err; at=$(etcdctl get kept -w fields | {extract_revision});"
            " (until grep -q compacted /root/watch.err; do"
            " timeout 20 etcdctl watch kept --rev=$at >/dev/null 2>>/root/watch.err; sleep 0.3; done)"
            " </dev/null >/dev/null 2>&1 &"
        )

    def wait_for_error(self) -> str:
        """Wait until etcd reports that the revision is compacted, and return the client's error output."""
        deadline = time.monotonic() + 30
        while "compacted" not in (errors := self._host.read("/root/watch.err")) and time.monotonic() < deadline:
            time.sleep(0.2)
        return errors


def test_a_restore_under_writes_ends_watches_and_can_be_undone(scenario: RestoreScenario) -> None:
    """One client watches while others write continuously; the watch is cancelled, so the client starts from scratch."""
    writer, identity = scenario.hosts[1], cluster_id(scenario.hosts[0])
    writer.exec(
        "(while [ ! -e /root/stop ]; do etcdctl put stream $(date +%N); sleep 0.05; done; touch /root/stopped)"
        " </dev/null >/dev/null 2>&1 &"
    )
    watcher = Watcher(scenario.hosts[0])
    result = scenario.restore().json
    writer.exec("touch /root/stop; until [ -e /root/stopped ]; do sleep 0.1; done; etcdctl del stream")
    assert_restored(scenario)
    assert cluster_id(scenario.hosts[0]) != identity
    assert 0 < result["seconds_until_writable"] < result["seconds_until_verified"]
    assert "required revision has been compacted" in watcher.wait_for_error()
    (lost,) = result["loss"]["lost"]
    assert (lost["first_revision"], len(lost["copies"])) == (result["restored"]["revision"] + 1, 3)
    assert lost["snapshot"] in result["undo"]
    assert (result["loss"]["unknown"], result["loss"]["later_writes"]) == ([], False)
    undo_result = scenario.product.run_printed_command(result["undo"])
    assert undo_result.code == 0, undo_result.output
    etcdctl(scenario.hosts[0], "del stream")
    assert_one_cluster(scenario.hosts, AFTER)


#: The step, its interruption, and the data that the cluster has after following the advice.
INTERRUPTIONS = [
    ("done/etcd-02/hold", KILLED, "killed", AFTER),
    ("in/etcd-02/start", POWER_CUT, "done without etcd-02", BEFORE),
]


@pytest.mark.extended  # test_robustness.py interrupts a restore, too
@pytest.mark.parametrize(("point", "kind", "outcome", "expected_data"), INTERRUPTIONS, ids=["all kept", "all restored"])
def test_advice_after_an_interruption_keeps_or_restores_all_data(
    scenario: RestoreScenario, point: str, kind: InterruptionKind, outcome: str, expected_data: dict[str, str]
) -> None:
    """Before the first member is switched, all data is kept; afterwards, the restore is finished."""
    scenario.write_later_changes()
    run = interrupt(scenario.product, scenario.hosts, [(point, kind)], *scenario.arguments, flow="disaster-restore")
    assert run.outcome == outcome, run.result.output
    wait_until_hosts_are_clean(run, scenario.hosts)
    scenario.product.follow_advice()
    assert_one_cluster(scenario.hosts, expected_data)


@pytest.mark.extended  # test_robustness.py empties two members, too
def test_the_survivor_restores_two_members_that_lost_their_data(scenario: RestoreScenario) -> None:
    """Power off, two empty data directories, and those two boot first: they form no new cluster."""
    scenario.write_later_changes()
    for host in scenario.hosts:
        host.power_cut()
    for host in scenario.hosts[:2]:
        for entry in (host.root / "var/lib/etcd").iterdir():
            shutil.rmtree(entry)
        host.boot()
    refusal = "refused to start: the data of timeline"
    for host in scenario.hosts[:2]:
        wait_until("the unit refuses", partial(lambda host: refusal in host.exec("journalctl -b -u etcd"), host), 30)
    scenario.hosts[2].boot()
    headline = scenario.product.run("check-cluster").json["headline"]
    assert headline.startswith("QUORUM LOST: No usable data on 2 of 3 members (etcd-01, etcd-02).")
    scenario.product.follow_advice()
    assert_one_cluster(scenario.hosts, AFTER)


def has_restarted(host: LabHost) -> bool:
    return host.exec("systemctl show -p NRestarts --value etcd").strip() != "0"


@pytest.mark.extended  # like the other cases of test_advice.py
def test_data_owned_by_root_is_repaired_in_one_run(scenario: RestoreScenario) -> None:
    """The members are in a crash loop meanwhile."""
    for host in scenario.hosts:
        host.exec("systemctl stop etcd; chown -R root:root /var/lib/etcd; systemctl start --no-block etcd")
    for host in scenario.hosts:
        wait_until("etcd has crashed", partial(has_restarted, host), 30)
    (command,) = scenario.product.follow_advice()
    assert "bootstrap-cluster" in command
    assert_one_cluster(scenario.hosts, AFTER)


#: Makes etcd's process live for half of each round of a crash loop.
SLOW_CRASHES = """[Service]
RestartSec=1
ExecStart=
ExecStart=/bin/sh -c 'sleep 1; exec /opt/bin/etcd'
"""


@pytest.mark.extended  # the test before has a crash loop, too
def test_members_in_a_crash_loop_get_the_same_plan_whenever_they_are_observed(scenario: RestoreScenario) -> None:
    """Otherwise, a run is refused because its plan has changed."""
    drop_ins = "/etc/systemd/system/etcd.service.d"
    for host in scenario.hosts:
        host.exec(f"mkdir -p {drop_ins}; printf %s {shlex.quote(SLOW_CRASHES)} >{drop_ins}/slow.conf")
        host.exec("systemctl daemon-reload; systemctl stop etcd; chown -R root:root /var/lib/etcd")
        host.exec("systemctl start --no-block etcd")
    for host in scenario.hosts:
        wait_until("etcd has crashed", partial(has_restarted, host), 30)
    digests = {scenario.product.bootstrap("--plan").json["plan"]["digest"] for _ in range(5)}
    assert len(digests) == 1
    scenario.product.bootstrap()
    for host in scenario.hosts:
        host.exec(f"rm -r {drop_ins}; systemctl daemon-reload")
    assert_one_cluster(scenario.hosts, AFTER)


def test_the_store_restores_the_cluster_onto_new_machines(scenario: RestoreScenario) -> None:
    """Only the store and the operator's files are left."""
    scenario.product.run_ok("snapshot-backup")
    newest = read_revision(scenario.hosts[0])
    for host in scenario.hosts:
        host.reset()
        host.boot()
    scenario.product.write_cluster_file(scenario.hosts, snapshots=scenario.product.snapshot_settings)
    (command,) = scenario.product.follow_advice()
    assert "--from-snapshot" in command
    assert_one_cluster(scenario.hosts, AFTER)
    assert read_revision(scenario.hosts[0]) > newest


def test_the_command_of_a_plan_names_its_snapshot_by_id(scenario: RestoreScenario) -> None:
    """The next scheduled backup would be the latest, and has the mistake that is to be undone."""
    plan_result = scenario.product.run_ok("disaster-restore", "--snapshot", "latest", "--plan", as_json=False)
    # The cluster was just created from it: without --again, that would count as done.
    assert re.search(r"to apply this plan: .* --snapshot \d{8}T\d{6}Z-\w+ --again", plan_result.output), (
        plan_result.output
    )
