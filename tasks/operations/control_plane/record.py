"""The record of an unfinished restore of a control plane.

It is the first file that a new node gets, and is removed when Kubernetes works. So a run that resumes knows that the
other files are ours, and needs neither the store nor the keys once etcd has its data.
"""

from dataclasses import dataclass
from typing import Annotated

from pydantic import Field

from tasks.base.untrusted_input import SafeName, translate_parse_errors
from tasks.data.cluster.state import ClusterState
from tasks.machines.hosts.json_records import JsonRecordFormat
from tasks.machines.hosts.node_files import API_ENDPOINT_PATTERN
from tasks.machines.install.host_steps import control_plane_record_path

_Endpoint = Annotated[str, Field(pattern=API_ENDPOINT_PATTERN)]


@dataclass(frozen=True)
class ControlPlaneRecord:
    """What is left to do in Kubernetes once etcd has its data.

    Args:
        endpoint: ``HOST:PORT`` of the restored API.
        previous_endpoint: ``HOST:PORT`` of the lost API.
        lost_nodes: Names of the control-plane nodes to delete.
    """

    endpoint: _Endpoint
    previous_endpoint: _Endpoint
    lost_nodes: tuple[SafeName, ...]

    def to_bytes(self) -> bytes:
        """Return the content of its file."""
        return _FORMAT.to_json(self)


_FORMAT = JsonRecordFormat("etcd-flows-control-plane/1", ControlPlaneRecord)


def find_unfinished_nodes(state: ClusterState) -> dict[str, ControlPlaneRecord]:
    """Return the records of the hosts that have one, by name.

    Raises:
        CommandFailed: One is damaged.
    """
    records = {}
    for host in state.cluster.with_only_hosts(state.facts).hosts:
        path = control_plane_record_path(host)
        if host.is_kubeadm_node and (content := state.facts[host.name].file(path).content):
            with translate_parse_errors(host.name, path):
                records[host.name] = _FORMAT.from_json(content)
    return records
