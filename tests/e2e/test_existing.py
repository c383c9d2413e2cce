"""Clusters that other tools have set up: their data is restored and their members rebuilt, their setup never changes.

The control plane is kubeadm's, with a stand-in for the kubelet and its container runtime (``tests/lab/kubelet.sh``).
``test_kubeadm.py`` has the real ones, which take minutes.
"""

import json
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from tasks.base.config.load import load_cluster
from tasks.machines.etcd.connect import connect_endpoint, list_member_endpoints
from tasks.machines.releases.etcd_versions import NEWEST_ETCD_VERSIONS
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.lab.system import wait_until
from tests.support.ci.wheel import install_from_readme
from tests.support.cli.cluster_cli import CLI, KILLED_CLI, CliResult, join_advice
from tests.support.cli.fixtures import MakeProduct
from tests.support.etcd.members import raw_client
from tests.support.existing_clusters import etcdadm, kubeadm, other_units
from tests.support.existing_clusters.adoption import create_etcdadm_cluster
from tests.support.existing_clusters.external_cluster import (
    LOSE_DATA,
    ExternalCluster,
    describe_files,
    init_cluster_file,
    set_up_operator,
)
from tests.support.interruptions.injection import SSH_REFUSED, interrupt, wait_until_hosts_are_clean

VERSION = NEWEST_ETCD_VERSIONS["3.5"]
_PKI = "/etc/kubernetes/pki/etcd"


@pytest.fixture(scope="module")
def static_pods(lab: Lab, make_product: MakeProduct, etcd_binaries: Callable[[str], Path]) -> ExternalCluster:
    """kubeadm's stacked control plane."""
    install_from_readme()  # first: a control plane that waits for pip uses more CPU time than pip
    product, hosts = make_product(), lab.boot_fresh_hosts(3)
    kubeadm.create_control_plane(hosts, etcd_binaries(VERSION), VERSION)
    return ExternalCluster.discover(product, hosts, kubeadm.ETCDCTL, "/etc/kubernetes")


def control_planes(hosts: list[LabHost]) -> list[bool]:
    """Return the hosts on which an API server runs."""
    return [host.exec_result("pidof -x kube-apiserver").returncode == 0 for host in hosts]


def give_up_writes_of_emptied_node(static_pods: ExternalCluster) -> None:
    """After an upgrade, an emptied node serves alone; what its API server has written there is stored as a snapshot."""
    static_pods.product.run_ok("snapshot-backup", "--accept", "current-data")


def test_a_check_and_a_backup_write_nothing_on_the_hosts(static_pods: ExternalCluster) -> None:
    static_pods.etcdctl(static_pods.hosts[0], "put kept before")
    places = ("/etc", "/opt", "/usr/local", "/var/lib/etcd-flows")
    before = [describe_files(host, *places) for host in static_pods.hosts]
    static_pods.product.run_ok("snapshot-backup")
    findings = static_pods.product.run("check-cluster").json["findings"]
    assert [finding["level"] for finding in findings if finding["check"] == "voters"] == ["ok"]
    assert static_pods.product.bootstrap().json["applied"] is False
    static_pods.assert_unchanged()
    assert [describe_files(host, *places) for host in static_pods.hosts] == before


@pytest.mark.parametrize(
    ("fault", "repair", "cause"),
    [
        ("systemctl disable kubelet", "systemctl enable kubelet", "the kubelet is disabled"),
        (f"mv {_PKI} {_PKI}.old", f"mv -T {_PKI}.old {_PKI}", f"{_PKI} is no longer the directory"),
    ],
    ids=["kubelet", "volume"],
)
def test_a_pod_that_would_not_start_again_is_named(
    static_pods: ExternalCluster, fault: str, repair: str, cause: str
) -> None:
    static_pods.hosts[1].exec(fault)
    try:
        findings = static_pods.product.run("check-cluster").json["findings"]
    finally:
        static_pods.hosts[1].exec(repair)
    (error,) = (finding for finding in findings if finding["check"] == "restart" and finding["level"] != "ok")
    assert (error["host"], error["level"]) == ("etcd-02", "error")
    assert cause in error["text"]


