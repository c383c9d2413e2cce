"""A restore starts again after its approval, and finds what the approved plan has shown."""

import shutil
from pathlib import Path

import pytest

from deployments.cli.commands.demo import stop_processes_under
from flows.declarations.backups import DisasterRestore
from flows.disaster_restore import disaster_restore
from flows.reports.restore import RestoreReport
from flows.runtime import approval
from flows.runtime.approval_model import Approval, ApprovalNeeded, ApprovalRequest
from flows.runtime.cluster_flow import get_direct_flow
from tasks.base.run import Run
from tasks.data.cluster.inspect import inspect_cluster
from tests.lab.releases import VERSIONS
from tests.support.etcd.loopback import NAMES, run_loopback_cluster

pytestmark = [pytest.mark.component, pytest.mark.extended]  # a cluster of its own


class DeployedRun(Run):
    """Only a run of a deployment can wait for approval."""

    deployed = True


@pytest.mark.parametrize("is_running", [True, False], ids=["running", "stopped"])
def test_one_approval_is_enough_and_the_survivor_is_compared(
    etcd_release_dir: Path, monkeypatch: pytest.MonkeyPatch, is_running: bool
) -> None:
    with run_loopback_cluster(etcd_release_dir, VERSIONS[0], {}) as members:
        monkeypatch.setenv("ETCD_FLOWS_CLUSTERS", str(members.root))

        def attempt_restore(request: ApprovalRequest) -> RestoreReport:
            monkeypatch.setattr(approval, "build_approval_request", lambda *_options: request)
            with DeployedRun():
                return get_direct_flow(disaster_restore).run("demo", DisasterRestore())

        members.run("snapshot-backup")
        members.etcdctl(NAMES[0], "put data newest")
        facts = inspect_cluster(members.cluster).facts
        for name in NAMES[1:] if is_running else NAMES:
            stop_processes_under(members.root / name)
        for name in NAMES[1:]:
            shutil.rmtree(facts[name].data_dir.path)
        if not is_running:  # as by an interrupted restore; otherwise it would have to be started first
            state_file = Path(members.cluster.host(NAMES[0]).paths.state_file)
            state_file.write_text(state_file.read_text().replace("HELD=", "HELD=yes"))

        with pytest.raises(ApprovalNeeded) as suspension:
            attempt_restore(ApprovalRequest(60, "", ""))
        digest, snapshot = suspension.value.question.split("\n")
        report = attempt_restore(ApprovalRequest(60, "", "", Approval("demo", "a test"), digest, snapshot))
        assert report.loss is not None
        assert report.loss.statements[0] == f"lost: none of the writes that {NAMES[0]} had applied"
        assert [(copy.name, copy.reason) for copy in report.loss.unknown] == [(name, "no-data") for name in NAMES[1:]]


def test_one_approval_is_enough_although_clients_write_meanwhile(
    etcd_release_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with run_loopback_cluster(etcd_release_dir, VERSIONS[0], {}) as members:
        monkeypatch.setenv("ETCD_FLOWS_CLUSTERS", str(members.root))

        def attempt_restore(request: ApprovalRequest) -> RestoreReport:
            monkeypatch.setattr(approval, "build_approval_request", lambda *_options: request)
            with DeployedRun():
                return get_direct_flow(disaster_restore).run("demo", DisasterRestore(snapshot="latest"))

        members.run("snapshot-backup")
        with pytest.raises(ApprovalNeeded) as suspension:
            attempt_restore(ApprovalRequest(60, "", ""))
        members.etcdctl(NAMES[0], "put data meanwhile")
        digest, snapshot = suspension.value.question.split("\n")
        report = attempt_restore(ApprovalRequest(60, "", "", Approval("demo", "a test"), digest, snapshot))
        assert report.loss is not None
        assert [bool(writes.snapshot) for writes in report.loss.lost] == [True]
