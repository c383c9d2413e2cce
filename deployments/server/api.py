"""The Prefect API that the command line uses, and its credentials.

Prefect's own settings (PREFECT_API_URL, a profile) take precedence. Without them, commands that need a server, such as
``trigger``, use the one that ``etcd-flows serve`` runs on this machine; its address and credentials are in its
directory. Flows on the command line read only secrets from that one.
"""

import errno
import os
import secrets
import ssl
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit, urlunsplit
lazy import tomllib

from pydantic_core import from_json
lazy import httpx
lazy from prefect.exceptions import PrefectHTTPStatusError
lazy from prefect.settings import PREFECT_API_URL, get_current_settings

from tasks.base.bounded_http import read_response
from tasks.base.config.ownership import PREFECT_SETTINGS_FILES, describe_foreign_control, is_trusted_user
from tasks.base.config.values import PathContext
from tasks.base.local.state_dir import write_file_atomically
from tasks.base.messages import NO_CLUSTER, Command, Message
from tasks.base.proxy import exempt_from_proxy
from tasks.errors import EtcdFlowsError, InputError, PkiError


class PrefectApiError(EtcdFlowsError):
    """Prefect's API is unreachable, or rejected a request."""


@dataclass(frozen=True)
class LocalPrefectServer:
    """The server of ``etcd-flows serve`` on this machine; ``directory`` contains its database, credentials and logs."""

    directory: Path

    @classmethod
    def from_environment(cls, environ: Mapping[str, str], directory: Path | None = None) -> LocalPrefectServer:
        """The server in ``directory``; by default in $XDG_STATE_HOME/etcd-flows.server, next to those of clusters."""
        return cls(directory.absolute() if directory else PathContext(environ=environ).state_home / "etcd-flows.server")

    @property
    def auth_file(self) -> Path:
        """File with ``admin:PASSWORD``, mode 0600."""
        return self.directory / "auth"

    @property
    def url_file(self) -> Path:
        """File with the URL of the API, for other commands on this machine."""
        return self.directory / "url"

    def ensure_credentials(self) -> str:
        """The credentials that the API requires; created at the first start.

        Raises:
            InputError: The directory can't be written to, or another user could have chosen the password.
        """
        try:
            self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            for path in filter(Path.exists, (self.directory, self.auth_file)):
                if not is_trusted_user(path.stat().st_uid):
                    raise PermissionError(errno.EACCES, f"{path.name} belongs to another user")
            if self.auth_file.exists():
                return self.auth_file.read_text("utf-8-sig").strip()
            credentials = f"admin:{secrets.token_urlsafe(24)}"
            write_file_atomically(self.auth_file, f"{credentials}\n".encode(), 0o600)
        except (OSError, PkiError) as error:
            reason = error.strerror if isinstance(error, OSError) else error.message
            message = Message(f"{self.directory} can't be used: ", reason or "")
            raise InputError(message, remedy="use another directory: --state") from error
        return credentials

    def client_settings(self) -> dict[str, str]:
        """Prefect's settings for this server; empty if it was never started here.

        From now on, this process only connects to its address while the owner of the password listens there.
        """
        try:
            url, auth = self.url_file.read_text().strip(), self.auth_file.read_text("utf-8-sig").strip()
            owner = self.auth_file.stat().st_uid
        except OSError:
            return {}
        parts = urlsplit(url)
        require_listener_owner(owner, parts.hostname or "", parts.port or 0)
        exempt_from_proxy(url)
        return {"PREFECT_API_URL": url, "PREFECT_API_AUTH_STRING": auth}


