"""The cluster of histories that start with ``existing``: kubespray's setup, which etcd-flows may not change.

With ``kubelet``, its members have joined one by one, and start again with the member lists of kubeadm's manifests.
"""

import shutil
from dataclasses import replace
from pathlib import Path

from tests.lab import releases
from tests.lab.hosts import LabHost
from tests.support.existing_clusters.other_units import KUBESPRAY, install_cluster

_UNIT_FILE = "/etc/systemd/system/etcd.service"
_ENV_FILE = "/etc/etcd/etcd.env"
#: These later lines win. With kubespray's timeouts, most of a history would be spent waiting for elections.
_SETTINGS = """
ETCD_ELECTION_TIMEOUT=1000
ETCD_HEARTBEAT_INTERVAL=100
ETCD_LISTEN_METRICS_URLS=http://127.0.0.1:2381
"""
#: Programs, settings and names are those of our own clusters, so that the same faults work on both. The state stays
#: ``new``, as after a failed run of kubespray, so that emptied members can form an empty cluster.
_LAYOUT = replace(
    KUBESPRAY,
    programs="/opt/bin",
    member_name="{name}",
    files={
        _UNIT_FILE: KUBESPRAY.files[_UNIT_FILE]
        .replace("/etc/etcd.env", _ENV_FILE)
        .replace("/usr/local/bin", "/opt/bin")
        .replace("RestartSec=10s", "RestartSec=5s"),
        _ENV_FILE: KUBESPRAY.files["/etc/etcd.env"].replace("{state}", "new") + _SETTINGS,
    },
)


def install_with_other_tool(hosts: list[LabHost], version: str, pki_dir: Path, *, like_kubelet: bool) -> dict[str, str]:
    """Install and start a cluster, and write a client certificate into a new directory.

    Args:
        like_kubelet: Whether an emptied first member forms a cluster alone, and the others try to join the ones before.

    Returns:
        The section ``client_certificate`` of the cluster file.
    """
    programs = releases.ensure_binaries(version)
    ca = install_cluster(_LAYOUT, hosts, programs)
    for host in hosts:
        shutil.copy(programs / "etcdutl", host.root / "opt/bin")
        etcdctl = _LAYOUT.etcdctl_command.format(name=host.name, address=host.address)
        host.write("/usr/local/bin/etcdctl", f'#!/bin/sh\nexec {etcdctl} "$@"\n', 0o755)
    if like_kubelet:
        _join_one_by_one(hosts)
    for host in hosts:
        host.sync_disks()
    hosts[0].exec("etcdctl put /registry/namespaces/default in-use")
    cert, key = ca.leaf("apiserver-etcd-client", hosts[0].name, hosts[0].address)
    pki_dir.mkdir(mode=0o700)
    for name, content in {"ca.crt": ca.cert, "client.crt": cert, "client.key": key}.items():
        (pki_dir / name).touch(mode=0o600)
        (pki_dir / name).write_bytes(content)
    return {"ca": f"{pki_dir}/ca.crt", "cert": f"{pki_dir}/client.crt", "key": f"{pki_dir}/client.key"}


def _join_one_by_one(hosts: list[LabHost]) -> None:
    """Create the cluster again as kubeadm does, so that it has the ids which its first member gets alone."""
    for host in hosts:
        host.exec(f"systemctl kill -s KILL etcd; systemctl stop etcd; rm -r {_LAYOUT.data}/member")
    members = list[str]()
    for host in hosts:
        peer_url, state = f"https://{host.address}:2380", "existing" if members else "new"
        if members:  # etcd refuses until its members have been connected for five seconds
            hosts[0].exec(f"until etcdctl member add {host.name} --peer-urls {peer_url}; do sleep 1; done", timeout=120)
        members.append(f"{host.name}={peer_url}")
        settings = f"ETCD_INITIAL_CLUSTER={','.join(members)}\nETCD_INITIAL_CLUSTER_STATE={state}\n"
        host.exec(f"cat >>{_ENV_FILE}; systemctl start etcd", stdin=settings, timeout=120)
