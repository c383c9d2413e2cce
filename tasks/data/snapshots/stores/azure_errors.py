"""Translate errors of Azure's library into messages with a remedy.

Codes: Azure Storage REST API, "Common REST API error codes" and "Blob Storage error codes". The library's exceptions
are neither quoted nor kept as causes: their URLs may contain the SAS token.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager

from tasks.base.config.snapshots import AzureSettings
from tasks.base.messages import Wording
from tasks.data.snapshots.stores.connections import (
    CONNECTION_EXPLANATIONS,
    ErrorExplanation,
    build_full_store_remedy,
    find_explanation,
)
from tasks.errors import InputError, StoreConflict, StoreCorrupt, StoreError, StoreMissing, StoreUnavailable


class ResponseTooLarge(OSError):
    """The server has sent more than any request asks for."""


#: The explanations, by the codes of error responses.
_RESPONSE_EXPLANATIONS: tuple[ErrorExplanation, ...] = (
    ("BlobNotFound", StoreMissing, "there is no such blob in container {container}", ""),
    (
        "ContainerNotFound",
        StoreError,
        "there is no container {container} at {endpoint}",
        "check account and container in the cluster file; create the container if it is new",
    ),
    (
        "AuthenticationFailed InvalidAuthenticationInfo NoAuthenticationInformation AuthorizationFailure",
        StoreError,
        "{endpoint} does not accept these credentials, or not from this machine",
        "check account_key, or whether sas_token has expired; this machine's clock; and the account's firewall",
    ),
    (
        "AuthorizationPermissionMismatch AuthorizationResourceTypeMismatch InsufficientAccountPermissions",
        StoreError,
        "these credentials have no permission for that in container {container}",
        "give the identity the role Storage Blob Data Contributor, or the SAS token the permissions rcwdl",
    ),
    (
        "KeyBasedAuthenticationNotPermitted",
        StoreError,
        "the account does not allow its keys to be used",
        "remove account_key and sas_token from this store, to use an identity",
    ),
    (
        "BlobImmutableDueToPolicy BlobImmutableDueToLegalHold",
        StoreError,
        "the blob is locked by the immutability policy or a legal hold",
        "let this store's retention keep snapshots for longer than the policy locks them",
    ),
    (
        "BlobArchived BlobBeingRehydrated",
        StoreError,
        "the blob is archived and can't be read immediately",
        "rehydrate it first; for backups use a tier with immediate access",
    ),
    (
        "Md5Mismatch",
        StoreCorrupt,
        "checksum mismatch: data was modified in transfer",
        "run again; if it persists, a proxy modifies the data",
    ),
    (
        "ConditionNotMet",
        StoreConflict,
        "the blob was replaced while it was read",
        "find out what else writes to the container, then run again",
    ),
)

#: Without a response: by patterns in the messages and class names of the exceptions; the first match applies.
_EXCEPTION_EXPLANATIONS: tuple[ErrorExplanation, ...] = (
    (
        "AzureSigningError",
        StoreError,
        "account_key or sas_token is not in Azure's format",
        "copy it again from the account's page Access keys, or Shared access signature",
    ),
    (
        "ClientAuthenticationError",
        StoreUnavailable,  # also if the service that issues tokens does not respond
        "no credentials were found, or no token was issued for them",
        "set account_key or sas_token of this store by reference, or give this machine a managed identity",
    ),
    (
        "ResponseTooLarge",
        StoreError,
        "{endpoint} has sent a response that is larger than any of Azure's",
        "check this store's endpoint, and any proxy on the way to it",
    ),
    (
        "InvalidResponse",
        StoreUnavailable,
        "{endpoint} is not Azure's, or a proxy has sent an empty, incomplete or other response in its place",
        "check this store's endpoint, and any proxy on the way to it",
    ),
    *CONNECTION_EXPLANATIONS,
)


@contextmanager
def translate_azure_errors(store_name: str, settings: AzureSettings, action: str) -> Iterator[None]:
    """Turn the exceptions of Azure's library, and those of a missing secret, into a :class:`tasks.errors.StoreError`.

    Args:
        action: The operation, as in "can't ACTION".
    """
    subject = f"store {store_name}: can't {action}"
    try:
        from azure.core.exceptions import AzureError

        try:
            yield
        except (AzureError, OSError, ValueError) as error:
            error_class, reason, remedy = _explain_error(error)
            reason = reason.format(endpoint=settings.account_url, container=settings.container)
            raise error_class(f"{subject}: {reason}", remedy=remedy or None) from None
    except InputError as error:
        raise StoreError(f"{subject}").caused_by(error) from error
    except ModuleNotFoundError as error:
        raise StoreError(
            f"{subject}: Azure's libraries are not installed",
            remedy="in the environment of etcd-flows: pip install azure-storage-blob azure-identity",
        ) from error


def _explain_error(error: Exception) -> tuple[type[StoreError], str, Wording]:
    """Return the error class, and the templates of reason and remedy."""
    response = getattr(error, "response", None)
    if response is not None and response.status_code >= 300:
        code = re.sub(r"\W", "", response.headers.get("x-ms-error-code", ""))[:60]
        return _explain_response(response.status_code, code)
    if explanation := find_explanation(error, _EXCEPTION_EXPLANATIONS):
        return explanation[1:]
    return StoreError, type(error).__name__, "check this store's settings in the cluster file"


def _explain_response(status: int, code: str) -> tuple[type[StoreError], str, Wording]:
    for codes, error_class, reason, remedy in _RESPONSE_EXPLANATIONS:
        if code in codes.split():
            return error_class, f"{reason} ({code})", remedy
    if status == 507 or ("Quota" in code and status not in (429, 503)):  # those are for a quota of requests
        reason = f"container {{container}} is full: a quota or the account's capacity is used up ({code or status})"
        return StoreError, reason, build_full_store_remedy("with soft delete or versions, space is freed only later")
    answer = f"{{endpoint}} answered {code or 'without a code of Azure'} (HTTP {status})"
    if status >= 500 or status in (408, 429):
        return StoreUnavailable, f"{answer}, even after several attempts", "try again later; see Azure's status page"
    if not code and status != 413:  # not Azure's answer, so it says nothing about a blob
        return StoreUnavailable, answer, "check this store's endpoint, and any proxy on the way to it"
    return StoreError, answer, "check the endpoint, and look the code up in Azure's documentation"
