"""Keeps clients without the password from using up what Prefect's server needs for the others.

Prefect handles 100 requests at a time, and counts each websocket and each download as one, before it asks for the
password. So 110 silent websockets, which any web page can open, stopped the API and all schedules (seen with 3.9.8).
Here, only requests with the password count, and the oldest anonymous connections make room for new ones.
"""

import asyncio
import base64
import hmac
import logging
import time
from collections import OrderedDict

from fastapi import FastAPI
from prefect.server.api.server import RequestLimitMiddleware
from starlette.types import ASGIApp, Message, Receive, Scope, Send
from uvicorn.protocols.http.h11_impl import H11Protocol

#: Half of the 1,024 files that a process may usually have open.
MAX_ANONYMOUS_CONNECTIONS = 512
#: Prefect's own limit for SQLite.
_MAX_REQUESTS = 100
#: These need no password, but a connection to the database.
_MAX_READINESS_PROBES = 2
_WARNING_INTERVAL_SECONDS = 60.0
_logger = logging.getLogger("uvicorn.error")

#: Address and port.
ClientAddress = tuple[str, int]


class AnonymousConnections:
    """The newest connections on which the password has not been sent."""

    def __init__(self) -> None:
        self._transports = OrderedDict[ClientAddress, asyncio.Transport]()
        self._warned_at = -_WARNING_INTERVAL_SECONDS

    def add(self, client: ClientAddress, transport: asyncio.Transport) -> None:
        """Add a new connection; if there are too many, close the oldest."""
        self.remove(client)
        self._transports[client] = transport
        if len(self._transports) <= MAX_ANONYMOUS_CONNECTIONS:
            return
        (address, _), oldest = self._transports.popitem(last=False)
        if not oldest.is_closing() and time.monotonic() - self._warned_at > _WARNING_INTERVAL_SECONDS:
            self._warned_at = time.monotonic()
            _logger.warning("too many connections without the password, as from %s: closing the oldest", address)
        oldest.abort()

    def remove(self, client: ClientAddress) -> None:
        """Let a connection stay open."""
        self._transports.pop(client, None)

    def build_protocol_class(self) -> type[asyncio.Protocol]:
        """Return uvicorn's protocol for HTTP, which adds each connection here."""
        connections = self

        class CountedProtocol(H11Protocol):
            def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
                super().connection_made(transport)
                if self.client:
                    connections.add(self.client, transport)

        return CountedProtocol


def remove_request_limit(app: FastAPI) -> None:
    """Remove Prefect's limit from its application; :class:`ClientSorter` has it instead."""
    app.user_middleware = [entry for entry in app.user_middleware if id(entry.cls) != id(RequestLimitMiddleware)]


class ClientSorter:
    """Tells clients with the password from the others. It grants nothing: Prefect still checks each request.

    Args:
        credentials: ``user:password``; empty if the server has none.
    """

    def __init__(self, app: ASGIApp, credentials: str, anonymous_connections: AnonymousConnections) -> None:
        self._app = app
        self._limited_app = RequestLimitMiddleware(app, _MAX_REQUESTS)
        self._probed_app = RequestLimitMiddleware(app, _MAX_READINESS_PROBES)
        self._authorization = b"Basic " + base64.b64encode(credentials.encode()) if credentials else b""
        self._anonymous_connections = anonymous_connections

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle a request, a websocket, or the server's start and end."""
        client = scope.get("client") or ("", 0)

        async def send_on_websocket(message: Message) -> None:
            if message["type"] == "websocket.send":  # Prefect sends nothing before it has got the password
                self._anonymous_connections.remove(client)
            await send(message)

        if scope["type"] == "websocket":
            await self._app(scope, receive, send_on_websocket)
        elif scope["type"] == "http" and self._has_password(scope):
            self._anonymous_connections.remove(client)
            await self._limited_app(scope, receive, send)
        elif scope["type"] == "http" and scope["path"].endswith("/ready"):
            await self._probed_app(scope, receive, send)
        else:
            await self._app(scope, receive, send)

    def _has_password(self, scope: Scope) -> bool:
        authorization = dict(scope["headers"]).get(b"authorization", b"")
        return not self._authorization or hmac.compare_digest(authorization, self._authorization)