@pytest.mark.extended  # like the failures of the other phases of the preparation
@pytest.mark.parametrize("point", ["start/etcd-02/timeline", "start/etcd-02/state"])
def test_a_failure_while_the_first_timeline_is_recorded_stops_nothing(static_pods: ExternalCluster, point: str) -> None:
    pids = [host.exec("pidof etcd") for host in static_pods.hosts]
    words = ("--snapshot", "latest", "--confirm", "prod-a")
    run = interrupt(static_pods.product, static_pods.hosts, [(point, SSH_REFUSED)], *words, flow="disaster-restore")
    assert [error["state"] for error in run.result.errors] == ["no member was stopped"]
    wait_until_hosts_are_clean(run, static_pods.hosts)
    assert [host.exec("pidof etcd") for host in static_pods.hosts] == pids
    assert control_planes(static_pods.hosts) == [True] * 3
    static_pods.assert_unchanged()


def test_a_restore_of_static_pods_needs_no_override(static_pods: ExternalCluster) -> None:
    static_pods.etcdctl(static_pods.hosts[0], "put kept after")
    # Calico's: its first 15 characters, which are all that the kernel keeps, are those of kube-controller-manager.
    static_pods.hosts[0].exec("cp /bin/sleep /root/kube-controllers && systemd-run /root/kube-controllers infinity")
    report = static_pods.product.run_ok("disaster-restore", "--snapshot", "latest", "--confirm", "prod-a").json
    (lost,) = report["loss"]["lost"]
    assert [copy.rpartition("/")[2].isdigit() for copy in lost["copies"]] == [True] * 3, "where that data is now"
    assert static_pods.hosts[0].exec("pidof kube-controllers")
    assert static_pods.value("kept") == ["before"] * 3
    assert control_planes(static_pods.hosts) == [True] * 3
    static_pods.assert_unchanged()
    for host in static_pods.hosts:
        old_databases = host.exec("ls -d /var/lib/etcd/2*/member/snap/db").split()
        assert len(old_databases) == 2, old_databases


@pytest.mark.extended  # like the rollback of our own clusters
def test_a_member_that_has_rejoined_counts_also_after_a_rollback(static_pods: ExternalCluster) -> None:
    """Two members are emptied. Until an upgrade, the third node's manifest lists all members, so that one rejoins.

    It runs before the large writes of the next test: a replacement after those meets a defect of etcd 3.6
    (design.md#voters).
    """
    product, (first, second, third) = static_pods.product, static_pods.hosts
    for host in (second, third):
        host.exec("kill -STOP $(pidof etcd)")
    first.exec(
        f"until ! {static_pods.etcdctl_command.format(address=first.address)} endpoint health; do :; done; sleep 3"
    )
    second.exec("systemctl stop kubelet")  # a real one would soon wait minutes between two starts
    for host in (second, third):
        host.exec(LOSE_DATA)
    static_pods.wait(third)
    assert f"replace-member {product.file} {second.name}" in product.run("check-cluster").json["command"]

    # The first hook makes the stop fail. After the second, the host is as if its member had rejoined during the run.
    content = yaml.safe_load(product.file.read_text())
    hooks = [
        {"name": "disturb", "machine": first.name, "command": 'echo "# disturbed" >>/var/lib/etcd-flows/timeline.env'},
        {"name": "forget", "machine": third.name, "command": "rm -r /var/lib/etcd/2*"},
    ]
    product.write(content | {"restore": {"before_stop": hooks}})
    (error,) = product.run("disaster-restore", "--snapshot", "latest", "--confirm", "prod-a").errors
    product.write(content)
    assert error["state"] == "the members run on their previous data", error
    first.exec("sed -i /disturbed/d /var/lib/etcd-flows/timeline.env")
    wait_until("the kubelets have started the API servers", lambda: all(control_planes(static_pods.hosts)), 30)

    assert [command.split()[1] for command in product.follow_advice()] == ["replace-member"]
    static_pods.assert_unchanged()
    assert third.exec("ls /var/lib/etcd/*/timeline.json"), "without a quorum, only that shows that its data is current"


