"""The operator's client certificate, which runs issue automatically."""

from pathlib import Path

from tasks.base.output.progress import ProgressEvent, subscribe_to_progress
from tasks.data.cluster.authority import ensure_operator_certificate
from tasks.machines.pki.authority import create_ca
from tasks.machines.pki.client import client_cert_paths
from tests.support.pki.factory import NOW, make_cluster


def test_an_unusable_operator_certificate_is_kept_and_stops_no_run(tmp_path: Path) -> None:
    cluster = make_cluster(tmp_path / "state")
    authority = create_ca(cluster.pki, cluster.name, NOW)
    certificate = client_cert_paths(cluster.pki).cert
    certificate.write_text("not a certificate")
    events = list[ProgressEvent]()
    with subscribe_to_progress(events.append):
        ensure_operator_certificate(cluster, authority)
    assert [event.kind for event in events] == ["warning"]
    assert certificate.read_text() == "not a certificate"
