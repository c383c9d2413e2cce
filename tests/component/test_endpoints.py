"""The README's first steps and docs/existing-clusters.md, on a cluster as kubeadm runs it.

There is no SSH access to it. The tests share the cluster, and run in order.
"""

import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from tasks.base.config.release import RELEASES_VARIABLE
from tasks.machines.releases.etcd_versions import NEWEST_ETCD_VERSIONS
from tests.support.cli.cluster_cli import list_alternatives
from tests.support.cli.docs_runner import DocsRunner, link_installed_program
from tests.support.cli.outputs import assert_matches_schema
from tests.support.etcd.members import require_binaries
from tests.support.existing_clusters.kubeadm import KubeadmEtcd, run_kubeadm_etcd
from tests.support.monitoring.servers import run_prometheus
from tests.support.stores.other_disk import link_to_other_disk

# The first test may have to install the program, for which a slow package index has taken seven minutes.
pytestmark = [pytest.mark.component, pytest.mark.timeout(1200)]

TESTER = "tests/component/test_endpoints.py"
PAGES = ("README.md", "docs/existing-clusters.md")
SHOP = "/registry/configmaps/shop"


class EndpointsReader:
    """A reader of the guides, with a client certificate and an empty directory."""

    def __init__(self, directory: Path, cluster: KubeadmEtcd, mirror: Path) -> None:
        self.directory, self.cluster = directory, cluster
        path = f"{link_installed_program(directory).parent}:{require_binaries(cluster.version)}:{os.environ['PATH']}"
        self.environ = {"HOME": str(directory), "LC_ALL": "C.UTF-8", "PATH": path}
        self.environ |= {
            RELEASES_VARIABLE: str(mirror),  # nothing is downloaded here
            "ETCDCTL_ENDPOINTS": cluster.endpoints[0],  # init finds the other members
            "ETCDCTL_CACERT": "ca.crt",
            "ETCDCTL_CERT": "healthcheck-client.crt",
            "ETCDCTL_KEY": "healthcheck-client.key",
        }
        self.readme, self.page = (DocsRunner(page, TESTER, directory, self.environ) for page in PAGES)
        for reader in (self.readme, self.page):
            for number, url in enumerate(cluster.endpoints, 1):
                reader.replace(f"https://10.0.0.2{number}:2379", url)
            reader.replace("/srv/backups", str(directory / "backups"))
        for name in ("ca.crt", "healthcheck-client.crt", "healthcheck-client.key"):
            (directory / name).write_bytes((cluster.certificates / name).read_bytes())

    def start(self, command: str, *words: str) -> subprocess.Popen[str]:
        """Run a command that prints JSON."""
        argv = [sys.executable, "-m", "deployments.cli.main", *command.split(), "kube-prod.yaml", *words, "--json"]
        return subprocess.Popen(argv, cwd=self.directory, env=self.environ, stdout=subprocess.PIPE, text=True)

    def run(self, command: str, *words: str, code: int = 0) -> dict[str, Any]:
        """Run a command, and return its output."""
        run = self.start(command, *words)
        output = run.communicate(timeout=120)[0]
        assert run.returncode == code, output
        document: dict[str, Any] = assert_matches_schema(command.replace(" ", "-"), output)
        return document

    def keys(self) -> list[str]:
        """Return the values in the namespace ``shop``."""
        return self.cluster.etcdctl("get", "--prefix", SHOP, "--print-value-only").stdout.split()


@pytest.fixture(scope="module")
def reader(tmp_path_factory: pytest.TempPathFactory, etcd_release_dir: Path) -> Iterator[EndpointsReader]:
    """Kubernetes 1.33 and older have etcd 3.5, whose status lacks the quota."""
    with run_kubeadm_etcd(tmp_path_factory.mktemp("kubeadm"), NEWEST_ETCD_VERSIONS["3.5"]) as cluster:
        for number in range(3):
            cluster.etcdctl("put", f"{SHOP}/c{number}", f"value-{number}")
        home = tmp_path_factory.mktemp("newcomer")
        with link_to_other_disk(home / "backups"):
            yield EndpointsReader(home, cluster, etcd_release_dir)


def test_the_readme_backs_up_drills_and_undoes_a_deletion(reader: EndpointsReader) -> None:
    output = reader.readme.run_chapter("Already have an etcd")
    assert "etcd 3.5" in output
    assert "was restored successfully" in output
    assert reader.readme.skipped_commands() == []
    endpoints = yaml.safe_load((reader.directory / "kube-prod.yaml").read_text())["endpoints"]
    assert endpoints == reader.cluster.endpoints
    reader.cluster.etcdctl("del", "--prefix", SHOP)
    output = reader.readme.run_commands(f"etcd-flows history kube-prod.yaml --prefix {SHOP}")
    undo = output.partition("To undo it: ")[2].splitlines()[0]
    plan = reader.run("restore-keys", *shlex.split(undo)[3:])
    assert reader.keys() == []
    result = reader.run("restore-keys", "--apply", plan["plan"], "--confirm", "kube-prod")
    assert reader.keys() == ["value-0", "value-1", "value-2"]
    assert result["safety_snapshot"]


