"""What the adoption of another tool's cluster refuses, and what keeps all other flows away from that cluster."""

from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from flows.destroy_cluster import plan_destroy
from tasks.base.config.cluster import Host
from tasks.errors import CommandFailed, EtcdFlowsError
from tasks.health.advice.diagnoses import diagnose
from tasks.health.advice.evidence import Evidence
from tasks.machines.hosts.adoption_record import PREVIOUS_SETUP_FORMAT, previous_setup_path
from tasks.machines.hosts.facts import DataDirProcess, ServiceFact
from tasks.machines.hosts.kinds.own_setup import MANAGED_FILE_HEADER
from tasks.machines.install.unmanaged import unmanageable_data_errors
from tasks.machines.timelines.record import StateFile
from tasks.operations.adoption.previous_setup import SavePreviousSetup
from tests.support.config.cluster_files import parse_cluster_text
from tests.support.existing_clusters import etcdadm
from tests.support.hosts.simulation import FIRST_TIMELINE, SimulatedHosts, bare_host_facts
from tests.support.members.adoption_plans import authority, change_facts, make_etcdadm_hosts, plan_adoption_of
from tests.support.members.join_plans import recover_from
from tests.support.plans.examples import plan_example_adoption
from tests.support.preflight.host_facts import passing_facts

HostChange = Callable[[SimulatedHosts, Host], None]


@pytest.fixture
def hosts(tmp_path: Path) -> SimulatedHosts:
    return make_etcdadm_hosts(tmp_path)


def get_refusal(make_plan: Callable[[], object]) -> str:
    with pytest.raises(EtcdFlowsError) as excinfo:
        make_plan()
    assert excinfo.value.exit_code == 3
    return str(excinfo.value)


def test_the_data_and_the_setup_are_saved_before_members_are_adopted_one_by_one() -> None:
    plan = plan_example_adoption()
    assert [phase.task for phase in plan.phases] == [
        "safety-snapshot",
        "save-setup",
        "record-timeline",
        "assign-data",
        "install-etcd",
        "check-member",
        *["adopt-member"] * 3,
        *["restrict-peers"] * 3,
        "record-adoption",
    ]
    assert [step.name for step in plan.phases[1].steps] == ["keep"] * 3
    assert [phase.task for phase in plan.phases if phase.undo] == ["adopt-member"] * 3
    assert not any(stage.on_failure for stage in plan.stages)


def test_the_leader_is_stopped_and_restarted_last(hosts: SimulatedHosts) -> None:
    plan = plan_adoption_of(hosts)
    for name in ("stop", "restart"):
        assert [step.host for step in plan.steps if step.name == name] == ["etcd-02", "etcd-03", "etcd-01"]


def with_setting(name: str, value: str) -> HostChange:
    def apply(hosts: SimulatedHosts, host: Host) -> None:
        service = hosts.facts[host.name].service
        change_facts(hosts, host, service=replace(service, environ=(service.environ or {}) | {name: value}))

    return apply


def without_client_tls(hosts: SimulatedHosts, host: Host) -> None:
    for name in ("ETCD_LISTEN_CLIENT_URLS", "ETCD_ADVERTISE_CLIENT_URLS"):
        with_setting(name, f"http://{host.address}:2379")(hosts, host)


def with_cgroup(cgroup: str) -> HostChange:
    def apply(hosts: SimulatedHosts, host: Host) -> None:
        data = hosts.facts[host.name].data_dir
        change_facts(
            hosts, host, data_dir=replace(data, users=(DataDirProcess(77, "/usr/bin/etcd", cgroup, data.path),))
        )

    return apply


def stop_member(hosts: SimulatedHosts, host: Host) -> None:
    change_facts(hosts, host, service=ServiceFact(True), data_dir=replace(hosts.facts[host.name].data_dir, users=()))


def with_other_cluster(hosts: SimulatedHosts, host: Host) -> None:
    assert hosts.statuses
    hosts.statuses[host.name] = replace(hosts.statuses[host.name], cluster_id="d")


def make_unresponsive(hosts: SimulatedHosts, host: Host) -> None:
    assert hosts.statuses
    del hosts.statuses[host.name]


def without_the_key(hosts: SimulatedHosts, host: Host) -> None:
    assert hosts.authority
    hosts.authority = replace(hosts.authority, has_key_file=False)


def with_other_names(hosts: SimulatedHosts, host: Host) -> None:
    hosts.put(host, f"{etcdadm.PKI}/server.crt", authority().leaf("server", "vip", "10.9.9.9")[0], 0o644)


def with_another_ca(name: str) -> HostChange:
    return lambda hosts, host: hosts.put(
        host, f"{etcdadm.PKI}/{name}.crt", etcdadm.EtcdadmAuthority().leaf(name, host.name, host.address)[0], 0o644
    )


POD = with_cgroup(f"/kubepods.slice/pod1.slice/cri-containerd-{'cd' * 32}.scope")
DOCKER = with_cgroup(f"/system.slice/docker-{'ab' * 32}.scope")


