"""The advice for the nodes of kubeadm, which adds their members, and issues their certificates. Pure.

:mod:`tasks.health.advice.diagnoses` has the conditions.
"""

import shlex
from collections.abc import Iterable
from datetime import UTC, datetime

from tasks.base.next_steps import NextStep
from tasks.data.cluster.state import ClusterState
from tasks.data.kubernetes.api_server import API_SERVER_LOG, find_api_servers
from tasks.data.kubernetes.certificates import KUBELET_CONFIG
from tasks.health.advice.evidence import Evidence
from tasks.health.advice.model import Advice
from tasks.health.advice.steps import bootstrap_step, describe_reasons, join_names

_KUBECTL = "kubectl --kubeconfig /etc/kubernetes/admin.conf"
_PRINT_JOIN_COMMAND = (
    "kubeadm token create --print-join-command --certificate-key "
    '"$(kubeadm init phase upload-certs --upload-certs | tail -n 1)"'
)
_KUBELET_FILES = "/etc/kubernetes/kubelet.conf /var/lib/kubelet/pki/kubelet-client*"
_RESTART_TEXT = "Restart the control plane, one node at a time; it reads its certificates only when it starts"


def is_control_plane(state: ClusterState) -> bool:
    """Whether the hosts are control-plane nodes of kubeadm, and not those of its external etcd."""
    return bool(find_api_servers(state.cluster, state.facts))


def describe_node_join(state: ClusterState, name: str) -> str:
    """Say how kubeadm joins a node to the serving control plane again."""
    preparation = f"{_KUBECTL} delete node {shlex.quote(name)} --ignore-not-found; {_PRINT_JOIN_COMMAND}"
    return (
        f"Run `{preparation}` on {state.serving_members[0]}. On {name}, or a new machine in its place, run "
        "`kubeadm reset --force`, and then the command that was printed"
    )


def advise_on_expired_certificates(evidence: Evidence) -> Advice | None:
    """Advise to renew the certificates of Kubernetes' control plane."""
    expired_files = _list_expired_files(evidence)
    if not expired_files:
        return None
    details = describe_reasons({name: ", ".join(files) for name, files in expired_files.items()})
    headline = f"etcd is healthy, but certificates of Kubernetes have expired on {join_names(expired_files)}."
    return Advice(headline, list_renewal_steps(evidence, ()), tuple(expired_files), details=details)


def _list_expired_files(evidence: Evidence) -> dict[str, tuple[str, ...]]:
    now, nodes = datetime.now(UTC), evidence.kubernetes_certificates
    return {name: files for name, certificates in nodes.items() if (files := certificates.list_expired(now))}


def list_renewal_steps(evidence: Evidence, member_names: Iterable[str]) -> tuple[NextStep, ...]:
    """Return the steps after which nothing on the nodes uses an expired certificate.

    Args:
        member_names: The nodes on which those of etcd have expired.
    """
    expired_files, steps = _list_expired_files(evidence), list[NextStep]()
    node_names = [name for name, files in expired_files.items() if files != (KUBELET_CONFIG,)]
    if names := tuple(sorted({*member_names, *node_names})):
        steps.append(NextStep("fix", f"Run `kubeadm certs renew all` on {join_names(names)}", members=names))
    # kubeadm does not renew the kubelet's (kubernetes.io, "Kubelet client certificate rotation fails").
    for name in (name for name, files in expired_files.items() if KUBELET_CONFIG in files):
        renewal = f"kubeadm init phase kubeconfig kubelet --node-name {shlex.quote(name)}"
        text = (
            f"On {name}, renew that of the kubelet: `rm -f {_KUBELET_FILES}; {renewal} && systemctl restart kubelet`. "
            "When Kubernetes works again, `kubeadm init phase kubelet-finalize all` lets it renew itself in the future"
        )
        steps.append(NextStep("fix", text, members=(name,)))
    if names and is_control_plane(evidence.state):
        steps.append(bootstrap_step(evidence.cluster, _RESTART_TEXT))
    return tuple(steps)


def advise_on_outdated_controllers(evidence: Evidence) -> Advice | None:
    """Advise to restart the programs that still use their certificates from before a renewal."""
    nodes = evidence.kubernetes_certificates
    reasons = {name: node.outdated_reason for name, node in nodes.items() if node.outdated_programs}
    if not reasons:
        return None
    headline = f"etcd is healthy, but Kubernetes still uses its previous certificates on {join_names(reasons)}."
    details = (*describe_reasons(reasons), "once those have expired, nothing is scheduled")
    return Advice(headline, (bootstrap_step(evidence.cluster, _RESTART_TEXT),), tuple(reasons), details=details)


def advise_on_api_servers(evidence: Evidence) -> Advice | None:
    """Advise on the API servers of a healthy etcd that are known not to work."""
    cluster, statuses = evidence.cluster, evidence.api_servers
    missing = tuple(name for name, status in statuses.items() if status.state == "missing")
    failing = tuple(name for name, status in statuses.items() if status.state == "failing")
    if not (names := failing or missing):
        return None
    prefix = "KUBERNETES IS DOWN: " if len(failing) + len(missing) == len(cluster.hosts) else ""
    headline = f"{prefix}etcd is healthy, but the API server does not work on {join_names(names)}."
    steps: tuple[NextStep, ...] = (NextStep("fix", "Put that file back", members=names),)
    if failing:
        review = f"If its log ({API_SERVER_LOG}) shows a cause on the host, correct that"
        steps = (NextStep("review", review, members=names), bootstrap_step(cluster, "Restart it"))
    details = describe_reasons({name: statuses[name].reason for name in names})
    return Advice(headline, steps, names, details=details)
