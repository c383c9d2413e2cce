"""etcd-flows as Prefect's users expect it: `prefect deploy`, shared deployments, and the examples of docs/prefect.md.

The tests share a server, a worker and the cluster prod-a, and run in order.
"""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
import pytest

from deployments.server.process import SERVER_SETTINGS
from flows.declarations.deployments import deployment_name
from tasks.machines.etcd.etcdctl import etcdctl_command_line
from tests.lab.releases import VERSIONS
from tests.lab.system import run_outside_lab, wait_until
from tests.support.ci.wheel import install_from_readme
from tests.support.cli.docs_runner import DocsRunner
from tests.support.etcd.loopback import CLI, NAMES, ROOT, LoopbackCluster, bare_loopback_hosts
from tests.support.prefect.names import find_deployment_names
from tests.support.prefect.restore_deployment import RestoreDeployment
from tests.support.prefect.server import PrefectServer
from tests.support.s3.fixtures import running_s3
from tests.support.s3.server import S3Server
from tests.support.snapshots.encryption import IDENTITY, RECIPIENT

__all__ = ["running_s3"]

pytestmark = [pytest.mark.component, pytest.mark.extended, pytest.mark.timeout(900)]

TESTER = "tests/component/test_own_project.py"
OTHER_CLUSTER = """\
name: {name}
hosts: [{{name: {name}-1, address: 192.0.2.1}}]
snapshots: {{stores: [{{name: local, directory: /srv}}], verify_schedule: {verification}}}
"""


@dataclass
class ProjectSite:
    """The cluster prod-a, whose directory has the cluster files, and a worker for it."""

    members: LoopbackCluster
    deployed: RestoreDeployment

    @property
    def environ(self) -> dict[str, str]:
        programs = f"{install_from_readme()}:{os.environ['PATH']}"
        return self.deployed.environment() | {"PATH": programs}

    def read(self, name: str) -> dict[str, Any]:
        deployment: dict[str, Any] = self.deployed.request(f"/deployments/name/{name}")
        return deployment

    def start_run(self, name: str, **request: Any) -> str:
        return str(self.deployed.request(f"/deployments/{self.read(name)['id']}/create_flow_run", request)["id"])

    def run_chapter(self, heading: str, directory: Path, **environ: str) -> DocsRunner:
        """Write the files of a chapter of docs/prefect.md to a directory, in which the result runs commands."""
        page = DocsRunner("docs/prefect.md", TESTER, directory, self.environ | environ)
        page.run_chapter(heading)
        return page

    def deploy_from(self, directory: Path, *words: str) -> subprocess.CompletedProcess[str]:
        """Run ``deploy`` on another machine, which has other cluster files."""
        environ = self.environ | {"ETCD_FLOWS_CLUSTERS": str(directory)}
        return subprocess.run([*CLI, "deploy", *words], env=environ, capture_output=True, text=True, timeout=120)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory, etcd_release_dir: Path) -> Iterator[ProjectSite]:
    server = PrefectServer(tmp_path_factory.mktemp("prefect"), **SERVER_SETTINGS)
    environ = {"PREFECT_API_URL": server.url, "PREFECT_HOME": str(server.home / "client")}
    try:
        with bare_loopback_hosts(etcd_release_dir, VERSIONS[0], environ) as members:
            members.rename("prod-a")
            server.wait_ready()
            members.run("bootstrap-cluster")
            deployed = RestoreDeployment(server, members, register=False)
            try:
                yield ProjectSite(members, deployed)
            finally:
                deployed.stop()
    finally:
        server.stop()


def test_a_plain_prefect_deploy_registers_the_four_flows_and_a_worker_runs_one(site: ProjectSite) -> None:
    readme = DocsRunner("deployments/README.md", TESTER, ROOT, site.environ)
    readme.run_chapter("With Prefect's own command")
    assert readme.skipped_commands() == []
    flows = ("bootstrap-cluster", "enable-monitoring", "snapshot-backup", "disaster-restore")
    schedules = {flow: len(site.read(deployment_name(flow, "prod-a"))["schedules"]) for flow in flows}
    assert schedules == dict.fromkeys(flows, 0) | {"snapshot-backup": 1}

    site.deployed.start_worker()
    backups = {"deployments": {"name": {"any_": ["prod-a-snapshot-backup"]}}}
    (run,) = (run for run in site.deployed.request("/flow_runs/filter", backups) if not run["auto_scheduled"])
    assert "stored" in site.deployed.wait_for_state(run["id"], "COMPLETED", 300)
    assert "stored" in site.deployed.wait_for_state(site.start_run("snapshot-backup/on-demand"), "COMPLETED", 300)
    httpx.delete(f"{site.deployed.url}/deployments/{site.read('snapshot-backup/on-demand')['id']}", timeout=120)
    wait_until("backups are scheduled", lambda: len(site.deployed.request("/flow_runs/filter", backups)) > 1, 120)