@pytest.mark.parametrize(
    ("change_host", "message"),
    [
        (make_unresponsive, "is not healthy"),
        (stop_member, "no etcd is running"),
        (with_other_cluster, "belong to different clusters"),
        (POD, "set `existing: /etc/kubernetes/manifests/etcd.yaml`"),
        (DOCKER, "can't be adopted"),
        (without_the_key, "copy /etc/etcd/pki/ca.crt from a host"),
        (with_another_ca("peer"), "not all signed by the first CA"),
        (with_another_ca("server"), "not all signed by the first CA"),
        (with_setting("ETCD_LISTEN_CLIENT_URLS", "https://127.0.0.1:4001"), "Other ports are not supported"),
        (with_setting("ETCD_LISTEN_METRICS_URLS", "http://10.0.0.12:2381"), "set `metrics_address: 10.0.0.12`;"),
        (with_setting("ETCD_LISTEN_METRICS_URLS", "http://0.0.0.0:9379"), "10.0.0.12` and `metrics_port: 9379`"),
        (with_other_names, "pki: {extra_sans: [vip, 10.9.9.9]}"),
        (lambda hosts, host: change_facts(hosts, host, etcd_version="3.4.23"), "runs etcd 3.4.23"),
        (
            with_setting("ETCD_LISTEN_CLIENT_URLS", "https://10.0.0.12:2379,http://127.0.0.1:2379"),
            "http in ETCD_LISTEN",
        ),
        (without_client_tls, "without certificates (http in ETCD_LISTEN_CLIENT_URLS)"),
        (with_setting("ETCD_LISTEN_CLIENT_URLS", "https://0.0.0.0:2379"), "set listen_address"),
        (with_setting("ETCD_PEER_AUTO_TLS", "true"), "without certificates (ETCD_PEER_AUTO_TLS)"),
        (with_setting("ETCD_TRUSTED_CA_FILE", ""), "without certificates (no ETCD_TRUSTED_CA_FILE)"),
        (with_setting("ETCD_MAX_TXN_OPS", "10000"), "etcd: {extra: {ETCD_MAX_TXN_OPS: '10000'}}"),
        (with_setting("ETCD_HEARTBEAT_INTERVAL", "250"), "etcd: {heartbeat_ms: 250}"),
        (with_setting("ETCD_ENABLE_V2", "true"), "a restore would lose them"),
        (with_setting("ETCD_FORCE_NEW_CLUSTER", "true"), "a cluster of its own"),
        (with_setting("ETCD_DATA_DIR", "/srv/etcd"), "keeps its data in /srv/etcd"),
        (with_setting("ETCD_WAL_DIR", "/srv/wal"), "write-ahead log in /srv/wal"),
    ],
)
def test_a_member_that_is_unhealthy_or_would_lose_something_is_refused(
    hosts: SimulatedHosts, change_host: HostChange, message: str
) -> None:
    change_host(hosts, hosts.cluster.host("etcd-02"))
    assert message in get_refusal(lambda: plan_adoption_of(hosts))


@pytest.mark.parametrize(
    "change_host",
    [
        with_setting("ETCD_WAL_DIR", "/var/lib/etcd/member/wal"),
        with_setting("ETCD_DATA_DIR", "/var/lib/etcd/"),
        with_setting("ETCD_ENABLE_V2", "false"),
        with_setting("ETCD_LISTEN_METRICS_URLS", "http://127.0.0.1:2381"),
        with_setting("ETCD_HEARTBEAT_INTERVAL", "100"),
    ],
)
def test_settings_that_equal_the_defaults_are_accepted(hosts: SimulatedHosts, change_host: HostChange) -> None:
    change_host(hosts, hosts.cluster.host("etcd-02"))
    assert not plan_adoption_of(hosts).empty


@pytest.mark.parametrize(
    ("change_host", "message"),
    [
        (lambda hosts, host: None, "The data is live: do not move"),
        (stop_member, "has the data of etcd.service, which etcd-flows did not set up"),
        (POD, "container cdcdcdcdcdcd"),
        (DOCKER, "in the Docker container abababababab"),
        (with_cgroup("/user.slice/user-0.slice/session-3.scope"), "in the unit session-3.scope"),
    ],
)
def test_bootstrap_and_destroy_refuse_the_cluster_of_another_tool(
    hosts: SimulatedHosts, change_host: HostChange, message: str
) -> None:
    for host in hosts.cluster.hosts:
        change_host(hosts, host)
    assert message in get_refusal(hosts.plan)
    assert message in get_refusal(lambda: plan_destroy(hosts.inspect(), delete_data=True))


def save_setup_records(hosts: SimulatedHosts, **changes: Any) -> None:
    """Write the records that the adoption writes first."""
    for step in plan_adoption_of(hosts).phases[1].steps:
        assert isinstance(step.action, SavePreviousSetup)
        host, setup = hosts.cluster.host(step.host), replace(step.action.setup, **changes)
        hosts.put(host, previous_setup_path(host), PREVIOUS_SETUP_FORMAT.to_json(setup), 0o600)


