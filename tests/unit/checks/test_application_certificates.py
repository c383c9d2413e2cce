"""The record of applications' certificates, and when they are reported."""

import time
from pathlib import Path

import pytest

from tasks.base.config.cluster import Cluster
from tasks.data.clients.issued_certificates import CertificateRecord, read_issued_certificates, record_certificate
from tasks.health.checks.application_certificates import application_certificate_findings
from tasks.operations.monitoring.flow_metrics import application_cert_metrics, update_metrics_text
from tests.support.config.cluster_files import MINIMAL, load_cluster_text


def load_worker(directory: Path, name: str = "worker") -> Cluster:
    """The cluster on a machine with its own state directory."""
    (directory / "store").mkdir(exist_ok=True)
    store = f"snapshots: {{stores: [{{name: a, directory: {directory / 'store'}}}]}}\n"
    return load_cluster_text(f"{MINIMAL}pki: {{state_dir: {directory / name}}}\n{store}")


def record(cluster: Cluster, days_left: float, days: int = 365, *, dismissed: bool = False) -> None:
    certificate = CertificateRecord(
        name='the "api"',
        common_name="api",
        application="kubernetes",
        days=days,
        not_after=int(time.time() + days_left * 86400),
        ca_sha256="0" * 64,
        dismissed=dismissed,
    )
    record_certificate(cluster, certificate, read_issued_certificates(cluster))


def list_levels(cluster: Cluster) -> list[str]:
    return [finding.level for finding in application_certificate_findings(cluster, read_issued_certificates(cluster))]


@pytest.mark.parametrize(
    ("days_left", "days", "level"),
    [
        (31, 365, "ok"),
        (29, 365, "warning"),
        (6, 365, "error"),
        (-1, 365, "error"),
        (1, 1, "warning"),
        (0.1, 1, "error"),
    ],
)
def test_another_machine_reports_the_end(days_left: float, days: int, level: str, tmp_path: Path) -> None:
    record(load_worker(tmp_path, "colleague"), days_left, days)
    assert list_levels(load_worker(tmp_path)) == [level]


def test_only_the_last_record_of_a_series_counts(tmp_path: Path) -> None:
    worker, colleague = load_worker(tmp_path), load_worker(tmp_path, "colleague")
    levels, metrics = [], [""]
    for cluster, days_left, dismissed in ((worker, 2, False), (colleague, 365, False), (colleague, 365, True)):
        record(cluster, days_left, dismissed=dismissed)
        levels.append(list_levels(worker))
        update = application_cert_metrics(worker, read_issued_certificates(worker))
        metrics.append(update_metrics_text(worker, metrics[-1], (update,), pytest.fail))
    assert levels == [["error"], ["ok"], []]
    assert [text.count("--for kubernetes") for text in metrics[1:]] == [1, 1, 0]


def test_a_damaged_record_is_reported_and_hides_no_other(tmp_path: Path) -> None:
    worker = load_worker(tmp_path)
    record(worker, 2)
    next((tmp_path / "store").rglob("certificates/*/*.json")).write_text("{")
    assert list_levels(worker) == ["warning", "error"]