@pytest.mark.extended  # like tests/component/test_endpoint_maintenance.py, which has no hosts to lock
def test_members_are_defragmented_and_accept_writes_again_without_a_restart(static_pods: ExternalCluster) -> None:
    pids = [host.exec("pidof etcd") for host in static_pods.hosts]
    static_pods.hosts[0].exec("head -c 1000000 /dev/urandom > /root/large")
    for command in (*["put large < /root/large"] * 5, "del large"):
        revision = json.loads(static_pods.etcdctl(static_pods.hosts[0], f"-w json {command}"))["header"]["revision"]
    static_pods.etcdctl(static_pods.hosts[0], f"compact --physical {revision}")
    databases = static_pods.product.run_ok("maintain-cluster", "--all").json["databases"]
    assert [size["bytes_before"] - size["bytes_after"] > 4_000_000 for size in databases] == [True] * 3

    with connect_endpoint(list_member_endpoints(load_cluster(static_pods.product.file).cluster)[0]) as client:
        raw_client(client).create_alarm(int(client.status().member_id, 16))  # NOSPACE
    assert "maintain-cluster" in static_pods.product.run("check-cluster").json["command"]
    static_pods.product.run_ok("maintain-cluster")
    static_pods.etcdctl(static_pods.hosts[0], "put accepted again")
    assert [host.exec("pidof etcd") for host in static_pods.hosts] == pids
    static_pods.assert_unchanged()


@pytest.mark.extended  # like that of our own clusters
def test_a_key_is_restored(static_pods: ExternalCluster) -> None:
    static_pods.etcdctl(static_pods.hosts[0], "put kept wrong")
    plan = static_pods.product.run_ok(
        "restore-keys", "--from", "latest", "--key", "kept", "--on-conflict", "overwrite"
    ).json
    static_pods.product.run_ok("restore-keys", "--apply", plan["plan"], "--confirm", "prod-a")
    assert static_pods.value("kept") == ["before"] * 3


@pytest.mark.extended  # test_kubeadm.py upgrades with the real kubeadm
def test_kubeadm_upgrade_and_a_reboot_start_the_restored_data(
    static_pods: ExternalCluster, etcd_binaries: Callable[[str], Path]
) -> None:
    """An upgrade writes other manifests, one node after the other: to the same directory as always."""
    first, second, third = static_pods.hosts
    programs = etcd_binaries(NEWEST_ETCD_VERSIONS["3.6"])
    kubeadm.upgrade_node(first, programs, NEWEST_ETCD_VERSIONS["3.6"])
    static_pods.before[0] = describe_files(first, *static_pods.setup)
    static_pods.assert_unchanged()
    kubeadm.upgrade_node(second, programs, NEWEST_ETCD_VERSIONS["3.6"])
    static_pods.before[1] = describe_files(second, *static_pods.setup)
    static_pods.assert_unchanged()
    static_pods.product.run_ok("disaster-restore", "--snapshot", "latest", "--again", "--plan")
    kubeadm.upgrade_node(third, programs, NEWEST_ETCD_VERSIONS["3.6"])
    first.power_cut()
    first.boot()
    static_pods.wait(first)
    static_pods.before = [describe_files(host, *static_pods.setup) for host in static_pods.hosts]
    assert static_pods.value("kept") == ["before"] * 3
    static_pods.assert_unchanged()
    findings = static_pods.product.run("check-cluster").json["findings"]
    (warning,) = (finding for finding in findings if "from before the upgrade" in finding["text"])
    assert static_pods.product.run_printed_command(warning["remedy"]).code == 0
    assert "from before the upgrade" not in static_pods.product.run("check-cluster").output


