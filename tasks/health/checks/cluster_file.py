"""Whether this copy of the cluster file is the current one."""

from collections.abc import Iterator

from tasks.base.findings import Finding
from tasks.data.snapshots.bundle.current_file import advise_on_outdated_file, judge_by_catalogs
from tasks.health.model import Check
from tasks.health.observe import Observation, each_host, everything
from tasks.machines.hosts.history_file import get_host_history


def outdated_file_findings(observation: Observation) -> Iterator[Finding]:
    """Yield an error until the file is replaced or confirmed: meanwhile, nothing that it changes takes effect."""
    cluster, catalogs = observation.cluster, observation.catalogs
    status = judge_by_catalogs(cluster, catalogs, *(get_host_history(*host) for host in each_host(observation)))
    if status.outdated:
        yield Finding.error(status.describe(), advise_on_outdated_file(cluster, status, catalogs))


CHECKS = (Check("cluster-file", everything, outdated_file_findings),)
