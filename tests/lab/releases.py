"""etcd releases for tests, in the official layout, so that the product installs them as usual.

A release is looked for in the cache, then downloaded from the project's release page, then built from the published Go
modules. Run as a script to fill the cache: ``python -m tests.lab.releases [VERSION...]``.
"""

import functools
import hashlib
import http.server
import io
import os
import platform
import shutil
import subprocess
import sys
import tarfile
import tempfile
import threading
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from tasks.base.config.release import DEFAULT_ETCD_VERSION, NEWEST_ETCD_VERSIONS
from tests.lab.system import hold_file_lock, run_outside_lab

VERSIONS = tuple(
    sorted(NEWEST_ETCD_VERSIONS.values(), key=lambda version: version != DEFAULT_ETCD_VERSION)
)  # the default first
BINARIES = ("etcd", "etcdctl", "etcdutl")
OFFICIAL_URL = "https://github.com/etcd-io/etcd/releases/download"
_MODULES = {"etcd": "server", "etcdctl": "etcdctl", "etcdutl": "etcdutl"}


class ReleaseUnavailable(Exception):
    """The release is not available on this machine; the message says what was tried."""


def cache_dir() -> Path:
    """Return the directory in which releases are cached, outside of the repository."""
    configured_path = os.environ.get("ETCD_FLOWS_TEST_CACHE")
    return Path(configured_path) if configured_path else Path.home() / ".cache" / "etcd-flows-tests"


def arch() -> str:
    """Return this machine's architecture, as named in release files."""
    machine = platform.machine()
    return {"x86_64": "amd64", "aarch64": "arm64"}.get(machine, machine)


def tarball_name(version: str) -> str:
    """Return the official file name of a release."""
    return f"etcd-v{version}-linux-{arch()}.tar.gz"


def ensure_mirror(versions: Sequence[str] = VERSIONS) -> Path:
    """Return a directory in the layout of the official download site, with exactly these versions.

    So a test can't come to depend on a release that only an earlier run has left in the cache.

    Raises:
        ReleaseUnavailable: A version can neither be downloaded nor built.
    """
    top, mirror = cache_dir() / "mirror", cache_dir() / "mirrors" / "-".join(sorted(set(versions)))
    for version in versions:
        with hold_file_lock(cache_dir() / "lock"):
            if not _has_valid_tarball(top / f"v{version}", version):
                run_outside_lab(functools.partial(_obtain, top, version))  # the lab has no route to the internet
            _link_files(top / f"v{version}", mirror / f"v{version}")
    return mirror


def _link_files(source: Path, target: Path) -> None:
    """Hard links, since some tests mount the mirror into a host."""
    target.mkdir(parents=True, exist_ok=True)
    for file in source.iterdir():
        link = target / file.name
        if not link.exists() or not link.samefile(file):
            link.unlink(missing_ok=True)
            link.hardlink_to(file)


def ensure_binaries(version: str) -> Path:
    """Return the directory with etcd, etcdctl and etcdutl of a version, unpacked from the mirror.

    Raises:
        ReleaseUnavailable: It is not available here.
    """
    top = ensure_mirror([version])
    target = cache_dir() / "bin" / f"v{version}"
    with hold_file_lock(cache_dir() / "lock"):
        if not all((target / name).is_file() for name in BINARIES):
            shutil.rmtree(target, ignore_errors=True)
            work = _workdir()
            _unpack(top / f"v{version}" / tarball_name(version), work)
            target.parent.mkdir(parents=True, exist_ok=True)
            (work / tarball_name(version).removesuffix(".tar.gz")).rename(target)
            work.rmdir()
    return target


@contextmanager
def serve_directory(directory: Path, address: str = "127.0.0.1") -> Iterator[str]:
    """Serve a directory over HTTP; yields the URL."""

    class Quiet(http.server.SimpleHTTPRequestHandler):
        def log_message(self, format: str, *args: object) -> None:
            """Suppress the request log."""

    handler = functools.partial(Quiet, directory=str(directory))
    with http.server.ThreadingHTTPServer((address, 0), handler) as server:
        thread = threading.Thread(target=server.serve_forever, daemon=True)
        thread.start()
        try:
            yield f"http://{address}:{server.server_address[1]}"
        finally:
            server.shutdown()
            thread.join()


def _log(text: str) -> None:
    print(f"releases: {text}", file=sys.stderr, flush=True)


def _workdir() -> Path:
    cache_dir().mkdir(parents=True, exist_ok=True)
    return Path(tempfile.mkdtemp(prefix=".work-", dir=cache_dir()))


def _sha256(path: Path) -> str:
    with path.open("rb") as handle:
        return hashlib.file_digest(handle, "sha256").hexdigest()


def _has_valid_tarball(directory: Path, version: str) -> bool:
    """Return whether the tarball exists and matches SHA256SUMS."""
    tarball, sums = directory / tarball_name(version), directory / "SHA256SUMS"
    if not tarball.is_file() or not sums.is_file():
        return False
    lines = [line.split() for line in sums.read_text().splitlines()]
    checksums = {words[1]: words[0] for words in lines if len(words) == 2}
    return checksums.get(tarball.name) == _sha256(tarball)


