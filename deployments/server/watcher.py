"""The watcher of ``serve``: it notices within minutes that a member is lost or back, and starts a check.

One process asks each member of each cluster for its status. A run of a flow would cost seconds of CPU time for that.
The check finds the cause, opens or resolves the incident, and prepares a repair. The watcher also sends the
messages that wait for their receivers, and keeps the UI's pages current after what people do there.
"""

import logging
import os
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from pathlib import Path
from uuid import UUID

import httpx
from prefect.client.orchestration import SyncPrefectClient, get_client
from prefect.client.schemas.filters import FlowRunFilter
from prefect.exceptions import PrefectException
from prefect.logging.configuration import setup_logging
from prefect.types import KeyValueLabels

from deployments.server.recorders import start_missing_recorders
from deployments.server.registered import RegisteredDeployment, read_registered_deployments
from deployments.server.specs import DEFAULT_QUEUE
from flows.declarations.clusters import CheckCluster
from flows.runtime.load import load_cluster_with_keys
from flows.runtime.prefect.incidents import close_ended_approvals, read_incidents
from flows.runtime.prefect.message_queue import deliver_shared_messages, list_filled_queues, take_local_messages
from flows.runtime.prefect.overview import refresh_overview_page
from flows.runtime.prefect.pauses import label_upcoming_runs, pause_variable_name, read_pause_end, read_pause_ends
from flows.runtime.prefect.recorders import FAULT_SINCE_LABEL, SERVICE_TAG
from flows.runtime.prefect.server_messages import queue_server_messages
from flows.runtime.service_variables import load_service_variables
from tasks.base.config.cluster import Cluster
from tasks.base.config.current_cluster import use_cluster
from tasks.base.config.load import find_cluster_file
from tasks.base.output.incidents import NOTIFY_RECEIVER, OpenIncident
from tasks.base.polling import NO_TIMEOUT, poll_for
from tasks.errors import EtcdFlowsError
from tasks.health.incidents import is_about_members
from tasks.machines.etcd.connect import find_reachable_members

#: Seconds between two requests to a member.
PROBE_SECONDS = 30.0
#: Seconds for which a change has to last before it is checked. A restart of a member takes less.
CONFIRMATION_SECONDS = 55.0
#: Seconds until a check is repeated that has not brought the incidents in line; doubled each time, up to an hour.
RECHECK_SECONDS, _MAX_RECHECK_SECONDS = 60.0, 3600.0
#: Maximum checks that it has started and that have not ended: a fault of this machine's network hits all clusters.
MAX_ACTIVE_CHECKS = 10
_PARALLEL_PROBES = 32

_logger = logging.getLogger("etcd-flows.watcher")


@dataclass(frozen=True)
class WatchedState:
    """What the watcher knows about a cluster. Times are seconds of the monotonic clock.

    Args:
        lost: Names of the members that do not respond, or have no leader.
        since: Since when these are the same, or one member has differed from the last check.
        checked: Those that were lost when the last check was started.
        check_count: Number of checks since they have changed.
        checked_at: When the last one was started.
    """

    lost: frozenset[str] = frozenset()
    since: float = 0.0
    checked: frozenset[str] = frozenset()
    check_count: int = 0
    checked_at: float = 0.0

    def observe(self, lost: frozenset[str], now: float) -> WatchedState:
        """Return the state after a probe."""
        if lost == self.lost:
            return self
        lasts = (lost ^ self.checked) & (self.lost ^ self.checked)  # a member that comes and goes must not hide another
        return replace(self, lost=lost, since=self.since if lasts else now, check_count=0)

    def is_check_due(self, now: float, *, has_incident: bool) -> bool:
        """Whether the members have changed since the last check, or whether the incidents say otherwise."""
        if now - self.since < CONFIRMATION_SECONDS:
            return False
        if self.lost != self.checked:
            return True
        delay = min(RECHECK_SECONDS * 2 ** min(self.check_count, 10), _MAX_RECHECK_SECONDS)
        return bool(self.lost) != has_incident and now - self.checked_at >= delay

    def settle(self, *, has_incident: bool) -> WatchedState:
        """Return the state with the shortest delay for the next fault, if the incidents agree with the members."""
        return replace(self, check_count=0) if bool(self.lost) == has_incident else self

    def after_check(self, now: float) -> WatchedState:
        """Return the state after a check was started."""
        return replace(self, checked=self.lost, check_count=self.check_count + 1, checked_at=now)


