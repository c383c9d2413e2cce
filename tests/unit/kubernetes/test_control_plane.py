"""What the new nodes of a lost control plane get. That it works is tested in ``test_kubeadm_total_loss.py``."""

import hashlib
from dataclasses import replace
from typing import Any

import pytest

from tasks.data.copies import SnapshotChoice
from tasks.errors import InputError
from tasks.machines.hosts.control_plane_files import ControlPlaneFiles, list_input_files
from tasks.machines.hosts.node_files import choose_endpoint, render_manifests, render_node_files
from tasks.machines.hosts.static_pods import StaticPod, parse_static_pod
from tasks.operations.control_plane.prepare import NodeFacts, check_control_plane_request, new_node_errors
from tasks.operations.restore.model import RestoreRequest
from tests.support.config.cluster_files import cluster_file_problems, cluster_text_with_hosts, load_cluster_text
from tests.support.kubernetes.control_plane import CA, make_control_plane_files
from tests.support.snapshots.encryption import RECIPIENTS

KUBEADM = "etcd: {existing: /etc/kubernetes/manifests/etcd.yaml}\n"
HOSTS = [f"name: cp-1{number}, address: 10.1.0.2{number}" for number in (1, 2, 3)]
CLUSTER = load_cluster_text(cluster_text_with_hosts(*HOSTS, rest=KUBEADM))
STORED = make_control_plane_files()


def render_pods() -> dict[str, StaticPod]:
    pods = (parse_static_pod(file.path, file.content) for file in render_manifests(STORED, CLUSTER, CLUSTER.hosts[1]))
    return {pod.name: pod for pod in pods if pod}


def test_files_that_flags_name_are_stored_unless_they_are_logs_or_for_one_node() -> None:
    paths = set(list_input_files(STORED.pods.values(), "/etc/kubernetes/pki"))
    assert paths == {"/srv/extra/encryption.yaml", "/srv/extra/sni.crt", "/srv/extra/sni.key", "/var/lib/restored"}


def test_etcd_keeps_its_settings_but_gets_the_new_identity_and_data_directory() -> None:
    etcd = render_pods()["etcd"]
    assert etcd.flags["name"] == "cp-12"
    assert etcd.flags["initial-cluster"].count("https://10.1.0.2") == 3
    assert etcd.flags["quota-backend-bytes"] == "8000000000"
    assert "force-new-cluster" not in etcd.flags
    assert etcd.host_path(etcd.flags["data-dir"]) == "/var/lib/etcd"


def test_only_the_address_of_the_lost_node_is_replaced() -> None:
    flags = render_pods()["kube-apiserver"].flags
    assert flags["advertise-address"] == "10.1.0.22"
    assert flags["etcd-servers"] == "https://127.0.0.1:2379"
    assert flags["oidc-issuer-url"] == "https://10.0.0.25"


def test_issuer_and_audiences_of_tokens_stay_the_same() -> None:
    flags = render_pods()["kube-apiserver"].flags
    assert flags["service-account-issuer"] == "https://10.0.0.2:6443"
    assert flags["api-audiences"] == "api,https://10.0.0.2:6443"


def test_a_certificate_file_that_also_has_its_key_is_private() -> None:
    files = {**STORED.files, "/srv/extra/sni.crt": b"certificate\n-----BEGIN EC PRIVATE KEY-----\n"}
    writes = render_node_files(ControlPlaneFiles(files, STORED.configuration, []), CLUSTER, CLUSTER.hosts[0], "api:1")
    assert [file.mode for file in writes if file.path == "/srv/extra/sni.crt"] == [0o600]


