"""Members are rebuilt, moved, added and removed while the others serve. The tests share a cluster, and run in order."""

import json
import shlex
from collections.abc import Iterator

import pytest
import yaml

from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.lab.system import wait_until
from tests.support.cli.cluster_cli import (
    KILLED_CLI,
    RunningCluster,
    assert_healthy,
    assert_member_is_clean,
    bootstrap_with_store,
    cluster_id,
    data_dir,
    etcdctl,
    lose_data,
)
from tests.support.cli.fixtures import MakeProduct
from tests.support.etcd.background_writer import BackgroundWriter
from tests.support.timelines.splits import corrupt_value

CONFIRM = ("--confirm", "prod-a")


@pytest.fixture(scope="module")
def trio(lab: Lab, make_product: MakeProduct) -> RunningCluster:
    """Three members; there is a fourth host, which is no member yet."""
    hosts = lab.boot_fresh_hosts(4)
    trio = bootstrap_with_store(make_product(), hosts[:3], ssh={"connect_timeout": 3})
    hosts[0].exec("for i in $(seq 50); do etcdctl put filler/$i $i; done >/dev/null")
    return trio


@pytest.fixture
def writer(trio: RunningCluster) -> Iterator[BackgroundWriter]:
    """A client that writes continuously."""
    with BackgroundWriter(trio.product, trio.hosts) as writer:
        yield writer


def member_ids(host: LabHost) -> dict[str, str]:
    """Member ids by name; all of them vote."""
    members = json.loads(etcdctl(host, "member list -w json"))["members"]
    assert not any(member.get("isLearner") for member in members)
    return {member.get("name", ""): f"{member['ID']:x}" for member in members}


def assert_rebuilt(trio: RunningCluster, host: LabHost, before: dict[str, str], identity: str) -> None:
    """Assert that the host is a voting member of the same cluster, with a new id, all data, and no leftovers."""
    assert_healthy(trio.hosts)
    assert cluster_id(host) == identity
    after = member_ids(host)
    assert [name for name, member_id in after.items() if before.get(name) != member_id] == [host.name]
    assert sorted(after) == sorted(member.name for member in trio.hosts)
    assert '"Count" : 50\n' in etcdctl(host, "get filler/ --prefix --count-only -w fields")
    assert_member_is_clean(host)
    assert trio.product.bootstrap().json["plan"]["empty"]


def test_a_follower_without_data_is_rebuilt_despite_kills(trio: RunningCluster, writer: BackgroundWriter) -> None:
    """All flows advise the same command. If it is killed halfway, running it again finishes the rebuild."""
    product, host = trio.product, trio.others(trio.leader())[0]
    via, before, identity = trio.others(host)[0], member_ids(host), cluster_id(host)
    lose_data(host)
    check_report = product.run("check-cluster").json
    assert check_report["headline"] == f"{host.name} has lost its data; the other members still serve clients."
    assert check_report["command"].startswith(f"etcd-flows replace-member {product.file} {host.name}")
    restore = product.run("disaster-restore", *CONFIRM)
    assert restore.code == 3, restore.output
    assert check_report["command"] in restore.output
    words = ("replace-member", host.name, *CONFIRM)
    for point in (f"done/{via.name}/remove-{host.name}", f"done/{host.name}/start"):
        assert product.run(*words, program=(*KILLED_CLI, point)).code < 0
        assert host.name in product.run("check-cluster").json["command"]
    product.run_ok(*words)
    assert_rebuilt(trio, host, before, identity)
    assert "is a healthy member" in product.run_ok(*words).json["plan"]["notes"][0]


@pytest.mark.extended  # like the rebuild of a follower; test_restore.py has bare machines
def test_the_leader_is_rebuilt_on_a_bare_machine(trio: RunningCluster) -> None:
    """The new machine has the same name and address; user, programs and certificates are installed first."""
    host = trio.leader()
    before, identity = member_ids(host), cluster_id(host)
    host.reset()
    host.boot()
    # Its new host key.
    trio.product.write_cluster_file(trio.hosts, snapshots=trio.product.snapshot_settings, ssh={"connect_timeout": 3})
    (command,) = trio.product.follow_advice()
    assert "replace-member" in command
    assert_rebuilt(trio, host, before, identity)


@pytest.mark.extended  # like the rebuild of a follower
def test_a_corrupt_member_is_rebuilt_and_the_alarm_is_cleared(trio: RunningCluster) -> None:
    """A value is changed in a follower's file. etcd's periodic check finds it, and refuses clients until the repair."""
    product, before, identity = trio.product, member_ids(trio.hosts[0]), cluster_id(trio.hosts[0])
    trio.update_etcd_settings(corruption_checks=False, extra={"ETCD_CORRUPT_CHECK_TIME": "2s"})
    product.bootstrap()
    leader = trio.leader()
    host = trio.others(leader)[0]
    old = data_dir(host)
    corrupt_value(host)
    wait_until("etcd raises the alarm", lambda: "CORRUPT" in leader.exec("etcdctl alarm list"), 30)
    assert leader.exec_result("etcdctl put anything 1").returncode != 0
    (command,) = product.follow_advice()
    assert f"replace-member {product.file} {host.name}" in command
    assert leader.exec("etcdctl alarm list") == ""
    assert etcdctl(host, "get precious --print-value-only").strip() == "good-value"
    assert host.exec_result(f"grep -q evil-value {old}/member/snap/db").returncode == 0, "the damaged data is kept"
    assert_rebuilt(trio, host, before, identity)


def renumber(host: LabHost, old: str, new: str) -> None:
    """Give the first network card another address, as a DHCP server does."""
    host.exec(f"ip address del {old}/24 dev eth0 && ip address add {new}/24 dev eth0")


