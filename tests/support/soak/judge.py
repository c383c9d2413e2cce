"""Whether a fault has healed or was told, and whether the backups have what the clusters served.

Each function yields what is wrong, so that a soak of hours goes on after its first finding.
"""

import re
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import groupby, pairwise
from pathlib import Path

from tasks.base.output.events import INCIDENT_KINDS
from tasks.machines.releases.etcd_versions import DEFAULT_ETCD_VERSION
from tests.support.cli.fork_server import FORK_SERVER
from tests.support.etcd.loopback import CLI, ROOT
from tests.support.prefect.webhooks import Webhook
from tests.support.snapshots.real_databases import read_keys, run_restored_etcd
from tests.support.soak.faults import SoakFault
from tests.support.soak.site import BACKUP_MINUTES, FLAKY_PERIOD_SECONDS, MEMBER_COUNTS, SoakSite, note
from tests.support.soak.writer import Moment

#: docs/continuous-backups.md: a recorder is back within this time.
HEALING_SECONDS = 300
#: Added to the time of a message that waits for a schedule: a run has to start and end, on a busy machine.
MESSAGE_SLACK_SECONDS = 90
#: The end of a fault is told within this time: the next backup has run, and the watcher has started a check.
ENDING_SECONDS = 60 * BACKUP_MINUTES + MESSAGE_SLACK_SECONDS
#: docs/notifications.md: with `repair: automatic`, an emptied member is back within this time.
REPAIR_SECONDS = 600
#: Changes made up to this many seconds before a fault may not have been stored yet.
_UNSTORED_SECONDS = 30
#: No fault of the soak loses data.
_SUBJECTS_ABOUT_DATA = (INCIDENT_KINDS["changes.replaced"].title, INCIDENT_KINDS["keys.lost"].title)
_HANDOVER = timedelta(minutes=3)


@dataclass(frozen=True)
class Episode:
    """A fault, from its start until all clusters were recorded again; in Unix time."""

    fault: SoakFault
    cluster: str
    began: float
    healed: float

    def surrounds(self, moment: Moment) -> bool:
        """Return whether a moment is in the episode, and early enough to be stored by its end."""
        return self.began < moment.time < self.healed - _UNSTORED_SECONDS / 2

    def covers(self, moment: Moment) -> bool:
        """Return whether the fault may have affected how a moment was stored."""
        return self.began - _UNSTORED_SECONDS <= moment.time <= self.healed


def wait_for_recorders(site: SoakSite, *, exactly_one: bool = True) -> Iterator[str]:
    """Wait until each cluster has new stored changes, and no more recorders than one."""
    began = time.time()

    def is_recorded(cluster: str) -> bool:
        # The first recorder stores changes while it takes the first snapshot; without that, they can't be restored.
        if not any((site.store_dir / cluster).glob("manifests/*.json")):
            return False
        return site.last_stored_time(cluster) > began + 1 and not (exactly_one and site.list_recorders(cluster)[1:])

    waiting = set(MEMBER_COUNTS)
    while waiting and time.time() - began < HEALING_SECONDS:
        time.sleep(5)
        waiting = {cluster for cluster in waiting if not is_recorded(cluster)}
    note(f"  waited {time.time() - began:.0f} s for the recorders")
    for cluster in waiting:
        age = time.time() - site.last_stored_time(cluster)
        yield f"{cluster} has {len(site.list_recorders(cluster))} recorders; its stored changes are {age:.0f} s old"


def wait_for_repair(site: SoakSite, began: float) -> Iterator[str]:
    """Wait until a replacement that nobody has approved is complete."""
    while time.time() - began < REPAIR_SECONDS:
        time.sleep(5)
        runs = [run for run in site.prefect.runs("replace-member") if _parse_time(run["created"]) > began]
        if any(run["state_name"] == "Completed" for run in runs):
            note(f"  the member was back after {time.time() - began:.0f} s")
            return
    yield f"the member is not back: {[run['state']['message'] for run in runs]}"


