"""A key or a certificate that can't be used is named as the cause, and never looks like a problem of the network."""

import codecs
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tasks.machines.releases.etcd_versions import DEFAULT_ETCD_VERSION
from tests.support.cli.outputs import invoke
from tests.support.existing_clusters.kubeadm import KubeadmEtcd, run_kubeadm_etcd

pytestmark = pytest.mark.component


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[KubeadmEtcd]:
    with run_kubeadm_etcd(tmp_path_factory.mktemp("kubeadm"), DEFAULT_ETCD_VERSION) as running_cluster:
        yield running_cluster


@pytest.fixture(autouse=True)
def _working_files(cluster: KubeadmEtcd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name, source in {
        "ca.crt": "ca.crt",
        "a.crt": "healthcheck-client.crt",
        "a.key": "healthcheck-client.key",
    }.items():
        shutil.copy(cluster.certificates / source, name)
    Path("k.yaml").write_text(
        f"name: k\nendpoints: {','.join(cluster.endpoints)}\npki: {{state_dir: state}}\n"
        "client_certificate: {ca: ca.crt, cert: a.crt, key: a.key}\n"
    )


def openssl(arguments: str) -> Callable[[], object]:
    return lambda: subprocess.run(["openssl", *arguments.split()], check=True, capture_output=True)


def edit(name: str, change: Callable[[bytes], bytes]) -> Callable[[], object]:
    return lambda: Path(name).write_bytes(change(Path(name).read_bytes()))


def convert(name: str, arguments: str) -> Callable[[], object]:
    return lambda: (openssl(f"{arguments} -in {name} -out new")(), Path("new").replace(name))


@pytest.mark.parametrize(
    ("damage", "words"),
    [
        (convert("a.key", "pkcs8 -topk8 -passout pass:abcd"), "a.key has a passphrase"),
        (convert("a.key", "pkey -traditional -aes128 -passout pass:abcd"), "a.key has a passphrase"),
        (openssl("genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out a.key"), "a.key does not belong"),
        (convert("a.crt", "x509 -outform DER"), "a.crt has no certificate in PEM format"),
        (edit("ca.crt", lambda pem: codecs.BOM_UTF8 + pem), "ca.crt starts with a byte order mark"),
        (edit("a.key", lambda pem: pem.replace(b"\n", b" ")), "a.key has no private key in PEM format"),
        (edit("a.key", lambda pem: pem[:100]), "a.key is damaged"),
        (edit("a.crt", lambda pem: pem[:90] + pem[200:]), "a.crt is damaged"),
    ],
)
@pytest.mark.parametrize("command", ["validate", "check-cluster"])
def test_an_unusable_file_is_named(command: str, damage: Callable[[], object], words: str) -> None:
    damage()
    result = invoke([command, "k.yaml"])
    assert result.exit_code != 0
    assert words in " ".join(result.output.split())
    assert "firewall" not in result.output


def test_a_certificate_of_another_ca_is_named() -> None:
    openssl("req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=t -nodes -keyout a.key -out a.crt")()
    result = invoke(["check-cluster", "k.yaml"])
    assert result.exit_code != 0
    assert "client certificate" in " ".join(result.output.split())
    assert "firewall" not in result.output


def test_files_with_windows_line_ends_and_a_preamble_work() -> None:
    for name in ("ca.crt", "a.crt", "a.key"):
        edit(name, lambda pem: b"Bag Attributes\r\n" + pem.replace(b"\n", b"\r\n"))()
    assert invoke(["validate", "k.yaml"]).exit_code == 0
    assert "k: serving" in invoke(["check-cluster", "k.yaml"]).output


def test_validate_warns_about_a_file_that_this_machine_lacks() -> None:
    Path("a.key").unlink()
    result = invoke(["validate", "k.yaml"])
    assert result.exit_code == 0
    assert "client_certificate.key" in result.output
