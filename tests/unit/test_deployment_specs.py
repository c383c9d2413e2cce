"""Which deployments are registered, and how those on a server are updated."""

import json
import re
from collections import Counter
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import takewhile
from pathlib import Path
from pkgutil import resolve_name
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock
from uuid import UUID, uuid4

import httpx
import pytest
import yaml
from cronsim import CronSim
from hypothesis import given
from hypothesis import strategies as st
from prefect.exceptions import ObjectNotFound, PrefectHTTPStatusError

from deployments.cli.cluster_files import duplicate_cluster_errors, load_all_clusters
from deployments.cli.commands.trigger import parse_flow_parameters
from deployments.server.api import REGISTRATION_INCOMPLETE, PrefectApiError, translate_api_errors
from deployments.server.automations import build_automation_specs, missed_backup_automations
from deployments.server.notifications import build_automations, register_automations
from deployments.server.register import RegistrationPlan, _build_fields, plan_registration, register_deployments
from deployments.server.specs import (
    DEFAULT_QUEUE,
    SCHEDULED_QUEUE,
    SNAPSHOTS_QUEUE,
    ClusterEntry,
    DeploymentSpec,
    Placement,
    build_deployment_specs,
    build_git_pull_steps,
    diff_registrations,
)
from flows.declarations import FLOWS, FLOWS_BY_NAME
from flows.declarations.deployments import DEFAULT_WORK_POOL, FILE_SCHEDULES_KEY, deployment_name
from flows.declarations.options import FlowOptions
from flows.runtime.cluster_flow import get_direct_flow
from tasks.base.config.backup_age import max_backup_age_for_cron
from tasks.base.config.cluster import Cluster
from tasks.base.config.load import load_cluster, parse_cluster
from tasks.base.config.schedule import expand_hashed_cron
from tasks.base.config.snapshots import StoreSettings
from tasks.base.output.plain import format_plain
from tasks.errors import EtcdFlowsError, HostUnreachable, InputError, MultipleErrors
from tests.support.cli.outputs import invoke
from tests.support.config import etcd_specs
from tests.support.ports import free_port
from tests.support.prefect.names import find_deployment_names
from tests.support.prefect.scripted_api import scripted_api

ROOT = Path(__file__).parents[2]
BACKUP, VERIFICATION = "snapshot-backup/prod-a-snapshot-backup", "verify-snapshots/zz.verify-snapshots"
HOSTS = "hosts: [{name: etcd-01, address: 10.0.0.11}]\n"


def continuous_cluster() -> Cluster:
    default_cluster = etcd_specs.make_cluster()
    stores = (StoreSettings(name="local", directory=Path("/srv")),)
    extra = default_cluster.snapshots.continuous.replace(interval=timedelta(seconds=10))
    return replace(
        default_cluster,
        snapshots=default_cluster.snapshots.replace(schedule="0 */6 * * *", stores=stores, continuous=extra),
    )


def build_specs(clusters: dict[str, Cluster], pool: str = DEFAULT_WORK_POOL) -> tuple[DeploymentSpec, ...]:
    return build_deployment_specs(clusters, Placement(pool))


def schedules_by_cluster(clusters: dict[str, Cluster], flow: str) -> dict[str, str | None]:
    """The schedule of each cluster that a flow is deployed for."""
    deployments = (deployment for deployment in build_specs(clusters) if deployment.flow.name == flow)
    return {name: entry.cron for deployment in deployments for name, entry in deployment.clusters.items()}


def register(clusters: dict[str, Cluster], pool: str = DEFAULT_WORK_POOL) -> dict[str, dict[str, Any]]:
    """The deployments that Prefect's API returns after a registration, by name."""
    return {
        deployment.name: {
            **_build_fields(deployment, None, ""),
            "name": deployment.name.partition("/")[2],
            "paused": False,
            "schedules": [{**schedule, "active": True} for schedule in deployment.schedules.values()],
        }
        for deployment in build_specs(clusters, pool)
    }


def fake_client(registered: dict[str, dict[str, Any]]) -> Any:
    """A client that reads these deployments."""
    flows = {uuid4(): name for name in FLOWS_BY_NAME}

    def request(_method: str, _path: str, json: dict[str, Any]) -> Any:
        flow = flows[UUID(json["flows"]["id"]["any_"][0])]
        return Mock(json=lambda: [fields for name, fields in registered.items() if name.startswith(f"{flow}/")])

    return Mock(
        read_flows=lambda **_: [SimpleNamespace(id=id, name=name) for id, name in flows.items()], request=request
    )


