"""Sources of releases: the project's own download site, a mirror over http(s), a directory, a tarball."""

import os
import re
import ssl
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from io import BytesIO
from pathlib import Path
from typing import IO
from urllib.parse import urlsplit

lazy import certifi
lazy import httpx

from tasks.base.backoff import make_backoff
from tasks.base.bounded_http import MAX_RESPONSE_BYTES, discard_redirect_body
from tasks.base.config.release import RELEASES_VARIABLE
from tasks.base.output.progress import ProgressMeter, warn_about_retry
from tasks.errors import ReleaseError
lazy from tasks.machines.releases.proxy_transport import ProxyTransport

_ATTEMPTS = 5
_FIRST_WAIT = 0.5  # seconds; doubled each time
_READ_TIMEOUT, _CONNECT_TIMEOUT = 30.0, 10.0  # seconds without data; the whole download has no limit
_TRANSIENT_HTTP_STATUSES = frozenset({408, 425, 429, 500, 502, 503, 504})
_CHUNK_BYTES = 1 << 18
_MAX_TARBALL_BYTES = 2 << 30
_HTTP_SCHEMES = ("http://", "https://")
_BARE_SUM = re.compile(r"[0-9a-fA-F]{64}")  # a checksum file for a single tarball may contain only this
_SUM_LINE = re.compile(r"([0-9a-fA-F]{64})[ \t]+[*]?(\S+)")


@dataclass(frozen=True)
class TarballSource:
    """A location where a release's tarball may be, with its checksum file."""

    tarball: str
    sums: str  # URL or path of its checksum file
    local: bool
    key: str  # the product's key in the cluster file

    @property
    def name(self) -> str:
        """File name of the tarball, as in the checksum file."""
        return self.tarball.rpartition("/")[2]

    @property
    def redacted_tarball(self) -> str:
        """URL or path of the tarball, for messages."""
        return _redact_query(self.tarball)

    @property
    def redacted_checksum_file(self) -> str:
        """URL or path of the checksum file, for messages."""
        return _redact_query(self.sums)


def _redact_query(location: str) -> str:
    """The URL or path without a query, which may contain a token."""
    return location.partition("?")[0]


def list_release_sources(product: ReleaseProduct, source: str, version: str, arch: str) -> tuple[TarballSource, ...]:
    """List the locations to try, in order: the official layout (``v3.6.16/<tarball>``), then a flat directory.

    Args:
        source: ``official``, an http(s) URL of a mirror or of one tarball, a directory, or a tarball's path.

    Raises:
        ReleaseError: The path does not exist.
    """
    name = product.tarball_name(version, arch)
    is_local = not source.startswith(_HTTP_SCHEMES) and source != "official"
    base = product.page if source == "official" else source.rstrip("/") or "/"
    if is_local and not Path(base).exists():
        raise ReleaseError(
            f"the release source {base} does not exist",
            remedy=f"correct {product.key}.release.source in the cluster file, or {RELEASES_VARIABLE}: official, "
            "a URL, a directory or a tarball",
        )
    if base.endswith((".tar.gz", ".tgz")):
        directory, _, file_name = base.rpartition("/")
        sums = f"{directory}/{product.checksum_file_name(file_name)}"
        return (TarballSource(base, sums, is_local, product.key),)
    locations = product.search_locations(base, version)[: 1 if source == "official" else None]
    return tuple(
        TarballSource(f"{location}/{name}", f"{location}/{product.checksum_file_name(name)}", is_local, product.key)
        for location in locations
    )


def read_release_checksums(source: TarballSource) -> dict[str, str] | None:
    """Read a source's checksum file: SHA-256 in hex, by file name. None if there is no checksum file.

    Raises:
        ReleaseError: The source can't be read.
    """
    content = BytesIO()
    try:
        download_release_file(source.sums, source.key, content, max_bytes=MAX_RESPONSE_BYTES)
    except ReleaseFileMissing:
        return None
    lines = content.getvalue().decode("utf-8-sig", errors="replace").splitlines()
    if source.sums.startswith(source.tarball):
        # A tarball's own checksum file. Since 12.4.3, Grafana's has the name that the tarball had in their build.
        lines = " ".join(lines).split()[:1]
    if len(lines) == 1 and _BARE_SUM.fullmatch(lines[0].strip()):
        return {source.name: lines[0].strip().lower()}
    matches = (_SUM_LINE.fullmatch(line.strip()) for line in lines)
    return {match[2].rpartition("/")[2]: match[1].lower() for match in matches if match}


