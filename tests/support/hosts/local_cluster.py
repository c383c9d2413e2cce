"""Real hosts on this machine on which no etcd runs: enough for locks, facts and files."""

from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

from tasks.base.config.cluster import Cluster, Host
from tasks.base.config.etcd import PkiSettings
from tests.support.config import etcd_specs as specs
from tests.support.ssh.sshd import USER, local_host

MEMBER_NAMES = ("etcd-01", "etcd-02", "etcd-03")
#: Matches the error of a host whose lock :func:`break_locks` has broken.
BROKEN_LOCK_ERROR = "Is a directory"


def make_local_cluster(directory: Path) -> Cluster:
    """Return a cluster of three hosts, whose files and state directory are below ``directory``."""
    hosts = [local_host(str(directory / name), name) for name in MEMBER_NAMES]
    return replace(specs.make_cluster(*hosts, user=USER), pki=PkiSettings(state_dir=directory / "state"))


def lock_path(host: Host) -> Path:
    """Return the file that exists while a run holds the host's lock."""
    return Path(host.paths.record_dir) / "lock"


def break_locks(cluster: Cluster, host_names: Iterable[str]) -> None:
    """Make it impossible to write the lock file on these hosts, as a full or read-only disk does; also for root."""
    for name in host_names:
        lock_path(cluster.host(name)).mkdir(parents=True)
