"""Commands that are no flows, such as ``snapshots import``, also update the list of snapshots in Prefect's UI."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tasks.base.config.current_cluster import get_current_cluster
from tasks.base.output.progress import emit
from tasks.base.run import Run
lazy from deployments.cli.flow_runner import API_TIMEOUT_BEFORE_RUN, use_prefect_api
lazy from deployments.server.api import find_prefect_api
lazy from flows.runtime.overview import publish_backup_overview
lazy from flows.runtime.prefect.run import PrefectRun


@contextmanager
def publish_store_changes() -> Iterator[None]:
    """If the block changes snapshots and an API is configured, publish them afterwards, also after an error."""
    with Run() as run:
        try:
            yield
        finally:
            if "backups" in run.changed:
                _publish_backups()


def _publish_backups() -> None:
    cluster, api = get_current_cluster(), find_prefect_api(os.environ, Path.cwd())
    if cluster is None or api is None or api.served:
        return
    if problem := api.probe_problem(API_TIMEOUT_BEFORE_RUN):
        emit("warning", f"the Prefect API at {api.redacted_url} {problem}: the next check updates its snapshot list")
        return
    use_prefect_api(api, verbose=False)

    with PrefectRun() as run:
        publish_backup_overview(cluster)
        run.close()
