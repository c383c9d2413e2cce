"""The step that verifies that a running member serves the certificates that are on its host."""

import shlex
from dataclasses import dataclass

from tasks.base.config.cluster import Host
from tasks.base.untrusted_input import translate_parse_errors
from tasks.errors import HealthCheckFailed
from tasks.machines.hosts.kinds import describe_log_location
from tasks.machines.pki.certificates import (
    certificate_fingerprint,
    describe_certificate,
    format_utc_minute,
    parse_pem_certificates,
)
from tasks.machines.pki.client import client_cert_paths, create_tls_context
from tasks.machines.pki.renewal import (
    host_cert_path,
)
from tasks.machines.pki.serial_numbers import parse_der_certificate
from tasks.machines.plans.model import PlainAction, RunContext
from tasks.machines.ssh.shell import Shell
from tasks.machines.ssh.tunnel import open_socket_via_host


@dataclass(frozen=True)
class VerifyServedCertificates(PlainAction):
    """Verify the certificates on the client port and the peer port of a running member."""

    serves_clients: bool = True  # whether it serves clients: without a quorum, it completes no TLS handshake with them

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Compare the certificates in use with the files, which etcd reads again for each connection.

        Raises:
            HealthCheckFailed: The member uses another certificate, or one that the CA did not sign.
        """
        ca = client_cert_paths(context.cluster.pki).ca
        endpoints = [("peer", host.peer_listen_address, host.peer_port)]
        if self.serves_clients:
            endpoints.insert(0, ("server", host.loopback_address, host.client_port))
        for name, address, port in endpoints:
            path = host_cert_path(host, name)
            with translate_parse_errors(host.name, path):
                pem = shell.run(f"cat -- {shlex.quote(path)}\n", what=f"reading {path}").stdout
                on_disk = parse_pem_certificates(pem)[0]
            tls = create_tls_context(ca)
            tls.check_hostname = False  # the certificate is compared below
            try:
                with open_socket_via_host(host, address, port, 20) as tunnel, tls.wrap_socket(tunnel) as connection:
                    served = parse_der_certificate(connection.getpeercert(binary_form=True) or b"")
            except OSError as error:
                raise self._verification_error(host, f"a TLS handshake with port {port} failed: {error}") from error
            if certificate_fingerprint(served) != certificate_fingerprint(on_disk):
                end = format_utc_minute(served.not_valid_after_utc)
                what = (
                    f"port {port} still serves {describe_certificate(served)} (expires on {end}), not the "
                    f"certificate in {path}"
                )
                raise self._verification_error(host, what)

    def _verification_error(self, host: Host, what: str) -> HealthCheckFailed:
        others = "later hosts were not changed" if self.serves_clients else "the other hosts have theirs, too"
        return HealthCheckFailed(
            what,
            host=host.name,
            state=f"the new certificates are on this host; {others}",
            remedy=f"{describe_log_location(host)} show the reason. If etcd can't read the new files, correct "
            "that before you restart etcd, or it won't start. Then run this again",
        )
