"""Plans of add-member and replace-member for hosts that exist only as facts, and the recovery of a stage."""

import tempfile
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from unittest.mock import Mock

import pytest

from flows.join_member import plan_join
from tasks.data.cluster.state import ClusterState
from tasks.errors import EtcdFlowsError
from tasks.machines.pki.authority import CertificateAuthority, create_ca
from tasks.machines.plans.model import PhaseFailure, Plan, Stage
from tasks.operations.membership.join import MemberJoin, prepare_join
from tasks.operations.shared_steps.first_timeline import ClusterIdentity
from tests.support.members.member_facts import CLUSTER

_IDENTITY = ClusterIdentity(20261222010000, "uuid", "token")


@cache
def _create_authority() -> CertificateAuthority:
    with tempfile.TemporaryDirectory() as directory:
        return create_ca(CLUSTER.pki.replace(state_dir=Path(directory) / "pki"), CLUSTER.name, datetime.now(UTC))


def prepare_join_of(
    state: ClusterState, host_name: str, flow: str = "replace-member", identity: ClusterIdentity = _IDENTITY
) -> MemberJoin:
    """Check as the flow does, for a host without a healthy member."""
    join = prepare_join(flow, state, state.cluster.host(host_name), _create_authority(), identity)
    assert join, "it is a healthy member"
    return join


def plan_join_of(state: ClusterState, host_name: str, flow: str = "replace-member") -> Plan:
    """Check and plan as the flow does, for a host without a healthy member."""
    return plan_join(prepare_join_of(state, host_name, flow))


def recover_from(stage: Stage, error: EtcdFlowsError) -> EtcdFlowsError:
    """Run a recovery that only ends the run, as if the stage's last phase had failed; return the error it raises."""
    assert stage.on_failure
    with pytest.raises(EtcdFlowsError) as excinfo:
        stage.on_failure.run(Mock(spec=[]), PhaseFailure(stage.phases[-1], error))
    return excinfo.value
