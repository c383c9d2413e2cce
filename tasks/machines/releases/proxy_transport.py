"""Sends each request of a download through the web proxy that the environment names for its server."""

import ssl
from contextlib import ExitStack
from urllib.request import getproxies, proxy_bypass

import httpx

from tasks.errors import ReleaseError


class ProxyTransport(httpx.BaseTransport):
    """Reads the variables with Python's own functions, as the client of S3 does.

    httpx reads all of them in advance, and fails on those that it can't use even if no request needs them: an IPv6
    network in ``NO_PROXY``, or SOCKS in ``ALL_PROXY``.
    """

    def __init__(self, tls_context: ssl.SSLContext) -> None:
        self._tls_context = tls_context
        self._transports = ExitStack()

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request; after a redirect, the next one may take another way.

        Raises:
            ReleaseError: The proxy for this server is no HTTP proxy.
        """
        proxy = _find_proxy(request.url)
        try:
            transport = httpx.HTTPTransport(verify=self._tls_context, proxy=proxy)
        except ImportError, ValueError, httpx.InvalidURL:
            variable = f"{request.url.scheme}_proxy"
            raise ReleaseError(  # without the proxy's URL, which may have a password
                f"the proxy for {request.url.host} in {variable} or all_proxy is not the URL of an HTTP proxy",
                remedy=f"set {variable} to http://HOST:PORT, with %XX for special characters in a password; or add "
                f"{request.url.host} to no_proxy",
            ) from None
        return self._transports.enter_context(transport).handle_request(request)

    def close(self) -> None:
        """Close all connections."""
        self._transports.close()


def _find_proxy(url: httpx.URL) -> str | None:
    proxies = getproxies()
    proxy = proxies.get(url.scheme) or proxies.get("all")
    if not proxy or proxy_bypass(url.netloc.decode()) or proxy_bypass(url.host):  # IPv6 with and without brackets
        return None
    return proxy if "://" in proxy else f"http://{proxy}"