class ReleaseFileMissing(ReleaseError):
    """The file does not exist at this place."""


class _TransientDownloadError(Exception):
    """A temporary error; the message is the reason."""


def download_release_tarball(
    sources: Sequence[TarballSource],
    output: IO[bytes],
    meter: ProgressMeter | None = None,
    *,
    probe: bool = False,
) -> TarballSource:
    """Copy the tarball from the first source that has it, and return that source.

    See :func:`download_release_file` for the arguments and errors.
    """
    for source in sources[:-1]:
        with suppress(ReleaseFileMissing):
            download_release_file(source.tarball, source.key, output, meter, probe=probe)
            return source
    download_release_file(sources[-1].tarball, sources[-1].key, output, meter, probe=probe)
    return sources[-1]


def download_release_file(
    location: str,
    product_key: str,
    output: IO[bytes],
    meter: ProgressMeter | None = None,
    *,
    probe: bool = False,
    max_bytes: int = _MAX_TARBALL_BYTES,
    retry: bool = True,
) -> None:
    """Copy a file from a source. An interrupted download starts over.

    Args:
        location: URL or path.
        product_key: The product's key in the cluster file, for error messages.
        probe: Whether to only check that the file can be read.
        retry: Whether to try again after a temporary error.

    Raises:
        ReleaseFileMissing: The file does not exist.
        ReleaseError: The file can't be read or exceeds ``max_bytes``, or the download was interrupted too often.
    """
    attempts = _ATTEMPTS if retry else 1
    shown_location = _redact_query(location)

    def copy() -> None:
        output.seek(0)
        output.truncate()
        for chunk, total in _read_chunks(location, product_key):
            if output.tell() + len(chunk) > max_bytes:
                raise ReleaseError(
                    f"{shown_location} is larger than {max_bytes >> 20} MiB, so it is no part of a release",
                    remedy=f"correct {product_key}.release.source",
                )
            output.write(chunk)
            if meter:
                meter.update(output.tell(), total)
            if probe:
                break

    def warn(error: BaseException, attempt: int, delay: float) -> None:
        warn_about_retry(f"download {shown_location}", str(error), attempt, attempts, delay)

    try:
        make_backoff(_TransientDownloadError, attempts, _FIRST_WAIT, warn)(copy)
    except _TransientDownloadError as error:
        repetitions = f" ({attempts} attempts)" if retry else ""
        raise ReleaseError(
            f"{shown_location} can't be downloaded: {error}{repetitions}",
            remedy="check this machine's network and proxy (HTTPS_PROXY, NO_PROXY), or set "
            f"{RELEASES_VARIABLE} or {product_key}.release.source to a mirror or a directory",
        ) from error


def _read_chunks(location: str, product_key: str) -> Iterator[tuple[bytes, int | None]]:
    """The content in chunks, each with the total size if it is known."""
    if location.startswith(_HTTP_SCHEMES):
        yield from _download_chunks(location, product_key)
        return
    try:
        with Path(location).open("rb") as file:
            total = os.fstat(file.fileno()).st_size
            while chunk := file.read(_CHUNK_BYTES):
                yield chunk, total
    except (FileNotFoundError, NotADirectoryError, IsADirectoryError) as error:
        raise _missing_file_error(location, product_key) from error
    except OSError as error:
        raise ReleaseError(
            f"{location} can't be read: {error.strerror or error}",
            remedy=(
                f"put the release there, or correct {product_key}.release.source and {product_key}.version in the "
                "cluster file"
            ),
        ) from error


def _missing_file_error(location: str, product_key: str) -> ReleaseFileMissing:
    return ReleaseFileMissing(
        f"{_redact_query(location)} does not exist",
        remedy=(
            f"check {product_key}.version and {product_key}.release.source in the cluster file; put a tarball "
            "with that name there"
        ),
    )