@pytest.mark.extended  # test_monitoring.py changes an address, too
def test_a_member_keeps_its_id_when_its_address_changes(trio: RunningCluster) -> None:
    """The member keeps its data and its id."""
    product, host = trio.product, trio.hosts[1]
    before, original = member_ids(host), product.file.read_text()
    content = yaml.safe_load(original)
    content["hosts"][1] |= {"address": "198.18.0.93", "ssh": {**content["hosts"][1]["ssh"], "address": host.address2}}
    product.write(content)
    typo = product.run("bootstrap-cluster")
    assert typo.code == 3, typo.output
    assert "198.18.0.93 is not an address of this host" in typo.output
    renumber(host, host.address, "198.18.0.93")
    product.bootstrap()
    assert member_ids(trio.hosts[0]) == before
    assert "https://198.18.0.93:2380" in etcdctl(host, "member list")
    assert product.bootstrap().json["plan"]["empty"]
    renumber(host, "198.18.0.93", host.address)
    product.file.write_text(original)
    product.bootstrap(*CONFIRM)
    assert member_ids(trio.hosts[0]) == before
    assert_healthy(trio.hosts)


@pytest.mark.extended  # like the rebuild on a bare machine
def test_a_member_moves_to_another_host(trio: RunningCluster, writer: BackgroundWriter, lab: Lab) -> None:
    """A fourth member is added, and the first is removed."""
    product, first, new = trio.product, trio.hosts[0], lab.hosts[3]
    hosts, original = [*trio.hosts, new], yaml.safe_load(trio.product.file.read_text())
    product.write(original | {"hosts": [*original["hosts"], new.ssh_spec()]})
    refusal = product.run("bootstrap-cluster")
    assert refusal.code == 3, refusal.output
    assert f"etcd-flows add-member {product.file} {new.name} --confirm prod-a" in refusal.errors[0]["remedy"]
    assert product.run("add-member", new.name).code == 3, "not without the cluster's name"
    assert product.run("add-member", new.name, *CONFIRM, program=(*KILLED_CLI, f"done/etcd-01/add-{new.name}")).code < 0
    product.follow_advice()
    assert_healthy(hosts)
    assert_member_is_clean(new)
    assert product.bootstrap().json["plan"]["empty"]
    writer.hosts = hosts[1:]
    removal = product.run_ok("remove-member", first.name, *CONFIRM).json
    assert f"delete {first.name} from {product.file} (line" in removal["next"]
    assert first.exec("pidof etcd; systemctl is-enabled etcd 2>/dev/null; true") == ""
    assert first.exec("ls -d /var/lib/etcd/*/member"), "its data is kept"
    product.write(original | {"hosts": [*original["hosts"][1:], new.ssh_spec()]})
    assert_healthy(hosts[1:])
    product.bootstrap()


@pytest.mark.extended  # a cluster of its own
def test_a_member_with_other_data_is_rebuilt_although_a_learner_is_listed(lab: Lab, make_product: MakeProduct) -> None:
    """etcd allows one learner, and a learner is not finished from members that disagree."""
    hosts, settings = lab.boot_fresh_hosts(4), {"corruption_checks": False}
    trio = bootstrap_with_store(make_product(), hosts[:3], etcd=settings)
    product, learner = trio.product, hosts[3]
    product.write_cluster_file(hosts, snapshots=product.snapshot_settings, etcd=settings)
    assert (
        product.run("add-member", learner.name, *CONFIRM, program=(*KILLED_CLI, f"done/{learner.name}/start")).code < 0
    )
    lose_data(learner)
    corrupt_value(trio.others(trio.leader())[0])
    removal = product.run("check-cluster").json["command"]
    product.run_ok("etcdctl", *shlex.split(removal)[3:], as_json=False)
    product.follow_advice()
    assert_healthy(hosts)
    assert {etcdctl(host, "get precious --print-value-only") for host in hosts} == {"good-value\n"}


@pytest.mark.extended  # a cluster of its own
def test_a_lost_host_is_left_out_of_a_restore_and_replaced_at_a_new_address(
    lab: Lab, make_product: MakeProduct
) -> None:
    """The survivor runs without a leader, so its data may be old."""
    survivor, emptied, lost, new = lab.boot_fresh_hosts(4)
    product = bootstrap_with_store(make_product(), [survivor, emptied, lost], ssh={"connect_timeout": 3}).product
    etcdctl(survivor, "put kept after-the-backup")
    lost.reset()
    lose_data(emptied)
    wait_until("the survivor has no leader", lambda: "no leader" in etcdctl(survivor, "endpoint status"), 30)
    survivor.exec(
        f"touch -d '2026-01-02 03:04:05 UTC' {data_dir(survivor)}/member/snap/db {data_dir(survivor)}/member/wal/*"
    )
    restore = ("disaster-restore", "--dead", lost.name)
    dated_by_last_write = "the state of 2026-01-02 03:04:05 UTC"
    assert dated_by_last_write in product.run_ok(*restore, "--plan", as_json=False).output
    restore_output = product.run_ok(*restore, *CONFIRM, as_json=False).output
    assert dated_by_last_write in restore_output
    assert f"how to add it: etcd-flows check-cluster {product.file}" in restore_output

    content = yaml.safe_load(product.file.read_text())
    content["hosts"][2] = new.ssh_spec() | {"name": lost.name}
    product.write(content)
    (command,) = product.follow_advice()
    assert f"replace-member {product.file} {lost.name}" in command
    assert sorted(member_ids(new)) == [survivor.name, emptied.name, lost.name]
    assert etcdctl(new, "get kept --print-value-only") == "after-the-backup\n"