def find_lost_members(cluster: Cluster) -> frozenset[str]:
    """Return the names of the members that do not respond, or have no leader; all if none can be asked."""
    try:
        with use_cluster(cluster):
            members = find_reachable_members(cluster)
    except Exception:  # noqa: BLE001 - the check finds the cause, and the other clusters have to stay watched
        return frozenset(member.name for member in cluster.members)
    return frozenset({*members.member_errors, *(status.name for status in members.statuses if not status.has_leader)})


def _deliver_waiting_messages(name: str, source: Cluster | str, *, has_shared: bool) -> None:
    has_local = isinstance(source, Cluster) and take_local_messages(source)
    waiting = deliver_shared_messages(source) if has_local or has_shared else []
    for message in (message for message in waiting if message.refusal):
        _logger.warning("%s: %s has not accepted a message: %s", name, message.receiver, message.refusal)


@lru_cache(maxsize=4096)
def _load_cluster(file: Path, _modified_ns: int) -> Cluster:
    return load_cluster_with_keys(str(file), "members", "serve").cluster


def _load_clusters(deployments: Iterable[RegisteredDeployment]) -> Iterator[tuple[RegisteredDeployment, Cluster]]:
    for deployment in deployments:
        with suppress(EtcdFlowsError, OSError):  # the hourly check reports that
            file = find_cluster_file(deployment.cluster_name, os.environ)
            yield deployment, _load_cluster(file, file.stat().st_mtime_ns)


def _is_check_on(deployment: RegisteredDeployment) -> bool:
    return not deployment.fields["paused"] and any(item["active"] for item in deployment.schedules.values())


