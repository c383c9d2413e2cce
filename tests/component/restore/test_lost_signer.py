"""A worker whose signing key is new restores the backups of the lost one, from the form of a deployment."""

import re

import pytest

from tasks.data.snapshots.format.signing import SIGNING_KEY_FILE
from tests.support.etcd.loopback import NAMES
from tests.support.prefect.restore_deployment import RestoreDeployment

pytestmark = [pytest.mark.component, pytest.mark.timeout(600)]


def test_the_parameter_in_the_refusal_restores_the_data_and_deletes_nothing(deployed: RestoreDeployment) -> None:
    members = deployed.members
    (members.cluster.pki.state_dir / SIGNING_KEY_FILE).unlink()
    stored = {path for path in (members.root / "backups").rglob("*") if path.is_file()}

    refusal = deployed.wait_for_state(deployed.create_run(snapshot="latest", plan_only=True), "FAILED")
    signer = re.search(r"Trust signers: (ed25519:[\w+/=]+)", refusal)
    assert signer, refusal

    run = deployed.create_run(snapshot="latest", trust_signers=[signer[1]])
    deployed.wait_until_paused(run, 1)
    deployed.submit_form(run, cluster=members.name, reason="the worker was lost")
    deployed.wait_for_state(run, "COMPLETED", 240)
    assert members.etcdctl(NAMES[1], "get kept --print-value-only").strip() == "before"
    assert all(path.exists() for path in stored)
