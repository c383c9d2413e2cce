"""The command line of release 0.1.0, taken from this repository's history, to write what later releases must read."""

from __future__ import annotations

import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.cli.cluster_cli import ROOT, ClusterCli
from tests.support.skips import NOT_RUN

FIRST_RELEASE_COMMIT = "f908d33c"


def switch_to_first_release(product: ClusterCli, directory: Path) -> ClusterCli:
    """Return the same operator with the code of 0.1.0; the test is not run if Git lacks that commit.

    Args:
        directory: An empty one, for the code.
    """
    argv = ["git", "-c", f"safe.directory={ROOT}", "archive", FIRST_RELEASE_COMMIT, "flows", "tasks", "deployments"]
    result = subprocess.run(argv, cwd=ROOT, capture_output=True, check=False)
    if result.returncode:
        pytest.skip(f"{NOT_RUN}this checkout lacks the commit of 0.1.0, {FIRST_RELEASE_COMMIT}")
    subprocess.run(["tar", "-x"], cwd=directory, input=result.stdout, check=True)
    return replace(product, environ=product.environ | {"PYTHONPATH": str(directory)}, forked=False)
