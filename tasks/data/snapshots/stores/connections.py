"""Connections to the servers of stores: which CAs they trust, and why a request has got no response."""

import re
import ssl
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from tasks.base.messages import Command, Message
from tasks.errors import StoreError, StoreUnavailable

_SYSTEM_CA_BUNDLES = (
    "/etc/ssl/certs/ca-certificates.crt",  # Debian, Alpine, Arch
    "/etc/pki/tls/certs/ca-bundle.crt",  # Fedora, RHEL
    "/etc/ssl/ca-bundle.pem",  # SUSE
)


class InvalidResponse(OSError):
    """A response reports success, but is not the store's complete answer to the request."""


#: Codes or a pattern of an error, its class, its meaning, and the remedy. The last two may have placeholders in braces.
ErrorExplanation = tuple[str, type[StoreError], str, str]

#: The explanations, by patterns in the messages and class names of the exceptions; the first match applies.
CONNECTION_EXPLANATIONS: tuple[ErrorExplanation, ...] = (
    (
        "Hostname mismatch|IP address mismatch|doesn't match",
        StoreError,
        "{endpoint} is not trusted: its certificate has a different name",
        "set endpoint to a name or address that is in the certificate",
    ),
    (
        "certificate has expired|not yet valid",
        StoreError,
        "{endpoint} is not trusted: its certificate has expired, or is not valid yet",
        "renew it on the server, or set this machine's clock (timedatectl)",
    ),
    (
        "Missing (Authority|Subject) Key Identifier|does not include key usage|CA cert not marked critical",
        StoreError,
        "{endpoint} is not trusted: its certificate or its CA lacks an extension that RFC 5280 requires",
        "issue both with key identifiers, and the CA with a key usage and critical basic constraints",
    ),
    (
        "CERTIFICATE_VERIFY_FAILED|certificate verify failed",
        StoreError,
        "{endpoint} is not trusted: its certificate comes from a CA that is not trusted here",
        "give this store `ca: FILE` with the server's CA, or add that to the machine's trust store",
    ),
    (
        "(?i)wrong.version.number",
        StoreError,
        "{endpoint} does not speak TLS",
        "write the endpoint with http:// if the server has no TLS; otherwise check the port",
    ),
    (
        "SSLError",
        StoreUnavailable,
        "TLS with {endpoint} failed",
        "check which service uses that address, and which versions of TLS it supports",
    ),
    (
        "gaierror",
        StoreUnavailable,
        "{endpoint} is unreachable: its name can't be resolved",
        "check the endpoint's name, and this machine's DNS",
    ),
    (
        "ConnectionRefusedError",
        StoreUnavailable,
        "{endpoint} is unreachable: the connection was refused",
        "check the endpoint's port, and that the server is running",
    ),
    (
        "TimeoutError",
        StoreUnavailable,
        "{endpoint} is unreachable: the request timed out",
        "check the address, the load of the server, the network and the firewalls on the way",
    ),
    (
        "ConnectionError|ConnectionClosed|HTTPClientError|ResponseStreamingError|IncompleteRead|ProtocolError|OSError",
        StoreUnavailable,
        "{endpoint} is unreachable: the connection was interrupted",
        "check the network, the server and any proxy (HTTPS_PROXY, NO_PROXY), and whether the endpoint needs https:// "
        "or http://",
    ),
)


def build_full_store_remedy(hint_for_versions: str) -> Message:
    """Return how to get space in a bucket or a container; the hint says when deleted objects still use some."""
    return Message(
        "enlarge it, or free up space: ",
        Command("prune-snapshots").in_backticks,
        f" removes what the retention rules no longer keep; {hint_for_versions}",
    )


def find_ca_bundle(ca: Path | None) -> str | None:
    """Choose the file of CA certificates that verifies the server's certificate.

    Args:
        ca: The store's ``ca`` setting.

    Returns:
        ``ca`` if it is set; else SSL_CERT_FILE or the machine's bundle, which the clients' libraries would ignore. None
        on a machine without CAs: they then use their own list of public ones.

    Raises:
        StoreError: The file can't be used.
    """
    if ca is not None:
        try:
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(ca)
        except OSError as error:  # ssl.SSLError is one
            raise StoreError(
                f"the CA file {ca} can't be used: {error.strerror or error}",
                state="nothing was sent",
                remedy="correct ca of this store in the cluster file; it is a file of PEM certificates",
            ) from error
        return str(ca)
    default_file = ssl.get_default_verify_paths().cafile
    return next((path for path in (default_file, *_SYSTEM_CA_BUNDLES) if path and Path(path).is_file()), None)


def find_explanation(error: BaseException, explanations: Iterable[ErrorExplanation]) -> ErrorExplanation | None:
    """Return the first explanation whose pattern occurs in an exception or in one of its causes; None if none does."""
    causes: list[BaseException] = []
    pending: list[Any] = [error]
    while pending and len(causes) < 20:
        cause = pending.pop()
        if isinstance(cause, BaseException) and cause not in causes:
            causes.append(cause)  # the clients' libraries keep some causes only as arguments or attributes
            pending += [cause.__cause__, cause.__context__, getattr(cause, "reason", None), *cause.args]
            pending += [getattr(cause, "kwargs", {}).get("error"), getattr(cause, "inner_exception", None)]
    description = " ".join(f"{base_class.__name__} {cause}" for cause in causes for base_class in type(cause).__mro__)
    return next((explanation for explanation in explanations if re.search(explanation[0], description)), None)
