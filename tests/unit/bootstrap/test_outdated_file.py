"""Whichever setting has changed since, a plan with the earlier cluster file deletes, grants and reverts nothing."""

import re
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from flows.bootstrap_cluster import confirm_risks
from flows.declarations.clusters import BootstrapCluster
from flows.runtime import outdated_file
from tasks.base.config.cluster import Cluster
from tasks.base.config.setting_history import SettingHistory
from tasks.base.config.snapshots import RetentionSettings
from tasks.base.run import Run
from tasks.data.cluster.outdated_file import judge_state
from tasks.data.cluster.state import ClusterState
from tasks.data.snapshots.bundle.current_file import judge_cluster_file
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.errors import EtcdFlowsError
from tasks.machines.hosts.history_file import history_file_path
from tasks.machines.install.config import render_config_files
from tasks.machines.parallel import ParallelResults
from tasks.machines.plans.model import Plan, Step, make_plan
from tasks.machines.plans.phases import host_phase
from tasks.operations.backup import pruning
from tasks.operations.shared_steps.users import UserPlan
from tests.support.config.schema_edits import SETTINGS, make_two_files
from tests.support.hosts.simulation import SimulatedHosts, bare_host_facts
from tests.support.members.bootstrap_plans import new_hosts, plan_heartbeat_change
from tests.support.snapshots.store_builder import TRUSTED, add_stored_snapshot

__all__ = ["new_hosts"]
pytestmark = pytest.mark.slow

#: What belongs to one machine; credentials; what the members report; and the name, by which the stores are found.
NOT_COMPARED = re.compile(
    r"""(.*\.)?(ssh|release|retries|client_certificate|client_login)\..*
    |.*\.(directory|state_dir|textfile_directory|textfile_target|rules|ca|connection)
    |endpoints|.*\.(s3|azure)\.(endpoint|region|style|profile|\w+_token|(access|secret|account)_key)
    |pki\.(shared|passphrase)|snapshots\.(encryption\.(identity|copied_keys)|signing\.private_key)
    |.*\.(slack\.url|secret_url|token|key|secrets|(email|grafana)\.password)
    |etcd\.(version|existing|client_scheme|peer_scheme|start_timeout)|hosts\.name|name""",
    re.VERBOSE,
)
NO_OPTIONS: dict[str, Any] = {}


def record(*clusters: Cluster) -> SettingHistory:
    """The history after backups with these files, each of which was confirmed."""
    history = SettingHistory()
    for cluster in clusters:
        history = judge_cluster_file(cluster, history).record([""])
    return history


@pytest.fixture(params=[name for name in SETTINGS if not NOT_COMPARED.fullmatch(name)])
def setting(request: pytest.FixtureRequest) -> str:
    return str(request.param)


def list_file_pairs(setting: str) -> list[tuple[Cluster, Cluster]]:
    """The earlier and the current file: the setting was added, and it was removed."""
    first, second = (cluster.with_version("3.6.16") for cluster in make_two_files(setting))
    return [(first, second), (second, first)]


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> DirectoryStore:
    store, now = DirectoryStore("local", tmp_path_factory.mktemp("store"), "prod-a"), datetime.now(UTC)
    for number in range(4):
        add_stored_snapshot(store, now - timedelta(hours=9 - number), level="opened")
    return store


def plan_retention(cluster: Cluster, history: SettingHistory, store: DirectoryStore, state_dir: Path) -> Plan:
    """Of four snapshots, the rules keep three."""
    retention = RetentionSettings(last=3, hourly=0, daily=0, weekly=0, monthly=0)
    signing = cluster.snapshots.signing.replace(trusted_keys=(TRUSTED,))
    snapshots = cluster.snapshots.model_copy(update={"retention": retention, "signing": signing})
    cluster = replace(cluster, snapshots=snapshots, pki=cluster.pki.replace(state_dir=state_dir))
    cluster = replace(cluster, file_status=judge_cluster_file(cluster, history))
    with Run():
        return pruning.review_stores(cluster, {"local": store}).plan


def test_retention_deletes_nothing(
    setting: str, store: DirectoryStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pruning, "_read_host_clocks", lambda _hosts: ParallelResults({}, {}))
    monkeypatch.setattr(pruning, "read_recorded_timelines", lambda _cluster, _hosts: [])
    for earlier, current in list_file_pairs(setting):
        assert not plan_retention(earlier, record(earlier, current), store, tmp_path).steps
    if not setting.endswith("recipients"):  # the stored snapshots are not encrypted
        assert plan_retention(current, record(earlier, current), store, tmp_path).steps