def test_a_new_node_gets_no_manifest_that_its_kubelet_would_start_and_no_readable_secret() -> None:
    files = list(render_node_files(STORED, CLUSTER, CLUSTER.hosts[0], "api:6443"))
    assert not [file.path for file in files if file.path.startswith("/etc/kubernetes/manifests/")]
    assert [file.path for file in files if file.mode != 0o600] == ["/etc/kubernetes/pki/ca.crt"]
    assert not [file.path for file in files if b"providerID" in file.content]


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (None, "10.1.0.21:6443"),
        ("10.0.0.2:6443", "10.1.0.21:6443"),
        ("cp-1", "10.1.0.21:6443"),
        ("api.example.com", "api.example.com:6443"),
        ("10.0.0.100:443", "10.0.0.100:443"),
        ("[fd00::1]:443", "[fd00::1]:443"),
    ],
)
def test_the_endpoint_changes_only_if_it_was_a_lost_node(before: str | None, after: str) -> None:
    stored_files = make_control_plane_files(controlPlaneEndpoint=before)
    assert choose_endpoint(stored_files, {"cp-1", "10.0.0.2"}, CLUSTER) == after


@pytest.mark.parametrize("endpoint", ["https://api:6443", "api:0", "api:x", "api/v1", "a@api", "$(id):1", "a#b"])
def test_an_invalid_endpoint_is_refused(endpoint: str) -> None:
    with pytest.raises(InputError, match="is not an endpoint"):
        check_control_plane_request(RestoreRequest(SnapshotChoice("latest")), endpoint)


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({}, ""),
        ({"ca_sha256": hashlib.sha256(CA).hexdigest()}, ""),
        ({"ca_sha256": "0" * 64}, "another cluster's CA"),
        ({"is_node": True}, "already a node"),
        ({"is_node": True, "ca_sha256": hashlib.sha256(CA).hexdigest()}, "still a node of this"),
        ({"kubeadm": "v1.3.4", "kubelet": ""}, "Kubernetes 1.34, found kubeadm v1.3.4, no kubelet"),
        ({"has_kubectl": False}, "found no kubectl"),
    ],
)
def test_a_host_needs_the_same_kubernetes_and_must_not_be_a_node(changes: dict[str, Any], reason: str) -> None:
    facts = replace(NodeFacts("v1.34.0", "v1.34.9", has_kubectl=True, is_node=False, ca_sha256=""), **changes)
    messages = [error.message for error in new_node_errors(CLUSTER.hosts[0], facts, STORED)]
    assert [reason in message for message in messages] == ([True] if reason else [])


def test_a_new_node_gets_the_version_that_ran_although_a_restore_has_made_the_configuration_older() -> None:
    stored = make_control_plane_files(kubernetesVersion="v1.33.4")
    facts = NodeFacts("v1.34.0", "v1.34.0", has_kubectl=True, is_node=False, ca_sha256="")
    assert list(new_node_errors(CLUSTER.hosts[0], facts, stored)) == []
    kubeadm_config, *_ = render_node_files(stored, CLUSTER, CLUSTER.hosts[0], "api:6443")
    assert b"kubernetesVersion: v1.34.3" in kubeadm_config.content


@pytest.mark.parametrize("path", ["etc/passwd", "/etc/../root/key", "/etc/.", "/etc//a", "/etc/a\nb"])
def test_a_path_that_is_not_plain_is_refused(path: str) -> None:
    with pytest.raises(ValueError, match="path"):
        ControlPlaneFiles({**STORED.files, path: b""}, STORED.configuration, [])


@pytest.mark.parametrize(
    ("rest", "reason"),
    [
        (KUBEADM + "snapshots: {kubernetes_keys: true}", "never stored unencrypted"),
        (f"snapshots: {{kubernetes_keys: true, encryption: {{recipients: [{RECIPIENTS.recipients[0]}]}}}}", "over SSH"),
    ],
)
def test_keys_are_stored_only_encrypted_and_only_for_kubeadm(rest: str, reason: str) -> None:
    assert [
        problem
        for problem in cluster_file_problems(cluster_text_with_hosts(*HOSTS, rest=rest))
        if reason in problem.message
    ]