@pytest.mark.extended  # each of them has tests of its own
def test_all_commands_that_need_no_ssh_work_with_endpoints(reader: EndpointsReader, tmp_path: Path) -> None:
    changes = reader.start("continuous-backup", "--minutes", "1")
    reader.cluster.etcdctl("put", "later", "stored")  # now: the commands below can take longer than that minute
    verification = reader.run("verify-snapshots")
    assert [verification["ok"] for verification in verification["verified"]] == [True, True, True], (
        "before and after the undo, and the first one again in rotation"
    )
    report = reader.run("check-cluster", code=1)
    other_levels = {finding["check"]: finding["level"] for finding in report["findings"] if finding["level"] != "ok"}
    problems = {finding["check"] for finding in report["findings"] if finding["level"] in ("warning", "error")}
    assert problems == {"certificates", "restore"}, "the certificates are valid for a day, and the age key has no copy"
    assert other_levels["restart"] == "skipped", "that needs SSH"
    assert all("% of the quota" in finding["text"] for finding in report["findings"] if finding["check"] == "database")
    assert len(reader.run("prune-snapshots", "--plan")["stores"][0]["snapshots"]) == 3
    reader.run("snapshots browse", "latest")
    reader.run("doctor")
    (status,) = reader.run("status", code=1)["clusters"]
    assert (status["state"], status["responding"], status["version"]) == ("degraded", 3, reader.cluster.version)
    assert [promise["state"] for promise in status["promises"]] == [promise["state"] for promise in report["promises"]]
    assert status["lost_seconds"] <= status["backup_seconds"]
    assert status["drill_seconds_ago"] > 0
    assert len(reader.readme.run_commands("etcd-flows etcdctl kube-prod.yaml -- member list").splitlines()) == 3

    with (reader.directory / "kube-prod.yaml").open("a") as file:
        file.write("monitoring: {}\n")
    reader.run("monitoring", str(tmp_path / "etcd"))
    config = {"global": {"scrape_interval": "1s"}, "scrape_config_files": ["etcd/*.scrape.yml"]}
    with run_prometheus(tmp_path, yaml.safe_dump({**config, "rule_files": ["etcd/*.rules.yml"]})) as prometheus:
        prometheus.wait_until(lambda: [series["value"][1] for series in prometheus.query("up")] == ["1"] * 3)

    output = changes.communicate(timeout=120)[0]
    continuous_report = assert_matches_schema("continuous-backup", output)
    assert (changes.returncode, continuous_report["problem"], continuous_report["snapshots"]) == (0, "", [])
    assert continuous_report["changes"] >= 1


@pytest.mark.extended  # the restore is that of etcdutl
def test_the_last_member_is_backed_up_and_the_cluster_restored_by_hand(reader: EndpointsReader) -> None:
    cluster, page = reader.cluster, reader.page
    for process in cluster.processes[1:]:
        process.kill()
        process.wait()
    report = reader.run("check-cluster", code=1)
    assert report["headline"].startswith("QUORUM LOST")
    assert report["command"] == "etcd-flows snapshot-backup kube-prod.yaml"
    assert reader.run("status", code=1)["clusters"][0]["state"] == "no quorum"
    reader.run("snapshot-backup")
    cluster.stop()
    assert reader.run("check-cluster", code=1)["headline"].startswith("No member responds")

    page.run_commands(page.chapter("Restore without SSH")[0].commands[1])  # the first was run while a member responded
    (restore,) = (
        block for block in page.chapter("Restore without SSH") if block.language == "bash" and block.test_file
    )
    for number, peer in enumerate(cluster.peers, 1):
        page.replace(f"cp-{number}=https://10.0.0.2{number}:2380", f"cp-{number}={peer}")
    for number, peer in enumerate(cluster.peers, 1):
        text = restore.text.replace("--name cp-1", f"--name cp-{number}").replace("/var/lib/etcd", f"restored-{number}")
        page.run_commands(text.replace("urls https://10.0.0.21:2380", f"urls {peer}"))
        page.run_commands(f"rm -r {cluster.root}/cp-{number} && mv restored-{number} {cluster.root}/cp-{number}")
    cluster.start()
    assert reader.keys() == ["value-0", "value-1", "value-2"]
    assert cluster.etcdctl("get", "later", "--print-value-only").stdout == "stored\n"


@pytest.mark.extended
def test_an_emptied_cluster_does_not_become_the_latest_backup(reader: EndpointsReader) -> None:
    """The kubelet starts an empty etcd, which has the same cluster id."""
    cluster = reader.cluster
    backup_report = reader.run("snapshot-backup", "--accept", "current-data")["snapshot"]
    cluster.stop()
    for data_dir in cluster.root.glob("cp-*"):
        shutil.rmtree(data_dir)
    cluster.start()
    assert backup_report in reader.run("snapshot-backup", code=1)["failed_afterwards"][0]
    assert backup_report in str(reader.run("snapshots show", "latest"))

    cluster.etcdctl("put", "/registry/masterleases/cp-1", "the API server is back")
    reader.run("snapshot-backup", code=1)
    fetch_command, confirmation = list_alternatives(reader.run("check-cluster", code=1))
    assert fetch_command == f"etcd-flows snapshots fetch kube-prod.yaml {backup_report}"
    assert backup_report in reader.run("snapshots fetch", "latest", "empty.db", code=3)["errors"][0]["remedy"]
    reader.page.run_commands(fetch_command)
    reader.page.run_commands(confirmation)
    assert reader.run("check-cluster", code=1)["diagnosis"] == "healthy", "only the certificates expire soon"