def judge_messages(site: SoakSite, episode: Episode) -> Iterator[str]:
    """The expected message has come in time, none has come twice, and the end of each fault was told."""
    if expected := episode.fault.message:
        deadline = episode.began + 60 * expected.minutes + (MESSAGE_SLACK_SECONDS if expected.minutes < 5 else 0)

        def was_told() -> bool:
            return any(
                at <= deadline and subject.startswith(expected.subject) and expected.cause in body
                for at, subject, body in site.list_notifications(episode.began)
                if _is_about(subject, episode.cluster)
            )

        while not was_told() and time.time() < deadline:
            time.sleep(5)
        if not was_told():
            yield f"nobody was told in time: {expected}"
    while (open_keys := _list_open_keys(site, episode.began)) and time.time() < episode.healed + ENDING_SECONDS:
        time.sleep(5)
    yield from (f"nobody was told that this has ended: {key}" for key in open_keys)
    for message in site.list_notifications(episode.began):
        if message.subject.startswith(_SUBJECTS_ABOUT_DATA):
            yield f"a false alarm: {message.body}"
    texts = Counter(
        (subject, re.sub(r"\S*\d\S*", "N", body)) for _, subject, body in site.list_notifications(episode.began)
    )
    yield from (f"told {count} times: {text}" for text, count in texts.items() if count > 1)


def judge_flaky_receiver(site: SoakSite) -> Iterator[str]:
    """It gets the same messages as the receiver that is always up, and those of each incident in order."""
    deadline = time.time() + 2 * FLAKY_PERIOD_SECONDS  # a message of the server may meet the next outage, too
    while True:
        expected, received = _list_messages(site.webhook), _list_messages(site.flaky)
        if received == expected or time.time() > deadline:
            break
        time.sleep(5)
    note(f"  flaky has {len(received)} of {len(expected)} messages, after {len(site.flaky.refused)} refusals")
    if received != expected:
        yield f"the flaky receiver has {received}; expected {expected}"
    for previous, message in pairwise([("", "", ""), *received]):
        is_announcement = "Requested by" in message[2]
        if message[1] == "resolved" and previous[:2] != (message[0], "open") and not is_announcement:
            yield f"an end has come without its start: {message}"


def _list_messages(webhook: Webhook) -> list[tuple[str, str, str]]:
    """By incident, and without repetitions."""
    messages = sorted(webhook.bodies, key=lambda message: message["id"])
    return [key for key, _ in groupby(messages, lambda message: (message["id"], message["status"], message["body"]))]


def judge_heartbeat(site: SoakSite, cluster: str, *, is_due: bool) -> Iterator[str]:
    """Start a check, in place of the hourly one; if the heartbeat is due, more of them until the fault has ended."""
    began, deployment = time.time(), site.prefect.request(f"/deployments/name/check-cluster/{cluster}-check-cluster")
    has_worker = any(worker.poll() is None for worker in site.workers.values())

    def was_called() -> bool:
        calls = zip(site.heartbeat.arrival_times, site.heartbeat.bodies, strict=False)
        return any(at > began and call["cluster"] == cluster for at, call in calls)

    def run_check() -> str:
        run = site.prefect.request(f"/deployments/{deployment['id']}/create_flow_run", {})
        deadline = time.time() + (HEALING_SECONDS if has_worker else 30)
        while run["state_type"] not in ("COMPLETED", "FAILED", "CRASHED") and time.time() < deadline:
            time.sleep(3)
            run = site.prefect.request(f"/flow_runs/{run['id']}")
        return str(run["state_type"])

    state = run_check()
    while is_due and not was_called() and time.time() < began + 2 * ENDING_SECONDS:
        time.sleep(20)
        state = run_check()
    note(f"  the heartbeat of {cluster} was {'called' if was_called() else 'not called'}; the check is {state}")
    if was_called() != is_due:
        yield f"the heartbeat of {cluster} has {'stopped' if is_due else 'not stopped'}"
    elif has_worker and not is_due and state not in ("COMPLETED", "FAILED"):
        yield f"the check of {cluster} is {state}, so its silence shows nothing"


