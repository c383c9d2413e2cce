"""Manifests for the Prometheus operator, read by models that were made from its published CRDs."""

from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.cli.outputs import invoke
from tests.support.config.cluster_files import MINIMAL

pytestmark = pytest.mark.component


def read_back(manifest: dict[str, Any]) -> Any:
    """Parse and serialize a manifest with the operator's types, which drop unknown keys."""
    from cloudcoil.models.prometheus_operator.v1 import PrometheusRule  # six CPU-seconds
    from cloudcoil.models.prometheus_operator.v1alpha1 import ScrapeConfig

    kind: Any = {"PrometheusRule": PrometheusRule, "ScrapeConfig": ScrapeConfig}[manifest["kind"]]
    return kind.model_validate(manifest).model_dump(mode="json", by_alias=True, exclude_unset=True)


def test_manifests_are_what_the_operator_expects(tmp_path: Path) -> None:
    file, out = tmp_path / "cluster.yaml", tmp_path / "out"
    file.write_text(MINIMAL + "clients: {}\nmonitoring: {metrics: {scheme: https}, textfile_directory: /srv}\n")
    result = invoke(["monitoring", str(file), str(out), "--for", "prometheus-operator"])
    assert result.exit_code == 0, result.output
    manifests = list(yaml.safe_load_all((out / "etcd-prod-a.yaml").read_text()))
    assert [manifest["kind"] for manifest in manifests] == ["PrometheusRule", "ScrapeConfig", "ScrapeConfig"]
    for manifest in manifests:
        assert read_back(manifest) == manifest
    manifests[1]["spec"]["tlsConfig"]["cert_file"] = "/x"
    assert read_back(manifests[1]) != manifests[1], "an unknown key has to be noticed"
