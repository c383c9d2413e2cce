"""Prometheus, Alertmanager and node_exporter for tests: from Debian's packages, which need nothing but the C library.

Run as a script to fill the cache: ``python -m tests.support.monitoring.programs``.
"""

import os
import sys
from pathlib import Path

import pytest

from tests.lab.debian import PackagesUnavailable, unpack_packages
from tests.lab.system import run_outside_lab

SUITE = os.environ.get("ETCD_FLOWS_PROMETHEUS_SUITE", "forky")
PACKAGES = ("prometheus", "promtool", "prometheus-alertmanager")


def prometheus_dir() -> Path:
    """Return the directory with ``prometheus``, ``promtool``, ``prometheus-alertmanager`` and ``amtool``.

    Raises:
        PackagesUnavailable: They are not available here.
    """
    return unpack_packages("prometheus", SUITE, PACKAGES, without_dependencies=True) / "usr/bin"


def node_exporter_dir() -> Path:
    """Return the directory with ``prometheus-node-exporter``.

    Raises:
        PackagesUnavailable: It is not available here.
    """
    return unpack_packages("node-exporter", SUITE, ("prometheus-node-exporter",), without_dependencies=True) / "usr/bin"


def require_program(name: str) -> Path:
    """Return the path of one of these programs; skip the test as not run if it is unavailable."""
    try:
        return run_outside_lab(node_exporter_dir if name == "prometheus-node-exporter" else prometheus_dir) / name
    except PackagesUnavailable as error:
        pytest.skip(f"NOT RUN: {error}")


if __name__ == "__main__":
    try:
        print(prometheus_dir(), node_exporter_dir())
    except PackagesUnavailable as problem:
        sys.exit(f"prometheus: {problem}")
