"""Kubernetes on lab hosts: its own kubeadm, kubelet and control plane, and Debian's containerd.

The programs come from conda-forge, and the images are made from them here. The nodes share this machine's kernel and
must not change it: they limit no resources, and run no kube-proxy.
"""

import functools
import hashlib
import io
import json
import re
import tarfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import yaml

from tests.lab import releases
from tests.lab.base import Image
from tests.lab.conda import CondaUnavailable, install_programs
from tests.lab.hosts import LabHost
from tests.lab.system import run, run_in_namespace

#: The system of a node.
NODE_IMAGE = Image(extra_packages=("containerd", "containernetworking-plugins", "procps"))
KUBECTL = "kubectl --kubeconfig /etc/kubernetes/admin.conf"
_REPOSITORY = "images.invalid"
#: A container image that every node has; it only sleeps.
PAUSE_IMAGE = f"{_REPOSITORY}/pause:3.10"
#: What `kubeadm init` and `kubeadm join` need on these nodes.
IGNORED_PREFLIGHT_CHECKS = "--ignore-preflight-errors=SystemVerification,Swap"
#: What `kubeadm upgrade apply` needs on these nodes.
UPGRADE_OPTIONS = (
    "--yes --ignore-preflight-errors=SystemVerification,CoreDNSUnsupportedPlugins,CoreDNSMigration,CreateJob"
)
_SLEEP = Path("/bin/sleep")
_CONTROL_PLANE = ("kube-apiserver", "kube-controller-manager", "kube-scheduler")

_CONTAINERD = f"""version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{PAUSE_IMAGE}"
disable_cgroup = true
disable_apparmor = true
restrict_oom_score_adj = true
cni.bin_dir = "/usr/lib/cni"
"""

#: The kubelet requires these kernel settings, which would affect this whole machine: it gets ordinary files instead.
_KERNEL = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/keys/root_maxbytes": 25_000_000,
}

#: As in the packages of Kubernetes, except for ``ExecStartPre``.
_KUBELET = """[Unit]
After=containerd.service
StartLimitIntervalSec=0
[Service]
EnvironmentFile=-/var/lib/kubelet/kubeadm-flags.env
ExecStartPre=/bin/sh -c 'mount -a && ln -sf null /dev/kmsg'
ExecStart=/usr/local/bin/kubelet --bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf \\
  --kubeconfig=/etc/kubernetes/kubelet.conf --config=/var/lib/kubelet/config.yaml $KUBELET_KUBEADM_ARGS
Restart=always
RestartSec=10
[Install]
WantedBy=multi-user.target
"""


class KubernetesUnavailable(Exception):
    """The programs are not available on this machine; the message says why."""


@dataclass(frozen=True)
class Release:
    """The versions and programs of a control plane.

    Args:
        version: Version of Kubernetes.
        etcd: Version of etcd.
        programs: The programs of Kubernetes and etcd, by name.
    """

    version: str
    etcd: str
    programs: Mapping[str, Path]


def install_release(version: str) -> Path:
    """Return the directory with the programs of Kubernetes; download them if they are not cached.

    Raises:
        KubernetesUnavailable: They can't be downloaded.
    """
    packages = (f"kubernetes-{part}={version}" for part in ("server", "client"))
    try:
        return install_programs(f"kubernetes-{version}", *packages)
    except CondaUnavailable as error:
        raise KubernetesUnavailable(str(error)) from error


def prepare_release(version: str, etcd: str) -> Release:
    """Return the programs of these versions of Kubernetes and etcd; download them if they are not cached.

    Raises:
        KubernetesUnavailable: They can't be downloaded.
        releases.ReleaseUnavailable: This etcd is not available here.
    """
    programs = [*install_release(version).iterdir(), *releases.ensure_binaries(etcd).iterdir()]
    return Release(version, etcd, {path.name: path for path in programs})


