"""Who may access etcd."""

from collections.abc import Iterator
from contextlib import suppress

from tasks.base.findings import Finding
from tasks.data.clients.declared_users import list_server_names
from tasks.errors import PkiError
from tasks.health.model import Check
from tasks.health.observe import Observation
from tasks.machines.etcd.endpoints import read_served_certificate
from tasks.machines.etcd.errors import ADD_LOGIN_REMEDY, OWN_CERTIFICATE_REMEDY, SERVER_NAME_RISK
from tasks.machines.pki.certificates import certificate_common_name
from tasks.machines.pki.client import read_client_cert_name


def _configured_login(observation: Observation) -> Iterator[tuple[Observation, str]]:
    """Yield the common name of ``client_certificate``, if etcd takes it as the user, or is about to."""
    cluster = observation.cluster
    has_auth = cluster.clients is not None or any(view.auth_enabled for view in observation.views.values())
    if has_auth and cluster.client_login is None and (name := read_client_cert_name(cluster.client_certificate)):
        yield observation, name


def server_login_findings(observation: Observation, name: str) -> Iterator[Finding]:
    """Yield a warning if ``client_certificate`` has the common name of a member's server certificate."""
    cluster = observation.cluster
    server_names = list_server_names(cluster, observation.facts)
    for endpoint in cluster.endpoints:
        if endpoint.certificate and endpoint.name in observation.views:
            with suppress(PkiError):  # the check of the certificates reports that
                server_names.add(certificate_common_name(read_served_certificate(endpoint)))
    if name in server_names:
        way_out = ADD_LOGIN_REMEDY if cluster.is_externally_managed else OWN_CERTIFICATE_REMEDY
        yield Finding.warning(
            f"client_certificate has the common name {name}, like a member's server certificate: {SERVER_NAME_RISK}",
            f"{way_out}; then, if the user {name} has the role root, revoke that with `etcdctl user revoke-role`",
        )


CHECKS = (Check("users/login", _configured_login, server_login_findings),)