def test_each_further_cluster_adds_only_four_deployments() -> None:
    names_for_one, names_for_two = (
        {deployment.name for deployment in build_specs(dict.fromkeys(names, continuous_cluster()))}
        for names in ("a", "ab")
    )
    flows = ("check-cluster", "disaster-restore", "restore-drill", "snapshot-backup")
    assert names_for_two - names_for_one == {f"{flow}/b-{flow}" for flow in flows}


@pytest.mark.parametrize("name", ["alpha", "prod-a", "zurich"])
def test_the_first_page_has_the_main_flows_and_not_destroy_cluster(name: str) -> None:
    by_name = sorted(build_specs({name: full_example()}), key=lambda deployment: deployment.name.partition("/")[2])
    first_page = {deployment.flow.name for deployment in by_name[:10]}
    assert first_page >= {"bootstrap-cluster", "enable-monitoring", "snapshot-backup", "disaster-restore"}
    assert "destroy-cluster" not in first_page


def full_example() -> Cluster:
    file = ROOT / "deployments/clusters/full.yaml"
    return parse_cluster(file.read_bytes(), file, {"HOME": "/root"}).cluster


def test_every_deployment_that_a_page_or_prefect_yaml_names_is_registered() -> None:
    registered = {deployment.name: deployment for deployment in build_specs({"prod-a": full_example()})}
    assert registered.keys() == {deployment_name(flow, "prod-a") for flow in FLOWS_BY_NAME}
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("deployments/*.md")]
    assert {name for page in pages for name in find_deployment_names(page.read_text())} == registered.keys()
    by_entrypoint = {deployment.flow.entrypoint: deployment for deployment in registered.values()}
    for declared in yaml.safe_load((ROOT / "deployments/prefect.yaml").read_text())["deployments"]:
        deployment = by_entrypoint[declared["entrypoint"]]
        assert (f"{deployment.flow.name}/{declared['name']}", declared["tags"]) == (deployment.name, deployment.tags)


def test_backups_are_scheduled_only_for_clusters_with_a_store() -> None:
    default_cluster = etcd_specs.make_cluster()
    wanted = default_cluster.snapshots.replace(
        schedule="0 */6 * * *", stores=(StoreSettings(name="local", directory=Path("/srv")),)
    )
    cluster_with_store = replace(default_cluster, snapshots=wanted)
    clusters = {"b": cluster_with_store, "a": default_cluster}
    assert schedules_by_cluster(clusters, "snapshot-backup") == {"a": None, "b": "0 */6 * * *"}
    assert schedules_by_cluster(clusters, "check-cluster")["a"]
    assert schedules_by_cluster(clusters, "disaster-restore")["b"] is None


@pytest.mark.parametrize("options", FLOWS, ids=lambda options: options.flow.name)
@pytest.mark.parametrize(
    ("members", "offered", "reason"),
    [
        ("endpoints: [http://127.0.0.1:9]", ("members",), "works only with `hosts`"),
        (
            f"{HOSTS}etcd: {{existing: etcd.service}}",
            ("members", "hosts"),
            "changes programs, settings",
        ),
    ],
    ids=["endpoints", "existing"],
)
def test_a_flow_that_another_tools_cluster_does_not_offer_refuses_it_and_gets_no_deployment(
    options: type[FlowOptions], members: str, offered: tuple[str, ...], reason: str, tmp_path: Path
) -> None:
    file = tmp_path / "kube.yaml"
    file.write_text(f"name: kube\n{members}\npki: {{state_dir: state}}\n")
    cluster = load_cluster(file).cluster
    deployed = {deployment.flow.name for deployment in build_specs({"kube": cluster})}
    assert (options.flow.name in deployed) is (options.flow.needs in offered and options.flow.applies_to(cluster))
    if options.flow.needs not in offered:
        run = get_direct_flow(resolve_name(options.flow.entrypoint))
        required = {option.name: "trust" for option in options.options() if option.required}
        with pytest.raises(InputError, match=f"{options.flow.name} {reason}"):
            run(str(file), options.from_parameters(required))
        assert [*tmp_path.iterdir()] == [file]


