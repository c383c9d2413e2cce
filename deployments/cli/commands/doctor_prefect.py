"""The checks of ``doctor`` for Prefect's API."""

import os
import shlex
import stat
import time
from collections.abc import Iterable, Mapping
from dataclasses import replace
from email.utils import parsedate_to_datetime
from importlib import metadata
from urllib.parse import quote

from packaging.version import InvalidVersion, Version
from pydantic_core import from_json

from deployments.server.api import CREDENTIALS_REJECTED, LocalPrefectServer, PrefectApi
from tasks.base.config.secrets import SecretRef
from tasks.base.findings import Finding, FindingLevel
from tasks.base.messages import NO_CLUSTER, Command, Message
from tasks.data.cluster.clocks import CLOCK_TOLERANCE_SECONDS

#: Name of the check of Prefect's API.
PREFECT_API_CHECK = "prefect api"
#: Timeout for requests to the API, in seconds.
_API_TIMEOUT_SECONDS = 5.0


def prefect_api_findings(api: PrefectApi | None, blocks: Iterable[SecretRef] = ()) -> list[Finding]:
    """Check the API, and whether it has the blocks with secrets of cluster files. The secrets are never read."""
    if api is None:
        text = "none is set: flows run without Prefect, so no UI shows them and no schedule starts them"
        findings = [
            Finding(
                "ok",
                PREFECT_API_CHECK,
                Message(f"{text}; ", Command("serve", cluster=NO_CLUSTER).in_backticks, " starts a server"),
            )
        ]
        return findings + [
            missing_block_finding(ref, "can't be read, since no Prefect API is configured") for ref in blocks
        ]
    if not api.url.startswith(("http://", "https://")):
        remedy = "set a URL such as http://127.0.0.1:4200/api"
        return [
            Finding("error", PREFECT_API_CHECK, f"{api.source} is not an http(s) URL: {api.redacted_url}", None, remedy)
        ]
    findings = server_password_findings(os.environ)
    if problem := api.probe_problem(_API_TIMEOUT_SECONDS):
        findings.append(unusable_api_finding(api, problem))
        return findings + [missing_block_finding(ref, f"{api.redacted_url} {problem}") for ref in blocks]
    response = api.get("admin/version", _API_TIMEOUT_SECONDS)
    date = response.headers.get("date")
    clock_offset = parsedate_to_datetime(date).timestamp() - time.time() if date else 0.0
    findings += responding_api_findings(api, response.text, clock_offset, installed=metadata.version("prefect"))
    if api.auth and not replace(api, auth="").probe_problem(_API_TIMEOUT_SECONDS):
        findings.append(passwordless_api_finding(api))
    for ref in blocks:
        kind, name = ref.name.rpartition("/")[::2]
        path = f"block_types/slug/{quote(kind or 'secret')}/block_documents/name/{quote(name)}"
        if api.get(path, _API_TIMEOUT_SECONDS).status_code != 200:
            findings.append(missing_block_finding(ref, f"{api.redacted_url} has no block of that name"))
        else:
            text = f"{ref}: in Prefect's database; keep the secret in a second place, or back up that database"
            findings.append(Finding("ok", "secrets", text))
    return findings


def unusable_api_finding(api: PrefectApi, problem: str) -> Finding:
    """The finding for an API that no run can use; see :meth:`PrefectApi.probe_problem`."""
    remedy = Message(
        "check the server and PREFECT_API_AUTH_STRING (",
        Command("serve", cluster=NO_CLUSTER).in_backticks,
        " keeps it in the file `auth` in its --state directory), or unset the URL: flows then run from the command "
        "line, but not on a schedule",
    )
    level: FindingLevel = "error" if problem == CREDENTIALS_REJECTED else "warning"
    return Finding(level, PREFECT_API_CHECK, f"{api.redacted_url} (from {api.source}) {problem}", None, remedy)


def responding_api_findings(api: PrefectApi, version: str, clock_offset: float, installed: str) -> list[Finding]:
    """Findings about an API that responds. Pure.

    Args:
        version: Response of ``admin/version``, JSON.
        clock_offset: Seconds that the server's clock is ahead of this machine's.
        installed: Version of Prefect on this machine.
    """
    api_name = f"{api.redacted_url} (from {api.source})"
    findings = [_version_finding(api_name, version, installed)]
    if not api.auth:
        findings.append(passwordless_api_finding(api))
    if not api.is_loopback and not api.url.startswith("https://"):
        text = f"{api_name} is used without TLS: its password, all parameters and reports can be intercepted"
        findings.append(
            Finding("warning", PREFECT_API_CHECK, text, None, "put a reverse proxy with TLS in front of it")
        )
    if abs(clock_offset) > CLOCK_TOLERANCE_SECONDS:
        text = (
            f"the Prefect server's clock is {abs(clock_offset):.0f} s "
            f"{'ahead of' if clock_offset > 0 else 'behind'} this machine's"
        )
        findings.append(Finding("warning", "clock", text, None, "synchronize both with the same time servers"))
    return findings


def passwordless_api_finding(api: PrefectApi) -> Finding:
    """The finding for an API that requires no password."""
    text = (
        f"{api.redacted_url} requires no password: anyone who reaches it can start a restore and read all secrets "
        "in blocks"
    )
    remedy = Message(
        "set PREFECT_SERVER_API_AUTH_STRING for the server; ",
        Command("serve", cluster=NO_CLUSTER).in_backticks,
        " does that automatically",
    )
    return Finding("warning", PREFECT_API_CHECK, text, None, remedy)


def missing_block_finding(ref: SecretRef, reason: str) -> Finding:
    """The finding for a secret whose block is not available."""
    return Finding("error", "secrets", f"{ref}: {reason}", None, "if missing, create it in the UI: Blocks, Secret")


def server_password_findings(environ: Mapping[str, str]) -> list[Finding]:
    """An error if other users can read the password of the server that ``serve`` runs here."""
    file = LocalPrefectServer.from_environment(environ).auth_file
    if file.is_file() and file.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO):
        text = f"other users can read {file}, which contains the API's password"
        remedy = f"{shlex.join(['chmod', '600', str(file)])}; to replace the exposed password, delete the file and "
        return [
            Finding(
                "error",
                PREFECT_API_CHECK,
                text,
                None,
                Message(f"{remedy}restart ", Command("serve", cluster=NO_CLUSTER).in_backticks),
            )
        ]
    return []


def _version_finding(api_name: str, body: str, installed: str) -> Finding:
    try:
        server_version, client_version = Version(str(from_json(body))), Version(installed)
    except ValueError, InvalidVersion:
        return Finding(
            "warning", PREFECT_API_CHECK, f"{api_name} does not report its version", None, "is it Prefect's API?"
        )
    text = f"{api_name} responds; it runs Prefect {server_version}, this machine {client_version}"
    if (server_version.major, server_version.minor) < (client_version.major, client_version.minor):
        return Finding(
            "warning", PREFECT_API_CHECK, text, None, "upgrade the server: it may not support a newer client"
        )
    return Finding("ok", PREFECT_API_CHECK, text)