@pytest.mark.extended  # like the replacement of members of our own
def test_an_emptied_host_is_rebuilt(static_pods: ExternalCluster) -> None:
    host = static_pods.hosts[2]
    host.exec(LOSE_DATA)
    (command,) = static_pods.product.follow_advice()
    assert f"replace-member {static_pods.product.file} {host.name}" in command
    assert static_pods.value("kept") == ["before"] * 3
    give_up_writes_of_emptied_node(static_pods)
    static_pods.assert_unchanged()


@pytest.mark.extended  # the refusals before a restore are tested with the real kubelet
def test_a_member_that_is_started_on_other_data_is_noticed(static_pods: ExternalCluster) -> None:
    """The manifest changes after all checks."""
    product, host, manifest = static_pods.product, static_pods.hosts[0], f"{kubeadm.MANIFESTS}/etcd.yaml"
    product.run_ok("snapshot-backup")
    content = yaml.safe_load(product.file.read_text())
    move = f"cp -p {manifest} /root/; sed -i 's|data-dir=/var/lib/etcd|&/other|' {manifest}"
    product.write(content | {"restore": {"before_stop": [{"name": "move", "machine": host.name, "command": move}]}})
    (error,) = product.run("disaster-restore", "--snapshot", "latest", "--again", "--confirm", "prod-a").errors
    product.write(content)
    assert "etcd does not run the data that it was given" in error["message"], error
    assert "gives etcd the data in /var/lib/etcd/other" in product.run("check-cluster").json["headline"]
    host.exec(f"mv /root/etcd.yaml {manifest}; sleep 3; rm -r /var/lib/etcd/other")
    product.follow_advice()
    static_pods.assert_unchanged()


@pytest.mark.extended  # like the replacement of members of our own
@pytest.mark.parametrize("point", ["done/etcd-02/switch", "start/etcd-02/catch-up", "start/etcd-02/restart"])
def test_following_the_advice_finishes_an_interrupted_replacement(static_pods: ExternalCluster, point: str) -> None:
    host = static_pods.hosts[1]
    before = static_pods.value("kept")
    host.exec(LOSE_DATA)
    killed_run = static_pods.product.run(
        "replace-member", host.name, "--confirm", "prod-a", program=(*KILLED_CLI, point)
    )
    assert killed_run.code < 0, killed_run.output
    host.power_cut()
    host.boot()
    static_pods.product.follow_advice()
    assert static_pods.value("kept") == before
    give_up_writes_of_emptied_node(static_pods)
    static_pods.assert_unchanged()


@pytest.mark.extended  # like the restore of our own clusters
@pytest.mark.parametrize("point", ["done/etcd-02/hold", "start/etcd-02/switch", "start/etcd-01/verify"])
def test_following_the_advice_finishes_an_interrupted_restore(static_pods: ExternalCluster, point: str) -> None:
    """No API server runs before the data is verified."""
    static_pods.etcdctl(static_pods.hosts[0], "put kept again")
    restore = ("disaster-restore", "--snapshot", "latest", "--confirm", "prod-a")
    killed_run = static_pods.product.run(*restore, program=(*KILLED_CLI, point))
    assert killed_run.code < 0, killed_run.output
    assert control_planes(static_pods.hosts) == [False] * 3
    advised_commands = static_pods.product.follow_advice()
    assert len(advised_commands) == 1, advised_commands
    assert control_planes(static_pods.hosts) == [True] * 3
    assert len(set(static_pods.value("kept"))) == 1
    static_pods.assert_unchanged()


@pytest.mark.extended  # like that of our own clusters
def test_old_data_is_removed(static_pods: ExternalCluster) -> None:
    static_pods.product.run_ok("snapshot-backup")
    static_pods.product.run_ok("verify-snapshots")
    result = static_pods.product.run_ok("prune-data-dirs", "--keep", "0", "--confirm", "prod-a")
    assert result.json["applied"]
    for host in static_pods.hosts:
        assert len(host.exec("ls /var/lib/etcd").split()) == 2
    static_pods.assert_unchanged()