def test_long_runs_take_no_slots_of_backups() -> None:
    """A verification takes up to an hour."""
    deployments = build_specs({"a": continuous_cluster()})
    queues = {deployment.flow.name: deployment.queue for deployment in deployments}
    assert {name for name, queue in queues.items() if queue == SNAPSHOTS_QUEUE} == {"verify-snapshots", "restore-drill"}
    assert (queues["snapshot-backup"], queues["continuous-backup"]) == (SCHEDULED_QUEUE, DEFAULT_QUEUE)
    client = Mock()
    client.read_work_queue_by_name.side_effect = ObjectNotFound(Exception())
    register_deployments(client, RegistrationPlan({}, {}, {}, "pool"), scheduled_limit=5)
    created = {call.args[0]: call.args[3] for call in client.create_work_queue.call_args_list}
    assert created == {SCHEDULED_QUEUE: 5, SNAPSHOTS_QUEUE: 2}


def test_drills_are_scheduled_only_if_snapshots_can_be_decrypted(tmp_path: Path) -> None:
    store = "stores: [{name: local, directory: /srv}]"
    encryption_line = "encryption: {recipients: [age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p]"
    files = {
        "clear": f"snapshots: {{{store}}}",
        "monthly": f"snapshots: {{{store}}}\ndrill: {{schedule: 0 5 1 * *}}",
        "never": f"snapshots: {{{store}}}\ndrill: {{schedule: never}}",
        "unread": f"snapshots: {{{store}, {encryption_line}}}}}",
        "read": f"snapshots: {{{store}, {encryption_line}, identity: file:/run/secrets/age}}}}",
        "bare": "drill: {schedule: 0 5 1 * *}",
    }
    for name, text in files.items():
        (tmp_path / f"{name}.yaml").write_text(f"name: {name}\n{HOSTS}{text}\n")
    assert schedules_by_cluster(load_all_clusters({"ETCD_FLOWS_CLUSTERS": str(tmp_path)}), "restore-drill") == {
        "clear": expand_hashed_cron("H H * * 0", "clear", "drill"),
        "monthly": "0 5 1 * *",
        "never": None,
        "unread": None,
        "read": expand_hashed_cron("H H * * 0", "read", "drill"),
        "bare": None,
    }


@pytest.mark.parametrize(
    ("schedule", "plain"),
    [
        ("H H/6 * * *", "26 5-23/6 * * *"),
        ("H/15 * * * *", "11-59/15 * * * *"),
        ("H H H H H", "26 23 14 3 4"),
        ("0 */6 * * THU", "0 */6 * * THU"),
        (None, None),
    ],
)
def test_the_times_of_a_cluster_are_the_same_on_every_machine(schedule: str | None, plain: str | None) -> None:
    assert expand_hashed_cron(schedule, "prod-a", "backup") == plain


def test_the_runs_of_many_clusters_are_spread_over_the_day(tmp_path: Path) -> None:
    for number in range(200):
        text = f"name: c{number}\n{HOSTS}snapshots: {{stores: [{{name: local, directory: /srv}}]}}\n"
        (tmp_path / f"c{number}.yaml").write_text(text)
    sunday, starts = datetime(2026, 1, 3, 23, 59, 59, tzinfo=UTC), Counter[datetime]()
    for deployment in build_specs(load_all_clusters({"ETCD_FLOWS_CLUSTERS": str(tmp_path)})):
        for cron in filter(None, (entry.cron for entry in deployment.clusters.values())):
            starts.update(takewhile(lambda time: time < sunday + timedelta(days=1), CronSim(cron, sunday)))
    assert starts.total() == 200 * (24 + 4 + 3), "checks, backups, and a verification, a renewal and a drill"
    assert max(starts.values()) < 20


def test_monitoring_is_deployed_only_for_clusters_with_a_monitoring_host(tmp_path: Path) -> None:
    (tmp_path / "a.yaml").write_text("name: alpha\n" + HOSTS + "monitoring: {}\n")
    (tmp_path / "b.yaml").write_text("name: beta\n" + HOSTS + "monitoring: {host: {machine: local}}\n")
    assert [*schedules_by_cluster(load_all_clusters({"ETCD_FLOWS_CLUSTERS": str(tmp_path)}), "enable-monitoring")] == [
        "b"
    ]


