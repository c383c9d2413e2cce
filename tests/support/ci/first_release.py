"""Earlier releases, taken from this repository's history, to write what later releases must read."""

import re
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from tasks.base.config.release import NEWEST_ETCD_VERSIONS
from tests.support.cli.cluster_cli import ROOT, ClusterCli
from tests.support.skips import NOT_RUN

_RELEASE_COMMITS = {"0.1.0": "f908d33c", "0.2.0": "808fa645", "0.3.0": "916b3f09"}


def extract_release(version: str, directory: Path, *paths: str) -> Path:
    """Write a release's files to a directory, and return it; the test is not run if Git lacks that commit.

    It gets today's default releases of etcd, since the tests' mirror has no others.

    Args:
        paths: Only these; by default, all.
    """
    commit = _RELEASE_COMMITS[version]
    argv = ["git", "-c", f"safe.directory={ROOT}", "archive", commit, *paths]
    result = subprocess.run(argv, cwd=ROOT, capture_output=True, check=False)
    if result.returncode:
        pytest.skip(f"{NOT_RUN}this checkout lacks the commit of {version}, {commit}")
    subprocess.run(["tar", "-x"], cwd=directory, input=result.stdout, check=True)
    for file in directory.glob("tasks/**/*.py"):
        text, count = re.subn(r"(?m)^(NEWEST_ETCD_VERSIONS =) \{.*\}$", rf"\1 {NEWEST_ETCD_VERSIONS}", file.read_text())
        if count:
            file.write_text(text)
    return directory


def switch_to_first_release(product: ClusterCli, directory: Path) -> ClusterCli:
    """Return the same operator with the code of 0.1.0.

    Args:
        directory: An empty one, for the code.
    """
    extract_release("0.1.0", directory, "flows", "tasks", "deployments")
    return replace(product, environ=product.environ | {"PYTHONPATH": str(directory)}, forked=False)
