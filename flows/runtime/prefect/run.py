"""A run of a flow in Prefect: its tasks are Prefect tasks, and its reports are log lines, artifacts and events."""

import contextvars
import logging
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Any
from uuid import UUID, uuid4

import httpx
from prefect.client.orchestration import SyncPrefectClient, get_client
from prefect.client.schemas.actions import ArtifactCreate, ArtifactUpdate
from prefect.client.schemas.filters import FlowRunFilter, FlowRunFilterId
from prefect.client.schemas.sorting import TaskRunSort
from prefect.context import FlowRunContext
from prefect.events import emit_event
from prefect.events.filters import EventFilter
from prefect.exceptions import PrefectException
from prefect.runtime import flow_run
from prefect.settings import get_current_settings

from flows.declarations.options import SHARED_DEPLOYMENT_TAG
from flows.runtime.overview_line import LinePart, LineSubject, OverviewWriter
from flows.runtime.prefect.advice import DeployedCluster
from flows.runtime.prefect.graph import TaskGraph
from flows.runtime.prefect.incidents import (
    apply_check_results,
    close_ended_approvals,
    publish_news,
    publish_notice,
    read_incidents,
)
from flows.runtime.prefect.links import OVERVIEW_PAGE_TITLE, format_ui_link
from flows.runtime.prefect.logs import STEP_LOGGER_NAME, write_run_log
from flows.runtime.prefect.message_queue import (
    SharedQueue,
    deliver_shared_messages,
    open_own_client,
    take_local_messages,
)
from flows.runtime.prefect.overview import (
    append_overview_link,
    find_overview_page,
    format_overview_url,
    read_line_part,
    update_line,
)
from flows.runtime.prefect.recorders import FAULT_SINCE_LABEL, is_unattended
from flows.runtime.prefect.server_messages import queue_server_messages
from flows.runtime.prefect.snapshot_list import update_snapshots
from tasks.base.config.cluster import Cluster
from tasks.base.messages import Wording
from tasks.base.output.blocks import Block
from tasks.base.output.incidents import NOTIFY_RECEIVER, CheckResults, News, QueuedMessage
from tasks.base.output.markdown import format_markdown
from tasks.base.output.plain import format_plain
from tasks.base.output.progress import (
    UNLOGGED_KINDS,
    ProgressEvent,
    emit,
    format_progress_event,
    subscribe_to_progress,
    throttle_progress,
)
from tasks.base.output.snapshot_list import SnapshotList
from tasks.base.output.units import plural
from tasks.base.run import Pending, Run, TaskCall, current_run
from tasks.machines.parallel import start_in_daemon_thread

#: Label of a run with the name of the user who has started it; docs/units/nginx-prefect.conf sets it.
VERIFIED_USER_LABEL = "etcd-flows.user"
#: Seconds for which a run of a deployment repeats a new message. After that, the watcher and later runs do.
DELIVERY_PATIENCE_SECONDS = 60.0
_LEVELS = {"warning": logging.WARNING, "failed": logging.ERROR, "start": logging.DEBUG}