def test_every_flow_is_offered() -> None:
    flows = Path(__file__).parents[2] / "flows"
    texts = {path.stem: path.read_text() for path in flows.glob("*.py")}
    flow_modules = {name for name, text in texts.items() if "\n@cluster_flow(" in text}
    assert flow_modules == {declaration.flow.module_name for declaration in FLOWS}, "declare it in flows/declarations"


def test_any_change_of_a_deployment_changes_its_version() -> None:
    (deployment, *_) = build_specs({"a": etcd_specs.make_cluster()})
    versions = {
        deployment.version({}, "1"),
        deployment.version({}, "2"),
        deployment.version({"more": 1}, "1"),
        replace(deployment, clusters={"a": ClusterEntry([], [], "1 * * * *")}).version({}, "1"),
    }
    assert len(versions) == 4
    assert deployment.version({}, "1") in versions


@pytest.mark.parametrize(
    ("cron", "hours"), [("0 */6 * * *", 9), ("0 3 * * *", 36), ("0 8,20 * * *", 18), ("0 4 * * 0", 252)]
)
def test_the_age_at_which_a_backup_is_missed_follows_from_the_schedule(cron: str, hours: float) -> None:
    assert max_backup_age_for_cron(cron) == timedelta(hours=hours)


def test_frequent_backups_count_as_missed_only_after_fifteen_minutes() -> None:
    assert max_backup_age_for_cron("*/5 * * * *") == timedelta(minutes=15)


def test_an_invalid_schedule_is_reported() -> None:
    with pytest.raises(InputError, match="99"):
        max_backup_age_for_cron("99 * * * *")


@given(
    st.dictionaries(st.sampled_from("abcdef"), st.sampled_from("12")),
    st.dictionaries(st.sampled_from("abcdef"), st.sampled_from("12")),
)
def test_applying_the_diff_yields_the_wanted_registrations(wanted: dict[str, str], present: dict[str, str]) -> None:
    after = dict(present)
    for name, change in diff_registrations(wanted, present).items():
        if change == "remove":
            del after[name]
        elif change != "keep":
            assert (change == "create") == (name not in present)
            after[name] = wanted[name]
    assert after == wanted


def test_clusters_of_another_machine_stay() -> None:
    """Their backups would end, and so would the alert that says so."""
    local_clusters, client = (
        {"prod-a": continuous_cluster()},
        fake_client(register(dict.fromkeys(["prod-a", "prod-b"], continuous_cluster()), "own")),
    )
    plan = plan_registration(client, local_clusters, "")
    assert (plan.is_empty, plan.pool) == (True, "own")
    text = format_plain(plan.render())
    assert "other registered clusters, unchanged: prod-b" in text
    assert "--remove" not in text, "nothing shows that it no longer exists"
    assert plan_registration(client, {}, "").is_empty

    removed = plan_registration(client, local_clusters, "", ["prod-b"])
    assert removed.changes["snapshot-backup/prod-b-snapshot-backup"] == "remove"
    assert [*removed.desired[f"{VERIFICATION}@own"].clusters] == ["prod-a"]
    (schedule,) = removed.schedule_changes[f"{VERIFICATION}@own"]
    assert (schedule.cluster_name, schedule.desired) == ("prod-b", None)
    assert "--remove" not in format_plain(removed.render())
    assert {*plan_registration(client, {}, "", ["prod-a", "prod-b"]).changes.values()} == {"remove"}


@pytest.mark.parametrize("name", [BACKUP, VERIFICATION])
@pytest.mark.parametrize(
    ("edit", "named", "change"),
    [
        ({}, ["prod-a"], "keep"),
        (None, [], "change"),
        ({"cron": "0 0 * * *"}, [], "keep"),
        ({"cron": "0 0 * * *"}, ["prod-a"], "change"),
        ({"timezone": "Asia/Tokyo"}, ["prod-a"], "change"),
    ],
)
def test_a_deleted_schedule_is_restored_and_an_edited_one_only_on_request(
    name: str, edit: dict[str, str] | None, named: list[str], change: str
) -> None:
    clusters = {"prod-a": continuous_cluster()}
    registered = register(clusters)
    (schedule,) = registered[name]["schedules"]
    registered[name]["schedules"] = [{"slug": "own", "active": True, "schedule": {"interval": 60.0}}]
    if edit is not None:
        registered[name]["schedules"].append(schedule | {"active": False, "schedule": schedule["schedule"] | edit})
    plan = plan_registration(fake_client(registered), clusters, "", named=named)
    assert plan.changes[name] == change
    assert ("was edited in the UI, and stays so" in format_plain(plan.render())) == (bool(edit) and not named)


