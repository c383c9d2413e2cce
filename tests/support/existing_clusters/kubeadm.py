"""An etcd cluster as kubeadm runs it, with kubeadm's certificate names, flags and static pod manifest.

They are those of ``getEtcdCommand`` and ``GetEtcdPodSpec`` in cmd/kubeadm/app/phases/etcd/local.go, Kubernetes 1.34.
"""

import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from tests.lab.hosts import LabHost
from tests.support.etcd import pki
from tests.support.etcd.members import require_binaries
from tests.support.existing_clusters import etcdadm
from tests.support.ports import free_ports


def build_member_flags(
    name: str, client: str, peer: str, initial: str, data_dir: Path, certificates: Path
) -> list[str]:
    """Return the flags of a member, except the one for metrics.

    Args:
        client, peer: The member's client and peer URL.
        initial: Members with their peer URLs; for a joined node, all members at the time of the join.
    """
    values = {
        "advertise-client-urls": client,
        "cert-file": certificates / "server.crt",
        "client-cert-auth": "true",
        "data-dir": data_dir,
        "initial-advertise-peer-urls": peer,
        "initial-cluster": initial,
        "key-file": certificates / "server.key",
        "listen-client-urls": client,
        "listen-peer-urls": peer,
        "name": name,
        "peer-cert-file": certificates / "peer.crt",
        "peer-client-cert-auth": "true",
        "peer-key-file": certificates / "peer.key",
        "peer-trusted-ca-file": certificates / "ca.crt",
        "snapshot-count": "10000",
        "trusted-ca-file": certificates / "ca.crt",
    }
    return [f"--{name}={value}" for name, value in values.items()]


