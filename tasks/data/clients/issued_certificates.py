"""The record of the certificates that were issued to applications, which no flow can renew.

A certificate and its renewals are a series, of which only the last record counts. A name can have several, one for each
machine of an application: only a certificate that has replaced the file of another one is its renewal.

Records are in all stores, where every worker finds them, also after the loss of all hosts; and in the state directory,
for a cluster without a store. They are not signed: a colleague's machine may issue a certificate without being trusted
for backups, and whoever can forge a record can also delete one. So they decide only what is reported, never who gets
access.
"""

import hashlib
import time
from collections.abc import Collection
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Literal, NamedTuple

from cryptography import x509
from pydantic import BaseModel, ConfigDict, Field, ValidationError

from tasks.base.config.cluster import Cluster
from tasks.base.config.etcd import MAX_COMMON_NAME_LENGTH
from tasks.base.local import state_dir
from tasks.base.messages import Command, Message
from tasks.base.output.progress import emit
from tasks.data.snapshots import Repository
from tasks.errors import EtcdFlowsError, StoreError
from tasks.machines.pki.certificates import certificate_common_name, certificate_fingerprint

#: The values of ``client-certificate --for``; and ``monitoring`` for the certificate that this command exports.
Application = Literal["etcdctl", "kubernetes", "patroni", "python", "monitoring"]
DEFAULT_CERTIFICATE_DAYS = 365

_FOLDER = "certificates"
_Name = Annotated[str, Field(max_length=MAX_COMMON_NAME_LENGTH, pattern=r"^[^\x00-\x1f\x7f-\x9f]*$")]
_Time = Annotated[int, Field(ge=0, lt=10**11)]


class CertificateRecord(BaseModel):
    """A certificate that an application has; docs/store-format.md explains the fields."""

    model_config = ConfigDict(frozen=True)

    format: Literal["certificate/1"] = "certificate/1"
    name: _Name
    common_name: _Name
    application: Application
    days: int
    not_after: _Time
    ca_sha256: str
    recorded_at: _Time = 0
    dismissed: bool = False
    series: _Name = ""

    @property
    def series_key(self) -> str:
        """What all records of its series have in common. It is a hash, since a name can have any characters."""
        return hashlib.sha256("/".join(filter(None, (self.name, self.series))).encode()).hexdigest()[:16]

    @property
    def expiry(self) -> datetime:
        """The end of the certificate."""
        return datetime.fromtimestamp(self.not_after, UTC)

    def build_renewal_command(self, cluster: Cluster | str) -> Command:
        """The command that issues the next certificate."""
        if self.application == "monitoring":
            return Command("monitoring", cluster=cluster)
        application = () if self.application == "etcdctl" else ("--for", self.application)
        days = () if self.days == DEFAULT_CERTIFICATE_DAYS else ("--days", str(self.days))
        return Command("client-certificate", self.name, *application, *days, cluster=cluster)

    def build_dismissal_command(self, cluster: Cluster) -> Command:
        """The command that ends the warnings about the first certificate with its name that expires."""
        return Command("client-certificate", self.name, "--dismiss", cluster=cluster)


def describe_issued_certificate(
    name: str, application: Application, days: int, certificate: x509.Certificate, ca: x509.Certificate
) -> CertificateRecord:
    """Build the record of a certificate that ``ca`` has signed."""
    return CertificateRecord(
        name=name,
        common_name=certificate_common_name(certificate),
        application=application,
        days=days,
        not_after=int(certificate.not_valid_after_utc.timestamp()),
        ca_sha256=certificate_fingerprint(ca),
    )


