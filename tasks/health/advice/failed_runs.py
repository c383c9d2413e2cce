"""The repairs that have just failed on this machine, so that the advice does not repeat one as if it were untried.

These records add a step to the advice. No diagnosis depends on them, so another machine gets the same one.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from pydantic import BaseModel, ConfigDict, ValidationError

from tasks.base.config.cluster import Cluster
from tasks.base.local.state_dir import cluster_state_dir, write_file_atomically
from tasks.base.messages import Command, Message
from tasks.base.run import current_run
from tasks.errors import EtcdFlowsError, InputError, LockHeld, NotConfirmed, join_remedies

#: The flows that a diagnosis advises.
REPAIR_FLOWS = frozenset(
    {"bootstrap-cluster", "add-member", "replace-member", "disaster-restore", "maintain-cluster", "upgrade-cluster"}
    | {"renew-certificates", "rotate-ca"}
)
#: After this many seconds, the cause of a failure may be gone without anybody's doing.
_MAX_AGE_SECONDS = 3600


class FailedRun(BaseModel):
    """A run that has failed or was refused.

    Attributes:
        words: Its arguments and options.
        ended_at: Unix time.
        remedy: Empty if the error had none, or only repeated the advice.
    """

    model_config = ConfigDict(frozen=True)

    flow: str
    words: tuple[str, ...]
    ended_at: float
    problem: Message
    remedy: Message

    def is_repeated_by(self, command: Command, cluster: Cluster) -> bool:
        """Whether a command asks for the same, be it as a plan or as a run."""
        formalities = {"--plan", "--confirm", cluster.name}
        return command.name == self.flow and {*command.words} - formalities == {*self.words} - formalities


def read_failed_runs(cluster: Cluster) -> tuple[FailedRun, ...]:
    """Return the last run of each flow, if that has failed within the last hour, and no repair has succeeded since."""
    runs = []
    with suppress(OSError, EtcdFlowsError):  # a check also works without a state directory
        for path in _list_records(cluster):
            with suppress(ValidationError):
                runs.append(FailedRun.model_validate_json(path.read_bytes()))
    return tuple(run for run in runs if 0 <= time.time() - run.ended_at < _MAX_AGE_SECONDS)


@contextmanager
def record_failure(cluster: Cluster, command: Command) -> Iterator[None]:
    """Wrap the run of one of :data:`REPAIR_FLOWS`: record that it has failed, or forget the earlier failures."""
    try:
        yield
    except InputError, LockHeld, NotConfirmed:  # these say nothing about the repair
        raise
    except EtcdFlowsError as error:
        if not current_run().was_interrupted:
            with suppress(OSError, EtcdFlowsError):  # the first error matters more
                _write_record(cluster, command, error)
        raise
    with suppress(OSError, EtcdFlowsError):
        _forget_failures(cluster, command)


def _write_record(cluster: Cluster, command: Command, error: EtcdFlowsError) -> None:
    remedy = "" if error.diagnosis else error.remedy or join_remedies(error.causes)
    problem = Message(error.summary).rstrip(".")
    run = FailedRun(
        flow=command.name, words=command.words, ended_at=time.time(), problem=problem, remedy=Message(remedy)
    )
    write_file_atomically(_get_path(cluster, command.name), run.model_dump_json(round_trip=True).encode(), 0o600)


def _forget_failures(cluster: Cluster, command: Command) -> None:
    """A repair makes a new situation. A plan shows only that it is no longer refused."""
    paths = _list_records(cluster)
    if current_run().is_plan_only:
        runs = [run for run in read_failed_runs(cluster) if run.is_repeated_by(command, cluster)]
        paths = [_get_path(cluster, run.flow) for run in runs if "--plan" in run.words]
    for path in paths:
        path.unlink(missing_ok=True)


def _get_path(cluster: Cluster, flow: str) -> Path:
    return cluster_state_dir(cluster) / f"failed-{flow}.json"


def _list_records(cluster: Cluster) -> list[Path]:
    return sorted(cluster_state_dir(cluster).glob("failed-*.json"))
