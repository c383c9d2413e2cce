"""Prefect tasks for users' own flows: ``from flows.prefect_tasks import run_command``. See docs/prefect.md.

They take names, not objects: ``cluster`` is the name or path of a cluster file, ``member`` a name in its ``hosts``. So
no secret becomes a parameter. After a lost connection, each repeats only the step that has failed, as often as the
cluster file says. All raise an :class:`~tasks.errors.EtcdFlowsError` that says what to do, and are never cached.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager

from prefect import task
from prefect.cache_policies import NO_CACHE

from flows.declarations.backups import SnapshotBackup
from flows.reports.backup import BackupReport
from flows.runtime.cluster_flow import get_direct_flow
from flows.runtime.load import load_cluster_with_keys
from flows.runtime.prefect.run import write_progress_to_run_log
from flows.snapshot_backup import snapshot_backup
from tasks.base.config.cluster import Cluster
from tasks.base.config.commands import find_host
from tasks.base.config.current_cluster import use_cluster
from tasks.base.output.progress import ProgressEvent, subscribe_to_progress
from tasks.base.run import Run, current_run
from tasks.machines.ssh.pool import keep_connections_open
from tasks.operations.shared_steps import operations


@task(name="list-members", task_run_name="list members of {cluster}", cache_policy=NO_CACHE)
def list_members(cluster: str) -> list[str]:
    """Return the names of all members, the leader last."""
    with _own_run(), _load(cluster, "list_members") as loaded:
        return operations.list_members_leader_last(loaded)


@task(name="run-command", task_run_name="run command {member}", cache_policy=NO_CACHE)
def run_command(cluster: str, member: str, command: str, timeout: float = 600) -> str:
    """Run a shell command as root on a member's host, and return its output.

    An exit code other than 0 is an error. After a lost connection the command is run again, so it has to be idempotent.

    Args:
        timeout: Seconds after which the host ends the command.
    """
    with _own_run(), _load(cluster, "run_command") as loaded:
        return operations.run_host_command(find_host(loaded, member), command, timeout)


@task(name="stop-member", task_run_name="stop {member}", cache_policy=NO_CACHE)
def stop_member(cluster: str, member: str) -> None:
    """Move the leadership away from a member, and stop it; refused unless all other members are healthy."""
    with _own_run(), _load(cluster, "stop_member") as loaded:
        operations.stop_one_member(loaded, find_host(loaded, member))


@task(name="start-member", task_run_name="start {member}", cache_policy=NO_CACHE)
def start_member(cluster: str, member: str) -> None:
    """Start a member unless it runs, and wait until it serves reads and writes."""
    with _own_run(), _load(cluster, "start_member") as loaded:
        operations.start_one_member(loaded, find_host(loaded, member))


@task(name="reboot-host", task_run_name="reboot {member}", cache_policy=NO_CACHE)
def reboot_host(cluster: str, member: str, timeout: float = 900) -> None:
    """Reboot a member's host, and wait until it is back; refused unless all other members are healthy.

    Args:
        timeout: Seconds to wait for the host.
    """
    with _own_run(), _load(cluster, "reboot_host") as loaded:
        operations.reboot_one_host(loaded, find_host(loaded, member), timeout)


@task(name="wait-until-healthy", task_run_name="wait for {cluster}", cache_policy=NO_CACHE)
def wait_until_healthy(cluster: str, timeout: float = 300) -> None:
    """Wait until all members are healthy.

    Args:
        timeout: Seconds to wait.
    """
    with _own_run(), _load(cluster, "wait_until_healthy") as loaded:
        operations.wait_for_healthy_cluster(loaded, timeout)


@task(name="take-snapshot", task_run_name="back up {cluster}", cache_policy=NO_CACHE)
def take_snapshot(cluster: str, reason: str = "") -> str:
    """Take a snapshot as ``snapshot-backup`` does, and return its id; fails unless all stores have it.

    Args:
        reason: Stored in its manifest.
    """
    with _own_run():
        report = get_direct_flow(snapshot_backup).run(cluster, SnapshotBackup.from_parameters({"reason": reason}))
    assert isinstance(report, BackupReport)  # noqa: S101 - the other type is that of a plan
    return report.snapshot


@contextmanager
def _own_run() -> Iterator[None]:
    """Execute the steps of one task in threads, and write their progress to its log."""
    run = Run()

    def log_own_progress(event: ProgressEvent) -> None:
        if current_run() is run:  # all tasks that run at the same time get all events
            write_progress_to_run_log(event)

    with run, closing(run), keep_connections_open(), subscribe_to_progress(log_own_progress):
        yield


def _load(cluster: str, task_name: str) -> AbstractContextManager[Cluster]:
    """Read the cluster file, for a block that works on that cluster."""
    return use_cluster(load_cluster_with_keys(cluster, "hosts", task_name).cluster)