def test_an_old_copy_of_a_cluster_file_does_not_end_backups() -> None:
    client, old = fake_client(register({"prod-a": continuous_cluster()})), {"prod-a": etcd_specs.make_cluster()}
    plan = plan_registration(client, old, "")
    assert plan.is_empty
    text = format_plain(plan.render())
    assert "prod-a is left as it is" in text
    for flow in ("restore-drill", "snapshot-backup", "verify-snapshots", "continuous-backup"):
        cron = schedules_by_cluster({"prod-a": continuous_cluster()}, flow)["prod-a"]
        assert f"{flow} (now {cron} UTC)" in text, "the command that it names ends all of them"
    assert "--remove" not in text
    named_plan = plan_registration(client, old, "", named=["prod-a"])
    assert (named_plan.changes[BACKUP], named_plan.changes[VERIFICATION], dict(named_plan.left)) == (
        "change",
        "change",
        {},
    )


@pytest.mark.parametrize(
    ("enabled_before", "is_paused", "started"),
    [("", False, ["a", "b"]), ("a", False, ["b"]), ("ab", False, []), ("a", True, [])],
)
def test_only_a_continuous_backup_that_was_just_enabled_starts_immediately(
    enabled_before: str, is_paused: bool, started: list[str]
) -> None:
    registered = register(dict.fromkeys(enabled_before, continuous_cluster()))
    for fields in registered.values():
        fields["paused"] = is_paused
    plan = plan_registration(fake_client(registered), dict.fromkeys("ab", continuous_cluster()), "")
    first_runs = [
        (name, change.cluster_name)
        for name, changes in plan.schedule_changes.items()
        for change in changes
        if change.starts_run
    ]
    assert first_runs == [(deployment_name("continuous-backup", ""), cluster_name) for cluster_name in started]
    assert format_plain(plan.render()).count("the first run starts now") == len(started)


def test_a_plan_shows_if_an_old_copy_would_make_backups_rarer() -> None:
    clusters = {"prod-a": continuous_cluster()}
    registered = register(clusters)
    (schedule,) = registered[BACKUP]["schedules"]
    schedule["schedule"] = {"cron": "*/15 * * * *"}
    registered[BACKUP]["parameter_openapi_schema"][FILE_SCHEDULES_KEY][schedule["slug"]] = schedule["schedule"]
    text = format_plain(plan_registration(fake_client(registered), clusters, "").render())
    assert f"{BACKUP}  (0 */6 * * * UTC, instead of */15 * * * *)" in text
    schedule["schedule"] = {"interval": 900.0}  # edited in the UI
    text = format_plain(plan_registration(fake_client(registered), clusters, "").render())
    assert f"{BACKUP}  (0 */6 * * * UTC)" in text


def test_automations_are_kept_unless_a_change_is_requested() -> None:
    automations, block = build_automation_specs({"a": continuous_cluster()}), uuid4()
    present = [
        *build_automations((*automations, *missed_backup_automations("prod-b", timedelta(hours=9), "beta")), block)
    ]
    client = Mock(read_automations=lambda **_: present, read_latest_artifacts=lambda **_: [])

    def planned(notify: str, *remove: str) -> dict[str, str]:
        return dict(register_automations(client, automations, notify, remove=remove, plan_only=True))

    assert "etcd-flows: backup missed: a" in planned(""), "`deploy --remove` takes the file's name"
    assert {*planned("").values()} == {"keep"}, "messages are sent to the same block, and prod-b has a file elsewhere"
    assert planned("", "prod-b")["etcd-flows: backup missed: prod-b"] == "remove"
    assert {*planned("none", "prod-b").values()} == {"change", "keep", "remove"}