def create_control_plane(
    hosts: list[LabHost],
    release: Release,
    api_server_flags: Mapping[str, str] | None = None,
    settings: Mapping[str, object] | None = None,
) -> None:
    """Run ``kubeadm init`` on the first host, and ``kubeadm join --control-plane`` on the others.

    Args:
        settings: Further keys of the ClusterConfiguration.
    """
    first, *others = hosts
    for host in hosts:
        install_node(host, release)
    cluster = {
        "kubernetesVersion": release.version,
        "controlPlaneEndpoint": first.address,
        "imageRepository": _REPOSITORY,
        "etcd": {"local": {"imageTag": f"{release.etcd}-0"}},
        "apiServer": {
            "extraArgs": [{"name": name, "value": value} for name, value in (api_server_flags or {}).items()]
        },
        "dns": {"disabled": True},
        "proxy": {"disabled": True},
        **(settings or {}),
    }
    kubelet = {
        "cgroupDriver": "cgroupfs",
        "cgroupsPerQOS": False,
        "enforceNodeAllocatable": ["none"],
        "localStorageCapacityIsolation": False,
        "failSwapOn": False,
        "resolvConf": "",
        "imageGCHighThresholdPercent": 100,
        "evictionHard": {"nodefs.available": "0%"},
    }
    documents = [
        {"apiVersion": "kubeadm.k8s.io/v1beta4", "kind": "ClusterConfiguration", **cluster},
        {"apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration", **kubelet},
    ]
    first.write("/root/kubeadm.yaml", yaml.safe_dump_all(documents))
    output = first.exec(
        f"kubeadm init --config /root/kubeadm.yaml --upload-certs {IGNORED_PREFLIGHT_CHECKS}", timeout=600
    )
    join = re.search(r"kubeadm join .*?--certificate-key \w+", output, re.DOTALL)
    assert join, output
    for host in others:
        host.exec(f"{join[0]} {IGNORED_PREFLIGHT_CHECKS}", timeout=600)
    first.exec(f"{KUBECTL} taint nodes --all node-role.kubernetes.io/control-plane-")


def run_kubectl(host: LabHost, command: str) -> str:
    """Wait until the host's API server is ready, run kubectl against it, and return the output."""
    kubectl = f"{KUBECTL} --server https://{host.address}:6443"
    return host.exec(f"until {kubectl} get --raw /readyz >&2; do sleep 1; done; {kubectl} {command}", timeout=400)


def join_worker(host: LabHost, control_plane_node: LabHost, release: Release) -> None:
    """Run ``kubeadm join`` on a host."""
    _prepare(host)
    _install_programs(host, release)
    join = control_plane_node.exec("kubeadm token create --print-join-command").strip()
    host.exec(f"{join} {IGNORED_PREFLIGHT_CHECKS}", timeout=600)


def reset_and_join(host: LabHost, other_node: LabHost) -> None:
    """Run ``kubeadm reset`` on a control-plane node, and then ``kubeadm join --control-plane``."""
    host.exec("kubeadm reset --force", timeout=600)
    run_kubectl(other_node, f"delete node {host.name}")
    key = other_node.exec("kubeadm init phase upload-certs --upload-certs --config /root/kubeadm.yaml").split()[-1]
    join = other_node.exec(f"kubeadm token create --print-join-command --certificate-key {key}").strip()
    host.exec(f"{join} {IGNORED_PREFLIGHT_CHECKS}", timeout=600)


def upgrade_node(host: LabHost, release: Release) -> None:
    """Run ``kubeadm upgrade apply`` on the only node; takes about three minutes."""
    _install(host, release)
    edit = f"sed 's/imageTag: .*/imageTag: {release.etcd}-0/'"
    host.exec(f"{KUBECTL} -n kube-system get configmap kubeadm-config -o yaml | {edit} | {KUBECTL} replace -f -")
    host.exec(f"kubeadm upgrade apply {release.version} {UPGRADE_OPTIONS} && systemctl restart kubelet", timeout=900)
    # The API server may be restarted once more after the new kubelet has started.
    is_stable = 'pid=$(pidof kube-apiserver) && sleep 30 && [ "$pid" = "$(pidof kube-apiserver)" ]'
    host.exec(f"until {is_stable}; do sleep 1; done", timeout=400)


def install_node(host: LabHost, release: Release) -> None:
    """Install everything that ``kubeadm init`` and ``kubeadm join`` need on a host."""
    _prepare(host)
    _install(host, release)


