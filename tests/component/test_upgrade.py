"""Upgrades on loopback that repair what older versions of etcd have left in a cluster."""

import contextlib
import json
import subprocess

import pytest

from tasks.base.config.release import NEWEST_ETCD_VERSIONS
from tasks.data.cluster.facts import gather_all_facts
from tasks.operations.upgrades.rehearsal import rehearse_upgrade
from tests.lab.releases import ensure_mirror
from tests.support.etcd.loopback import NAMES, run_loopback_cluster

pytestmark = [pytest.mark.component, pytest.mark.extended]  # tests/e2e/test_upgrade.py is cheaper
OLD, NEXT, _ = NEWEST_ETCD_VERSIONS.values()
FAULTY = "3.5.19"


def test_members_that_an_old_version_has_promoted_keep_their_votes() -> None:
    """The leader is the last to get etcd 3.5.36, and the first to get 3.6: it still has two learners on its disk."""
    with run_loopback_cluster(ensure_mirror([FAULTY, OLD, NEXT]), FAULTY, {"PREFECT_API_URL": ""}) as loopback_cluster:
        for name in NAMES[1:]:
            loopback_cluster.run("remove-member", name, "--confirm", "demo")
            loopback_cluster.run("add-member", name, "--confirm", "demo")
        direct = rehearse_upgrade(
            loopback_cluster.cluster, gather_all_facts(loopback_cluster.cluster), [FAULTY, NEXT], drill_host=None
        )
        assert "too many learner members in cluster" in direct.failure
        members = json.loads(loopback_cluster.etcdctl(NAMES[0], "member list -w json"))["members"]
        first = next(member["ID"] for member in members if member["name"] == NAMES[0])
        for name in NAMES[1:]:
            with contextlib.suppress(subprocess.CalledProcessError):  # it does not lead
                loopback_cluster.etcdctl(name, f"move-leader {first:x}")
        text = loopback_cluster.file.read_text()
        loopback_cluster.file.write_text(text.replace(FAULTY, NEXT))
        assert loopback_cluster.file.read_text() != text
        loopback_cluster.run("upgrade-cluster")
        assert json.loads(loopback_cluster.etcdctl(NAMES[0], "member list -w json"))["members"] == members
        statuses = (json.loads(loopback_cluster.etcdctl(name, "endpoint status -w json")) for name in NAMES)
        assert [status["Status"]["version"] for (status,) in statuses] == [NEXT] * 3