@pytest.mark.extended  # like a restore after an interruption
def test_static_pods_are_restored_after_a_total_loss(static_pods: ExternalCluster) -> None:
    """All data and all that etcd-flows has noted on the hosts is gone; the kubelet keeps starting etcd."""
    for host in static_pods.hosts:
        host.exec(
            "rm -rf /var/lib/etcd-flows /opt/etcd-flows; find /var/lib/etcd -mindepth 1 -delete; kill -9 $(pidof etcd)"
        )
    first = static_pods.hosts[0]  # forms a new cluster, as its manifest says
    static_pods.wait(first)
    first.exec("sleep 3")
    restore = ("disaster-restore", "--snapshot", "latest", "--confirm", "prod-a")
    static_pods.product.run_ok(*restore, "--accept", "old-members-off")
    assert len(set(static_pods.value("kept"))) == 1
    static_pods.assert_unchanged()


@pytest.mark.extended  # the next test has a unit that does not exist
def test_a_host_that_kubeadm_has_to_set_up_again_is_refused(static_pods: ExternalCluster) -> None:
    host, path = static_pods.hosts[1], f"{kubeadm.MANIFESTS}/etcd.yaml"
    host.exec(f"mv {path} /root/; while kill $(pidof etcd); do sleep 1; done; find /var/lib/etcd -mindepth 1 -delete")
    (refusal,) = static_pods.product.run("replace-member", host.name, "--confirm", "prod-a").errors
    assert f"{host.name} was reset or reinstalled" in refusal["message"], refusal
    assert len(static_pods.etcdctl(static_pods.hosts[0], "member list").splitlines()) == 3
    host.exec(f"mv /root/etcd.yaml {path}")


@pytest.mark.extended  # like the stacked one
def test_the_external_etcd_of_kubeadm_is_restored_without_changing_its_setup(
    lab: Lab, make_product: MakeProduct, etcd_binaries: Callable[[str], Path]
) -> None:
    hosts = lab.boot_fresh_hosts(3)
    kubeadm.create_control_plane(hosts, etcd_binaries(VERSION), VERSION, stacked=False)
    external = ExternalCluster.discover(make_product(), hosts, kubeadm.ETCDCTL, "/etc/kubernetes")
    external.etcdctl(hosts[0], "put kept before")
    external.product.run_ok("snapshot-backup")
    external.etcdctl(hosts[0], "put kept after")
    external.product.run_ok("disaster-restore", "--snapshot", "latest", "--confirm", "prod-a")
    assert external.value("kept") == ["before"] * 3
    external.assert_unchanged()


@pytest.mark.extended  # the next test restores a single member
@pytest.mark.parametrize(
    "layout",
    [
        pytest.param(other_units.KUBESPRAY, id="kubespray"),
        pytest.param(other_units.DEBIAN, id="Debian"),
        pytest.param(other_units.BY_HAND, id="by hand"),
        pytest.param(other_units.WITH_GROUP, id="with a group"),
        pytest.param(other_units.WITHOUT_TLS, id="without TLS"),
        pytest.param(other_units.WITHOUT_PEER_TLS, id="without peer TLS"),
    ],
)
def test_an_existing_unit_is_restored_and_repaired_without_changing_its_setup(
    layout: other_units.Layout, lab: Lab, make_product: MakeProduct, etcd_binaries: Callable[[str], Path]
) -> None:
    """They differ in users, paths, certificates, flags and variables; Debian's enables no metrics."""
    hosts = lab.boot_fresh_hosts(3)
    other_units.install_cluster(layout, hosts, etcd_binaries(NEWEST_ETCD_VERSIONS["3.6"]))
    external = ExternalCluster.discover(make_product(), hosts, layout.etcdctl_command, *layout.setup)
    external.etcdctl(hosts[0], "put kept before")
    external.assert_unchanged()
    external.product.run_ok("snapshot-backup")
    external.etcdctl(hosts[0], "put kept after")
    external.product.run_ok("disaster-restore", "--snapshot", "latest", "--confirm", "prod-a")
    assert external.value("kept") == ["before"] * 3
    external.assert_unchanged()
    unit = layout.unit
    findings = external.product.check_members().json["findings"]
    assert "latency" in {finding["check"] for finding in findings}, "its metrics are read, on whichever port"
    hosts[1].exec(f"systemctl kill -s KILL {unit}; systemctl stop {unit}; find {layout.data} -mindepth 1 -delete")
    for survivor in (hosts[0], hosts[2]):
        external.wait(survivor)  # with kubespray's settings, a lost leader is replaced only after 5 to 10 s
    assert [command.split()[1] for command in external.product.follow_advice()] == ["replace-member"]
    hosts[1].power_cut()
    hosts[1].boot()
    external.wait(hosts[1])
    assert external.value("kept") == ["before"] * 3
    external.assert_unchanged()
    content = yaml.safe_load(external.product.file.read_text())
    if content["etcd"].pop("peer_scheme", None):
        external.product.write(content)
        (refusal, *_) = external.product.run("disaster-restore", "--snapshot", "latest", "--plan").errors
        assert "peer_scheme: http" in refusal["remedy"], refusal
        return
    del content["etcd"]["existing"]
    external.product.write(content)
    (refusal, *_) = external.product.run("bootstrap-cluster").errors
    assert f"set `existing: {unit}`" in refusal["remedy"], refusal


