"""Invalid options are refused before any host is contacted; the addresses here are unreachable."""

from pathlib import Path
from pkgutil import resolve_name

import pytest

from flows.declarations.backups import DisasterRestore
from flows.declarations.clusters import BootstrapCluster
from flows.declarations.options import FlowOptions
from flows.runtime.cluster_flow import get_direct_flow
from tasks.errors import EtcdFlowsError

HOSTS = "name: prod-a\nhosts: [{name: etcd-01, address: 192.0.2.11}]\npki: {state_dir: ./state}\n"
STORE = "snapshots: {stores: [{name: local, directory: .}]}\n"
NONE, UNKNOWN = "no store for snapshots is configured", "the cluster file has no store 'away'"


@pytest.mark.parametrize(
    ("options", "file", "message"),
    [
        (DisasterRestore(snapshot="latest", plan_only=True), HOSTS, NONE),
        (DisasterRestore(store="away", plan_only=True), HOSTS + STORE, UNKNOWN),
        (DisasterRestore(dead=("etcd-09",), plan_only=True), HOSTS, "the cluster file has no such member"),
        (DisasterRestore(confirm="prod-b"), HOSTS, "prod-b"),
        (BootstrapCluster.from_parameters({"from_snapshot": "latest"}), HOSTS, NONE),
        (BootstrapCluster.from_parameters({"from_snapshot": "latest", "store": "away"}), HOSTS + STORE, UNKNOWN),
    ],
)
def test_invalid_options_are_refused_before_a_host_is_contacted(
    options: FlowOptions, file: str, message: str, tmp_path: Path
) -> None:
    cluster = tmp_path / "prod-a.yaml"
    cluster.write_text(file)
    flow = get_direct_flow(resolve_name(options.flow.entrypoint))
    with pytest.raises(EtcdFlowsError) as excinfo:
        flow(str(cluster), options)
    assert message in excinfo.value.message
