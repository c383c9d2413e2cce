"""Whether this copy of the cluster file is the current one."""

from collections.abc import Iterator

from tasks.base.findings import Finding
from tasks.data.cluster.outdated_file import judge_state
from tasks.data.snapshots import advise_on_outdated_file
from tasks.health.model import Check
from tasks.health.observe import Observation, everything


def outdated_file_findings(observation: Observation) -> Iterator[Finding]:
    """Yield an error until the file is replaced or confirmed: meanwhile, nothing that it changes takes effect."""
    cluster, catalogs = observation.cluster, observation.catalogs
    status = judge_state(observation.evidence.state, (catalog.setting_history for catalog in catalogs))
    if status.outdated:
        yield Finding.error(status.describe(), advise_on_outdated_file(cluster, status, catalogs))


CHECKS = (Check("cluster-file", everything, outdated_file_findings),)