def observe_with_earlier_file(earlier: Cluster, current: Cluster, hosts: SimulatedHosts) -> ClusterState:
    """The hosts have the files of the current cluster file, and the history."""
    hosts.cluster, lines = earlier, "\n".join(record(earlier, current).lines).encode()
    hosts.facts = {host.name: bare_host_facts(earlier, host) for host in earlier.hosts}
    for host in earlier.hosts:
        hosts.put(host, history_file_path(host), lines, 0o600)
        for file in render_config_files(current, current.host(host.name)):
            hosts.put(host, file.path, file.content, file.mode, file.owner, file.group)
    return hosts.inspect()


def judge(state: ClusterState) -> ClusterState:
    return replace(state, cluster=replace(state.cluster, file_status=judge_state(state, ())))


def test_a_confirmation_of_something_else_names_the_outdated_settings_that_it_confirms_too(
    new_hosts: Callable[..., SimulatedHosts],
) -> None:
    earlier, current = list_file_pairs("snapshots.retention.last")[0]
    state = judge(observe_with_earlier_file(earlier, current, new_hosts()))
    plan = make_plan("bootstrap-cluster", "prod-a", [host_phase("a", "a", [Step("etcd-01", "any", "any")])])
    assert not confirm_risks(state, plan, BootstrapCluster(**NO_OPTIONS)).notes

    with pytest.raises(EtcdFlowsError) as refusal:
        confirm_risks(state, plan, BootstrapCluster(**NO_OPTIONS), UserPlan(plan.steps, lockouts=plan.steps))
    assert "snapshots.retention.last" in str(refusal.value)
    confirmed = confirm_risks(state, plan, BootstrapCluster(confirm="prod-a", **NO_OPTIONS))
    assert "snapshots.retention.last" in str(confirmed.notes[0])


@pytest.mark.parametrize(
    ("current_settings", "replaced", "expected"),
    [
        ({"log_level": "warn"}, "ETCD_LOG_LEVEL=info", {"etcd.log_level"}),
        ({"extra": {"ETCD_MAX_TXN_OPS": "256"}}, "ETCD_MAX_TXN_OPS", {"etcd.extra[ETCD_MAX_TXN_OPS]"}),
        ({"log_level": "warn"}, "ETCD_LOG_LEVEL=debug", set()),  # an edit
        ({}, "ETCD_LOG_LEVEL=info", set()),  # the hosts have that value again
    ],
)
def test_what_release_0_3_0_has_recorded_as_replaced_is_still_outdated(
    new_hosts: Callable[..., SimulatedHosts], current_settings: dict[str, Any], replaced: str, expected: set[str]
) -> None:
    hosts = new_hosts()
    earlier = hosts.cluster
    state = observe_with_earlier_file(earlier, replace(earlier, etcd=earlier.etcd.replace(**current_settings)), hosts)
    for host in earlier.hosts:
        hosts.put(host, history_file_path(host), f"{sha256(replaced.encode()).hexdigest()}\n".encode(), 0o600)
    assert judge(replace(state, facts=hosts.facts)).cluster.file_status.outdated == expected


def test_a_change_is_recorded_before_its_first_step(
    new_hosts: Callable[..., SimulatedHosts], monkeypatch: pytest.MonkeyPatch
) -> None:
    hosts, written, module = new_hosts(), list[SettingHistory](), import_module("flows.bootstrap_cluster")
    plan, (earlier, current) = plan_heartbeat_change(hosts), list_file_pairs("etcd.heartbeat_ms")[0]
    state = hosts.inspect()
    state = replace(state, cluster=replace(state.cluster, file_status=judge_cluster_file(current, record(earlier))))

    def interrupt(*_: object, while_applying: Callable[[None], Any] = nullcontext) -> None:
        with while_applying(None):
            raise KeyboardInterrupt

    monkeypatch.setattr(module, "apply_plan", interrupt)
    monkeypatch.setattr(module, "plan_bootstrap", lambda *_: plan)
    monkeypatch.setattr(module, "refresh_state", lambda *_: state)
    monkeypatch.setattr(module, "inspect_users", lambda _: UserPlan(()))
    monkeypatch.setattr(module, "check_needs", lambda *_, **__: None)
    monkeypatch.setattr(module.checks, "run_preflight_for_plan", lambda *_: ())
    monkeypatch.setattr(outdated_file, "write_host_history", lambda _host, history: written.append(history))
    with Run(), pytest.raises(KeyboardInterrupt):
        module.apply_cluster_file(state, state.cluster.release.version, BootstrapCluster(**NO_OPTIONS))
    assert [judge_cluster_file(earlier, history).earlier for history in written] == [{"etcd.heartbeat_ms"}] * 3


@pytest.mark.parametrize("name", [name for name in SETTINGS if NOT_COMPARED.fullmatch(name)])
def test_the_settings_of_one_machine_make_no_file_outdated(name: str) -> None:
    first, second = make_two_files(name)
    assert not judge_cluster_file(first, record(first, second)).outdated
