"""Which applications a stage of rotate-ca concerns, according to the record of their certificates."""

from collections.abc import Iterator

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Message, Wording
from tasks.data.clients.issued_certificates import read_issued_certificates
from tasks.machines.pki.certificates import certificate_fingerprint
from tasks.machines.pki.rotation_files import CaRotation


def list_application_notes(cluster: Cluster, rotation: CaRotation, stage: str) -> Iterator[Wording]:
    """Name the applications that need the new CA, or still have a certificate from the old one."""
    certificates = read_issued_certificates(cluster)
    for error in certificates.errors:
        yield Message("an application may be missing here: ", error.message)
    if stage == "trust":
        if certificates.in_use:
            yield f"these applications need the new ca.crt: {', '.join(certificates.first_in_use)}"
        return
    consequence = "will be refused" if stage == "retire" else "needs a new one after this stage"
    for record in certificates.in_use:
        if record.ca_sha256 != certificate_fingerprint(rotation.signer.cert):
            renewal = record.build_renewal_command(cluster)
            yield Message(f"{record.name} has a certificate from the old CA, and {consequence}: ", renewal)