def test_an_unfinished_adoption_is_finished_or_undone_first(hosts: SimulatedHosts) -> None:
    save_setup_records(hosts)
    assert "adopt-cluster" in diagnose(Evidence(hosts.inspect())).command
    assert "is unfinished" in get_refusal(hosts.plan)
    assert "is running with this data" in get_refusal(lambda: plan_destroy(hosts.inspect(), delete_data=True))
    assert "stop" not in {step.name for step in plan_destroy(hosts.inspect(), delete_data=False).steps}


def test_a_host_that_was_replaced_during_an_adoption_blocks_all_but_the_return(hosts: SimulatedHosts) -> None:
    save_setup_records(hosts)
    host = hosts.cluster.hosts[-1]
    hosts.remove(host, previous_setup_path(host))
    bare_facts = bare_host_facts(hosts.cluster, host)
    change_facts(hosts, host, data_dir=bare_facts.data_dir, service=bare_facts.service)
    state = hosts.inspect()
    assert diagnose(Evidence(state)).flow == "destroy-cluster"
    assert host.name in state.blocking_errors, "replace-member refuses such a host"
    assert "set `existing`" not in get_refusal(lambda: plan_adoption_of(hosts))


@pytest.mark.parametrize(
    ("setup_changes", "message"),
    [
        ({"version": "3.6.1"}, "it has etcd 3.6.1"),
        ({"ca": "0" * 64}, "the CA was replaced"),
        ({"peer_url": "https://10.9.9.9:2380"}, "it has the address"),
        ({"expires": int((datetime.now(UTC) - timedelta(days=1)).timestamp())}, "its certificates expired"),
        ({}, "this host has none"),
    ],
)
def test_a_previous_setup_that_would_not_work_is_not_started(
    hosts: SimulatedHosts, setup_changes: dict[str, Any], message: str
) -> None:
    save_setup_records(hosts, state="adopted", **setup_changes)
    for host in hosts.cluster.hosts:
        hosts.put(host, etcdadm.UNIT_FILE, MANAGED_FILE_HEADER.encode(), 0o644)
    if not setup_changes:
        hosts.remove(host, previous_setup_path(host))
        change_facts(
            hosts,
            host,
            state=StateFile(FIRST_TIMELINE, host.paths.data_dir, hosts.cluster.initial_cluster, "token")
            .to_bytes()
            .decode(),
        )
    assert message in get_refusal(lambda: plan_destroy(hosts.inspect(), delete_data=False))
    plan = plan_destroy(hosts.inspect(), delete_data=False, accept=["no-restart"])
    assert {"put-back", "start"} & {step.name for step in plan.steps} == {"put-back"}


@pytest.fixture
def adopted_hosts(hosts: SimulatedHosts) -> SimulatedHosts:
    """The same hosts after a finished adoption."""
    save_setup_records(hosts, state="adopted")
    for host in hosts.cluster.hosts:
        hosts.put(host, etcdadm.UNIT_FILE, MANAGED_FILE_HEADER.encode(), 0o644)
    return hosts


def test_all_members_are_stopped_before_any_starts_with_its_previous_setup(adopted_hosts: SimulatedHosts) -> None:
    (stage,) = plan_destroy(adopted_hosts.inspect(), delete_data=False).stages
    assert [(phase.task, len(phase.hosts)) for phase in stage.phases] == [
        ("check-setup", 3),
        ("record-return", 3),
        ("stop-member", 3),
        ("uninstall-etcd", 3),
        ("restore-setup", 3),
        ("start-member", 3),
        ("clean-up-host", 3),
    ]


def test_a_failed_return_says_how_to_finish_or_undo_it(adopted_hosts: SimulatedHosts) -> None:
    (stage,) = plan_destroy(adopted_hosts.inspect(), delete_data=False).stages
    error = recover_from(stage, CommandFailed("etcd did not start"))
    assert error.state == "the return is unfinished, and the cluster may be down; its data is kept"
    assert "--accept no-restart" in str(error.remedy)
    assert "adopt-cluster" in str(error.remedy)


def test_no_previous_setup_is_started_if_the_data_is_deleted(adopted_hosts: SimulatedHosts) -> None:
    (stage,) = plan_destroy(adopted_hosts.inspect(), delete_data=True).stages
    assert "start-member" not in [phase.task for phase in stage.phases]
    assert stage.on_failure is None, "its error would say that the data is kept"


def test_with_existing_a_wrong_scheme_is_refused_with_the_key_to_set() -> None:
    text = "name: prod-a\nhosts: [{name: etcd-01, address: 10.0.0.11}]\netcd: {existing: etcd.service}\n"
    cluster = parse_cluster_text(text).cluster
    (host,) = cluster.hosts
    service = ServiceFact(True, environ={"ETCD_INITIAL_ADVERTISE_PEER_URLS": "http://10.0.0.11:2380"})
    (refusal,) = unmanageable_data_errors(cluster, host, passing_facts(host, service=service))
    assert refusal.remedy == "set `peer_scheme: http` in the section `etcd`"
