"""What has to be true of real kubeadm nodes after a repair."""

from tests.lab import kubernetes
from tests.lab.kubernetes import run_kubectl
from tests.support.existing_clusters.external_cluster import ExternalCluster


def assert_works(nodes: ExternalCluster) -> None:
    """Assert that controllers, scheduler and kubelet run a pod, and that kubeadm's setup is unchanged."""
    first = nodes.hosts[0]
    for host in nodes.hosts:
        # The backup of a cluster that is seconds old lacks it, until the controllers have started again.
        run_kubectl(host, "wait --for=create configmap/kube-root-ca.crt --timeout=120s")
    name = run_kubectl(first, f"create deployment probe --image {kubernetes.PAUSE_IMAGE} -o name").strip()
    run_kubectl(first, f"rollout status {name}")
    run_kubectl(first, f"delete {name}")
    nodes.assert_unchanged()
