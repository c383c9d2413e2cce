"""A proxy that injects faults into chosen S3 requests, for faults that a real server can't be made to show.

It speaks HTTP on loopback, and forwards other requests byte for byte. Signatures stay valid because the Host
header is the one that the client signed. :attr:`FaultProxy.requests` records all requests.
"""

import http.client
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from tests.support.s3.server import REGION, User

_HOP = {"connection", "keep-alive", "transfer-encoding", "expect"}


@dataclass(frozen=True)
class Request:
    """A request of the client.

    Args:
        target: Path and query.
        headers: Names in lower case.
    """

    method: str
    target: str
    headers: dict[str, str]
    body: bytes = field(repr=False)


@dataclass
class RequestFault:
    """A fault, and the requests that it applies to.

    Args:
        method: The HTTP method of the requests; empty for any.
        contains: Text that their path or query must contain.
        times: The number of requests to apply it to; later ones are forwarded.
        status: Read the body, then respond with this status instead of forwarding (503 is SlowDown).
        code: The S3 error code of that response.
        extra: Additional XML elements of that response.
        body: The body of that response, instead of an error.
        page: Respond as a gateway instead of forwarding: with this body, none of the server's headers, and ``status``
            or 200.
        keep: The share of the response's body to send, with a length that fits.
        reset: Reset the connection after this many bytes of the response's body; 0 means before its headers.
        lose: Forward the request, but reset the connection instead of responding.
        corrupt: Change a byte of the response's body.
        corrupt_request: Change a byte of the request's body.
        drop: Headers to remove from the request.
        headers: Headers to replace in the response; None removes one.
        delay: Seconds to wait first.
        when: An additional condition on the request.
    """

    method: str = ""
    contains: str = ""
    times: int = 1_000_000
    status: int = 0
    code: str = "SlowDown"
    extra: str = ""
    body: str = ""
    page: str | None = None
    keep: float = 1.0
    reset: int | None = None
    lose: bool = False
    corrupt: bool = False
    corrupt_request: bool = False
    drop: tuple[str, ...] = ()
    headers: dict[str, str | None] = field(default_factory=dict)
    delay: float = 0.0
    when: Callable[[Request], bool] | None = None

    def matches(self, request: Request) -> bool:
        """Return whether the fault applies to this request."""
        is_match = self.method in ("", request.method) and self.contains in request.target
        return self.times > 0 and is_match and (self.when is None or self.when(request))