def test_clusters_are_loaded_by_file_name_and_duplicates_are_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    environ = {"ETCD_FLOWS_CLUSTERS": str(tmp_path)}
    with pytest.raises(InputError, match="no cluster file in"):
        load_all_clusters(environ)
    (tmp_path / "b.yaml").write_text("name: beta\n" + HOSTS)
    (tmp_path / "a.yml").write_text("name: alpha\n" + HOSTS)
    assert {name: cluster.name for name, cluster in load_all_clusters(environ).items()} == {"a": "alpha", "b": "beta"}
    (tmp_path / "copy.yaml").write_text("name: beta\n" + HOSTS.replace("10.0.0.11", "10.0.0.99"))
    (error,) = duplicate_cluster_errors(load_all_clusters(environ).values())
    assert f"both {tmp_path / 'b.yaml'} and {tmp_path / 'copy.yaml'} have `name: beta`" in error.message
    monkeypatch.setenv("ETCD_FLOWS_CLUSTERS", str(tmp_path))
    result = invoke(["deploy", "--plan"])
    assert result.exit_code == InputError.exit_code
    assert "have `name: beta`" in result.stderr
    for name in ("b", "copy"):
        (tmp_path / f"{name}.yaml").write_text(f"name: {name}\npki: {{state_dir: ./state}}\n{HOSTS}")
    (error,) = duplicate_cluster_errors(load_all_clusters(environ).values())
    assert f"have `pki.state_dir: {tmp_path / 'state'}`" in error.message
    (tmp_path / "copy.yaml").unlink()
    (tmp_path / "a-link.yaml").symlink_to(tmp_path / "b.yaml")
    assert set(load_all_clusters(environ)) == {"a", "b"}, "a link is no other cluster"
    (tmp_path / "a-link.yaml").unlink()
    (tmp_path / "a.yml").write_text("name: alpha\nhost: 1\n")
    (tmp_path / "b.yaml").write_text("name: [")
    with pytest.raises(MultipleErrors) as excinfo:
        load_all_clusters(environ)
    assert "a.yml" in str(excinfo.value)
    assert "b.yaml" in str(excinfo.value)
    (tmp_path / "a.yml").write_text("name: alpha\n" + HOSTS)
    warnings: list[EtcdFlowsError] = []
    assert set(load_all_clusters(environ, warnings.append)) == {"a"}, "`serve` goes on with the others"
    assert "b.yaml" in str(warnings[0])
    assert "scheduled backups included, fail until" in str(warnings[0]), "it is still registered"


@pytest.mark.parametrize(
    ("files", "named", "remove", "refused"),
    [
        ("mine typo", "mine", "", ""),
        ("mine typo", "", "old", ""),
        ("mine copy-1 copy-2", "mine", "", ""),
        ("", "", "old", ""),
        ("mine typo", "", "", "shedule"),
        ("mine typo", "typo", "", "shedule"),
        ("mine copy-1 copy-2", "copy-1", "", "have `name: copy`"),
        ("mine typo", "", "typo", "it has a cluster file"),
        ("mine", "old", "", "no cluster file old.yaml"),
    ],
)
def test_files_of_others_do_not_prevent_a_registration(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, files: str, named: str, remove: str, refused: str
) -> None:
    for name in files.split():
        text = "snapshots: {shedule: 0 1 * * *}\n" if name == "typo" else ""
        (tmp_path / f"{name}.yaml").write_text(f"name: {name.partition('-')[0]}\n{HOSTS}{text}")
    monkeypatch.setenv("ETCD_FLOWS_CLUSTERS", str(tmp_path))
    with scripted_api({}):
        result = invoke(
            ["deploy", *named.split(), *(f"--remove={name}" for name in remove.split()), "--plan", "--json"]
        )
    assert re.search(
        refused or "the Prefect API at .* does not respond", json.loads(result.stdout)["errors"][0]["message"]
    )