class PrefectRun(Run, OverviewWriter):
    """The current flow run of Prefect.

    Args:
        deployed_cluster: Its cluster, if that has deployments.
    """

    has_incidents = True

    def __init__(self, deployed_cluster: DeployedCluster | None = None) -> None:
        super().__init__()
        self.id = str(flow_run.id or "")
        ui_url = get_current_settings().ui_url
        self.has_ui = bool(ui_url)
        self.url = format_ui_link(ui_url, f"runs/flow-run/{self.id}") if ui_url and flow_run.id else ""
        self._deployed_cluster, self.has_service = deployed_cluster, deployed_cluster is not None
        # prefect.runtime.deployment would be wrong: in a subflow, that is the deployment of the caller.
        context = FlowRunContext.get()
        if context and context.flow_run and context.flow_run.deployment_id:
            self.deployed, self.is_attended = True, not is_unattended(context.flow_run)
            self.verified_user = str(context.flow_run.labels.get(VERIFIED_USER_LABEL, ""))
            with suppress(ValueError):
                self.fault_since = datetime.fromisoformat(
                    str(context.flow_run.labels.get(FAULT_SINCE_LABEL))
                ).astimezone()
        self.attempt = flow_run.run_count or 1
        self._outbox = ArtifactOutbox()
        self._graph = TaskGraph()
        self._deliveries: list[Future[None]] = []

    @property
    def overview_url(self) -> str:
        """The URL of the overview page; empty unless the API has named one after :meth:`request_overview_page`."""
        return format_overview_url(self._outbox.overview_page)

    def request_overview_page(self) -> None:
        """Ask for the overview page, so that the run's results can link to it. Returns immediately."""
        self._outbox.request_overview_page()

    def tag_with_cluster(self, cluster_name: str) -> None:
        """Tag a run of a shared deployment with its cluster, as the runs of a cluster's own deployments are."""
        tags = list(flow_run.tags)
        if self.deployed and SHARED_DEPLOYMENT_TAG in tags:
            tags = [cluster_name if tag == SHARED_DEPLOYMENT_TAG else tag for tag in tags]
            self._outbox.add_request("tags", lambda client: client.update_flow_run(UUID(self.id), tags=tags))

    def resume_after_approval(self) -> None:
        """Also count the time since before the approval, and let the first phase depend on the last task from then."""
        super().resume_after_approval()
        context = FlowRunContext.get()
        if first_start := context and context.flow_run and context.flow_run.start_time:
            self.started_monotonic -= max(0.0, self.started.timestamp() - first_start.timestamp())
        this_run = FlowRunFilter(id=FlowRunFilterId(any_=[UUID(self.id)]))
        with suppress(httpx.HTTPError), get_client(sync_client=True) as client:  # an edge is not worth a failed restore
            for task_run in client.read_task_runs(flow_run_filter=this_run, sort=TaskRunSort.END_TIME_DESC, limit=1):
                self._graph.continue_after(task_run.id)

    def submit_node[T](self, call: TaskCall[T]) -> Pending[T]:
        """Submit a Prefect task."""
        return self._graph.submit(call)

    def run_node[T](self, call: TaskCall[T]) -> T:
        """Execute a Prefect task in this thread."""
        return self._graph.run(call)

    def publish(self, key: str, data: str | float, description: str) -> None:
        """Create an artifact, or replace the one with this key that is waiting to be sent."""
        self._outbox.put_artifact(key, data, description)

    def publish_line(self, part: LinePart, attention: Sequence[Block], steps: Sequence[Block]) -> None:
        """Replace a part of a cluster's line on the overview page; its commands are links to their forms."""

        def request(client: SyncPrefectClient) -> None:
            def format_blocks(blocks: Sequence[Block]) -> str:
                deployed = self._deployed_cluster
                return (deployed.format_with_links(client, blocks) if deployed else format_markdown(blocks)).strip()

            texts = {"attention": format_blocks(attention), "steps": format_blocks(steps)}
            update_line(client, part.model_copy(update=texts))

        self._outbox.add_request(f"{part.cluster}: {part.subject}", request)

    def read_line(self, cluster_name: str, subject: LineSubject) -> LinePart | None:
        """Ask the API."""
        with (
            suppress(httpx.HTTPError),
            get_client(sync_client=True, httpx_settings={"timeout": API_TIMEOUT_SECONDS}) as client,
        ):
            return read_line_part(client, cluster_name, subject)
        return None

    def format_message(self, message: Wording) -> str:
        """Show commands as deployments and options as parameters, if the run's cluster has deployments."""
        return self._deployed_cluster.format_message(message) if self._deployed_cluster else str(message)

    def format_command_lines(self, message: Wording) -> str:
        """Name the cluster as its deployments do, if it has any."""
        return self._deployed_cluster.format_command_lines(message) if self._deployed_cluster else str(message)

    def publish_snapshots(self, snapshots: SnapshotList) -> None:
        """Replace the page with a cluster's snapshots, and the choices in its forms."""
        self._outbox.add_request(f"{snapshots.cluster}: snapshots", lambda client: update_snapshots(client, snapshots))

    def send(self, event: str, resource: Mapping[str, str], payload: Mapping[str, Any]) -> None:
        """Send an event. If this fails, only warn."""
        try:
            emit_event(event=event, resource=dict(resource), payload=dict(payload))
        except Exception as error:  # noqa: BLE001 - an event must never fail the run
            emit("warning", f"the event could not be sent ({type(error).__name__}: {error})")

    def report_checks(self, results: CheckResults) -> None:
        """Send the results as the artifacts are sent: in order, and again until the API is available."""
        self._report(results.cluster, lambda client: apply_check_results(client, results, self.cluster, self.url))

    def report_news(self, news: News, *, is_patient: bool = True) -> None:
        """Send it in order with the results of checks."""
        if self.deployed:
            request = partial(publish_notice, news=news, cluster=self.cluster, run_id=self.id)
        else:
            request = partial(
                publish_news, name="announcement", news=news, cluster=self.cluster, is_for_receivers=False
            )
        self._report(news.cluster, request, is_patient=is_patient)

    def _report(self, file: str, request: Callable[[SyncPrefectClient], None], *, is_patient: bool = True) -> None:
        """Make a request that may queue messages, and then deliver all that are waiting.

        Args:
            file: The name of the cluster's file, in case that is invalid.
        """
        patience_seconds = DELIVERY_PATIENCE_SECONDS if is_patient and self.deployed else 0

        def request_and_deliver(client: SyncPrefectClient) -> None:
            if self.deployed:  # what the watcher does, where there is one; it must not keep the request from being made
                with suppress(Exception):
                    if self.cluster:
                        take_local_messages(self.cluster)
                    queue_server_messages(client)
                    if self.cluster:
                        close_ended_approvals(client, self.cluster)
            request(client)
            # Their own threads: a receiver that does not answer must not hold up the next result.
            self._deliveries = [delivery for delivery in self._deliveries if not delivery.done()] + [
                start_in_daemon_thread(partial(_deliver, source, patience_seconds), "delivery")
                for source in (self.cluster or file, NOTIFY_RECEIVER)
            ]

        outbox = ArtifactOutbox() if self._ended.is_set() else self._outbox
        outbox.add_request(f"incidents {uuid4()}", request_and_deliver)
        if outbox is not self._outbox:
            outbox.close(wait=self.deployed)
            self.wait_for_delivery()

    def has_open_incident(self, event: str) -> bool:
        """Ask the API; False if that fails."""
        with (
            suppress(httpx.HTTPError, PrefectException),
            get_client(sync_client=True, httpx_settings={"timeout": API_TIMEOUT_SECONDS}) as client,
        ):
            incidents = read_incidents(client, self.cluster.name) if self.cluster else ()
            return any(incident.key.event == event for incident in incidents)
        return False

    def read_waiting_messages(self) -> list[QueuedMessage]:
        """Ask the API; none if that fails."""
        if self.cluster:
            with suppress(httpx.HTTPError, PrefectException), open_own_client() as client:
                return [*SharedQueue(client, self.cluster.name).read(), *SharedQueue(client, NOTIFY_RECEIVER).read()]
        return []

    def wait_for_delivery(self) -> bool:
        """Wait for the API as :meth:`close` does, and for the receivers up to :data:`DELIVERY_PATIENCE_SECONDS`."""
        if not self._outbox.flush(wait=self.deployed):
            return False
        for delivery in self._deliveries:
            delivery.result()
        return True

    def find_last_event(self, event: str, resource: Mapping[str, str]) -> str:
        """Ask the API. If that fails, return this run's id: a repeated message is better than a missing one."""
        conditions = {"event": {"name": [event]}, "resource": {"id": [resource["prefect.resource.id"]]}}
        try:
            with get_client(sync_client=True, httpx_settings={"timeout": API_TIMEOUT_SECONDS}) as client:
                events = client.read_events(EventFilter.model_validate(conditions), limit=1).events
        except Exception:  # noqa: BLE001 - an event must never fail the run
            return self.id
        return str(events[0].id) if events else ""

    def close(self) -> None:
        """Send the remaining artifacts and messages.

        A run of a deployment waits until the API is available, since its result would be lost otherwise. A run from the
        command line, which prints its result, waits for :data:`OUTBOX_FLUSH_SECONDS`.
        """
        super().close()
        if self._outbox.close(wait=self.deployed):
            self.wait_for_delivery()