@pytest.mark.extended  # a cluster of its own
def test_a_restore_also_stops_members_that_their_unit_keeps_starting_without_data(
    lab: Lab, make_product: MakeProduct, etcd_binaries: Callable[[str], Path]
) -> None:
    """The state is ``new``, as after a failed run of kubespray; with ``existing``, they may rejoin by themselves."""
    hosts, layout = lab.boot_fresh_hosts(3), other_units.KUBESPRAY
    other_units.install_cluster(layout, hosts, etcd_binaries(NEWEST_ETCD_VERSIONS["3.6"]))
    for host in hosts[:2]:
        host.exec("sed -i s/STATE=existing/STATE=new/ /etc/etcd.env")
    external = ExternalCluster.discover(make_product(), hosts, layout.etcdctl_command, *layout.setup)
    external.etcdctl(hosts[0], "put kept before")
    for host in hosts[:2]:
        host.exec(f"systemctl kill -s KILL {layout.unit}; systemctl stop {layout.unit}")
        host.exec(f"find {layout.data} -mindepth 1 -delete")
    source = f"{layout.name_member(hosts[2])}:{layout.data}"
    restore = ("disaster-restore", "--from-data-dir", source, "--accept", "old-members-off")
    phases = external.product.run_ok(*restore, "--plan").json["plan"]["phases"]
    assert [len(phase["steps"]) for phase in phases if phase["task"] == "stop-member"] == [3]
    for host in hosts[:2]:
        host.exec(f"systemctl start --no-block {layout.unit}")
    external.product.run_ok(*restore, "--confirm", "prod-a")
    assert external.value("kept") == ["before"] * 3
    external.assert_unchanged()


