"""Releases of Prometheus, Alertmanager and node_exporter in the official layout, made of Debian's programs.

The product installs them as usual. The versions are those of the programs.
"""

import hashlib
import re
import shutil
import subprocess
import tarfile
import tempfile
from pathlib import Path

from tests.lab.debian import unpack_packages
from tests.lab.releases import arch, cache_dir
from tests.lab.system import hold_file_lock
from tests.support.monitoring.programs import SUITE, prometheus_dir

#: Debian's name of each program, by its upstream name.
CONTENTS = {
    "prometheus": {"prometheus": "prometheus", "promtool": "promtool"},
    "alertmanager": {"alertmanager": "prometheus-alertmanager", "amtool": "amtool"},
    "node_exporter": {"node_exporter": "prometheus-node-exporter"},
}


def alertmanager_templates() -> dict[str, str]:
    """Return the templates that Debian's Alertmanager reads from its package, by path; upstream embeds them."""
    paths = sorted((prometheus_dir().parent / "share/prometheus/alertmanager").glob("*.tmpl"))
    return {f"/usr/share/prometheus/alertmanager/{path.name}": path.read_text() for path in paths}


def ensure_monitoring_mirror() -> tuple[Path, dict[str, str]]:
    """Return a directory in the layout of the projects' download sites, and the versions in it.

    Raises:
        PackagesUnavailable: The programs are not available here.
    """
    folders = [
        prometheus_dir(),
        unpack_packages("node-exporter", SUITE, ("prometheus-node-exporter",), without_dependencies=True) / "usr/bin",
    ]
    top = cache_dir() / f"monitoring-{SUITE}"
    versions = {}
    with hold_file_lock(cache_dir() / "monitoring.lock"):
        for name, programs in CONTENTS.items():
            paths = {upstream_name: _find(folders, debian_name) for upstream_name, debian_name in programs.items()}
            versions[name] = _version(paths[name])
            if not (top / f"v{versions[name]}" / "sha256sums.txt").is_file():
                _pack(top, name, versions[name], paths)
    return top, versions


def _find(folders: list[Path], name: str) -> Path:
    return next(folder / name for folder in folders if (folder / name).is_file())


def _version(program: Path) -> str:
    result = subprocess.run([program, "--version"], capture_output=True, text=True, check=True, timeout=30)
    match = re.search(r"version (\d+\.\d+\.\d+)", result.stdout + result.stderr)
    assert match, result
    return match[1]


def _pack(top: Path, name: str, version: str, programs: dict[str, Path]) -> None:
    top.mkdir(parents=True, exist_ok=True)
    stem = f"{name}-{version}.linux-{arch()}"
    with tempfile.TemporaryDirectory(prefix=".work-", dir=top) as work:
        tarball = Path(work) / f"{stem}.tar.gz"
        with tarfile.open(tarball, "w:gz", compresslevel=1) as tar:
            for program, path in programs.items():
                tar.add(path, f"{stem}/{program}")
        digest = hashlib.sha256(tarball.read_bytes()).hexdigest()
        target = top / f"v{version}"
        target.mkdir(exist_ok=True)
        shutil.move(tarball, target / tarball.name)
        (target / "sha256sums.txt").write_text(f"{digest}  {tarball.name}\n")