def _deliver(source: Cluster | str, patience_seconds: float) -> None:
    with suppress(httpx.HTTPError, PrefectException):  # the messages stay
        deliver_shared_messages(source, patience_seconds)


@contextmanager
def use_prefect_run(deployed_cluster: DeployedCluster | None = None) -> Iterator[None]:
    """Make Prefect's current flow run the one that executes tasks and gets reports, and write progress to its log."""
    with PrefectRun(deployed_cluster) as run, subscribe_to_progress(throttle_progress(write_progress_to_run_log)):
        run.tag_with_cluster(str((flow_run.parameters or {}).get("cluster")))
        run.request_overview_page()
        yield


def describe_overview_page() -> str:
    """Return a line for the current run's log with the URL of the overview page; empty if that is unknown."""
    run = current_run()
    return f"{OVERVIEW_PAGE_TITLE}: {run.overview_url}" if isinstance(run, PrefectRun) and run.overview_url else ""


def write_progress_to_run_log(event: ProgressEvent) -> None:
    """Write an event to the log of the current flow run or task run."""
    if event.kind in UNLOGGED_KINDS:
        return
    run = current_run()
    if event.blocks:
        event = replace(event, text=format_plain(run.format_messages_in(event.blocks)))
    text = run.format_message(format_progress_event(event))
    write_run_log(STEP_LOGGER_NAME, _LEVELS.get(event.kind, logging.INFO), text.strip())


#: Seconds between two attempts to send.
API_RETRY_SECONDS = 2.0
#: Seconds after which a request to the API times out.
API_TIMEOUT_SECONDS = 15.0
#: Number of attempts before a report is dropped that an available API refuses.
MAX_SEND_ATTEMPTS = 3
#: Maximum seconds that a run from the command line waits at its end until everything is sent.
OUTBOX_FLUSH_SECONDS = 10.0


