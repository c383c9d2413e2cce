"""The files of a control-plane node at 10.0.0.2, reduced to what etcd-flows reads or changes."""

from collections.abc import Mapping
from typing import Any

import yaml

from tasks.machines.hosts.control_plane_files import KUBELET_CONFIG_PATH, ControlPlaneFiles, manifest_path

CA = b"the certificate of the CA"


def render_manifest(name: str, flags: list[str], volumes: Mapping[str, tuple[str, str]]) -> bytes:
    """Return a static pod; ``volumes`` has the paths on the host and in the pod, by name."""
    mounts = [{"name": volume, "mountPath": in_pod} for volume, (_, in_pod) in volumes.items()]
    host_paths = [{"name": volume, "hostPath": {"path": on_host}} for volume, (on_host, _) in volumes.items()]
    container = {"command": [name, *flags], "volumeMounts": mounts, "livenessProbe": {"httpGet": {"host": "10.0.0.2"}}}
    container["image"] = f"registry.example.com:5000/{name}:v1.34.3"
    pod = {"metadata": {"name": name}, "spec": {"containers": [container], "volumes": host_paths}}
    return yaml.safe_dump(pod).encode()


def make_control_plane_files(encryption_config: bytes = b"", **settings: Any) -> ControlPlaneFiles:
    """Return the files; ``settings`` are further keys of the ClusterConfiguration, and None omits one."""
    api_flags = [
        "--advertise-address=10.0.0.2",
        "--etcd-servers=https://10.0.0.2:2379,https://10.0.0.3:2379",
        "--oidc-issuer-url=https://10.0.0.25",
        "--service-account-issuer=https://10.0.0.2:6443",
        "--api-audiences=api,https://10.0.0.2:6443",
        "--encryption-provider-config=/extra/encryption.yaml",
        "--audit-log-path=/extra/audit.log",
        "--tls-private-key-file=/etc/kubernetes/pki/apiserver.key",
        "--tls-sni-cert-key=/extra/sni.crt,/extra/sni.key:api.example.com",
    ]
    api_volumes = {"extra": ("/srv/extra", "/extra"), "certs": ("/etc/kubernetes/pki", "/etc/kubernetes/pki")}
    etcd_flags = ["--name=cp-1", "--data-dir=/data", "--force-new-cluster", "--quota-backend-bytes=8000000000"]
    files = {
        manifest_path("etcd"): render_manifest("etcd", etcd_flags, {"etcd-data": ("/var/lib/restored", "/data")}),
        manifest_path("kube-apiserver"): render_manifest("kube-apiserver", api_flags, api_volumes),
        **{
            manifest_path(name): render_manifest(name, [], {}) for name in ("kube-controller-manager", "kube-scheduler")
        },
        KUBELET_CONFIG_PATH: b"kind: KubeletConfiguration\nproviderID: aws:///i-1\n",
        "/etc/kubernetes/pki/ca.crt": CA,
        "/srv/extra/encryption.yaml": encryption_config,
    }
    configuration = {
        "apiVersion": "kubeadm.k8s.io/v1beta4",
        "kubernetesVersion": "v1.34.3",
        "certificatesDir": "/etc/kubernetes/pki",
        "etcd": {"local": {"dataDir": "/var/lib/etcd"}},
    }
    configuration = {key: value for key, value in (configuration | settings).items() if value is not None}
    return ControlPlaneFiles(files, yaml.safe_dump(configuration).encode(), [])
