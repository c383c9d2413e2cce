"""Whether a fault has healed or was told, and whether the backups have what the clusters served.

Each function yields what is wrong, so that a soak of hours goes on after its first finding.
"""

from __future__ import annotations

import re
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from deployments.server.automations import EVENT_NOTIFICATIONS
from tasks.machines.releases.etcd_versions import DEFAULT_ETCD_VERSION
from tests.support.cli.fork_server import FORK_SERVER
from tests.support.etcd.loopback import CLI, ROOT
from tests.support.snapshots.real_databases import read_keys, run_restored_etcd
from tests.support.soak.faults import SoakFault
from tests.support.soak.site import MEMBER_COUNTS, SoakSite, note
from tests.support.soak.writer import Moment

#: docs/continuous-backups.md: a recorder is back within this time.
HEALING_SECONDS = 300
#: Added to the time of a message: a run has to start and end, on a machine that runs everything else, too.
MESSAGE_SLACK_SECONDS = 90
#: Changes made up to this many seconds before a fault may not have been stored yet.
_UNSTORED_SECONDS = 30
#: No fault of the soak loses data.
_SUBJECTS_ABOUT_DATA = {
    subject for name, _, subject, _ in EVENT_NOTIFICATIONS if name in ("data replaced", "keys lost")
}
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


def judge_messages(site: SoakSite, episode: Episode) -> Iterator[str]:
    """The expected message has come in time, and none has come twice."""
    if expected := episode.fault.message:
        deadline = episode.began + 60 * expected.minutes + MESSAGE_SLACK_SECONDS
        time.sleep(max(0.0, deadline - time.time()))
        notifications = site.list_notifications(0.0 if expected.is_daily else episode.began)
        if not any(
            at <= deadline and subject.startswith(expected.subject)
            for at, subject, body in notifications
            if body.startswith(episode.cluster) and expected.cause in body
        ):
            yield f"nobody was told in time: {expected}"
    for message in site.list_notifications(episode.began):
        if message.subject in _SUBJECTS_ABOUT_DATA:
            yield f"a false alarm: {message.body}"
    bodies = Counter(re.sub(r"\S*\d\S*", "N", message.body) for message in site.list_notifications(episode.began))
    yield from (f"told {count} times: {body}" for body, count in bodies.items() if count > 1)


def judge_failed_runs(site: SoakSite) -> Iterator[str]:
    """Each scheduled backup or check that has not completed was told. A fault that lasts was told before."""
    for flow in ("snapshot-backup", "check-cluster"):
        for run in site.prefect.runs(flow):
            if run["state_type"] not in ("FAILED", "CRASHED") or not run["auto_scheduled"]:
                continue
            ended = datetime.fromisoformat(run["state"]["timestamp"]).timestamp()
            text, is_daily = _describe_message(flow, run["state_name"])
            was_told = any(
                at <= ended + MESSAGE_SLACK_SECONDS and body.startswith(f"{run['parameters']['cluster']}: ")
                for at, subject, body in site.list_notifications(0.0 if is_daily else ended - 600)
                if text in f"{subject} {body}"
            )
            if not was_told and time.time() > ended + MESSAGE_SLACK_SECONDS:
                yield f"nobody was told about '{run['name']}' at {_format_time(ended)}: {run['state']['message']}"


def _describe_message(flow: str, state_name: str) -> tuple[str, bool]:
    """Return a text in the message about such a run, and whether one about an earlier fault of the day counts."""
    if state_name in ("Crashed", "Interrupted"):
        return f"{flow} has crashed", True
    if state_name == "Refused":
        return f"{flow} has failed", True
    if flow == "check-cluster":
        return "cluster is unhealthy", True
    return "can't run on worker" if state_name == "BadInput" else "backup failed", False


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
