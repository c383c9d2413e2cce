"""When the certificates expire that were issued to applications."""

from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta

from tasks.base.config.cluster import Cluster
from tasks.base.findings import Finding
from tasks.base.messages import Message
from tasks.data.clients.issued_certificates import CertificateRecord, IssuedCertificates, read_issued_certificates
from tasks.health.checks.certificates import CERTIFICATE_ERROR_DAYS, CERTIFICATE_WARNING_DAYS, ExpiryLimits
from tasks.health.model import Check
from tasks.health.observe import Observation, fact


@fact
def read_application_certificates(observation: Observation) -> IssuedCertificates:
    """Read the records; a store that has failed already is not waited for again."""
    cluster = observation.cluster
    if cluster.is_externally_managed:
        return IssuedCertificates({}, [])
    failed_stores = {store.name for store in cluster.snapshots.stores} - {item.store for item in observation.catalogs}
    return read_issued_certificates(cluster, failed_stores)


def _recorded_certificates(observation: Observation) -> Iterator[tuple[Cluster, IssuedCertificates]]:
    certificates = read_application_certificates(observation)
    if (certificates.in_use or certificates.errors) and observation.advice.diagnosis != "clock-wrong":
        yield observation.cluster, certificates


def application_certificate_findings(cluster: Cluster, certificates: IssuedCertificates) -> Iterator[Finding]:
    """Yield a finding for each certificate, and for each record that can't be read."""
    for error in certificates.errors:
        yield Finding.warning(
            Message("an application's certificate may be missing here: ", error.message), error.remedy or ""
        )
    for record in certificates.in_use:
        yield _expiry_finding(cluster, record)


def _expiry_finding(cluster: Cluster, record: CertificateRecord) -> Finding:
    """Warn 30 days before the end. In the last week it is an error, but not yet for most of a short lifetime."""
    error_days = min(CERTIFICATE_ERROR_DAYS, record.days / 3)
    limits = ExpiryLimits(timedelta(days=CERTIFICATE_WARNING_DAYS), timedelta(days=error_days))
    remedy = Message(
        "renew it in the directory that has its files, and give the application the new ones; or, if it was replaced "
        "or is no longer in use, run ",
        record.build_dismissal_command(cluster).in_backticks,
    )
    finding = limits.judge(f"the certificate of {record.name}", record.expiry, remedy)
    # The command is in the text, since `status` shows no remedies.
    text = Message(finding.text, "; to renew it: ", record.build_renewal_command(cluster).in_backticks)
    return replace(finding, text=text) if finding.is_problem else finding


CHECKS = (Check("certificates/applications", _recorded_certificates, application_certificate_findings),)
