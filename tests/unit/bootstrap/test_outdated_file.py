"""Whichever setting has changed since, a plan with the earlier cluster file deletes, grants and reverts nothing."""

import re
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import replace
from hashlib import sha256
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from flows.bootstrap_cluster import confirm_risks
from flows.declarations.clusters import BootstrapCluster, DestroyCluster
from flows.declarations.options import FlowOptions
from flows.runtime import outdated_file
from flows.runtime.apply import apply_plan
from flows.runtime.cluster_flow import DirectFlow
from flows.runtime.needed_sections import FLOWS_THAT_ACCEPT
from tasks.base.config.cluster import Cluster
from tasks.base.config.setting_history import SettingHistory
from tasks.base.run import Run
from tasks.data.cluster.locking import cluster_lock
from tasks.data.cluster.outdated_file import judge_state
from tasks.data.cluster.state import ClusterState
from tasks.data.snapshots import judge_cluster_file
from tasks.errors import EtcdFlowsError, Refused
from tasks.machines.hosts import history_file
from tasks.machines.hosts.env_file import parse_env_file
from tasks.machines.hosts.history_file import history_file_path
from tasks.machines.install.actions import WriteConfig
from tasks.machines.install.config import render_config_files
from tasks.machines.pki.writing import WriteCertificates
from tasks.machines.plans.model import Step, make_plan
from tasks.machines.plans.phases import host_phase
from tasks.machines.ssh.shell import FileWrite
from tasks.operations.shared_steps.users import UserPlan
from tests.support.config.cluster_files import MINIMAL, load_cluster_text
from tests.support.config.schema_edits import SETTINGS, make_two_files
from tests.support.hosts.simulation import SimulatedHosts, bare_host_facts
from tests.support.members.bootstrap_plans import new_hosts, plan_heartbeat_change
from tests.support.members.outdated_site import OutdatedSite, ShownPlan, record

__all__ = ["new_hosts"]
pytestmark = pytest.mark.slow

#: What belongs to one machine; credentials; what the members report; and the name, by which the stores are found.
#: The names of the hosts have a test of their own.
NOT_COMPARED = re.compile(
    r"""(.*\.)?(ssh|release|retries|client_certificate|client_login)\..*
    |.*\.(directory|state_dir|textfile_directory|textfile_target|rules|ca|connection)
    |endpoints|.*\.(s3|azure)\.(endpoint|region|style|profile|\w+_token|(access|secret|account)_key)
    |pki\.(shared|passphrase)|snapshots\.(encryption\.(identity|copied_keys)|signing\.private_key)
    |.*\.(slack\.url|secret_url|token|key|secrets|(email|grafana)\.password)
    |etcd\.(version|existing|client_scheme|peer_scheme|start_timeout)|hosts\.name|name""",
    re.VERBOSE,
)
#: A flow finds the members by these, so it can't take them from the members; it may fail for a wrong one.
LOCATIONS = re.compile(r"hosts\.((peer_)?(listen_)?address|service|prefix|data_dir)|etcd\.(\w+_dir|user)")
NO_OPTIONS: dict[str, Any] = {}
CONFIRMED: dict[str, Any] = {"confirm": "prod-a"}
LAST_MEMBER = {"member": "etcd-03", "accept": ("current-data",), **CONFIRMED}
RUNS: list[tuple[str, dict[str, Any]]] = [
    ("snapshot-backup", {"plan_only": True}),
    ("prune-snapshots", {}),
    ("bootstrap-cluster", {}),
    ("adopt-cluster", CONFIRMED),
    ("upgrade-cluster", {}),
    ("maintain-cluster", {"every": True}),
    ("renew-certificates", {"every": True}),
    ("rotate-ca", {"stage": "trust", **CONFIRMED}),
    ("enable-monitoring", {}),
    ("enable-monitoring", {"remove": True}),
    ("prune-data-dirs", CONFIRMED),
    ("destroy-cluster", CONFIRMED),
    ("remove-member", LAST_MEMBER),
    ("disaster-restore", {"snapshot": "latest", "again": True, "accept": ("blocked-peers",), **CONFIRMED}),
    ("replace-member", LAST_MEMBER),
    ("add-member", LAST_MEMBER),
]
REMOVING_FLOWS = {"enable-monitoring", "prune-data-dirs", "destroy-cluster", "remove-member"}
NEVER_REFUSED = {"snapshot-backup", "prune-snapshots", "disaster-restore", "replace-member", "add-member"}
_MONITORED = load_cluster_text(MINIMAL + "monitoring: {host: {machine: etcd-01}}")
MONITORING: dict[str, Any] = {"monitoring": _MONITORED.monitoring, "monitoring_host": _MONITORED.monitoring_host}


