"""Most members of another tool start without their data, and form a new cluster with the old ids.

See design.md#emptied-members.
"""

from functools import partial

import pytest

from tests.lab.system import wait_until
from tests.support.cli.cluster_cli import find_alternative
from tests.support.cli.fixtures import MakeProduct
from tests.support.robustness import faults
from tests.support.robustness.histories import parse_history
from tests.support.robustness.operator import REFUSED, find_commands
from tests.support.robustness.replay import replay_history
from tests.support.robustness.site import Site, has_started, is_serving
from tests.support.skips import needs_real_power_cuts

pytestmark = [*needs_real_power_cuts(), pytest.mark.extended]

WRITE_KEYS = "for number in $(seq 60); do etcdctl put {prefix}/$number value; done"
REFUSAL_FILE = "/etc/systemd/system/etcd.service.d/refuse-stop.conf"


@pytest.fixture(scope="module")
def site(make_product: MakeProduct) -> Site:
    return Site(make_product(), is_existing=True)


def test_a_member_with_old_data_is_not_started_next_to_emptied_ones(site: Site) -> None:
    violation = replay_history(site, parse_history("existing; read-only 1; empty 2 3"), seed=1)
    assert violation is None, "\n".join([*site.log, str(violation)])
    assert any("stop etcd on etcd-01" in line for line in site.log)


def leave_first_member_behind(site: Site) -> None:
    """Stop it, and let the others start empty and get to a higher revision than all backups."""
    site.reset(is_large=False)
    survivor, *emptied = site.hosts
    survivor.exec(WRITE_KEYS.format(prefix="old"))
    site.stop_members([survivor])
    faults.empty_data_disk(site, emptied)
    wait_until("the emptied members serve", partial(is_serving, emptied[0]), 60)
    emptied[0].exec(WRITE_KEYS.format(prefix="new"))


def test_a_host_with_old_data_is_not_advised_to_simply_come_back(site: Site) -> None:
    leave_first_member_behind(site)
    site.hosts[0].power_cut()

    first_step = site.product.run("check-cluster").json["steps"][0]
    assert "Stop etcd on etcd-01 before it can reach the other members" in first_step["text"]


def test_the_old_data_is_offered_and_survives_a_failed_restore(site: Site) -> None:
    leave_first_member_behind(site)
    survivor, _, failing = site.hosts

    assert site.product.run("replace-member", survivor.name, "--plan").code in REFUSED
    report = site.product.run("check-cluster").json
    assert report["diagnosis"] == "newer-data-elsewhere"
    flow, _, *options = find_commands(find_alternative(report, "disaster-restore"))[0]
    assert "--from-data-dir" in options

    failing.write(REFUSAL_FILE, "[Unit]\nRefuseManualStop=yes\n")
    failing.exec("systemctl daemon-reload")
    failed_restore = site.product.run(flow, *options, "--confirm", "prod-a")
    assert "previous data" in failed_restore.errors[0]["state"]
    assert not has_started(survivor)

    failing.exec(f"rm {REFUSAL_FILE}; systemctl daemon-reload")
    site.product.run_ok(flow, *options, "--confirm", "prod-a")
    for host in site.hosts:
        assert host.exec("etcdctl get old/60 --print-value-only").strip() == "value"


def test_a_restored_member_that_has_not_started_yet_is_not_taken_for_an_old_one(site: Site) -> None:
    site.reset(is_large=False)
    *started, failing = site.hosts
    started[0].exec("head -c 100000 /dev/zero | tr '\\0' x | etcdctl put large")
    site.product.run_ok("snapshot-backup")
    failing.exec("chmod -x /opt/bin/etcd")
    faults.restore_by_hand(site, site.hosts)
    wait_until("the restored members serve", partial(is_serving, started[0]), 60)
    site.stop_members([failing])
    failing.exec("chmod +x /opt/bin/etcd")

    assert site.product.run("check-cluster").json["diagnosis"] == "member-stopped"
