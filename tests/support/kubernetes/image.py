"""An image of etcd-flows for lab nodes. There is no container engine to build the Containerfile, so it is made of this
machine's Python, the installed dependencies and the project's packages, with the same user and home directory.
"""

import sys
import sysconfig
from importlib.metadata import distribution
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.lab.hosts import LabHost
from tests.lab.kubernetes import build_image, import_image
from tests.support.cli.docs_runner import ROOT

IMAGE = "images.invalid/etcd-flows:1"
_PACKAGES = "opt/etcd-flows"


def import_project_image(host: LabHost, scratch: Path) -> None:
    """Import :data:`IMAGE` on a node; ``scratch`` is an empty directory."""
    python, standard_library = Path(sys.executable).resolve(), Path(sysconfig.get_path("stdlib"))
    launcher, users = scratch / "etcd-flows", scratch / "passwd"
    launcher.write_text(f"#!/usr/local/bin/{python.name}\nfrom deployments.cli.main import run_cli\nexit(run_cli())\n")
    launcher.chmod(0o755)
    users.write_text("etcd-flows:x:1000:1000::/home/etcd-flows:/bin/sh\n")
    files = {
        "bin/sh": Path("/bin/sh"),
        "bin/cat": Path("/bin/cat"),
        "etc/passwd": users,
        str(standard_library): standard_library,
    }
    files |= {f"{_PACKAGES}/{name}": ROOT / name for name in ("deployments", "flows", "tasks")}
    files |= {f"{_PACKAGES}/{path.name}": path for path in _find_installed_paths()}
    environment = ("PATH=/usr/local/bin:/bin", f"PYTHONHOME={sys.base_prefix}", f"PYTHONPATH=/{_PACKAGES}")
    import_image(host, build_image(IMAGE, [python, launcher], files=files, environment=environment))


def _find_installed_paths() -> set[Path]:
    """Return the entries of site-packages that belong to etcd-flows or its dependencies, without extras."""
    paths, visited, pending = set[Path](), set[tuple[str, str]](), [("etcd-flows", "")]
    while pending:
        name, extra = package = pending.pop()
        if package in visited:
            continue
        visited.add(package)
        installed = distribution(name)
        entries = {file.parts[0] for file in installed.files or ()} - {"..", "__pycache__"}
        paths |= {Path(str(installed.locate_file(entry))) for entry in entries}
        for requirement in map(Requirement, installed.requires or ()):
            if requirement.marker is None or requirement.marker.evaluate({"extra": extra}):
                pending += [(canonicalize_name(requirement.name), extra) for extra in ("", *requirement.extras)]
    return paths