class ArtifactOutbox:
    """Sends artifacts in a separate thread. If two that are waiting have the same key, only the newer one is sent.

    Prefect's functions for artifacts call the API in the caller's thread and raise its errors: when a server was
    restarted 5 s into a backup, the backup failed (seen with 3.8.8). For states of tasks, events and log lines this is
    not needed: Prefect sends them in the background, and tasks continue without any server (seen with 3.9.8).
    """

    def __init__(self) -> None:
        context = FlowRunContext.get()
        self._run = context.flow_run.id if context and context.flow_run else None
        self._changed = threading.Condition()
        self._waiting: dict[str, Callable[[SyncPrefectClient], object]] = {}
        self._progress: dict[str, UUID] = {}
        self._closed = False
        self.overview_page: UUID | None = None
        # Prefect's settings, such as the API's URL, are in the context.
        run = contextvars.copy_context().run
        threading.Thread(target=run, args=(self._send_all,), daemon=True, name="outbox").start()

    def request_overview_page(self) -> None:
        """Set ``overview_page``, to which all later artifacts link; returns immediately."""

        def request(client: SyncPrefectClient) -> None:
            self.overview_page = find_overview_page(client)

        self.add_request("link to the overview", request)

    def put_artifact(self, key: str, data: str | float, description: str) -> None:
        """Send an artifact; returns immediately."""
        kind = "markdown" if isinstance(data, str) else "progress"
        artifact = ArtifactCreate(key=key, type=kind, data=data, description=description, flow_run_id=self._run)
        self.add_request(key, lambda client: self._send(client, key, artifact))

    def add_request(self, key: str, request: Callable[[SyncPrefectClient], object]) -> None:
        """Make a request in that thread; replaces a waiting one with the same key."""
        with self._changed:
            self._waiting[key] = request
            self._changed.notify_all()

    def flush(self, *, wait: bool) -> bool:
        """Wait until everything is sent, at most for :data:`OUTBOX_FLUSH_SECONDS` unless ``wait`` is set.

        Returns:
            Whether everything is sent.
        """
        with self._changed:
            if not self._changed.wait_for(lambda: not self._waiting, OUTBOX_FLUSH_SECONDS):
                left = f"Prefect's API is not available: {plural(len(self._waiting), 'report')} of this run not sent"
                emit("warning", f"{left}{'; waiting for the API' if wait else ''}")
                self._changed.wait_for(lambda: not (wait and self._waiting))
            return not self._waiting

    def close(self, *, wait: bool) -> bool:
        """As :meth:`flush`; nothing is sent afterwards."""
        with self._changed:
            is_sent = self.flush(wait=wait)
            self._closed = True
            self._changed.notify_all()
            return is_sent

    def _send_all(self) -> None:
        if not self._wait():
            return
        # The different settings create a separate client: threads must not share the one in the run's context.
        with get_client(sync_client=True, httpx_settings={"timeout": API_TIMEOUT_SECONDS}) as client:
            refused = 0
            while next_one := self._wait():
                key, request = next_one
                try:
                    request(client)
                except Exception as error:  # noqa: BLE001 - a report must never fail the run
                    # An API that is available and refuses a report will always refuse it.
                    refused = refused + 1 if _available(client) else 0
                    if refused < MAX_SEND_ATTEMPTS:
                        time.sleep(API_RETRY_SECONDS)
                        continue
                    emit("warning", f"Prefect's API does not accept report {key} ({type(error).__name__})")
                refused = 0
                with self._changed:
                    if self._waiting.get(key) is request:
                        del self._waiting[key]
                    self._changed.notify_all()

    def _wait(self) -> tuple[str, Callable[[SyncPrefectClient], object]] | None:
        """Wait for the next request; None at the end."""
        with self._changed:
            self._changed.wait_for(lambda: self._waiting or self._closed)
            return None if self._closed else next(iter(self._waiting.items()))

    def _send(self, client: SyncPrefectClient, key: str, artifact: ArtifactCreate) -> None:
        if key in self._progress:
            update = ArtifactUpdate(data=artifact.data, description=artifact.description)
            client.update_artifact(self._progress[key], update)
            return
        if isinstance(artifact.data, str):
            artifact = artifact.model_copy(update={"data": append_overview_link(artifact.data, self.overview_page)})
        made = client.create_artifact(artifact)
        if artifact.type == "progress":
            self._progress[key] = made.id


def _available(client: SyncPrefectClient) -> bool:
    """Whether the API responds and can reach its database."""
    try:
        return client.request("GET", "/ready").is_success
    except httpx.HTTPError:
        return False
