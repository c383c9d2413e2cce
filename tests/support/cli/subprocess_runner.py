"""Running the command line in a new interpreter, and a valid cluster file for it."""

import os
import subprocess
import sys
from pathlib import Path

CLI = [sys.executable, "-m", "deployments.cli.main"]


ROOT = Path(__file__).parents[3]


VALID_CLUSTER_FILE = """\
name: prod-a
hosts:
  - {name: etcd-01, address: 192.0.2.11}
  - {name: etcd-02, address: 192.0.2.12}
  - {name: etcd-03, address: 192.0.2.13}
"""


def run_cli(*words: str, cwd: Path = ROOT, **environ: str) -> subprocess.CompletedProcess[str]:
    """Run ``etcd-flows WORD...`` with additional environment variables."""
    env = {**os.environ, "PYTHONPATH": str(ROOT), **environ}
    return subprocess.run([*CLI, *words], cwd=cwd, env=env, capture_output=True, text=True, timeout=60, check=False)
