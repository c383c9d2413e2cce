"""Downloading the releases of etcd that a plan installs, and the one whose programs run on the worker."""

from tasks.base.config.cluster import Cluster
from tasks.base.run import task
from tasks.machines.install.binaries import InstallRelease
from tasks.machines.plans.model import Plan
from tasks.machines.releases.etcd_tools import (
    LocalEtcdBinaries,
    fetch_etcd_release,
    unpack_local_etcd_binaries,
    worker_arch,
)
from tasks.machines.releases.fetch import CachedRelease


def fetch_etcd_releases(cluster: Cluster, plan: Plan) -> dict[str, CachedRelease]:
    """Download the releases that the plan's hosts need; by version and architecture.

    Raises:
        ReleaseError: A release is unavailable, or its checksum does not match; no host was changed.
    """
    releases = dict[str, CachedRelease]()
    for action in dict.fromkeys(step.action for step in plan.steps if isinstance(step.action, InstallRelease)):
        if action.release_key not in releases:
            releases[action.release_key] = fetch_cluster_release(cluster.with_version(action.version), action.arch)
    return releases


def fetch_worker_tools(cluster: Cluster) -> LocalEtcdBinaries:
    """Download and unpack the release's programs for this machine; its etcdutl checks snapshots."""
    return unpack_local_etcd_binaries(fetch_cluster_release(cluster, worker_arch()))


@task("fetch-release", "fetch {cluster.release.version} {arch}")
def fetch_cluster_release(cluster: Cluster, arch: str) -> CachedRelease:
    """Provide the verified release on the worker, from the cache or from its source; retries automatically."""
    return fetch_etcd_release(cluster.release, arch)