class IssuedCertificates(NamedTuple):
    """The last record of each series by its key, and the errors of the places that could not be read completely."""

    records: dict[str, CertificateRecord]
    errors: list[EtcdFlowsError]
    is_complete: bool = True  # whether all places were read

    @property
    def in_use(self) -> list[CertificateRecord]:
        """Those that were not dismissed, the first to expire first."""
        records = (record for record in self.records.values() if not record.dismissed)
        return sorted(records, key=lambda record: (record.not_after, record.name))

    @property
    def first_in_use(self) -> dict[str, CertificateRecord]:
        """By name, the certificate in use that expires first."""
        records = dict[str, CertificateRecord]()
        for record in self.in_use:
            records.setdefault(record.name, record)
        return records

    def find_series(self, name: str, replaced: x509.Certificate | None) -> str | None:
        """Return the series that a new certificate continues if it replaces this one; None if there is none."""
        expiry = replaced.not_valid_after_utc if replaced else None
        records = sorted(self.records.values(), key=lambda record: record.dismissed)
        return next((record.series for record in records if (record.name, record.expiry) == (name, expiry)), None)


def read_issued_certificates(cluster: Cluster, skipped_stores: Collection[str] = ()) -> IssuedCertificates:
    """Read the records on this machine and in the stores; never raises."""
    records, errors = list[CertificateRecord](), list[EtcdFlowsError]()
    for path in sorted(_local_folder(cluster).glob("*.json")):
        try:
            records.append(_parse_record(state_dir.read_local_file(path, private=False) or b"", str(path)))
        except EtcdFlowsError as error:
            errors.append(error)
    contents = dict[str, bytes]()
    if cluster.snapshots.stores:
        with Repository.connect(cluster) as repository:
            selected = repository.select(repository.stores.keys() - skipped_stores)
            contents, store_errors = selected.read_last_records(_FOLDER, _is_record)
        errors += store_errors.values()
    for where, content in contents.items():
        try:
            records.append(_parse_record(content, where))
        except EtcdFlowsError as error:
            errors.append(error)
    last_records = {record.series_key: record for record in sorted(records, key=_record_key)}
    return IssuedCertificates(last_records, errors, is_complete=not errors and not skipped_stores)


def record_certificate(cluster: Cluster, record: CertificateRecord, known: IssuedCertificates) -> None:
    """Make a record the last one of its series. Stores also get those that they lack; one that fails gets a warning.

    Raises:
        PkiError: The state directory can't be written.
    """
    previous = known.records.get(record.series_key)
    if previous and previous == record.model_copy(update={"recorded_at": previous.recorded_at}):
        record = previous
    else:  # later than the previous one, even if that machine's clock was ahead
        recorded_at = max(int(time.time()), previous.recorded_at + 1 if previous else 0)
        record = record.model_copy(update={"recorded_at": recorded_at})
    state_dir.ensure_state_dir(cluster.pki.state_dir)
    state_dir.make_private_dir(_local_folder(cluster))
    state_dir.write_file_atomically(_local_folder(cluster) / f"{record.series_key}.json", _encode(record), 0o600)
    if not cluster.snapshots.stores:
        return
    records = {**known.records, record.series_key: record}.values()
    with Repository.connect(cluster) as repository:
        errors = repository.add_records(_FOLDER, {_record_key(last): _encode(last) for last in records})
    for error in errors.values():
        consequence = f". Other machines may not know about {record.name}: run this again when the store works"
        emit("warning", Message("not recorded: ", error.message, consequence))


def _is_record(content: bytes) -> bool:
    with suppress(ValidationError):
        return bool(CertificateRecord.model_validate_json(content))
    return False


def _parse_record(content: bytes, where: str) -> CertificateRecord:
    try:
        return CertificateRecord.model_validate_json(content)
    except ValidationError as error:
        remedy = "if a newer etcd-flows has written it, upgrade; otherwise delete it, and issue that certificate again"
        raise StoreError(f"{where} is not the record of a certificate", remedy=remedy) from error


def _encode(record: CertificateRecord) -> bytes:
    return record.model_dump_json(indent=2).encode() + b"\n"


def _record_key(record: CertificateRecord) -> str:
    return f"{_FOLDER}/{record.series_key}/{record.recorded_at:011d}.json"


def _local_folder(cluster: Cluster) -> Path:
    return cluster.pki.state_dir / _FOLDER