@dataclass
class Watcher:
    """Watches the clusters of a work pool whose hourly check is on, and whose files are on this machine."""

    client: SyncPrefectClient
    pool: str
    _is_first_round: bool = True
    _states: dict[str, WatchedState] = field(default_factory=dict)
    _probes: dict[str, Future[frozenset[str]]] = field(default_factory=dict)
    _deliveries: dict[str, Future[None]] = field(default_factory=dict)
    _checks: dict[str, UUID] = field(default_factory=dict)
    _threads: ThreadPoolExecutor = field(default_factory=lambda: ThreadPoolExecutor(_PARALLEL_PROBES, "probe"))
    _senders: ThreadPoolExecutor = field(default_factory=lambda: ThreadPoolExecutor(_PARALLEL_PROBES, "sender"))

    def run_round(self) -> None:
        """Probe each cluster whose last probe has ended, and start the checks that are due."""
        registered = read_registered_deployments(self.client, flow_name=CheckCluster.flow.name).values()
        deployments = [deployment for deployment in registered if deployment.placement.pool == self.pool]
        loaded = list(_load_clusters(deployments))
        files = {deployment.cluster_name: deployment.cluster_name for deployment in deployments}
        self._start_deliveries({**files, **{deployment.cluster_name: cluster for deployment, cluster in loaded}})
        watched = [(deployment, cluster) for deployment, cluster in loaded if _is_check_on(deployment)]
        if self._is_first_round:
            self._states = {deployment.cluster_name: WatchedState(since=time.monotonic()) for deployment, _ in watched}
            self._is_first_round = False
        for deployment, cluster in watched:
            if deployment.cluster_name not in self._probes:
                self._probes[deployment.cluster_name] = self._threads.submit(find_lost_members, cluster)
        wait(self._probes.values(), PROBE_SECONDS / 3)  # a cluster that does not respond must not delay the others
        sizes = {deployment.cluster_name: len(cluster.members) for deployment, cluster in watched}
        for file in [file for file, probe in self._probes.items() if probe.done()]:
            lost = self._probes.pop(file).result()
            # A file that is added later may be for a cluster yet to be built.
            if file in self._states or len(lost) < sizes.get(file, 0):
                self._states[file] = self._states.get(file, WatchedState()).observe(lost, time.monotonic())
        self._forget_ended_checks()
        incidents = [incident for incident in read_incidents(self.client) if is_about_members(incident.key)]
        for deployment, cluster in watched:
            if deployment.cluster_name in self._states:
                self._start_check_if_due(deployment, cluster, [i for i in incidents if i.cluster == cluster.name])
        self._follow_changes_in_ui(loaded)

    def _follow_changes_in_ui(self, loaded: Iterable[tuple[RegisteredDeployment, Cluster]]) -> None:
        """None of our code runs when somebody switches a schedule, or rejects a plan."""
        pause_ends = read_pause_ends(self.client)
        for deployment, cluster in loaded:
            if end := pause_ends.get(pause_variable_name(cluster.name)):
                label_upcoming_runs(self.client, deployment.cluster_name, end)
        refresh_overview_page(self.client)

    def _start_deliveries(self, sources: Mapping[str, Cluster | str]) -> None:
        """An error of one is ignored: its messages stay, and the next round tries again.

        Args:
            sources: The clusters by the names of their files; for an invalid file, that name.
        """
        clusters = {source.name: source for source in sources.values() if isinstance(source, Cluster)}
        try:
            queue_server_messages(self.client)
            for name in clusters.keys() & {i.cluster for i in read_incidents(self.client) if i.key.event == "notice"}:
                close_ended_approvals(self.client, clusters[name])
        except Exception as error:  # noqa: BLE001 - the clusters have to stay watched
            _logger.warning("the server's messages can't be queued (%s); trying again", type(error).__name__)
        filled_names = list_filled_queues(self.client)
        for name, source in {**sources, NOTIFY_RECEIVER: NOTIFY_RECEIVER}.items():
            if name not in self._deliveries or self._deliveries[name].done():
                has_shared = source.name in filled_names if isinstance(source, Cluster) else bool(filled_names)
                self._deliveries[name] = self._senders.submit(
                    _deliver_waiting_messages, name, source, has_shared=has_shared
                )

    def _forget_ended_checks(self) -> None:
        if self._checks:
            conditions = {"id": {"any_": [*self._checks.values()]}}
            runs = self.client.read_flow_runs(flow_run_filter=FlowRunFilter.model_validate(conditions))
            active_ids = {run.id for run in runs if run.state and not run.state.is_final()}
            self._checks = {file: run_id for file, run_id in self._checks.items() if run_id in active_ids}

    def _start_check_if_due(
        self, deployment: RegisteredDeployment, cluster: Cluster, incidents: Sequence[OpenIncident]
    ) -> None:
        file, now = deployment.cluster_name, time.monotonic()
        has_incident = any(incident.causes for incident in incidents)
        if cluster.repair == "automatic" and len(self._states[file].lost) == 1:
            has_incident = False  # keep checking: a silent host may come back without its data, and still be lost
        state = self._states[file].settle(has_incident=has_incident)
        if incidents and not any(incident.causes for incident in incidents):  # a plan explains it, but not for long
            state = replace(state, check_count=min(state.check_count, 1))
        may_start = file not in self._checks and len(self._checks) < MAX_ACTIVE_CHECKS
        is_due = may_start and state.is_check_due(now, has_incident=has_incident)
        if is_due and not read_pause_end(self.client, cluster.name):
            since = datetime.now(UTC) - timedelta(seconds=now - state.since)
            labels: KeyValueLabels = {FAULT_SINCE_LABEL: since.isoformat()} if state.lost else {}
            # Not in the queue of scheduled runs, where it could wait for ten backups.
            run = self.client.create_flow_run_from_deployment(
                UUID(deployment.fields["id"]), tags=[SERVICE_TAG], work_queue_name=DEFAULT_QUEUE, labels=labels
            )
            self._checks[file], state = run.id, state.after_check(now)
            _logger.warning("%s: check started; lost members: %s", file, ", ".join(sorted(state.lost)) or "none")
        self._states[file] = state


def run_watcher(pool: str) -> None:
    """Watch the clusters of a work pool until the process is ended; Prefect's settings are in the environment.

    SSH is used only for members whose client ports can't be reached, and its connections stay open.
    """
    setup_logging()  # or the lines of its log have no time
    with get_client(sync_client=True) as client:
        watcher = Watcher(client, pool)
        for _ in poll_for(NO_TIMEOUT, interval=PROBE_SECONDS):
            try:
                load_service_variables()
                watcher.run_round()
                for name in start_missing_recorders(client, pool):
                    _logger.warning("%s: continuous-backup started, since none was running", name)
            except (httpx.HTTPError, PrefectException) as error:
                _logger.warning("Prefect's API can't be used (%s); trying again", type(error).__name__)