def _download_chunks(url: str, product_key: str) -> Iterator[tuple[bytes, int | None]]:
    # "identity" and raw bytes: some servers declare a .tar.gz as "gzip encoded", but it must not be decompressed here.
    timeout = httpx.Timeout(_READ_TIMEOUT, connect=_CONNECT_TIMEOUT)
    headers = {"accept-encoding": "identity", "user-agent": "etcd-flows"}
    try:
        with (
            httpx.Client(
                transport=ProxyTransport(_make_tls_context()),
                timeout=timeout,
                follow_redirects=True,
                headers=headers,
                event_hooks={"response": [discard_redirect_body]},
            ) as client,
            client.stream("GET", url) as response,
        ):
            _check_http_status(response.status_code, url, product_key)
            length = response.headers.get("content-length", "")
            for chunk in response.iter_raw(_CHUNK_BYTES):
                yield chunk, int(length) if length.isdigit() else None
    except httpx.TransportError as error:
        if "CERTIFICATE_VERIFY_FAILED" in str(error):
            raise ReleaseError(
                f"the certificate of {urlsplit(url).hostname} is not trusted by this machine",
                remedy="add its CA to the machine's trust store, or set SSL_CERT_FILE to its file",
            ) from error
        raise _TransientDownloadError(f"{type(error).__name__}: {error}".rstrip(": ")) from error
    except (httpx.InvalidURL, httpx.TooManyRedirects) as error:
        raise ReleaseError(
            f"{_redact_query(url)} can't be downloaded: {type(error).__name__}",
            remedy=f"correct {product_key}.release.source",
        ) from error


def _check_http_status(status: int, url: str, product_key: str) -> None:
    if status in (404, 410):
        raise _missing_file_error(url, product_key)
    if status in _TRANSIENT_HTTP_STATUSES:
        raise _TransientDownloadError(f"HTTP status {status}")
    if status != 200:
        remedy = f"set {product_key}.release.source to a mirror or a directory that has it"
        if status in (401, 403, 407):
            remedy = "serve the mirror without a login, and check the proxy's user and password"
        raise ReleaseError(f"{_redact_query(url)} can't be downloaded: HTTP status {status}", remedy=remedy)


def _make_tls_context() -> ssl.SSLContext:
    """The machine's trust store, including the site's own CA; SSL_CERT_FILE and SSL_CERT_DIR replace it."""
    context = ssl.create_default_context()
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # as curl does: a CA from `openssl req -x509` has no key usage
    if not context.cert_store_stats()["x509_ca"] and not context.get_ca_certs():
        context.load_verify_locations(certifi.where())  # for machines without any, such as minimal containers
    return context


@dataclass(frozen=True)
class ReleaseProduct:
    """A program, or several that are released in one tarball."""

    name: str
    key: str  # key of its version and source in the cluster file: ``etcd``, ``monitoring.prometheus``
    page: str  # the project's download site, also shown in messages
    tree: str  # directory of one version on that site and its mirrors, with ``{version}``; empty for none
    stem: str  # name of the tarball without its suffix, and of its top-level directory: ``{version}``, ``{arch}``
    sums: str  # name of the SHA-256 checksum file next to it, with ``{tarball}`` if each has its own
    programs: tuple[str, ...]  # programs that the tarball must contain
    machines: Mapping[str, int]  # e_machine of the ELF header (elf.h), by released architecture
    program_dir: str = ""  # directory of the programs, below the top-level one; empty for that one itself
    other_top_directories: tuple[str, ...] = ()  # if it is not named after the tarball; with ``{version}``

    def top_directory(self, version: str, arch: str) -> str:
        """Return the name of the tarball's top-level directory."""
        return self.stem.format(version=version, arch=arch)

    def tarball_name(self, version: str, arch: str) -> str:
        """Return the tarball's file name."""
        return f"{self.top_directory(version, arch)}.tar.gz"

    def checksum_file_name(self, tarball_name: str) -> str:
        """Return the name of the file with the checksum of this tarball."""
        return self.sums.format(tarball=tarball_name)

    def search_locations(self, base: str, version: str) -> tuple[str, ...]:
        """List the directories to try below a mirror or directory: the official layout, then ``base`` itself."""
        if not self.tree:
            return (base,)
        return f"{base}/{self.tree.format(version=version)}", base

    def is_program(self, parts: tuple[str, ...]) -> bool:
        """Whether a path in the tarball is one of the programs; a flat tarball is accepted."""
        if self.program_dir:
            return parts[1:-1] == (self.program_dir,) and parts[-1] in self.programs
        return 0 < len(parts) <= 2 and parts[-1] in self.programs