@pytest.fixture(params=[name for name in SETTINGS if not NOT_COMPARED.fullmatch(name)])
def setting(request: pytest.FixtureRequest) -> str:
    return str(request.param)


def list_file_pairs(setting: str) -> list[tuple[Cluster, Cluster]]:
    """The earlier and the current file: the setting was added, and it was removed."""
    first, second = (cluster.with_version("3.6.16") for cluster in make_two_files(setting))
    if setting == "monitoring.metrics.scheme":  # https needs authentication
        first, second = replace(first, clients={}), replace(second, clients={})
    return [(first, second), (second, first)]


def list_harms(shown: ShownPlan, site: OutdatedSite, setting: str) -> Iterator[str]:
    """Yield what a plan deletes, and what it gives the members or clients that the current file does not."""
    current = site.current
    for step in shown.plan.steps:
        if step.name == "prune" or (step.name.startswith(("user-", "enable-auth")) and not step.host):
            yield step.summary
        if isinstance(step.action, WriteConfig) and not LOCATIONS.fullmatch(setting):
            host = current.host(step.host)
            expected = {file.path: file.content for file in render_config_files(current, host)}
            for file in step.action.files:
                if file.path in (host.paths.env_file, host.paths.unit_file):
                    yield from map(str, read_variables(file.content) ^ read_variables(expected[file.path]))
        if isinstance(step.action, WriteCertificates):
            text = repr(step.action.leaves)
            yield from (name for name in {*site.earlier.pki.extra_sans} - {*current.pki.extra_sans} if name in text)
            if current.pki.ca_key == "operator" and step.action.copy_ca_key:
                yield "the CA's key"
    if shown.users and shown.users != site.users:
        yield f"the users {shown.users}"


def read_variables(content: bytes) -> set[tuple[str, str]]:
    variables = {"ETCD_METRICS": "basic"} | parse_env_file(content.decode())
    return set(variables.items())


