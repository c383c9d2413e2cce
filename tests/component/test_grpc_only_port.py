"""A member whose client port serves only gRPC, as in k3s and rke2."""

import json
import subprocess
from pathlib import Path

import pytest
import yaml

from tasks.base.config.release import NEWEST_ETCD_VERSIONS
from tests.support.cli.cluster_cli import ROOT
from tests.support.etcd.loopback import CLI
from tests.support.existing_clusters.secured_etcd import run_secured_etcd
from tests.support.ports import free_port

pytestmark = pytest.mark.component


def test_what_needs_http_is_skipped_without_a_warning(tmp_path: Path) -> None:
    http_port = f"--listen-client-http-urls=http://127.0.0.1:{free_port()}"
    with run_secured_etcd(tmp_path, NEWEST_ETCD_VERSIONS["3.6"], "mutual TLS", http_port) as etcd:
        url, ca, cert, key = (etcd.variables[f"ETCDCTL_{name}"] for name in ("ENDPOINTS", "CACERT", "CERT", "KEY"))
        file = tmp_path / "k3s.yaml"
        certificate = {"ca": ca, "cert": cert, "key": key}
        file.write_text(yaml.safe_dump({"name": "k3s", "endpoints": [url], "client_certificate": certificate}))
        argv = [*CLI, "check-cluster", str(file), "--json"]
        result = subprocess.run(argv, cwd=ROOT, env={"HOME": str(tmp_path)}, capture_output=True, check=False)
    findings = json.loads(result.stdout)["findings"]
    assert {finding["check"] for finding in findings if finding["level"] == "warning"} == {"backups"}  # it has no store
    (voters,) = (finding for finding in findings if finding["check"] == "voters")
    assert voters["level"] == "skipped"
    assert voters["text"].endswith(f"{url} serves only gRPC")
