"""No command takes a URL for a path on this machine."""

from pathlib import Path

import pytest

from tests.support.cli.outputs import invoke
from tests.support.config.cluster_files import CLUSTER
from tests.support.ports import free_port


@pytest.mark.parametrize(
    "words",
    [
        "init k --backups gs://bucket/x",
        "snapshots bundle k found --from https://example.com/x --signer x",
        "snapshots fetch prod.yaml latest s3://bucket/x",
        "monitoring prod.yaml nas:/etc/prometheus",
        "restore-drill prod.yaml --scratch s3://bucket/x",
        "disaster-restore prod.yaml --plan --file s3://bucket/x",
    ],
)
def test_a_url_is_refused_before_anything_is_written(
    words: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", f"127.0.0.1:{free_port()}")
    (tmp_path / "prod.yaml").write_text(CLUSTER.format(name="prod", store="backups"))
    result = invoke(words.split())
    assert result.exit_code == 2
    assert "URL" in result.stderr
    assert [path.name for path in tmp_path.iterdir()] == ["prod.yaml"]
