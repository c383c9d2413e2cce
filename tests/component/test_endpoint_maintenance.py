"""maintain-cluster and check-cluster with nothing but the client ports of a cluster as kubeadm runs it."""

import json
import os
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
import yaml

from tasks.base.config.load import load_cluster
from tasks.errors import HostError
from tasks.machines.etcd.client import EtcdClient
from tasks.machines.etcd.connect import connect_endpoint
from tasks.machines.etcd.rpc import import_etcd3
from tasks.machines.releases.etcd_versions import NEWEST_ETCD_VERSIONS
from tests.lab.system import wait_until
from tests.support.cli.outputs import assert_matches_schema, invoke
from tests.support.etcd.loopback import CLI
from tests.support.etcd.members import raw_client
from tests.support.existing_clusters.kubeadm import KubeadmEtcd, run_kubeadm_etcd

# In `make test`, tests/unit/maintenance/test_online_maintenance.py has the plans,
# and tests/unit/checks/test_member_health.py the findings.
pytestmark = [pytest.mark.component, pytest.mark.extended, pytest.mark.timeout(600)]

QUOTA_BYTES = 16 << 20


@dataclass
class EndpointsCluster:
    etcd: KubeadmEtcd
    file: Path

    def run(self, command: str, *words: str, code: int = 0) -> Any:
        result = invoke([command, str(self.file), *words, "--json"])
        assert result.exit_code == code, (result.output, result.exc_info)
        return assert_matches_schema(command, result.stdout)

    def client(self) -> EtcdClient:
        return connect_endpoint(load_cluster(self.file).cluster.endpoints[0])

    def fill(self, key_count: int) -> None:
        """Write to this many keys in turn, until etcd refuses it."""
        with self.client() as client, suppress(HostError):
            for number in range(1000):
                client.put(b"/large/%d" % (number % key_count), os.urandom(200_000))
        assert "NOSPACE" in self.etcd.etcdctl("alarm", "list").stdout


@pytest.fixture(params=["3.5", "3.6"])
def cluster(request: pytest.FixtureRequest, tmp_path: Path, etcd_release_dir: Path) -> Iterator[EndpointsCluster]:
    with run_kubeadm_etcd(
        tmp_path, NEWEST_ETCD_VERSIONS[request.param], f"--quota-backend-bytes={QUOTA_BYTES}"
    ) as etcd:
        names = {"ca": "ca.crt", "cert": "healthcheck-client.crt", "key": "healthcheck-client.key"}
        content = {
            "name": "kube-prod",
            "endpoints": etcd.endpoints,
            "client_certificate": {option: str(etcd.certificates / name) for option, name in names.items()},
            "etcd": {"release": {"source": str(etcd_release_dir), "cache": str(tmp_path / "cache")}},
            "pki": {"state_dir": str(tmp_path / "state")},
            "snapshots": {"stores": [{"name": "local", "directory": str(tmp_path / "backups")}]},
        }
        (tmp_path / "backups").mkdir()
        (tmp_path / "kube-prod.yaml").write_text(yaml.safe_dump(content))
        yield EndpointsCluster(etcd, tmp_path / "kube-prod.yaml")


def test_members_are_defragmented_one_at_a_time_and_the_leader_last(cluster: EndpointsCluster) -> None:
    with cluster.client() as client:
        revisions = [client.put(b"/large", os.urandom(200_000)) for _ in range(30)]
    cluster.etcd.etcdctl("compact", "--physical", str(revisions[-1]))
    statuses = json.loads(cluster.etcd.etcdctl("endpoint", "status", "-w", "json").stdout)
    (leader,) = (item for item in statuses if item["Status"]["leader"] == item["Status"]["header"]["member_id"])
    assert cluster.run("maintain-cluster")["plan"]["empty"], "not for 6 MB"
    databases = cluster.run("maintain-cluster", "--all")["databases"]
    assert [size["bytes_before"] > 5_000_000 > 5 * size["bytes_after"] for size in databases] == [True] * 3
    lines = (cluster.etcd.root / "etcd.log").read_text().splitlines()
    events = [json.loads(line) for line in lines if 'defragmenting"' in line or "defragmenting directory" in line]
    assert [event["msg"].startswith("finished") for event in events] == [False, True] * 3
    assert f"/cp-{cluster.etcd.endpoints.index(leader['Endpoint']) + 1}/" in events[-1]["path"]

    cluster.etcd.processes[2].kill()
    assert "cp-3" in cluster.run("maintain-cluster", "--all", code=3)["errors"][0]["message"]


def test_the_advice_for_a_full_database_lets_clients_write_again(cluster: EndpointsCluster) -> None:
    cluster.fill(key_count=1)
    assert cluster.run("check-cluster", code=1)["command"] == f"etcd-flows maintain-cluster {cluster.file}"
    assert cluster.run("maintain-cluster")["largest"][0]["prefix"] == "/large/"
    cluster.etcd.etcdctl("put", "accepted", "again")
    assert len(list((cluster.etcd.root / "backups").rglob("*manifest*"))) >= 1, "the history was stored"

    cluster.fill(key_count=1000)
    cluster.etcd.stop()  # two members come back, with a quota that is too small for the current values
    cluster.etcd.commands = [[*line, f"--quota-backend-bytes={QUOTA_BYTES // 2}"] for line in cluster.etcd.commands[:2]]
    cluster.etcd.start()
    assert "still full" in cluster.run("maintain-cluster", code=1)["errors"][0]["message"]
    assert "NOSPACE" in cluster.etcd.etcdctl("alarm", "list").stdout
    report = cluster.run("check-cluster", code=1)
    assert report["steps"][0]["text"].startswith("delete keys"), report
    cluster.etcd.etcdctl("del", "--prefix", "/large/")
    assert len(cluster.run("maintain-cluster")["databases"]) == 2
    cluster.etcd.etcdctl("put", "accepted", "again")