@pytest.mark.extended  # like the check of static pods
def test_nothing_is_planned_for_a_unit_that_init_describes(
    lab: Lab, make_product: MakeProduct, etcd_binaries: Callable[[str], Path]
) -> None:
    """Clusters of one member; that of etcdadm is also restored."""
    programs = etcd_binaries(VERSION)
    layouts = (other_units.KUBESPRAY, other_units.DEBIAN, other_units.BY_HAND)
    *others, last = hosts = lab.boot_fresh_hosts(4)
    for layout, host in zip(layouts, others, strict=True):
        other_units.install_cluster(layout, [host], programs)
    initial_members = [(last.name, last.address)]
    for path, (content, mode) in etcdadm.etcdadm_files(
        etcdadm.EtcdadmAuthority(), *initial_members[0], initial_members, "token"
    ).items():
        last.write(path, content.decode(), mode)
    for name in ("etcd", "etcdctl"):
        shutil.copy(programs / name, last.root / "opt/bin" / name)
    last.exec("systemctl enable --now etcd")
    for host in hosts:
        product = make_product()
        init_cluster_file(product, [host])
        plan_result = product.run_ok("bootstrap-cluster", "--plan").json
        assert not plan_result["plan"]["phases"], plan_result
    content = yaml.safe_load(product.file.read_text())
    product.write(content | {"etcd": content["etcd"] | {"existing": "other.service"}})
    (refusal,) = product.run("disaster-restore", "--confirm", "prod-a").errors
    assert "there is no other.service" in refusal["message"], refusal
    product.write(content)
    ctl, setup = "/opt/bin/etcdctl.sh", ("/etc/etcd", etcdadm.UNIT_FILE, "/opt/bin")
    external = ExternalCluster(product, [last], ctl, setup, [describe_files(last, *setup)])
    external.etcdctl(last, "put kept before")
    product.run_ok("snapshot-backup")
    external.etcdctl(last, "put kept after")
    product.run_ok("disaster-restore", "--snapshot", "latest", "--confirm", "prod-a")
    assert external.value("kept") == ["before"]
    assert describe_files(last, *setup) == external.before[0]


@pytest.mark.extended  # it needs a release of its own
def test_the_check_says_what_a_restore_of_the_etcd_of_etcdadm_needs(
    lab: Lab, make_product: MakeProduct, etcd_binaries: Callable[[str], Path]
) -> None:
    (host,), product = lab.boot_fresh_hosts(1), make_product()
    other_units.install_cluster(other_units.KUBESPRAY, [host], etcd_binaries("3.5.1"))
    init_cluster_file(product, [host])
    content = yaml.safe_load(product.file.read_text())
    encryption = content["snapshots"]["encryption"]
    encryption["copied_keys"] = [*encryption["recipients"]]  # or the promise would name the key first
    product.write(content)
    product.run_ok("snapshot-backup")
    report = product.run("check-cluster").json
    promise = report["promises"][-1]
    assert promise["state"] == "broken"
    assert "etcdutl 3.5.1 can't raise revisions" in promise["evidence"]
    assert any(f'set `version: "{VERSION}"` below `etcd`' in finding["remedy"] for finding in report["findings"])

    product.write(content | {"etcd": content["etcd"] | {"version": VERSION}})
    assert "raise revisions" not in product.run("check-cluster").output
    product.run_ok("disaster-restore", "--snapshot", "latest", "--confirm", "prod-a")


@pytest.mark.extended  # two clusters of its own
def test_a_second_cluster_on_the_same_hosts_is_restored_and_repaired_without_touching_the_first(
    lab: Lab, make_product: MakeProduct, etcd_binaries: Callable[[str], Path]
) -> None:
    hosts, layout, product = lab.boot_fresh_hosts(3), other_units.KUBESPRAY_EVENTS, make_product()
    for each_layout in (other_units.KUBESPRAY, layout):
        other_units.install_cluster(each_layout, hosts, etcd_binaries(VERSION))
    main = ExternalCluster.discover(make_product(), hosts, other_units.KUBESPRAY.etcdctl_command, "/etc/etcd.env")
    main.etcdctl(hosts[0], "put kept main")
    main.product.run_ok("snapshot-backup")
    main.product.run_ok("disaster-restore", "--snapshot", "latest", "--confirm", "prod-a")
    main_pids = [host.exec("systemctl show -p MainPID etcd") for host in hosts]

    product.store_dir.mkdir()
    environ = set_up_operator(product, hosts) | {"ETCDCTL_ENDPOINTS": f"https://{hosts[0].address}:2383"}
    words = ("init", "events", *(host.address for host in hosts), "--backups", str(product.store_dir))
    init = CliResult.from_process(product.start(*CLI, *words, **environ))
    assert init.code == 0, init.output
    content = yaml.safe_load((product.directory / "events.yaml").read_text())
    content["etcd"]["release"] = {"source": str(product.mirror), "cache": str(product.cache)}
    product.write(content | {"hosts": [entry | {"prefix": None} for entry in content["hosts"]]})
    advice = join_advice(product.run("check-cluster").json)
    assert f"set `prefix: {content['hosts'][0]['prefix']}`" in advice
    assert "not needed" not in advice

    product.write(content)
    events = ExternalCluster(product, hosts, layout.etcdctl_command, ("/etc/etcd-events.env",), [])
    events.etcdctl(hosts[0], "put kept before")
    product.run_ok("snapshot-backup")
    events.etcdctl(hosts[0], "put kept after")
    product.run_ok("disaster-restore", "--snapshot", "latest", "--confirm", "events")
    hosts[1].exec(f"systemctl stop {layout.unit}; find {layout.data} -mindepth 1 -delete")
    events.wait(hosts[0])
    product.run_ok("replace-member", layout.name_member(hosts[1]), "--confirm", "events")
    assert (events.value("kept"), main.value("kept")) == (["before"] * 3, ["main"] * 3)
    assert [host.exec("systemctl show -p MainPID etcd") for host in hosts] == main_pids
    assert [cluster.product.run("check-cluster").json["diagnosis"] for cluster in (main, events)] == ["healthy"] * 2