@cache
def require_listener_owner(owner: int, address: str, port: int) -> None:
    """Refuse connections of this process to an address of this machine while ``owner`` does not listen on its port.

    While ``serve`` is stopped, any user can listen there, and would get the password with the first request. Python
    reports each connection before it is made (``socket.connect`` in its table of audit events), so this includes those
    of Prefect's clients. To them, it looks like a stopped server. If /proc does not show the owner, all are refused.

    Args:
        owner: User ID.
        address: IP address to which the server is bound.
    """

    def check(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "socket.connect" and arguments[1][:2] == (address, port) and owner not in _listener_uids(port):
            raise ConnectionRefusedError(errno.ECONNREFUSED, f"user {owner} does not listen on port {port}")

    sys.addaudithook(check)


def _listener_uids(port: int) -> set[int]:
    """IDs of the users who are known to listen on a port (see proc_pid_net(5)). Without IPv6, there is no tcp6."""
    rows = list[list[str]]()
    for name in ("tcp", "tcp6"):
        with suppress(OSError):
            rows += [line.split() for line in Path("/proc/net", name).read_text().splitlines()]
    return {int(row[7]) for row in rows if row[3] == "0A" and row[1].endswith(f":{port:04X}")}


_PROXY_PROBLEM = (
    "Prefect's client can't read the proxy variables: it accepts no SOCKS proxy, and in NO_PROXY no IPv6 network or "
    "brackets"
)


def check_proxy_variables() -> None:
    """Check that Prefect's clients can start: they read all proxy variables, even for a server on loopback.

    Raises:
        InputError: They can't read one. The error has no value, since a proxy's URL may have a password.
    """
    if not any(name.lower().endswith("_proxy") for name in os.environ):
        return
    try:
        httpx.Client(verify=False).close()  # noqa: S501 - it sends nothing
    except httpx.InvalidURL, ImportError, ValueError:
        raise InputError(
            _PROXY_PROBLEM,
            remedy="for etcd-flows, unset ALL_PROXY, set HTTPS_PROXY only to http://HOST:PORT, and remove such entries "
            "from NO_PROXY; also in lower case",
        ) from None


def configure_prefect_client() -> str:
    """Configure the API for Prefect's client, which must be imported after this call; returns the API's URL.

    Raises:
        InputError: No API is configured, and none was ever served here; or a proxy variable can't be read.
    """
    check_proxy_variables()
    os.environ.setdefault("PREFECT_LOGGING_INTERNAL_LEVEL", "CRITICAL")  # that logger has its own handler
    apply_prefect_settings(local_server_settings())
    url: str | None = PREFECT_API_URL.value()
    if not url:
        raise InputError(
            "no Prefect API is configured",
            remedy=Message(
                "start one with ",
                Command("serve", cluster=NO_CLUSTER).in_backticks,
                ", or set PREFECT_API_URL (and PREFECT_API_AUTH_STRING)",
            ),
        )
    PrefectApi(url).bypass_proxy_if_local()
    return url


#: State to report after an error while deployments are registered.
REGISTRATION_INCOMPLETE = "the registration may be incomplete; alerts about missed backups may not be registered yet"


@contextmanager
def translate_api_errors(url: str, state: str = "") -> Iterator[None]:
    """Translate exceptions of Prefect's client to errors with a remedy.

    Args:
        state: State to report after an error between several requests. Empty for a single request by a user.

    Raises:
        InputError: The API rejected the parameters; the message contains its reason.
        PrefectApiError: The API failed, does not respond, or requires other credentials.
    """
    current_state = state or "it is unknown whether the request was processed"
    try:
        yield
    except PrefectHTTPStatusError as error:
        code = error.response.status_code
        if code in (401, 403):
            raise PrefectApiError(
                f"the Prefect API at {url} rejects these credentials",
                state="nothing was done",
                remedy=Message(
                    "set PREFECT_API_AUTH_STRING; ",
                    Command("serve", cluster=NO_CLUSTER).in_backticks,
                    " keeps it in the file `auth` in its --state directory",
                ),
            ) from error
        if state or code >= 500:
            first_step = "see the server's log" if code >= 500 else "fix the reported problem"
            raise PrefectApiError(
                f"the Prefect API at {url} failed: {_read_error_detail(error)}",
                state=current_state,
                remedy=f"{first_step}, then run this again"
                if state
                else "check in the UI whether there is a run before you start another one",
            ) from error
        raise InputError(
            f"the Prefect API rejected the request: {_read_error_detail(error)}",
            state="nothing was started",
            remedy="correct the parameters (the form in the UI shows them); if you gave none, see the server's log",
        ) from error
    except httpx.HTTPError as error:
        raise PrefectApiError(
            f"the Prefect API at {url} {_describe_failed_request(error)} ({type(error).__name__})",
            state=current_state,
            remedy=f"check the server{', then run this again' if state else ''}; flows also run without it from the "
            "command line",
        ) from error


def _read_error_detail(error: Exception) -> str:
    response = getattr(error, "response", None)
    try:
        detail = from_json(response.text)["detail"] if response is not None else ""
    except ValueError, KeyError, TypeError:
        detail = ""
    return str(detail or error)


#: What :meth:`PrefectApi.probe_problem` returns for a wrong password.
CREDENTIALS_REJECTED = "rejects these credentials (PREFECT_API_AUTH_STRING)"
_LOOPBACK = ("127.", "localhost", "[::1]")


@dataclass(frozen=True)
class PrefectApi:
    """An API and how to log in to it.

    Args:
        url: May contain a password; see :attr:`redacted_url`.
        auth: ``user:password``, empty for none.
        source: The setting that the URL is from, for messages.
        ca: File with the CA of its certificate; empty for the CAs that the system trusts (PREFECT_API_SSL_CERT_FILE).
        unverified: Whether its certificate is not verified (PREFECT_API_TLS_INSECURE_SKIP_VERIFY).
        key: API key of Prefect Cloud, used without ``auth`` (PREFECT_API_KEY).
        served: Whether it is the one of ``etcd-flows serve`` on this machine.
    """

    url: str
    auth: str = field(default="", repr=False)
    source: str = ""
    ca: str = ""
    unverified: bool = False
    key: str = field(default="", repr=False)
    served: bool = False

    @classmethod
    def from_prefect_settings(cls, source: str) -> PrefectApi:
        """The API in Prefect's settings, whose import takes seconds. The URL is empty if none is configured."""
        api = get_current_settings().api
        auth = api.auth_string.get_secret_value() if api.auth_string else ""
        key = api.key.get_secret_value() if api.key else ""
        return cls(api.url or "", auth, source, api.ssl_cert_file or "", api.tls_insecure_skip_verify, key)

    @property
    def redacted_url(self) -> str:
        """The URL without its parts that may be secret."""
        parts = urlsplit(self.url)
        return urlunsplit(parts._replace(netloc=parts.netloc.rpartition("@")[2], query=""))

    @property
    def is_loopback(self) -> bool:
        """Whether it is on this machine."""
        return urlsplit(self.url).netloc.rpartition("@")[2].startswith(_LOOPBACK)

    def bypass_proxy_if_local(self) -> None:
        """If it is on loopback, let this process and its children reach it without a web proxy."""
        if self.is_loopback:
            exempt_from_proxy(self.url)

    def get(self, path: str, timeout: float) -> httpx.Response:
        """Request a path; the timeout is in seconds.

        Raises:
            httpx.HTTPError, OSError, ValueError: The API does not respond, or its certificate is not trusted.
        """
        self.bypass_proxy_if_local()
        verify: ssl.SSLContext | bool = False
        if self.url.startswith("https://") and not self.unverified:
            verify = ssl.create_default_context(cafile=self.ca or None)
        user, _, password = self.auth.partition(":")
        login = httpx.BasicAuth(user, password) if self.auth else None
        headers = {"authorization": f"Bearer {self.key}"} if self.key and not login else {}
        url = f"{self.url.rstrip('/')}/{path}"
        with httpx.Client(auth=login, headers=headers, verify=verify, timeout=timeout, follow_redirects=True) as client:
            return read_response(client, "GET", url)

    def probe_problem(self, timeout: float) -> str:
        """Why a run can't use the API, for messages; empty if it can.

        ``/ready`` requires the server's database, ``/admin/version`` the login.

        Args:
            timeout: Seconds to wait for a response.
        """
        try:
            check_proxy_variables()
        except InputError:
            return f"can't be used ({_PROXY_PROBLEM})"
        for path in ("ready", "admin/version"):
            try:
                code = self.get(path, timeout).status_code
            except (httpx.HTTPError, httpx.InvalidURL, OSError, ValueError) as error:
                return _describe_failed_request(error)
            if code in (401, 403):
                return CREDENTIALS_REJECTED
            if code >= 500:
                return f"is not ready (status {code})"
            if code >= 400 and path == "ready":
                return f"does not respond like Prefect (status {code})"
        return ""


def _describe_failed_request(error: BaseException) -> str:
    cause: BaseException | None = error
    while cause:
        if isinstance(cause, ssl.SSLCertVerificationError):
            return f"is not trusted: {cause.verify_message}"
        cause = cause.__cause__ or cause.__context__
    return "does not respond"


def find_prefect_api(environ: Mapping[str, str], working_directory: Path) -> PrefectApi | None:
    """The configured API, or else that of ``serve`` on this machine; None if there is none.

    Prefect's settings can also be in files. Importing Prefect takes seconds, so its settings are read only if one of
    these files may set an API.
    """
    url = environ.get("PREFECT_API_URL")
    if url == "":  # set but empty: use no API
        return None
    if url:
        skip = environ.get("PREFECT_API_TLS_INSECURE_SKIP_VERIFY", "").lower() in ("1", "true", "yes")
        auth, ca, key = (environ.get(f"PREFECT_API_{name}", "") for name in ("AUTH_STRING", "SSL_CERT_FILE", "KEY"))
        return PrefectApi(url, auth, "PREFECT_API_URL", ca, skip, key)
    if any(_may_set_api_url(path) for path in _list_settings_files(environ, working_directory)):
        api = PrefectApi.from_prefect_settings("Prefect's profile or settings file")
        if api.url:
            return api
    local_settings = LocalPrefectServer.from_environment(environ).client_settings()
    if not local_settings:
        return None
    return PrefectApi(
        local_settings["PREFECT_API_URL"],
        local_settings["PREFECT_API_AUTH_STRING"],
        "`serve` on this machine",
        served=True,
    )


def local_server_settings() -> dict[str, str]:
    """Prefect's settings for the server that ``etcd-flows serve`` runs here; empty if another API is configured."""
    settings = LocalPrefectServer.from_environment(os.environ).client_settings()
    api = find_prefect_api(os.environ, Path.cwd()) if settings else None
    return settings if api and api.served else {}


def apply_prefect_settings(settings: Mapping[str, str]) -> None:
    """Make Prefect use these settings, even if it has already read its own."""
    os.environ.update(settings)
    if context := sys.modules.get("prefect.context"):
        context.refresh_global_settings_context()


def _list_settings_files(environ: Mapping[str, str], working_directory: Path) -> list[Path]:
    home = Path(environ.get("PREFECT_HOME") or PathContext(environ=environ).home / ".prefect")
    profiles = Path(environ.get("PREFECT_PROFILES_PATH") or home / "profiles.toml")
    local_files = [working_directory / name for name in PREFECT_SETTINGS_FILES]
    return [profiles, *(file for file in local_files if not describe_foreign_control(file))]


def _may_set_api_url(path: Path) -> bool:
    try:
        text = path.read_text(errors="replace")
        if path.name == "pyproject.toml":
            return "prefect" in tomllib.loads(text).get("tool", {})
    except OSError, tomllib.TOMLDecodeError:
        return False
    return ("PREFECT_API_URL" if path.name == ".env" else "URL") in text.upper()