def test_every_name_that_deploy_prints_resolves_and_the_first_page_has_no_rare_flow(site: ProjectSite) -> None:
    output = site.deployed.command("deploy")
    assert "change  snapshot-backup/prod-a-snapshot-backup" in output, "it takes over those of `prefect deploy`"
    names = find_deployment_names(output)
    assert len(names) == 20
    for name in names:
        assert site.read(name)["name"] == name.partition("/")[2]
    first_page = [
        row["name"] for row in site.deployed.request("/deployments/filter", {"sort": "NAME_ASC", "limit": 10})
    ]
    assert "prod-a-snapshot-backup" in first_page
    assert [name for name in first_page if "destroy" in name] == []
    assert find_deployment_names(site.deployed.command("deploy")) == set(), "nothing is left to do"


def test_clusters_of_several_machines_share_deployments_and_keep_their_schedules(
    site: ProjectSite, tmp_path: Path
) -> None:
    verification = deployment_name("verify-snapshots", "")

    def describe(name: str, cron: str) -> None:
        (tmp_path / f"{name}.yaml").write_text(OTHER_CLUSTER.format(name=name, verification=cron))

    def read_schedules(name: str = verification) -> dict[str, dict[str, Any]]:
        return {schedule["parameters"]["cluster"]: schedule for schedule in site.read(name)["schedules"]}

    def read_choices(field: str) -> list[str]:
        form = site.read(deployment_name("replace-member", ""))["parameter_openapi_schema"]
        return list(form["properties"][field]["enum"])

    own_schedule, count = read_schedules()["prod-a"], site.deployed.request("/deployments/count", {})
    describe("other", "1 1 1 1 *")
    assert "other: 1 1 1 1 * UTC" in site.deploy_from(tmp_path).stdout
    assert (read_choices("cluster"), read_choices("member")) == (["other", "prod-a"], ["other-1", *NAMES])
    assert find_deployment_names(site.deployed.command("deploy")) == set(), "two machines don't undo each other"

    url = f"{site.deployed.url}/deployments/{site.read(verification)['id']}/schedules/{read_schedules()['other']['id']}"
    httpx.patch(url, json={"active": False}, timeout=120).raise_for_status()
    describe("other", "2 2 2 2 *")
    assert "other: 2 2 2 2 * UTC, instead of 1 1 1 1 *, stays paused" in site.deploy_from(tmp_path).stdout
    assert (read_schedules()["other"]["schedule"]["cron"], read_schedules()["other"]["active"]) == ("2 2 2 2 *", False)

    refusal = site.deploy_from(tmp_path, "--git", "https://git.example.com/clusters")
    assert (refusal.returncode, "prod-a is in the work pool etcd-flows" in refusal.stderr) == (2, True), refusal
    assert site.deploy_from(tmp_path, "--pool", "far").returncode == 0
    assert (read_choices("cluster"), read_schedules()) == (["prod-a"], {"prod-a": own_schedule})
    assert [*read_schedules(deployment_name("verify-snapshots", "other", "far"))] == ["other"]
    run = site.deployed.command("trigger", "prune-snapshots", "other", "--detach").strip()
    assert site.deployed.request(f"/flow_runs/{run}")["work_pool_name"] == "far"

    assert "remove  verify-snapshots/zz.verify-snapshots@far" in site.deployed.command("deploy", "--remove", "other")
    assert site.deployed.request("/deployments/count", {}) == count
    scheduled = {"deployments": {"name": {"any_": ["zz.verify-snapshots"]}}}
    wait_until("verifications are scheduled", lambda: site.deployed.request("/flow_runs/filter", scheduled), 120)
    assert {run["parameters"]["cluster"] for run in site.deployed.request("/flow_runs/filter", scheduled)} == {"prod-a"}


