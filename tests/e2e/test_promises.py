"""An intact cluster makes all promises, and faults that were once called healthy are not; every_fault.py tries all."""

import re

import pytest

from tests.support.cli.cluster_cli import data_dir
from tests.support.promises.faults import FAULT_TABLES
from tests.support.promises.fixtures import site
from tests.support.promises.trial import Trial
from tests.support.robustness.site import Site
from tests.support.skips import needs_real_power_cuts

__all__ = ["site"]

pytestmark = [*needs_real_power_cuts(), pytest.mark.timeout(1200)]

OWN_FAULTS = (
    r"/peer\.key: older",
    r"/ca\.crt: emptied",
    r"unit: drop-in with ExecStart, on one host",
    r"port 2380: .* on one host",
)
OTHER_TOOLS_FAULTS = (r"/etcd\.env: deleted, on one host", r"ETCD_DATA_DIR: changed, on one host")


def test_a_fault_under_a_running_member_is_named(site: Site) -> None:
    site.reset(is_large=False)
    report = site.product.run_ok("check-cluster").json
    assert {promise["state"] for promise in report["promises"]} == {"kept"}, report["promises"]
    assert report["verdict"] == "ok", report["findings"]

    patterns = OTHER_TOOLS_FAULTS if site.is_existing else OWN_FAULTS
    all_faults = [fault for table in ("files", "settings", "unit", "ports") for fault in FAULT_TABLES[table](site)]
    faults = [next(fault for fault in all_faults if re.search(pattern, fault.name)) for pattern in patterns]
    assert Trial(site).list_failures(faults) == []


@pytest.mark.parametrize("site", ["existing"], indirect=True)
def test_no_restore_stops_members_that_would_not_start_again(site: Site) -> None:
    site.reset(is_large=False)
    site.hosts[0].exec("rm /etc/etcd/etcd.env")
    (error,) = site.product.run("disaster-restore", "--snapshot", "latest", "--plan").errors
    assert error["message"] == "etcd would not start again: /etc/etcd/etcd.env is missing"


@pytest.mark.parametrize("site", ["own"], indirect=True)
def test_the_advice_saves_databases_that_were_deleted_under_all_members(site: Site) -> None:
    site.reset(is_large=False)
    for host in site.hosts:
        host.exec(f"rm {data_dir(host)}/member/snap/db")
    commands = site.product.follow_advice()
    assert [command.split()[1] for command in commands] == ["replace-member"] * 3


@pytest.mark.parametrize("site", ["own"], indirect=True)
def test_a_cluster_does_not_match_a_file_that_lacks_a_voter(site: Site) -> None:
    site.reset(is_large=False)
    site.hosts[0].exec("until etcdctl member add stranger --peer-urls https://192.0.2.1:2380; do sleep 1; done")
    result = site.product.run("bootstrap-cluster")
    assert (result.code, result.json["diagnosis"]) == (3, "voters-not-in-file")


@pytest.mark.parametrize("site", ["own"], indirect=True)
def test_status_has_the_promises_of_the_check_and_knows_less_without_ssh(site: Site) -> None:
    def list_states() -> list[str]:
        (status,) = site.product.run("status").json["clusters"]
        return [status["state"], *(promise["state"] for promise in status["promises"])]

    site.reset(is_large=False)
    site.hosts[0].exec("systemctl disable etcd")
    assert list_states() == ["degraded", "kept", "broken", "kept", "kept", "kept"]
    for host in site.hosts:
        host.refuse_ssh()
    assert list_states() == ["unknown", "kept", "unknown", "kept", "kept", "unknown"]