@dataclass
class KubeadmEtcd:
    """Three members on loopback that are reachable only through their endpoints.

    Args:
        certificates: The directory that stands for /etc/kubernetes/pki/etcd.
        endpoints, peers: Client and peer URLs.
    """

    root: Path
    version: str
    certificates: Path
    endpoints: list[str]
    peers: list[str]
    commands: list[list[str]]
    processes: list[subprocess.Popen[bytes]] = field(default_factory=list)

    def start(self) -> None:
        """Start all members, and wait until the cluster serves."""
        with (self.root / "etcd.log").open("ab") as log:
            self.processes += [subprocess.Popen(command, stdout=log, stderr=log) for command in self.commands]
        end = time.monotonic() + 90
        while self.etcdctl("get", "x", check=False).returncode:
            assert time.monotonic() < end, (self.root / "etcd.log").read_text()[-3000:]
            time.sleep(0.1)

    def stop(self) -> None:
        """Stop all members."""
        for process in self.processes:
            process.kill()
            process.wait()
        self.processes.clear()

    def etcdctl(self, *words: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run etcdctl against all endpoints, with the certificate for health checks."""
        files = {"cacert": "ca.crt", "cert": "healthcheck-client.crt", "key": "healthcheck-client.key"}
        login = [f"--{option}={self.certificates / name}" for option, name in files.items()]
        line = [
            str(require_binaries(self.version) / "etcdctl"),
            f"--endpoints={','.join(self.endpoints)}",
            *login,
            *words,
        ]
        return subprocess.run(line, check=check, capture_output=True, text=True, timeout=30)


@contextmanager
def run_kubeadm_etcd(root: Path, version: str, *flags: str) -> Iterator[KubeadmEtcd]:
    """Run the cluster during the block, with additional flags for etcd."""
    certificates = pki.write_certificates(root / "pki/etcd", "healthcheck-client", "proxy")
    ports = [free_ports(3) for _ in range(3)]
    initial = ",".join(f"cp-{number}=https://127.0.0.1:{peer}" for number, (_, peer, _) in enumerate(ports, 1))
    commands = []
    for number, (client, peer, metrics) in enumerate(ports, 1):
        url = "https://127.0.0.1:"
        member_flags = build_member_flags(
            f"cp-{number}", f"{url}{client}", f"{url}{peer}", initial, root / f"cp-{number}", certificates
        )
        member_flags += [f"--listen-metrics-urls=http://127.0.0.1:{metrics}", *flags]
        commands.append([str(require_binaries(version) / "etcd"), *member_flags])
    clients, peers = ([f"https://127.0.0.1:{port[kind]}" for port in ports] for kind in (0, 1))
    kubeadm_cluster = KubeadmEtcd(root, version, certificates, clients, peers, commands)
    try:
        kubeadm_cluster.start()
        yield kubeadm_cluster
    finally:
        kubeadm_cluster.stop()


PKI, MANIFESTS = Path("/etc/kubernetes/pki/etcd"), "/etc/kubernetes/manifests"

MANIFEST = """apiVersion: v1
kind: Pod
metadata:
  annotations:
    kubeadm.kubernetes.io/etcd.advertise-client-urls: https://{address}:2379
  labels:
    component: etcd
    tier: control-plane
  name: etcd
  namespace: kube-system
spec:
  containers:
  - command:
    - etcd
    {flags}
    image: registry.k8s.io/etcd:{version}-0
    imagePullPolicy: IfNotPresent
    livenessProbe:
      failureThreshold: 8
      httpGet:
        host: 127.0.0.1
        path: /livez
        port: probe-port
        scheme: HTTP
      initialDelaySeconds: 10
      periodSeconds: 10
      timeoutSeconds: 15
    name: etcd
    ports:
    - containerPort: 2381
      name: probe-port
      protocol: TCP
    resources:
      requests:
        cpu: 100m
        memory: 100Mi
    volumeMounts:
    - mountPath: /var/lib/etcd
      name: etcd-data
    - mountPath: /etc/kubernetes/pki/etcd
      name: etcd-certs
  hostNetwork: true
  priority: 2000001000
  priorityClassName: system-node-critical
  securityContext:
    seccompProfile:
      type: RuntimeDefault
  volumes:
  - hostPath:
      path: /etc/kubernetes/pki/etcd
      type: DirectoryOrCreate
    name: etcd-certs
  - hostPath:
      path: /var/lib/etcd
      type: DirectoryOrCreate
    name: etcd-data
status: {{}}
"""


def render_manifest(name: str, address: str, initial: str, version: str) -> str:
    """Return the static pod of a member, ``/etc/kubernetes/manifests/etcd.yaml``."""
    member_flags = build_member_flags(
        name, f"https://{address}:2379", f"https://{address}:2380", initial, Path("/var/lib/etcd"), PKI
    )
    member_flags = [flag + (",https://127.0.0.1:2379" if "--listen-client" in flag else "") for flag in member_flags]
    member_flags += ["--listen-metrics-urls=http://127.0.0.1:2381"]
    if version.startswith("3.5"):
        member_flags += [
            "--experimental-initial-corrupt-check=true",
            "--experimental-watch-progress-notify-interval=5s",
        ]
    else:
        member_flags += ["--feature-gates=InitialCorruptCheck=true", "--watch-progress-notify-interval=5s"]
    member_flags += ["--initial-cluster-state=existing"] if "," in initial else []
    return MANIFEST.format(
        address=address, version=version, flags="\n    ".join(f"- {flag}" for flag in sorted(member_flags))
    )


#: etcdctl on a host, for the member at an address.
ETCDCTL = (
    f"etcdctl --endpoints=https://{{address}}:2379 --cacert={PKI}/ca.crt --cert={PKI}/healthcheck-client.crt "
    f"--key={PKI}/healthcheck-client.key"
)

KUBELET = """[Unit]
StartLimitIntervalSec=0
[Service]
ExecStart=/usr/local/bin/kubelet
KillMode=process
[Install]
WantedBy=multi-user.target
"""

#: Stands in for an API server: it reads and writes continuously.
API_SERVER = """#!/bin/sh
while :; do
  etcdctl --endpoints=https://127.0.0.1:2379 --cacert={pki}/ca.crt --cert={pki}/healthcheck-client.crt \\
    --key={pki}/healthcheck-client.key put /registry/leases/$(uname -n) "$(date)" >/dev/null 2>&1
  sleep 0.2
done
"""

OTHER = """apiVersion: v1
kind: Pod
metadata:
  name: {name}
  namespace: kube-system
spec:
  containers:
  - command:
    - /usr/local/bin/{name}
    name: {name}
"""


def create_control_plane(hosts: list[LabHost], programs: Path, version: str, *, stacked: bool = True) -> None:
    """Set up hosts as ``kubeadm init`` on the first and ``kubeadm join --control-plane`` on the others do.

    Args:
        stacked: False for kubeadm's external etcd, whose hosts run only that pod.
    """
    ca, joined_members = etcdadm.EtcdadmAuthority(), list[str]()
    names = {"server": "server", "peer": "peer", "etcdctl-etcd-client": "healthcheck-client"}
    for host in hosts:
        host.write(f"{PKI}/ca.crt", ca.cert.decode())
        for etcdadm_name, kubeadm_name in names.items():
            cert, key = ca.leaf(etcdadm_name, host.name, host.address)
            host.write(f"{PKI}/{kubeadm_name}.crt", cert.decode())
            host.write(f"{PKI}/{kubeadm_name}.key", key.decode(), 0o600)
        shutil.copy(programs / "etcdctl", host.root / "usr/local/bin")
        host.exec("mkdir -m 700 /var/lib/etcd")
        host.write("/usr/local/bin/kube-apiserver", API_SERVER.format(pki=PKI), 0o755)
        host.write("/usr/local/bin/kubelet", Path("tests/lab/kubelet.sh").read_text(), 0o755)
        host.write("/etc/systemd/system/kubelet.service", KUBELET)
        if joined_members:
            ctl = ETCDCTL.format(address=hosts[0].address)
            add = f"{ctl} member add {host.name} --peer-urls=https://{host.address}:2380"
            hosts[0].exec(f"for n in $(seq 30); do {add} 2>/dev/null && exit; sleep 1; done; {add}")
        joined_members.append(f"{host.name}=https://{host.address}:2380")
        _run_etcd(host, ",".join(joined_members), programs, version)
        if stacked:
            host.write(f"{MANIFESTS}/kube-apiserver.yaml", OTHER.format(name="kube-apiserver"), 0o600)
        host.exec("systemctl enable --now kubelet")


def upgrade_node(host: LabHost, programs: Path, version: str) -> None:
    """Write a new manifest as ``kubeadm upgrade`` does; it no longer lists the other members."""
    _run_etcd(host, f"{host.name}=https://{host.address}:2380", programs, version)
    host.exec(f"until {ETCDCTL.format(address=host.address)} endpoint status | grep -F {version}; do sleep 0.2; done")


def _run_etcd(host: LabHost, initial: str, programs: Path, version: str) -> None:
    image = host.root / f"srv/images/etcd:{version}-0/usr/local/bin"
    image.mkdir(parents=True)
    for name in ("etcd", "etcdctl", "etcdutl"):
        shutil.copy(programs / name, image)
    host.write(f"{MANIFESTS}/etcd.yaml", render_manifest(host.name, host.address, initial, version), 0o600)