def test_a_copied_cluster_file_does_not_stop_the_service(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The backups of all clusters depend on it."""
    for name in ("a", "copy"):
        (tmp_path / f"{name}.yaml").write_text("name: alpha\n" + HOSTS)
    monkeypatch.setenv("ETCD_FLOWS_CLUSTERS", str(tmp_path))
    monkeypatch.setattr("signal.signal", Mock())
    monkeypatch.setattr("os.umask", Mock())
    not_a_directory = tmp_path / "a.yaml"  # ends the service at its next step, before a server is started
    result = invoke(["serve", "--state", str(not_a_directory)])
    assert result.exit_code == InputError.exit_code
    assert "use another directory: --state" in result.stderr
    assert "have `name: alpha`" in result.stderr


RESPONSES_TO_A_PAUSE: dict[str, tuple[int, object]] = {
    **{f"POST /{kind}/filter": (200, []) for kind in ("variables", "flow_runs", "deployments", "artifacts/latest")},
    "GET /variables/name/": (404, {}),
    "POST /variables/": (201, {"id": uuid4(), "name": "etcd_flows_paused_prod_a", "value": ""}),
    "POST /artifacts/": (201, {"id": uuid4()}),
}


@pytest.mark.parametrize(("until", "runs"), [("1h", "are paused until 20"), ("now", "are active again, but")])
def test_a_monitoring_host_that_is_down_does_not_hide_a_pause(tmp_path: Path, until: str, runs: str) -> None:
    file, ssh = tmp_path / "prod-a.yaml", f"{{port: {free_port()}}}"
    file.write_text(f"name: prod-a\n{HOSTS}ssh: {ssh}\nmonitoring: {{host: {{machine: 127.0.0.1}}}}\n")
    with scripted_api(RESPONSES_TO_A_PAUSE):
        report = json.loads(invoke(["pause", str(file), "--until", until, "--json"]).stdout)
    assert report["error"] == HostUnreachable.__name__
    assert f"scheduled runs {runs}" in report["errors"][0]["state"]


def test_a_pause_needs_no_installed_monitoring(tmp_path: Path) -> None:
    file = tmp_path / "prod-a.yaml"
    hosts = "hosts: [{name: etcd-01, address: 127.0.0.1, connection: local}]"
    file.write_text(f"name: prod-a\n{hosts}\nssh: {{sudo: none}}\nmonitoring: {{host: {{machine: etcd-01}}}}\n")
    with scripted_api(RESPONSES_TO_A_PAUSE):
        result = invoke(["pause", str(file), "--until", "1h", "--json"])
    assert result.exit_code == 0, result.output
    assert json.loads(result.stdout)["alerts_silenced"] is False


def test_shipped_examples_are_not_loaded_as_clusters(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(Path(__file__).parents[2])
    with pytest.raises(InputError, match="no cluster file in"):
        load_all_clusters({})


@pytest.mark.parametrize(
    ("code", "state", "kind"),
    [(422, "", InputError), (504, "", PrefectApiError), (422, REGISTRATION_INCOMPLETE, PrefectApiError)],
)
def test_only_rejected_parameters_are_reported_as_bad_input(code: int, state: str, kind: type[EtcdFlowsError]) -> None:
    """A proxy may give up on a request that started a run, and `deploy` has no form."""
    request = httpx.Request("POST", "http://127.0.0.1/api")
    error = PrefectHTTPStatusError("failed", request=request, response=httpx.Response(code, request=request))
    with pytest.raises(kind) as excinfo, translate_api_errors("http://127.0.0.1/api", state):
        raise error
    assert ("correct the parameters" in str(excinfo.value)) == (kind is InputError)
    assert ("nothing was started" in str(excinfo.value)) == (kind is InputError)


def test_parameter_values_are_parsed_as_json_or_kept_as_text() -> None:
    assert parse_flow_parameters(["a=true", "b=x=y", 'c=["etcd-01"]', "d=", "e=12"]) == {
        "a": True,
        "b": "x=y",
        "c": ["etcd-01"],
        "d": "",
        "e": 12,
    }
    with pytest.raises(InputError):
        parse_flow_parameters(["--plan"])


@pytest.mark.parametrize(
    "url",
    [
        "https://joe:hunter2@git.example.com/clusters.git",
        "HTTPS://hunter2@git.example.com/clusters.git#main",
        "https://joe:hunter2/x@git.example.com/clusters.git",
        "ssh://joe:hunter2@git.example.com/clusters.git",
        "https://git.example.com/clusters.git?private_token=hunter2",
    ],
)
def test_a_git_url_with_credentials_is_refused_without_repeating_them(url: str) -> None:
    with pytest.raises(InputError, match="--git-token") as refusal:
        build_git_pull_steps(url, "")
    assert "hunter2" not in str(refusal.value)


@pytest.mark.parametrize("url", ["git@example.com:a.git", "ssh://git@example.com:22/a.git", "https://example.com:8/a"])
def test_a_git_url_without_credentials_is_accepted(url: str) -> None:
    assert build_git_pull_steps(url, "") == [{"prefect.deployments.steps.git_clone": {"repository": url}}]
