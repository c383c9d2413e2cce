"""What the kubelet runs, according to the files in its directory, and which of that is refused."""

import json
from dataclasses import replace

import pytest
import yaml

from tasks.machines.hosts.static_pods import StaticPod, parse_static_pod
from tasks.machines.install.static_pod_checks import static_pod_errors
from tests.support.config.cluster_files import load_cluster_text
from tests.support.existing_clusters.kubeadm import MANIFESTS, OTHER, render_manifest
from tests.support.hosts.simulation import bare_host_facts

CLUSTER = load_cluster_text(
    f"name: a\nhosts: [{{name: cp-1, address: 10.0.0.1}}]\netcd: {{existing: {MANIFESTS}/etcd.yaml}}\n"
)
ETCD = render_manifest("cp-1", "10.0.0.1", "cp-1=https://10.0.0.1:2380", "3.6.4")
API_SERVER = OTHER.format(name="kube-apiserver")
MOVED = ETCD.replace("path: /var/lib/etcd", "path: /var/lib/restored")


def parse(file_name: str, text: str) -> StaticPod:
    stopped = file_name.startswith("stopped/")
    path = f"{MANIFESTS}-{file_name}" if stopped else f"{MANIFESTS}/{file_name}"
    pod = parse_static_pod(path, text.encode(), stopped=stopped)
    assert pod
    return pod


@pytest.mark.parametrize(
    ("manifest", "data_dir"),
    [
        (ETCD, "/var/lib/etcd"),
        (json.dumps(yaml.safe_load(MOVED)), "/var/lib/restored"),
        (ETCD.replace("- --data-dir=/var/lib/etcd", "- --data-dir\n    - /var/lib/etcd/new/"), "/var/lib/etcd/new"),
        (ETCD.replace("name: etcd-data\n", "name: etcd-data\n      subPath: a\n", 1), "/var/lib/etcd/a"),
        (ETCD.replace("--data-dir=/var/lib/etcd", "--data-dir=/var/lib/etcd-new"), ""),
        (ETCD.replace("hostPath:\n      path: /var/lib/etcd", "emptyDir:\n      medium: Memory"), ""),
    ],
    ids=["kubeadm's", "JSON", "two words", "subPath", "next to the volume", "emptyDir"],
)
def test_the_data_directory_is_found_on_the_host(manifest: str, data_dir: str) -> None:
    pod = parse("etcd.yaml", manifest)
    assert pod.host_path(pod.flags["data-dir"]) == data_dir


@pytest.mark.parametrize(
    ("image", "version"),
    [
        ("registry.example.com:5000/kube-apiserver:v1.34.3", "1.34.3"),
        ("kube-apiserver:v1.34.3@sha256:0a1b", "1.34.3"),
        ("kube-apiserver:v1.34.3_vendor.1", "1.34.3+vendor.1"),
        ("kube-apiserver:v1.35.0-rc.1", "1.35.0-rc.1"),
        ("kube-apiserver@sha256:0a1b", ""),
        ("kube-apiserver:latest", ""),
        ("kube-apiserver:v1.34.3-$(id)", ""),
    ],
)
def test_the_version_is_the_tag_of_the_image(image: str, version: str) -> None:
    assert parse("kube-apiserver.yaml", f"{API_SERVER}    image: {image}\n").version == version


@pytest.mark.parametrize("text", ["", "etcd", "a: [", "spec: {containers: []}", "[" * 60000, "&a {spec: *a}"], ids=len)
def test_a_file_that_is_not_a_pod_is_ignored(text: str) -> None:
    assert parse_static_pod("/a", text.encode()) is None


@pytest.mark.parametrize(
    ("files", "remedy"),
    [
        ({"etcd.yaml": ETCD, "kube-apiserver.yaml": API_SERVER}, ""),
        ({"etcd.yaml": ETCD, "events.yaml": MOVED.replace("\n  name: etcd\n", "\n  name: events\n")}, ""),
        ({"etcd.yaml": ETCD, "stopped/etcd.yaml": MOVED}, ""),
        ({"etcd.yaml": ETCD, "etcd.yaml~": ETCD}, f"'{MANIFESTS}/etcd.yaml~' /etc/kubernetes/"),
        ({"stopped/etcd.yaml": ETCD, "old": ETCD}, f"{MANIFESTS}/old /etc/kubernetes/"),
        ({"etcd.yaml": ETCD, "kube-apiserver.yaml": API_SERVER, "b": API_SERVER}, f"{MANIFESTS}/b /etc/kubernetes/"),
        ({"etcd.yaml": ETCD, "api.yml": API_SERVER}, f"mv {MANIFESTS}/api.yml {MANIFESTS}/kube-apiserver.yaml"),
        ({"etcd.yaml": MOVED}, "set data_dir: /var/lib/restored for this host, or etcd.data_dir for all"),
        ({"stopped/etcd.yaml": MOVED}, "set data_dir: /var/lib/restored for this host, or etcd.data_dir for all"),
        ({"etcd.yaml": ETCD.replace("--data-dir=/var/lib/etcd", "--data-dir=/data")}, "correct the manifest"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, dict) else "",
)
def test_a_host_is_refused_if_its_pods_could_not_be_stopped_or_given_data(files: dict[str, str], remedy: str) -> None:
    (host,) = CLUSTER.hosts
    facts = replace(
        bare_host_facts(CLUSTER, host), static_pods=tuple(parse(name, text) for name, text in files.items())
    )
    remedies = [str(error.remedy or "").rstrip("`") for error in static_pod_errors(host, facts)]
    assert [text[-len(remedy) :] for text in remedies] == ([remedy] if remedy else [])


@pytest.mark.parametrize(("usual", "copy"), [(MOVED, ETCD), (ETCD, MOVED)], ids=["edited", "copy-edited"])
def test_no_command_chooses_between_manifests_with_different_data(usual: str, copy: str) -> None:
    (host,) = CLUSTER.hosts
    facts = replace(
        bare_host_facts(CLUSTER, host), static_pods=(parse("etcd.yaml", usual), parse("etcd.yaml.backup", copy))
    )
    (error,) = static_pod_errors(host, facts)
    remedy = error.remedy or ""
    assert "mv " not in remedy
    assert "/var/lib/etcd/member/wal /var/lib/restored/member/wal" in remedy
