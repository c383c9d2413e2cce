"""Hostile members and mirrors whose responses are too large, too slow, or contain forged text."""

import contextlib
import socketserver
import threading
import time
import tracemalloc
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from itertools import chain, repeat
from pathlib import Path
from typing import Any

import grpc
import pytest

from deployments.server.api import PrefectApi
from tasks.base.config.cluster import MemberEndpoint
from tasks.base.config.release import ReleaseSpec
from tasks.base.config.snapshots import AzureSettings
from tasks.data.snapshots.stores.azure import AzureStore
from tasks.errors import CommandFailed, HostError, ReleaseError, RequestTooLarge, StoreError
from tasks.machines.etcd.client import connect_etcd
from tasks.machines.etcd.endpoints import scrape_endpoint_metrics
from tasks.machines.etcd.rpc import import_etcd3
from tasks.machines.releases.etcd_tools import fetch_etcd_release
from tests.support.cli.outputs import invoke
from tests.support.s3.server import put_in_environment

pytestmark = [pytest.mark.component, pytest.mark.timeout(120)]

#: Memory that a request may take; the answers would take several times as much.
MAX_MEMORY_BYTES = 40 << 20


@cache
def compress_100_mib() -> bytes:
    """The end of an answer's headers, and its body."""
    compressor = zlib.compressobj(1, wbits=31)
    body = b"".join(compressor.compress(b"#" * (1 << 20)) for _ in range(100)) + compressor.flush()
    return b"Content-Encoding: gzip\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)


def answer_slowly() -> Iterator[bytes]:
    yield b"HTTP/1.1 200 OK\r\nServer: "
    while True:
        time.sleep(0.1)
        yield b"x"


LARGE_ANSWERS: dict[str, Callable[[], Iterator[bytes]]] = {
    "compressed": lambda: iter([b"HTTP/1.1 200 OK\r\n" + compress_100_mib()]),
    "compressed redirect": lambda: iter([b"HTTP/1.1 302 Found\r\nLocation: /x\r\n" + compress_100_mib()]),
    "large": lambda: chain([b"HTTP/1.1 200 OK\r\n\r\n"], repeat(b"#" * (1 << 20), 100)),
}


@contextlib.contextmanager
def serve_http(answer: Callable[[], Iterator[bytes]]) -> Iterator[str]:
    """Answer every request with these bytes; yields the URL."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with contextlib.suppress(OSError):
                self.request.recv(1 << 16)
                for piece in answer():
                    self.request.sendall(piece)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()


@pytest.mark.parametrize("answer", LARGE_ANSWERS)
def test_a_large_answer_over_http_takes_little_memory(answer: str, tmp_path: Path) -> None:
    with serve_http(LARGE_ANSWERS[answer]) as url:
        tracemalloc.start()
        try:
            with contextlib.suppress(CommandFailed):
                scrape_endpoint_metrics(MemberEndpoint(url, None, url))
            PrefectApi(url).probe_problem(30)
            with pytest.raises(ReleaseError):
                fetch_etcd_release(ReleaseSpec("3.6.17", f"{url}/etcd.tar.gz", None, tmp_path), "amd64")
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert peak_bytes < MAX_MEMORY_BYTES


@pytest.mark.parametrize("answer", ["compressed", "large"])
def test_a_large_answer_from_azure_takes_little_memory(answer: str) -> None:
    with serve_http(LARGE_ANSWERS[answer]) as url:
        settings = AzureSettings(account="acme", container="backups", sas_token=put_in_environment("sig=x"))
        store = AzureStore("azure", settings.model_copy(update={"endpoint": url}), "prod-a")
        store.check_can_write()  # imports the library
        tracemalloc.start()
        try:
            with pytest.raises(StoreError):
                list(store.list(""))
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
            store.close()
    assert peak_bytes < MAX_MEMORY_BYTES


def test_an_answer_that_never_ends_is_given_up() -> None:
    with serve_http(answer_slowly) as url:
        assert PrefectApi(url).probe_problem(0.5) == "does not respond"


@contextlib.contextmanager
def serve_status(error: str, *, compression: grpc.Compression | None = None, abort: bool = False) -> Iterator[str]:
    """Serve as a member whose status has this error, or that refuses the request with it; yield the URL."""
    rpc = import_etcd3().etcdrpc
    status = rpc.StatusResponse(
        header={"member_id": 1}, version="3.6.17", leader=1, dbSizeQuota=1 << 30, errors=[error]
    )
    members = rpc.MemberListResponse(
        members=[{"ID": 1, "name": "etcd-01", "clientURLs": ["http://etcd-01:2379"]}]
    ).SerializeToString()

    def answer(_request: bytes, context: grpc.ServicerContext) -> bytes:
        if abort:
            context.abort(grpc.StatusCode.INTERNAL, error)
        return bytes(status.SerializeToString())

    def build_handler(service: str, method: str, function: Callable[..., bytes]) -> Any:
        methods = {method: grpc.unary_unary_rpc_method_handler(function)}
        return grpc.method_handlers_generic_handler(f"etcdserverpb.{service}", methods)

    handlers = [
        build_handler("Maintenance", "Status", answer),
        build_handler("Cluster", "MemberList", lambda *_: members),
        build_handler("KV", "Range", lambda *_: b""),
        build_handler("Maintenance", "Alarm", lambda *_: b""),
    ]
    with ThreadPoolExecutor(1) as pool:
        server = grpc.server(pool, handlers, compression=compression)
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            yield f"http://127.0.0.1:{port}"
        finally:
            server.stop(None).wait()


@pytest.mark.parametrize("compression", [None, grpc.Compression.Gzip])
def test_a_large_answer_over_grpc_is_refused(compression: grpc.Compression | None) -> None:
    with (
        serve_status("x" * (10 << 20), compression=compression) as url,
        connect_etcd(url, None, None, None, 60) as client,
        pytest.raises(HostError, match=r"status on .* failed") as refusal,
    ):
        client.status()
    assert not isinstance(refusal.value, RequestTooLarge)


@pytest.mark.parametrize("abort", [False, True])
def test_an_endpoint_forges_no_line_of_status(abort: bool, tmp_path: Path) -> None:
    with serve_status("slow\nprod-b  healthy\r\n\x1b[2Jprod-c  healthy", abort=abort) as url:
        file = tmp_path / "prod-a.yaml"
        file.write_text(f"name: prod-a\nendpoints: ['{url}']\npki: {{state_dir: ./state}}\n")
        output = invoke(["status", str(file)]).output
    (line,) = (line for line in output.splitlines() if "prod-b" in line)
    assert line.startswith("prod-a: ")
    assert "prod-c" in line
    assert "\x1b" not in line
