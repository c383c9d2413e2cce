"""``validate`` refuses what other commands would, and one bad file does not affect the other clusters."""

from pathlib import Path

import pytest

from deployments.cli.cluster_files import load_all_clusters
from tasks.errors import EtcdFlowsError
from tests.support.cli.outputs import invoke
from tests.support.config.cluster_files import MINIMAL


@pytest.mark.parametrize(
    ("rest", "words"),
    [
        ("etcd: {version: 3.6.17, extra: {ETCD_ENABLE_V2: true}}", "was removed in etcd 3.6"),
        ("etcd: {version: 3.5.7, tls_min_version: TLS1.3}", "--tls-min-version"),
        ("etcd: {install_dir: /usr/local/bin}", "would overwrite etcdctl"),
        ("monitoring: {host: {machine: a}, rules: [text]}", "not a Prometheus rule file"),
        ("snapshots: {signing: {private_key: file:text}}", "Ed25519 private key"),
        ("snapshots: {stores: [{name: a, s3: {bucket: abc, ca: text}}]}", "has no certificate"),
    ],
)
def test_validate_refuses_what_a_flow_would(rest: str, words: str, tmp_path: Path) -> None:
    (tmp_path / "text").write_text("text")
    (tmp_path / "text").chmod(0o600)
    (tmp_path / "k.yaml").write_text(MINIMAL + rest)
    result = invoke(["validate", str(tmp_path / "k.yaml")])
    assert result.exit_code == 2
    assert words in result.stderr


@pytest.mark.parametrize("names", [["r&d.yaml"], ["caf\udce9.yaml"], ["b.yaml", "b.yml"]])
def test_files_whose_names_can_not_be_registered_are_skipped(names: list[str], tmp_path: Path) -> None:
    for name in ("a.yaml", *names):
        (tmp_path / name).write_text(MINIMAL)
    warnings: list[EtcdFlowsError] = []
    assert set(load_all_clusters({"ETCD_FLOWS_CLUSTERS": str(tmp_path)}, warnings.append)) == {"a"}
    (warning,) = warnings
    assert "rename" in str(warning.remedy)