@pytest.mark.extended  # a cluster of its own
def test_commands_keep_working_when_the_copy_of_the_client_certificate_has_expired(
    lab: Lab, make_product: MakeProduct, etcd_binaries: Callable[[str], Path]
) -> None:
    """With etcdadm's CA, and a ``cryptography`` that refuses its serial number."""
    (host,), product = lab.boot_fresh_hosts(1), make_product()
    ca = create_etcdadm_cluster([host], etcd_binaries(VERSION))
    init_cluster_file(product, [host])
    copy = load_cluster(str(product.file)).cluster.client_certificate
    assert copy is not None
    for path, pem in zip((copy.cert, copy.key), ca.leaf("etcdctl-etcd-client", host.name, "", days=29), strict=True):
        assert path is not None
        path.write_bytes(pem)
    product.environ["PYTHONWARNINGS"] = "error:Parsed a serial number"
    host.exec(f"{etcdadm.WRAPPER} put kept value")

    results = [
        product.run("snapshot-backup", "--verbose", as_json=False),
        product.run("history", "--prefix", "kept", as_json=False),
        product.run("etcdctl", "--", "get", "kept", as_json=False),
        product.run("check-cluster"),
    ]
    assert [result.code for result in results[:3]] == [0, 0, 0], [result.output for result in results]
    assert results[2].stdout == "kept\nvalue\n"
    assert {finding["level"] for finding in results[3].json["findings"] if finding["check"] == "certificates"} == {"ok"}
    key_line = host.exec(f"sed -n 2p {etcdadm.PKI}/server.key").strip()
    assert not any(key_line in result.output for result in results)
    files = [path for path in product.directory.rglob("*") if path.is_file()]
    assert [path for path in files if key_line.encode() in path.read_bytes()] == []


@pytest.mark.extended  # few units have this setting
def test_the_check_names_a_data_directory_that_a_restore_could_not_reach(
    lab: Lab, make_product: MakeProduct, etcd_binaries: Callable[[str], Path]
) -> None:
    """With DynamicUser, systemd keeps it below /var/lib/private, which only root may enter outside the unit."""
    files = {
        path: text.replace("User=etcd", "DynamicUser=yes\nStateDirectory=db").replace("/srv/data", "/var/lib/db")
        for path, text in other_units.WITHOUT_TLS.files.items()
    }
    hosts, product = lab.boot_fresh_hosts(1), make_product()
    other_units.install_cluster(replace(other_units.WITHOUT_TLS, files=files), hosts, etcd_binaries(VERSION))
    settings = {"existing": "db.service", "data_dir": "/var/lib/db", "client_scheme": "http", "peer_scheme": "http"}
    product.write_cluster_file(hosts, etcd=settings)
    findings = product.run("check-cluster").json["findings"]
    (error,) = (finding for finding in findings if finding["level"] == "error")
    assert "the owner of /var/lib/private/db may not enter" in error["text"]