def test_a_member_that_runs_as_a_cluster_of_its_own_is_not_healthy(cluster: EndpointsCluster) -> None:
    etcd = cluster.etcd
    cluster.run("snapshot-backup")
    assert cluster.run("status", code=1)["clusters"][0]["diagnosis"] == "healthy"  # its certificates last a day
    etcd.stop()
    shutil.rmtree(etcd.root / "cp-3")
    etcd.commands[2] = [*etcd.commands[2], f"--initial-cluster=cp-3={etcd.peers[2]}"]
    etcd.start()
    wait_until("all serve", lambda: etcd.etcdctl("endpoint", "health", check=False).returncode == 0, 60)
    report, (status,) = cluster.run("check-cluster", code=1), cluster.run("status", code=1)["clusters"]
    assert (report["diagnosis"], status["state"], status["responding"]) == ("member-error", "degraded", 3)
    assert report["headline"].startswith("the members form different clusters")
    assert status["attention"][0].startswith("the members form different clusters")


def test_a_corrupt_alarm_is_not_healthy(cluster: EndpointsCluster) -> None:
    with cluster.client() as client:
        request = import_etcd3().etcdrpc.AlarmRequest(action="ACTIVATE", alarm="CORRUPT")
        raw_client(client).maintenancestub.Alarm(request, 10)
    report, (status,) = cluster.run("check-cluster", code=1), cluster.run("status", code=1)["clusters"]
    assert (report["diagnosis"], status["state"]) == ("member-error", "degraded")
    assert report["headline"] == "The cluster refuses writes (alarm CORRUPT): alarm:CORRUPT."
    assert report["steps"][0]["text"].startswith("do not clear the alarm")


def test_a_learner_and_a_member_that_is_missing_from_the_list_are_reported(cluster: EndpointsCluster) -> None:
    etcd, first = cluster.etcd, replace(cluster.etcd, endpoints=cluster.etcd.endpoints[:1])
    names = [url.removeprefix("https://") for url in etcd.endpoints]

    def read_membership_findings() -> list[dict[str, Any]]:
        findings = cluster.run("check-cluster", code=1)["findings"]
        return [finding for finding in findings if finding["check"] == "membership"]

    assert [finding["text"] for finding in read_membership_findings()] == ["3 members, as in the cluster file"]
    ids = {line.split(", ")[2]: line.split(", ")[0] for line in first.etcdctl("member", "list").stdout.splitlines()}
    for number in (3, 2):
        change_members(first, "member", "remove", ids[f"cp-{number}"])
        etcd.processes[number - 1].kill()
        etcd.processes[number - 1].wait()
    change_members(first, "member", "add", "cp-2", "--learner", f"--peer-urls={etcd.peers[1]}")
    shutil.rmtree(etcd.root / "cp-2")
    join = [f"--initial-cluster=cp-1={etcd.peers[0]},cp-2={etcd.peers[1]}", "--initial-cluster-state=existing"]
    etcd.processes.append(subprocess.Popen([*etcd.commands[1], *join], stderr=subprocess.DEVNULL))
    wait_until("the learner's start", lambda: etcd.endpoints[1] in first.etcdctl("member", "list").stdout, 60)

    learner, missing = read_membership_findings()
    assert (learner["level"], learner["host"], learner["text"]) == (
        "error",
        names[1],
        "still a learner: it has no vote",
    )
    assert (missing["level"], missing["host"]) == ("error", names[2])
    promote = shlex.split(learner["remedy"].rpartition("etcd-flows ")[2])
    wait_until("the promotion", lambda: subprocess.run([*CLI, *promote], check=False).returncode == 0, 60)
    assert read_membership_findings() == [missing]


def change_members(etcd: KubeadmEtcd, *words: str) -> None:
    """Run etcdctl until it succeeds: etcd refuses changes of the member list for seconds after a start."""
    wait_until("etcd accepts the change", lambda: etcd.etcdctl(*words, check=False).returncode == 0, 60)


def test_a_running_learner_is_not_called_unreachable(cluster: EndpointsCluster) -> None:
    etcd = cluster.etcd
    (member_id,) = (line.split(",")[0] for line in etcd.etcdctl("member", "list").stdout.splitlines() if "cp-3" in line)
    change_members(etcd, "member", "remove", member_id)
    change_members(etcd, "member", "add", "cp-3", "--learner", f"--peer-urls={etcd.peers[2]}")
    etcd.processes[2].wait(60)  # a member that was removed exits
    shutil.rmtree(etcd.root / "cp-3")
    etcd.commands = [[*etcd.commands[2], "--initial-cluster-state=existing"]]
    etcd.start()
    wait_until("all respond", lambda: etcd.etcdctl("endpoint", "status", check=False).returncode == 0, 60)
    report = cluster.run("check-cluster", code=1)
    assert report["headline"].endswith("still a learner: it has no vote."), report["headline"]
    change_members(etcd, *shlex.split(report["steps"][0]["text"].partition(" -- ")[2]))
    assert cluster.run("check-cluster", code=1)["diagnosis"] == "healthy", "only the certificates expire soon"
