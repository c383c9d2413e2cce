"""Releases of Kubernetes for tests on lab nodes."""

import pytest

from tasks.machines.releases.etcd_versions import NEWEST_ETCD_VERSIONS
from tests.lab import kubernetes
from tests.lab.releases import ReleaseUnavailable
from tests.lab.system import run_outside_lab
from tests.support.skips import NOT_RUN


def require_release(version: str, etcd: str) -> kubernetes.Release:
    """Return this Kubernetes with the newest etcd of a minor version; the test is not run if they are unavailable."""
    try:
        return run_outside_lab(lambda: kubernetes.prepare_release(version, NEWEST_ETCD_VERSIONS[etcd]))
    except (kubernetes.KubernetesUnavailable, ReleaseUnavailable) as error:
        pytest.skip(f"{NOT_RUN}{error}")