class FaultProxy:
    """A proxy on a free port; :meth:`add` injects faults at any time.

    Args:
        upstream: Endpoint of the server.
        user: Signs requests again after headers were dropped.
        ca: The CA of a server that speaks TLS. The proxy then does too, with ``server.crt`` next to that file.
    """

    def __init__(self, upstream: str, user: User, ca: Path | None = None) -> None:
        self._tls = ssl.create_default_context(cafile=ca) if ca else None
        self.requests: list[Request] = []
        self._user = user
        self._faults: list[RequestFault] = []
        self._lock = threading.Lock()
        self._upstream = urlsplit(upstream).netloc
        proxy = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            disable_nagle_algorithm = True

            def log_message(self, format: str, *args: object) -> None:
                """Suppress the request log."""

            def handle(self) -> None:
                with suppress(OSError):  # the client has disconnected
                    super().handle()

            def do_any(self) -> None:
                proxy._serve(self)

            do_GET = do_PUT = do_POST = do_HEAD = do_DELETE = do_any

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        if ca:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(ca.with_name("server.crt"), ca.with_name("server.key"))
            self._server.socket = context.wrap_socket(self._server.socket, server_side=True)
        self._server.daemon_threads = True
        self._thread = threading.Thread(target=self._server.serve_forever, daemon=True)
        self._thread.start()

    @property
    def endpoint(self) -> str:
        """The URL for clients."""
        return f"{'https' if self._tls else 'http'}://127.0.0.1:{self._server.server_address[1]}"

    def add(self, **fault: Any) -> RequestFault:
        """Inject a :class:`RequestFault` from now on. If several apply to a request, the first one added is used."""
        new_fault = RequestFault(**fault)
        with self._lock:
            self._faults.append(new_fault)
        return new_fault

    def clear(self) -> None:
        """Remove all faults and recorded requests."""
        with self._lock:
            self._faults.clear()
            self.requests.clear()

    def find_requests(self, method: str, contains: str = "") -> list[Request]:
        """Return the recorded requests with this method whose path or query contains ``contains``."""
        return [request for request in self.requests if request.method == method and contains in request.target]

    def stop(self) -> None:
        """Stop the proxy."""
        self._server.shutdown()
        self._server.server_close()

    def _serve(self, handler: BaseHTTPRequestHandler) -> None:
        length = int(handler.headers.get("content-length") or 0)
        body = handler.rfile.read(length)
        headers = {name.lower(): value for name, value in handler.headers.items()}
        request = Request(handler.command, handler.path, headers, body)
        with self._lock:
            self.requests.append(request)
            fault = next((candidate for candidate in self._faults if candidate.matches(request)), None)
            if fault is not None:
                fault.times -= 1
        fault = fault or RequestFault()
        time.sleep(fault.delay)
        if fault.page is not None:
            _send_page(handler, fault.status or 200, fault.page.encode())
        elif fault.status:
            _send_error(handler, fault)
        elif fault.reset == 0:
            _reset_connection(handler)
        else:
            self._relay(handler, request, fault)

    def _relay(self, handler: BaseHTTPRequestHandler, request: Request, fault: RequestFault) -> None:
        status, response_headers, content = self._forward(request, fault)
        if fault.lose:
            _reset_connection(handler)
            return
        if fault.corrupt and content:
            content = _corrupt(content)
        handler.send_response_only(status)
        for name, value in (response_headers | fault.headers).items():
            if value is not None:
                handler.send_header(name, value)
        body = b"" if request.method == "HEAD" else content[: int(len(content) * fault.keep)]
        if request.method != "HEAD":
            handler.send_header("content-length", str(len(body)))
        handler.end_headers()
        handler.wfile.write(body[: fault.reset])
        if fault.reset is not None:
            _reset_connection(handler)

    def _forward(self, request: Request, fault: RequestFault) -> tuple[int, dict[str, str], bytes]:
        body = _corrupt(request.body) if fault.corrupt_request and request.body else request.body
        request_headers = {name: value for name, value in request.headers.items() if name not in (*fault.drop, *_HOP)}
        if fault.drop:
            request_headers = _sign_again(self._user, request, request_headers)
        connection = (
            http.client.HTTPSConnection(self._upstream, timeout=60, context=self._tls)
            if self._tls
            else http.client.HTTPConnection(self._upstream, timeout=60)
        )
        try:
            connection.putrequest(request.method, request.target, skip_host=True, skip_accept_encoding=True)
            for name, value in request_headers.items():
                connection.putheader(name, value)
            connection.endheaders(body or None)
            response = connection.getresponse()
            response_headers = {
                name.lower(): value for name, value in response.getheaders() if name.lower() not in _HOP
            }
            if request.method != "HEAD":
                response_headers.pop("content-length", None)
            return response.status, response_headers, response.read()
        finally:
            connection.close()


def _send_page(handler: BaseHTTPRequestHandler, status: int, page: bytes) -> None:
    handler.send_response_only(status)
    if page:
        handler.send_header("content-type", "text/html")
    handler.send_header("content-length", str(len(page)))
    handler.end_headers()
    if handler.command != "HEAD":
        handler.wfile.write(page)


def _send_error(handler: BaseHTTPRequestHandler, fault: RequestFault) -> None:
    error = f"<Error><Code>{fault.code}</Code><Message>no</Message>{fault.extra}</Error>"
    text = f"<?xml version='1.0'?>{fault.body or error}".encode()
    handler.send_response_only(fault.status)
    for name, value in ({"content-type": "application/xml"} | fault.headers).items():
        handler.send_header(name, str(value))
    handler.send_header("content-length", str(len(text)))
    handler.end_headers()
    if handler.command != "HEAD":
        handler.wfile.write(text)


def _reset_connection(handler: BaseHTTPRequestHandler) -> None:
    """End the connection with a reset."""
    with suppress(OSError):
        handler.wfile.flush()
        handler.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
        handler.rfile.close()  # the file objects also keep the socket open
        handler.connection.close()
    handler.close_connection = True


def _corrupt(data: bytes) -> bytes:
    place = len(data) // 2
    return data[:place] + bytes([data[place] ^ 1]) + data[place + 1 :]


def _sign_again(user: User, request: Request, headers: dict[str, str]) -> dict[str, str]:
    """Return the headers with a new signature that does not cover the dropped headers."""
    unsigned_headers = {name: value for name, value in headers.items() if name not in ("authorization", "x-amz-date")}
    signed_request = AWSRequest(
        request.method, f"http://{headers['host']}{request.target}", unsigned_headers, request.body
    )
    S3SigV4Auth(Credentials(user.access_key, user.secret_key), "s3", REGION).add_auth(signed_request)
    return {name.lower(): value for name, value in signed_request.headers.items()}


@contextmanager
def fault_proxy(upstream: str, user: User, ca: Path | None = None) -> Iterator[FaultProxy]:
    """Run a proxy in front of a server during the block."""
    proxy = FaultProxy(upstream, user, ca)
    try:
        yield proxy
    finally:
        proxy.stop()