def _is_about(subject: str, cluster: str) -> bool:
    return cluster in subject or subject.endswith("(etcd-flows)")  # or about its work pool


def _list_open_keys(site: SoakSite, since: float) -> list[str]:
    return [key for key, opened, resolved in site.list_incidents() if opened > since and resolved is None]


def judge_failed_runs(site: SoakSite) -> Iterator[str]:
    """Each scheduled backup or check that has failed did so during an incident, unless it was no fault of its own."""
    for run in (*site.prefect.runs("snapshot-backup"), *site.prefect.runs("check-cluster")):
        if run["state_name"] not in ("Failed", "BadInput", "Crashed") or not run["auto_scheduled"]:
            continue
        ended = _parse_time(run["state"]["timestamp"])
        was_told = any(
            opened <= ended + MESSAGE_SLACK_SECONDS and (resolved or ended) >= ended - MESSAGE_SLACK_SECONDS
            for key, opened, resolved in site.list_incidents()
            if _is_about(key, run["parameters"]["cluster"])
        )
        if not was_told and time.time() > ended + MESSAGE_SLACK_SECONDS:
            yield f"nobody was told about '{run['name']}' at {_format_time(ended)}: {run['state']['message']}"


def _parse_time(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()


def find_unrecorded_moments(site: SoakSite, episode: Episode) -> Iterator[str]:
    """The stored changes have each revision. A restore would not show that: the next snapshot has it, too."""
    for cluster, writer in site.writers.items() if episode.fault.recording != "stops" else ():
        names = (path.name.split("-") for path in (site.store_dir / cluster).rglob("changes/*/[0-9]*"))
        ranges = [(int(after), int(until)) for after, until, *_ in names]
        for moment in filter(episode.surrounds, writer.moments):
            if not any(after <= moment.revision <= until for after, until in ranges):
                yield f"the stored changes of {cluster} lack revision {moment.revision} of {_format_time(moment.time)}"


def count_handovers(site: SoakSite) -> int:
    """Count the recorders that have ended soon after the schedule had started the next one."""
    runs = site.prefect.runs("continuous-backup")
    return sum(
        timedelta(0) < datetime.fromisoformat(old["end_time"]) - datetime.fromisoformat(new["start_time"]) < _HANDOVER
        for old in runs
        if old["state_name"] == "Superseded"
        for new in runs
        if new["auto_scheduled"] and new["start_time"] and new["parameters"] == old["parameters"]
    )


def compare_moment(site: SoakSite, moment: Moment, episodes: Sequence[Episode], store: str = "") -> Iterator[str]:
    """Restore a moment by its revision and by its time with etcd's own programs, and compare all keys.

    Args:
        store: The only one to read; empty for all.
    """
    recordings = {episode.fault.recording for episode in episodes if episode.covers(moment)}
    targets = [f"at revision {moment.revision}"]
    if recordings <= {"continues"}:
        targets.append(f"at {_format_time(moment.time)}")
    for target in targets:
        name = f"{moment.cluster} {target} from {store or 'any store'}"
        with tempfile.TemporaryDirectory(dir="/tmp") as directory:
            file = Path(directory, "moment.db")
            words = ["snapshots", "fetch", moment.cluster, target, str(file), *(["--store", store] if store else [])]
            fetch = FORK_SERVER.run([*CLI, *words], ROOT, site.prefect.environ, timeout=300)
            if fetch.returncode:
                note(f"  {name}: refused")
                if "stops" not in recordings:
                    yield f"{name} can't be restored: {fetch.stderr}"
                continue
            with run_restored_etcd(DEFAULT_ETCD_VERSION, file) as client:
                keys = {key: (item.value, item.mod_revision) for key, item in read_keys(client).items()}
        if differences := keys.items() ^ moment.keys.items():
            yield f"{name} differs in {sorted({key for key, _ in differences})[:5]}"
        else:
            note(f"  {name}: all {len(keys)} keys are equal")


def _format_time(unix_time: float) -> str:
    return datetime.fromtimestamp(unix_time, UTC).isoformat(timespec="milliseconds")
