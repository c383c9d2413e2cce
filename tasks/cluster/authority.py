"""The CA and the operator's client certificate, as a run needs them."""

from __future__ import annotations

from datetime import UTC, datetime

from tasks.config.cluster import Cluster
from tasks.errors import EtcdFlowsError
from tasks.messages import Message
from tasks.output.progress import emit
from tasks.pki.authority import CertificateAuthority, create_ca, import_ca_certificate, load_ca
from tasks.pki.client import ensure_client_certificate
from tasks.pki.plan import WriteCertificates
from tasks.plans.model import Plan
from tasks.snapshots.format.signing import ensure_signing_key


def ensure_ca_for_plan(cluster: Cluster, plan: Plan) -> CertificateAuthority | None:
    """Create the CA, import it from the hosts, or load it, as the plan's steps need it.

    Returns:
        None if no step needs it.
    """
    now = datetime.now(UTC)
    if plan.authority.create:
        emit("info", f"created a new CA in {cluster.pki.state_dir}: keep that directory safe and backed up")
        authority, signing = create_ca(cluster.pki, cluster.name, now), cluster.snapshots.signing
        if signing.private_key is None and signing.public_key is None:
            ensure_signing_key(cluster)  # now, so that all copies of that directory have it
        return authority
    if plan.authority.adopt is not None:
        import_ca_certificate(cluster.pki, plan.authority.adopt)
    key_needed = [step.action.needs_ca_key for step in plan.steps if isinstance(step.action, WriteCertificates)]
    return load_ca(cluster.pki, with_key=any(key_needed)) if key_needed else None


def ensure_operator_certificate(cluster: Cluster, authority: object | None) -> None:
    """Make sure that the operator has a client certificate of the cluster, if the CA's key is available.

    No plan needs that certificate, so a problem with it is a warning: it must not stop a repair or a restore.
    """
    if not isinstance(authority, CertificateAuthority) or authority.key is None:
        return
    try:
        files = ensure_client_certificate(cluster.pki, authority, datetime.now(UTC))
    except EtcdFlowsError as error:
        emit("warning", Message("the operator's client certificate was not issued: ", error.message))
        return
    emit("info", f"the operator's client certificate: {files.cert} (with {files.key.name} and {files.ca.name})")
