"""What etcd's older versions have left in a cluster, and how an upgrade corrects it; on loopback."""

from __future__ import annotations

import contextlib
import json
import subprocess

import pytest

from tasks.cluster.facts import gather_all_facts
from tasks.config.release import NEWEST_ETCD_VERSIONS
from tasks.upgrades.rehearsal import rehearse_upgrade
from tests.lab.releases import mirror
from tests.support.etcd.loopback import NAMES, loopback

pytestmark = [pytest.mark.component, pytest.mark.extended]  # tests/e2e/test_upgrade.py is cheaper
OLD, NEXT, _ = NEWEST_ETCD_VERSIONS.values()
FAULTY = "3.5.19"


def test_members_that_an_old_version_has_promoted_keep_their_votes() -> None:
    """The leader is the last to get etcd 3.5.36, and the first to get 3.6: it still has two learners on its disk."""
    with loopback(mirror([FAULTY, OLD, NEXT]), FAULTY, {"PREFECT_API_URL": ""}) as made:
        for name in NAMES[1:]:
            made.run("remove-member", name, "--confirm", "demo")
            made.run("add-member", name, "--confirm", "demo")
        direct = rehearse_upgrade(made.spec, gather_all_facts(made.spec), [FAULTY, NEXT], place=None)
        assert "too many learner members in cluster" in direct.failure
        members = json.loads(made.ctl(NAMES[0], "member list -w json"))["members"]
        first = next(one["ID"] for one in members if one["name"] == NAMES[0])
        for name in NAMES[1:]:
            with contextlib.suppress(subprocess.CalledProcessError):  # it does not lead
                made.ctl(name, f"move-leader {first:x}")
        text = made.file.read_text()
        made.file.write_text(text.replace(FAULTY, NEXT))
        assert made.file.read_text() != text
        made.run("upgrade-cluster")
        assert json.loads(made.ctl(NAMES[0], "member list -w json"))["members"] == members
        found = (json.loads(made.ctl(name, "endpoint status -w json")) for name in NAMES)
        assert [status["Status"]["version"] for (status,) in found] == [NEXT] * 3
