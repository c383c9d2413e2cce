"""The certificates with which the parts of kubeadm's control plane log in to each other.

They expire together with etcd's, after a year. A healthy etcd and a ready API server don't show that the controller
manager and the scheduler are refused, and then nothing is scheduled.
"""

import posixpath
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime

from tasks.base.config.cluster import Cluster, Host
from tasks.base.messages import Message
from tasks.base.output.progress import emit
from tasks.base.run import task
from tasks.base.untrusted_input import ForeignText, build_validated, translate_parse_errors
from tasks.data.kubernetes.api_server import find_api_servers
from tasks.machines.hosts.fact_lines import FactLines
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.parallel import ParallelResults, run_on_hosts
from tasks.machines.pki.certificates import parse_pem_certificates
from tasks.machines.ssh.errors import is_transient_host_error
from tasks.machines.ssh.scripts import load_script, shell_assignments
from tasks.machines.ssh.shell import open_shell

_SCRIPT = load_script(__file__, "certificates.sh")
#: The kubelet renews this one itself while it runs, and ``kubeadm certs renew`` does not.
KUBELET_CONFIG = "kubelet.conf"


@dataclass(frozen=True)
class NodeCertificates:
    """The certificates of one node.

    Args:
        expiries: The expiries, by the name of the file, such as ``scheduler.conf``.
        outdated_programs: The programs that were started before their file was last written.
    """

    expiries: dict[ForeignText, datetime]
    outdated_programs: tuple[ForeignText, ...] = ()

    def list_expired(self, now: datetime) -> tuple[str, ...]:
        """Return the names of the files whose certificate has expired."""
        return tuple(name for name, expiry in self.expiries.items() if expiry <= now)

    @property
    def outdated_reason(self) -> str:
        """Which programs need a restart."""
        return f"not restarted since the renewal: {', '.join(self.outdated_programs)}"


def read_kubernetes_certificates(cluster: Cluster, facts: Mapping[str, HostFacts]) -> ParallelResults[NodeCertificates]:
    """Read the certificates on those of these hosts that have an API server; returns results and errors by host."""
    hosts = cluster.with_only_hosts(find_api_servers(cluster, facts)).hosts
    return run_on_hosts(hosts, _read_node_certificates.submit)


def find_outdated_control_planes(cluster: Cluster, facts: Mapping[str, HostFacts]) -> list[str]:
    """Return the names of the hosts on which a program still uses a certificate from before a renewal.

    A host whose certificates can't be read only gets a warning: that must not keep members from being started.
    """
    nodes, errors = read_kubernetes_certificates(cluster, facts)
    for name, error in errors.items():
        emit("warning", Message("the certificates of Kubernetes were not checked: ", error.message), host=name)
    return [name for name, certificates in nodes.items() if certificates.outdated_programs]


@task("read-kubeadm-pki", "read-kubeadm-pki {host.name}", is_transient_host_error)
def _read_node_certificates(host: Host) -> NodeCertificates:
    values = shell_assignments(directory=posixpath.normpath(f"{host.existing}/../.."))
    with open_shell(host) as shell:
        output = shell.run(values + _SCRIPT, what="reading the certificates of Kubernetes")
    with translate_parse_errors(host.name, "the certificates of Kubernetes"):
        lines = FactLines(output.stdout)
        expiries = {
            name: parse_pem_certificates(lines.decode_bytes(pem))[0].not_valid_after_utc
            for name, pem in lines.rows("certificate", 2)
        }
        programs = sorted({program for (program,) in lines.rows("outdated", 1)})
        return build_validated(NodeCertificates, expiries=expiries, outdated_programs=tuple(programs))