def test_no_flow_deletes_grants_or_reverts_anything(
    setting: str, new_hosts: Callable[..., SimulatedHosts], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number, (earlier, current) in enumerate(list_file_pairs(setting)):
        (directory := tmp_path / str(number)).mkdir()
        with monkeypatch.context() as patch:
            site = OutdatedSite(earlier, current, new_hosts(), directory, patch)
            assert site.plan("prune-snapshots", site.current).plan.steps
            for flow, options in RUNS:
                if "member" in options and flow != "remove-member":
                    site.empty_host(options["member"], is_member=flow == "replace-member")
                result = plan_or_refuse(site, flow, options)
                if isinstance(result, ShownPlan):
                    assert flow not in REMOVING_FLOWS
                    assert not list(list_harms(result, site, setting)), flow
                elif result and not LOCATIONS.fullmatch(setting):
                    assert flow not in NEVER_REFUSED, result
                    assert "the cluster file is outdated" in result, flow


def plan_or_refuse(site: OutdatedSite, flow: str, options: dict[str, Any]) -> ShownPlan | str:
    """The plan with the earlier file, or the error; empty if that file has no use for the flow."""
    cluster = replace(site.earlier, **MONITORING) if "remove" in options else site.earlier
    if flow == "enable-monitoring" and not cluster.monitoring_host:
        return ""
    try:
        return site.plan(flow, cluster, **options)
    except EtcdFlowsError as error:
        return f"{flow}: {error}"


@pytest.mark.parametrize("was_added", [True, False])
def test_a_copy_with_earlier_hosts_removes_nothing_and_brings_no_host_back(
    was_added: bool, new_hosts: Callable[..., SimulatedHosts], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    texts = (MINIMAL, f"{MINIMAL}  - {{name: etcd-04, address: 10.0.0.14}}\n")
    earlier, current = (
        load_cluster_text(f"{text}clients: {{}}").with_version("3.6.16") for text in texts[:: 1 if was_added else -1]
    )
    site = OutdatedSite(earlier, current, new_hosts(), tmp_path, monkeypatch)
    assert not site.plan("prune-snapshots", site.earlier).plan.steps
    for flow, options in (("renew-certificates", NO_OPTIONS), ("destroy-cluster", CONFIRMED)):
        assert "earlier values of hosts[etcd-04]" in str(plan_or_refuse(site, flow, options))
    with pytest.raises(Refused, match="is outdated" if was_added else "etcd-04 is not a member"):
        site.plan("bootstrap-cluster", site.earlier)
    if not was_added:
        shown = site.plan("disaster-restore", site.earlier, **dict(RUNS)["disaster-restore"])
        assert ("etcd-04" in shown.plan.hosts, shown.users) == (False, site.users)


def test_a_record_in_a_store_keeps_no_restore_away_from_a_host(new_hosts: Callable[..., SimulatedHosts]) -> None:
    cluster = load_cluster_text(MINIMAL).with_version("3.6.16")
    state = observe_with_earlier_file(cluster, cluster, new_hosts())  # no member responds
    status = judge_state(state, [SettingHistory(frozenset({"99:-:hosts[etcd-03]"}))])
    assert status.earlier == {"hosts[etcd-03]"}
    with Run():
        state = outdated_file.keep_current_settings(replace(state, cluster=replace(state.cluster, file_status=status)))
    assert state.cluster.hosts == cluster.hosts


def test_a_flow_that_inspects_no_host_is_refused_before_its_first_change(
    new_hosts: Callable[..., SimulatedHosts], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = OutdatedSite(*list_file_pairs("receivers.severity")[0], new_hosts(), tmp_path, monkeypatch)
    plan = make_plan("any", "prod-a", [host_phase("a", "a", [Step("etcd-01", "any", "any")])])
    monkeypatch.setattr("flows.runtime.cluster_flow.load_flow_cluster", lambda *_: site.earlier)

    def forget_to_inspect(cluster: Cluster, _options: DestroyCluster) -> Any:
        apply_plan(cluster, plan, cluster_lock(cluster, "any"), lambda _: plan)

    with pytest.raises(Refused, match="the cluster file is outdated"):
        DirectFlow(DestroyCluster, forget_to_inspect)("prod-a", DestroyCluster(**CONFIRMED))


@pytest.mark.parametrize("flow", FLOWS_THAT_ACCEPT)
def test_the_option_that_a_refusal_names_lets_the_flow_run(
    flow: str, new_hosts: Callable[..., SimulatedHosts], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = OutdatedSite(*list_file_pairs("etcd.quota")[0], new_hosts(), tmp_path, monkeypatch)
    options = dict(RUNS)[flow]
    assert "add --accept earlier-settings" in str(plan_or_refuse(site, flow, options))
    accept = (*options.get("accept", ()), "earlier-settings")
    assert site.plan(flow, site.earlier, **options | {"accept": accept}).plan.flow == flow


def test_all_flows_with_a_plan_are_tried() -> None:
    names = {declaration.flow.name for declaration in FlowOptions.__subclasses__() if hasattr(declaration, "plan_only")}
    assert names - {flow for flow, _ in RUNS} == {"restore-keys", "verify-snapshots"}  # they apply no setting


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


def test_a_new_record_keeps_that_of_release_0_3_0_and_what_it_shows(
    new_hosts: Callable[..., SimulatedHosts], monkeypatch: pytest.MonkeyPatch
) -> None:
    hosts, files = new_hosts(), list[FileWrite]()
    earlier = load_cluster_text(MINIMAL + "etcd: {log_level: warn}").with_version("3.6.16")
    observe_with_earlier_file(earlier, load_cluster_text(MINIMAL).with_version("3.6.16"), hosts)
    line = sha256(b"ETCD_LOG_LEVEL=warn").hexdigest()
    for host in earlier.hosts:
        hosts.put(host, history_file_path(host), line.encode(), 0o600)
    monkeypatch.setattr(history_file, "open_shell", lambda _: nullcontext(SimpleNamespace(write_files=files.extend)))
    with Run():
        outdated_file.record_file_on_hosts(judge(hosts.inspect()), ["hosts[etcd-01]"])
    assert [(line in file.content.decode(), b"log_level" in file.content) for file in files] == [(True, False)] * 3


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
    monkeypatch.setattr(outdated_file, "write_host_history", lambda _host, _facts, history: written.append(history))
    with Run(), pytest.raises(KeyboardInterrupt):
        module.apply_cluster_file(state, state.cluster.release.version, BootstrapCluster(**NO_OPTIONS))
    assert [judge_cluster_file(earlier, history).earlier for history in written] == [{"etcd.heartbeat_ms"}] * 3


@pytest.mark.parametrize("name", [name for name in SETTINGS if NOT_COMPARED.fullmatch(name) and name != "hosts.name"])
def test_the_settings_of_one_machine_make_no_file_outdated(name: str) -> None:
    first, second = make_two_files(name)
    assert not judge_cluster_file(first, record(first, second)).outdated