def _obtain(top: Path, version: str) -> None:
    reasons = []
    for source in (_download, _build):
        work = _workdir()
        try:
            source(work, version)
            if not _has_valid_tarball(work, version):
                raise ReleaseUnavailable("the tarball is not what SHA256SUMS says")
            _check_versions(work, version)
            target = top / f"v{version}"
            shutil.rmtree(target, ignore_errors=True)
            top.mkdir(parents=True, exist_ok=True)
            work.chmod(0o755)
            work.rename(target)
            _log(f"etcd {version} is in {target}")
            return
        except (OSError, ReleaseUnavailable, subprocess.CalledProcessError) as error:
            reasons.append(f"{source.__name__.strip('_')}: {error}")
        finally:
            shutil.rmtree(work, ignore_errors=True)
    raise ReleaseUnavailable(f"etcd {version} is not available here ({'; '.join(reasons)})")


def _download(work: Path, version: str) -> None:
    _log(f"looking for etcd {version} on the release page")
    for name in ("SHA256SUMS", tarball_name(version)):
        with (
            urllib.request.urlopen(f"{OFFICIAL_URL}/v{version}/{name}", timeout=15) as answer,  # noqa: S310 - https
            (work / name).open("wb") as out,
        ):
            shutil.copyfileobj(answer, out)


def _build(work: Path, version: str) -> None:
    go = shutil.which("go") or shutil.which("/usr/local/go/bin/go")
    if go is None:
        raise ReleaseUnavailable("no go toolchain")
    _log(f"building etcd {version} from its Go modules, once, some minutes")
    source, out = work / "build", work / "out"
    source.mkdir()
    environ = os.environ | {"CGO_ENABLED": "0", "GOFLAGS": "-mod=mod"}
    modules = [f"go.etcd.io/etcd/{module}/v3" for module in _MODULES.values()]
    steps = [["mod", "init", "scratch"], ["get", *(f"{module}@v{version}" for module in modules)]]
    # The version is in the sources; upstream's build script stamps the commit on top of it.
    flags = f"-s -w -X go.etcd.io/etcd/api/v3/version.GitSHA=v{version}"
    for name, module in zip(_MODULES, modules, strict=True):
        steps.append(["build", "-trimpath", "-ldflags", flags, "-o", str(out / name), module])
    for number, step in enumerate(steps, 1):
        _log(f"etcd {version}: step {number} of {len(steps)}: go {step[0]} {step[-1].rpartition('/etcd/')[2]}")
        result = subprocess.run([go, *step], cwd=source, env=environ, capture_output=True, text=True, check=False)
        if result.returncode != 0:
            raise ReleaseUnavailable(f"go {step[0]} failed: {result.stderr.strip()[-300:]}")
    pack(out, work, version)
    shutil.rmtree(source)
    shutil.rmtree(out)


def pack(programs: Path, target: Path, version: str) -> None:
    """Pack three programs as upstream does, with SHA256SUMS next to the tarball."""
    target.mkdir(parents=True, exist_ok=True)
    name = tarball_name(version)
    inner = name.removesuffix(".tar.gz")
    with tarfile.open(target / name, "w:gz", compresslevel=4) as tar:
        readme = tarfile.TarInfo(f"{inner}/README.md")
        text = b"etcd, built for tests from its published Go modules\n"
        readme.size = len(text)
        tar.addfile(readme, io.BytesIO(text))
        for program in BINARIES:
            entry = tar.gettarinfo(programs / program, f"{inner}/{program}")
            entry.uid = entry.gid = entry.mtime = 0
            entry.uname = entry.gname = "root"
            entry.mode = 0o755
            with (programs / program).open("rb") as handle:
                tar.addfile(entry, handle)
    (target / "SHA256SUMS").write_text(f"{_sha256(target / name)}  {name}\n")


def _unpack(archive: Path, directory: Path) -> None:
    with tarfile.open(archive) as tar:
        tar.extractall(directory, filter="data")


def _check_versions(directory: Path, version: str) -> None:
    """Check that all three programs report this version."""
    with tempfile.TemporaryDirectory(dir=cache_dir()) as scratch:
        _unpack(directory / tarball_name(version), Path(scratch))
        for name in BINARIES:
            program = Path(scratch) / tarball_name(version).removesuffix(".tar.gz") / name
            argv = [str(program), "--version" if name == "etcd" else "version"]
            output = subprocess.run(argv, capture_output=True, text=True, check=True, timeout=30).stdout
            if output.partition("\n")[0].split()[-1] != version:
                raise ReleaseUnavailable(f"{name} says {output.splitlines()[:1]}, not {version}")


if __name__ == "__main__":
    try:
        print(ensure_mirror(sys.argv[1:] or VERSIONS))
    except ReleaseUnavailable as problem:
        sys.exit(f"releases: {problem}")
