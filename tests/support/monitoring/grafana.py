"""Releases of Grafana for tests: the official one, and one with the same layout around ``grafana_stand_in.go``."""

import hashlib
import os
import shutil
import subprocess
import tarfile
import tempfile
from pathlib import Path

import pytest

from tasks.base.config.monitoring import GrafanaSettings
from tasks.base.config.release import ReleaseSpec
from tasks.errors import ReleaseError
from tasks.machines.releases.fetch import fetch_product_release
from tasks.machines.releases.sources import ReleaseFileMissing, download_release_tarball, list_release_sources
from tasks.operations.monitoring.programs import GRAFANA
from tests.lab.releases import arch, cache_dir
from tests.lab.system import hold_file_lock, run_outside_lab
from tests.support.skips import NOT_RUN

VERSION: str = GrafanaSettings.model_fields["version"].default
_SOURCE = Path(__file__).with_name("grafana_stand_in.go")


def official_grafana_release() -> dict[str, str]:
    """Download the official release as the product does, and return the ``release`` section for that copy.

    The test is skipped as not run if the download site can't be reached; any other problem fails it.
    """
    sources = list_release_sources(GRAFANA.product, "official", VERSION, arch())
    try:
        with tempfile.TemporaryFile() as first_chunk:
            run_outside_lab(lambda: download_release_tarball(sources, first_chunk, probe=True))
    except ReleaseFileMissing:
        raise
    except ReleaseError:
        pytest.skip(f"{NOT_RUN}the real Grafana can't be downloaded from {GRAFANA.product.page}")
    spec = ReleaseSpec(VERSION, "official", None, cache_dir() / "grafana")
    release = run_outside_lab(lambda: fetch_product_release(GRAFANA.product, spec, arch()))
    Path(f"{release.tarball}.sha256").write_text(release.sha256)
    return {"source": str(release.tarball)}


def stand_in_grafana_release() -> dict[str, str]:
    """Return the ``release`` section for a mirror with the stand-in, which is built once; skip the test without Go."""
    mirror = cache_dir() / f"grafana-{VERSION}-stand-in-{hashlib.sha256(_SOURCE.read_bytes()).hexdigest()[:12]}"
    with hold_file_lock(cache_dir() / "grafana.lock"):
        if not mirror.is_dir():
            with tempfile.TemporaryDirectory(prefix=".work-", dir=cache_dir()) as work_dir:
                _build_mirror(Path(work_dir)).rename(mirror)
    return {"source": str(mirror)}


def _build_mirror(work_dir: Path) -> Path:
    go = shutil.which("go") or shutil.which("/usr/local/go/bin/go")
    if go is None:
        pytest.skip(f"{NOT_RUN}there is no Go toolchain to build the stand-in for Grafana")
    tree, mirror = work_dir / f"grafana-v{VERSION}", work_dir / "mirror"
    for directory in (tree / "conf", mirror):
        directory.mkdir(parents=True)
    (tree / "conf/defaults.ini").touch()
    environ = os.environ | {"CGO_ENABLED": "0", "GOCACHE": str(cache_dir() / "go-build")}
    subprocess.run([go, "build", "-ldflags=-s", "-o", tree / "bin/grafana", _SOURCE], env=environ, check=True)
    tarball = mirror / f"grafana-{VERSION}.linux-{arch()}.tar.gz"
    with tarfile.open(tarball, "w:gz", compresslevel=1) as archive:
        archive.add(tree, tree.name)
    Path(f"{tarball}.sha256").write_text(hashlib.sha256(tarball.read_bytes()).hexdigest())
    return mirror
