"""A cluster is brought back: to an earlier state, after interruptions, from one member, and from the store alone.

All on the same hosts, one restore after the other: each test takes the cluster as the one before left it.
"""

from __future__ import annotations

import shutil
import time
from functools import partial

import pytest

from tasks.etcd.versions import DEFAULT_ETCD_VERSION
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.lab.system import wait_until
from tests.support.cli.cluster_cli import STATE, assert_healthy, cluster_id, etcdctl, tree
from tests.support.cli.fixtures import MakeProduct
from tests.support.interruptions.injection import KILLED, POWER, InterruptionKind, interrupt, quiet
from tests.support.restore.scenario import (
    AFTER,
    BEFORE,
    RestoreScenario,
    assert_one_cluster,
    assert_restored,
    prepare,
    revision,
)


@pytest.fixture(scope="module")
def scene(lab: Lab, make_product: MakeProduct) -> RestoreScenario:
    return prepare(make_product(), lab.fresh(3), ssh={"connect_timeout": 3})


def untouched(scene: RestoreScenario) -> list[str]:
    """What a restore changes, and which processes run."""
    look = "pidof etcd; ls -A /var/lib/etcd /var/lib/etcd-flows"
    return [tree(host, "/etc/etcd", "/etc/systemd/system", "/opt", STATE) + host.exec(look) for host in scene.hosts]


def test_a_plan_and_refusals_change_nothing(scene: RestoreScenario) -> None:
    before = untouched(scene)
    product, file = scene.product, str(scene.file)
    planned = product.must("disaster-restore", "--file", file, "--plan").json["plan"]
    assert f"members afterwards: etcd-01, etcd-02, etcd-03, running etcd {DEFAULT_ETCD_VERSION}" in planned["notes"]

    def refused(*words: str, code: int = 3) -> str:
        result = product.run("disaster-restore", *words)
        assert result.code == code, result.output
        return result.output

    assert "expected the cluster's name, 'prod-a'" in refused("--file", file, "--confirm", "prod-b")
    assert "healthy (3/3 members)" in refused("--confirm", "prod-a")
    assert "it responds" in refused("--file", file, "--confirm", "prod-a", "--dead", "etcd-03")
    tampered = product.directory / "tampered.db"
    content = bytearray(scene.file.read_bytes())
    content[len(content) // 2] ^= 1
    tampered.write_bytes(content)
    assert "checksum mismatch" in refused("--file", str(tampered), "--confirm", "prod-a", code=1)
    scene.hosts[2].cut_ssh()
    try:
        assert "--dead etcd-03" in refused("--file", file, "--confirm", "prod-a")
    finally:
        scene.hosts[2].open_ssh()
    assert untouched(scene) == before
    assert_healthy(scene.hosts)


class Watcher:
    """A client that watches a key across a restore and, cut off, goes on from what it saw last, as informers do."""

    def __init__(self, host: LabHost) -> None:
        self._host = host
        extract_revision = "sed -n 's/^\"Revision\" : //p'"
        host.exec(
            f"rm -f /root/watch.err; at=$(etcdctl get kept -w fields | {extract_revision});"
            " (until grep -q compacted /root/watch.err; do"
            " timeout 20 etcdctl watch kept --rev=$at >/dev/null 2>>/root/watch.err; sleep 0.3; done)"
            " </dev/null >/dev/null 2>&1 &"
        )

    def told(self) -> str:
        """How it was told that it can't go on."""
        deadline = time.monotonic() + 30
        while "compacted" not in (errors := self._host.read("/root/watch.err")) and time.monotonic() < deadline:
            time.sleep(0.2)
        return errors


def test_to_an_earlier_state_under_writes_and_back(scene: RestoreScenario) -> None:
    """A client watches and others write all the time; the watch is told that it has to start from scratch."""
    writer, identity = scene.hosts[1], cluster_id(scene.hosts[0])
    writer.exec(
        "(while [ ! -e /root/stop ]; do etcdctl put stream $(date +%N); sleep 0.05; done; touch /root/stopped)"
        " </dev/null >/dev/null 2>&1 &"
    )
    watcher = Watcher(scene.hosts[0])
    result = scene.restore().json
    writer.exec("touch /root/stop; until [ -e /root/stopped ]; do sleep 0.1; done; etcdctl del stream")
    assert_restored(scene)
    assert cluster_id(scene.hosts[0]) != identity
    assert 0 < result["seconds_until_writable"] < result["seconds_until_verified"]
    assert "required revision has been compacted" in watcher.told()
    back = scene.product.type(result["undo"])
    assert back.code == 0, back.output
    etcdctl(scene.hosts[0], "del stream")
    assert_one_cluster(scene.hosts, AFTER)


#: What happens in the middle of which step, and the data that the advice leads to.
INTERRUPTIONS = [
    ("done/etcd-02/hold", KILLED, "killed", AFTER),
    ("in/etcd-02/start", POWER, "done without etcd-02", BEFORE),
]


@pytest.mark.parametrize(("point", "kind", "said", "wanted"), INTERRUPTIONS, ids=["all kept", "all restored"])
def test_interrupted_and_the_advice_followed(
    scene: RestoreScenario, point: str, kind: InterruptionKind, said: str, wanted: dict[str, str]
) -> None:
    """Before the first member is switched, all data is kept; afterwards, the restore is finished."""
    scene.write_more()
    run = interrupt(scene.product, scene.hosts, [(point, kind)], *scene.words, flow="disaster-restore")
    assert run.said == said, run.done.output
    quiet(run, scene.hosts)
    scene.product.follow_advice()
    assert_one_cluster(scene.hosts, wanted)


def test_two_members_lose_their_data(scene: RestoreScenario) -> None:
    """Power off, two empty data directories, and those two boot first: they form no new cluster."""
    scene.write_more()
    for host in scene.hosts:
        host.power_cut()
    for host in scene.hosts[:2]:
        for entry in (host.root / "var/lib/etcd").iterdir():
            shutil.rmtree(entry)
        host.boot()
    refusal = "refused to start: the data of timeline"
    for host in scene.hosts[:2]:
        wait_until("the unit refuses", partial(lambda host: refusal in host.exec("journalctl -b -u etcd"), host), 30)
    scene.hosts[2].boot()
    headline = scene.product.run("check-cluster").json["headline"]
    assert headline.startswith("QUORUM LOST: No usable data on 2 of 3 members (etcd-01, etcd-02).")
    scene.product.follow_advice()
    assert_one_cluster(scene.hosts, AFTER)


def test_data_that_was_given_to_root_by_mistake(scene: RestoreScenario) -> None:
    """One run repairs it."""
    for host in scene.hosts:
        host.exec("systemctl stop etcd; chown -R root:root /var/lib/etcd; systemctl start --no-block etcd")
    assert len(scene.product.follow_advice()) == 1
    assert_one_cluster(scene.hosts, AFTER)


def test_all_machines_are_replaced_by_new_ones(scene: RestoreScenario) -> None:
    """The store and the operator's files are left."""
    scene.product.must("snapshot-backup")
    newest = revision(scene.hosts[0])
    for host in scene.hosts:
        host.reset()
        host.boot()
    scene.product.describe(scene.hosts, snapshots=scene.product.snapshots)
    (command,) = scene.product.follow_advice()
    assert "--from-snapshot" in command
    assert_one_cluster(scene.hosts, AFTER)
    assert revision(scene.hosts[0]) > newest
