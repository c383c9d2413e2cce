"""The one way to read an answer over HTTP: the server decides neither how much memory that takes, nor how long."""

import threading
from concurrent.futures import Future, wait
from typing import Any

lazy import httpx

#: Maximum size of an answer. The largest ones are etcd's metrics, with less than 1 MiB.
MAX_RESPONSE_BYTES = 8 << 20


def read_response(client: httpx.Client, method: str, url: str, **options: Any) -> httpx.Response:
    """Send a request, and return the whole answer. The client's timeout applies to all of that, not to each read.

    Nothing is decompressed. Close the client after an error: that ends a request that is still waiting.

    Args:
        options: Further arguments for :meth:`httpx.Client.stream`.

    Raises:
        httpx.HTTPError: The request failed or timed out, or the answer exceeds :data:`MAX_RESPONSE_BYTES`.
    """
    client.headers["accept-encoding"] = "identity"
    client.event_hooks = {"response": [discard_redirect_body]}
    result = Future[httpx.Response]()

    def read() -> None:
        try:
            with client.stream(method, url, **options) as response:
                result.set_result(_read_body(response))
        except Exception as error:  # noqa: BLE001 - raised in the caller's thread
            if not result.done():
                result.set_exception(error)

    # It is read in a thread, since httpx has no deadline: a server could send its headers a byte at a time.
    threading.Thread(target=read, name="http", daemon=True).start()
    if not wait([result], client.timeout.read).done:
        raise httpx.ReadTimeout(f"no complete answer within {client.timeout.read:g} s")
    return result.result()


def _read_body(response: httpx.Response) -> httpx.Response:
    body = bytearray()
    for chunk in response.iter_raw():
        body += chunk
        if len(body) > MAX_RESPONSE_BYTES:
            raise httpx.ReadError(f"the answer is larger than {MAX_RESPONSE_BYTES >> 20} MiB")
    # The type may name a "character set" such as zlib.
    headers = [header for header in response.headers.raw if not header[0].lower().startswith(b"content-")]
    return httpx.Response(response.status_code, headers=headers, content=bytes(body), request=response.request)


def discard_redirect_body(response: httpx.Response) -> None:
    """A hook for httpx, which would otherwise read and decompress the whole body of a redirect before it follows it."""
    if response.has_redirect_location and isinstance(response.stream, httpx.SyncByteStream):
        response.stream.close()
        response.stream = httpx.ByteStream(b"")