def test_a_run_of_a_shared_deployment_needs_the_name_of_a_cluster_and_refuses_a_path(site: ProjectSite) -> None:
    pruning, bootstrap = deployment_name("prune-snapshots", ""), deployment_name("bootstrap-cluster", "")
    path = str(site.members.file)
    for parameters in ({}, {"cluster": path}):
        with pytest.raises(OSError, match="409"):
            site.start_run(pruning, parameters=parameters)
    unvalidated = site.start_run(pruning, parameters={"cluster": path}, enforce_parameter_schema=False)
    clone = {"cluster": "prod-a", "from_snapshot": "latest", "from_cluster": path, "plan_only": True}
    for run in (unvalidated, site.start_run(bootstrap, parameters=clone)):
        assert "accept only the name of a cluster" in site.deployed.wait_for_state(run, "FAILED", 300)

    report = json.loads(site.deployed.command("trigger", "prune-snapshots", "prod-a", "--json"))
    assert sorted(site.deployed.request(f"/flow_runs/{report['run']}")["tags"]) == ["etcd-flows", "prod-a"]


def test_a_continuous_backup_is_started_once_when_it_is_enabled(site: ProjectSite, tmp_path: Path) -> None:
    """In a work pool without workers, so that the runs stay as they are."""

    def deploy_and_list_started_clusters(name: str) -> list[str]:
        text = OTHER_CLUSTER.format(name=name, verification="1 1 1 1 *")
        (tmp_path / f"{name}.yaml").write_text(text.replace("{stores:", "{continuous: {interval: 10s}, stores:"))
        assert site.deploy_from(tmp_path, "--pool", "idle").returncode == 0
        deployment_id = site.read(deployment_name("continuous-backup", "", "idle"))["id"]
        runs = site.deployed.request("/flow_runs/filter", {"deployments": {"id": {"any_": [deployment_id]}}})
        return sorted(run["parameters"]["cluster"] for run in runs if not run["auto_scheduled"])

    assert deploy_and_list_started_clusters("first") == ["first"]
    assert deploy_and_list_started_clusters("second") == ["first", "second"]


def test_a_failed_migration_is_undone_by_a_restore(site: ProjectSite, tmp_path: Path) -> None:
    site.members.etcdctl(NAMES[0], "put schema 1")
    etcdctl = etcdctl_command_line(site.members.cluster.host(NAMES[0]))
    (tmp_path / "migrate.sh").write_text(f"#!/bin/sh\n{etcdctl} put schema half && echo half migrated\nexit 1\n")
    (tmp_path / "migrate.sh").chmod(0o755)
    output = site.run_chapter("Back up, migrate", tmp_path).run_commands("! python migrate.py")
    assert "half migrated" in output
    assert output.splitlines()[-1].startswith("subprocess.CalledProcessError"), output
    assert site.members.etcdctl(NAMES[1], "get schema --print-value-only").strip() == "1"


def test_a_project_with_its_own_flows_package_cannot_import_ours_but_runs_a_deployment(
    site: ProjectSite, tmp_path: Path
) -> None:
    (tmp_path / "flows").mkdir()
    (tmp_path / "flows/__init__.py").touch()
    page = site.run_chapter("From another project", tmp_path)
    assert "No module named 'flows.snapshot_backup'" in page.run_commands("! python -c 'import flows.snapshot_backup'")
    assert "prod-a: snapshot " in page.run_commands("python -m flows.release")


def test_a_backup_and_a_drill_get_their_credentials_from_blocks(
    site: ProjectSite, running_s3: S3Server, tmp_path: Path
) -> None:
    """prefect-aws is installed only for the script: its dependencies hold boto3 back."""
    packages = tmp_path / "packages"
    install = [sys.executable, "-m", "pip", "install", "-q", "--target", str(packages)]
    run_outside_lab(lambda: subprocess.run([*install, "--no-deps", "prefect-aws"], check=True, timeout=300))
    run_outside_lab(
        lambda: subprocess.run([*install, "aiobotocore[boto3]", "pyparsing", "typer"], check=True, timeout=300)
    )
    user, bucket = running_s3.owner, running_s3.make_bucket()
    secrets = {"AGE_IDENTITY": IDENTITY, "AWS_ACCESS_KEY_ID": user.access_key, "AWS_SECRET_ACCESS_KEY": user.secret_key}
    site.run_chapter("Credentials from blocks", tmp_path, PYTHONPATH=str(packages), **secrets).run_commands(
        "python save_blocks.py"
    )

    section = (tmp_path / "snapshots.yaml").read_text().replace("age1...", RECIPIENT)
    section = section.replace("bucket: etcd-backups", f"bucket: {bucket}")
    section = section.replace("https://s3.example.com", f"{running_s3.tls_endpoint}\n        ca: {running_s3.ca}")
    site.members.file.write_text(site.members.file.read_text().partition("snapshots:\n")[0] + section)
    assert [*site.members.run("snapshot-backup")["stores"]] == ["offsite"]
    assert json.loads(site.deployed.command("trigger", "restore-drill", "prod-a", "--json"))["state"] == "Completed"