def set_up_routing(host: LabHost) -> None:
    """Give a node a default route, and let it forward packets. That lasts as long as its network cards."""
    run("ip", "-n", host.namespace, "route", "add", "default", "via", "198.18.0.1")
    run_in_namespace(host.namespace, lambda: Path("/proc/sys/net/ipv4/ip_forward").write_text("1"))


def _prepare(host: LabHost) -> None:
    host.exec("systemctl stop containerd")
    host.add_disk(8192, "/var/lib/containerd")  # the host's root disk is an overlay, which can't be nested
    host.write("/etc/containerd/config.toml", _CONTAINERD)
    addresses = {"type": "host-local", "subnet": f"10.244.{host.number}.0/24"}
    network = {"type": "bridge", "isDefaultGateway": True, "ipam": addresses}
    host.write("/etc/cni/net.d/10-pods.conf", json.dumps({"cniVersion": "0.4.0", "name": "pods", **network}))
    host.write("/etc/systemd/system/kubelet.service", _KUBELET)
    for name, value in _KERNEL.items():
        host.write(f"/etc/kernel-settings/{name}", f"{value}\n")
    host.write("/etc/fstab", "".join(f"/etc/kernel-settings/{name} /proc/sys/{name} none bind\n" for name in _KERNEL))
    set_up_routing(host)
    host.exec("systemctl start containerd && systemctl enable kubelet")
    _import_programs(host, PAUSE_IMAGE, [_SLEEP], "sleep", "infinity")
    host.exec(f"ctr -n k8s.io images tag {PAUSE_IMAGE} {PAUSE_IMAGE}.1")  # kubeadm 1.34 looks for this one


def _install_programs(host: LabHost, release: Release) -> None:
    for name in ("kubeadm", "kubelet", "kubectl"):
        run("install", release.programs[name], host.root / "usr/local/bin")


def _install(host: LabHost, release: Release) -> None:
    _install_programs(host, release)
    for name in _CONTROL_PLANE:
        _import_programs(host, f"{_REPOSITORY}/{name}:v{release.version}", [release.programs[name]])
    _import_programs(
        host, f"{_REPOSITORY}/etcd:{release.etcd}-0", [release.programs[name] for name in releases.BINARIES]
    )


def _import_programs(host: LabHost, name: str, programs: list[Path], *command: str) -> None:
    import_image(host, _build_cached_image(name, tuple(programs), *command))


def import_image(host: LabHost, image: bytes) -> None:
    """Import an image from :func:`build_image` into the host's containerd."""
    (host.root / "root/image.tar").write_bytes(image)
    host.exec("ctr -n k8s.io images import /root/image.tar && rm /root/image.tar", timeout=300)


def build_image(
    name: str,
    programs: Sequence[Path],
    *command: str,
    files: Mapping[str, Path] | None = None,
    environment: Sequence[str] = ("PATH=/usr/local/bin",),
) -> bytes:
    """Return an image with nothing but these programs and their libraries, in the format of `docker save`.

    Args:
        files: Further files and directories, by their paths in the image.
        environment: Variables, as ``NAME=value``.
    """
    layer, files = io.BytesIO(), files or {}
    modules = [module for path in files.values() for module in path.rglob("*.so")]
    with tarfile.open(fileobj=layer, mode="w", dereference=True) as layer_files:
        for program in programs:
            layer_files.add(program, f"usr/local/bin/{program.name}")
        for path_in_image, source in files.items():
            layer_files.add(source, path_in_image)
        # ldd does not name the loader of a program that needs no library.
        for library in set(re.findall(r"(/\S+) \(0x", run("ldd", _SLEEP, *programs, *modules, check=False))):
            layer_files.add(library)
    config = {
        "architecture": releases.arch(),
        "os": "linux",
        "config": {"Env": environment, "Entrypoint": command},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer.getbuffer()).hexdigest()}"]},
    }
    parts = {
        "layer.tar": layer.getvalue(),
        "config.json": json.dumps(config).encode(),
        "manifest.json": json.dumps([{"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}]).encode(),
    }
    image = io.BytesIO()
    with tarfile.open(fileobj=image, mode="w") as archive:
        for path, content in parts.items():
            entry = tarfile.TarInfo(path)
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))
    return image.getvalue()


_build_cached_image = functools.lru_cache(maxsize=5)(build_image)  # enough for one release
