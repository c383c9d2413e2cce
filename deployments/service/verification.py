"""What an installation tries out in the service: only what it has changed. What has failed is tried by the next run."""

from collections.abc import Collection, Iterator
from enum import StrEnum
from functools import partial

from deployments.service import runs
from deployments.service.differences import list_named_variables, list_store_login_variables
from deployments.service.layout import UNVERIFIED_DIR
from deployments.service.system import ServiceStep, write_root_file
from tasks.base.config.cluster import Cluster
from tasks.base.local.durable import remove_durably


class ServiceTrial(StrEnum):
    """In the order in which they run."""

    REGISTRATION = "registration"
    BACKUP = "backup"
    CHECK = "check"
    MESSAGE = "message"


AFTER_UPGRADE = frozenset({ServiceTrial.REGISTRATION, ServiceTrial.BACKUP, ServiceTrial.CHECK})


def choose_verifications(before: Cluster | None, after: Cluster, variables: Collection[str]) -> set[ServiceTrial]:
    """Return those that a change of a cluster's file and of these variables calls for. Pure."""
    if before is None:
        return set(ServiceTrial)
    store_variables = list_named_variables(after.snapshots) | list_store_login_variables(after)
    has_other_stores = before.snapshots.stores != after.snapshots.stores
    is_needed = {
        ServiceTrial.REGISTRATION: bool(variables) or before != after,
        ServiceTrial.BACKUP: has_other_stores or not store_variables.isdisjoint(variables),
        ServiceTrial.MESSAGE: before.receivers != after.receivers
        or not list_named_variables(after.receivers).isdisjoint(variables),
    }
    return {verification for verification, is_chosen in is_needed.items() if is_chosen}


def read_pending(name: str) -> set[ServiceTrial]:
    """Return those that are left from earlier runs. Earlier releases have written an empty file for all."""
    file = UNVERIFIED_DIR / name
    words = (file.read_text().split() or [*ServiceTrial]) if file.exists() else []
    return {verification for verification in ServiceTrial if verification in words}


def write_pending(name: str, verifications: Collection[ServiceTrial]) -> None:
    """Record those that are left."""
    if verifications:
        write_root_file(UNVERIFIED_DIR / name, " ".join(sorted(verifications)).encode())
    elif (UNVERIFIED_DIR / name).exists():
        remove_durably(UNVERIFIED_DIR / name)


def select_possible(verifications: set[ServiceTrial], cluster: Cluster, *, is_worker: bool) -> set[ServiceTrial]:
    """Return those that make sense for this cluster and this kind of service."""
    is_possible = {
        ServiceTrial.REGISTRATION: is_worker,
        ServiceTrial.BACKUP: bool(cluster.snapshots.stores),
        ServiceTrial.MESSAGE: runs.has_receivers(cluster),
    }
    return {verification for verification in verifications if is_possible.get(verification, True)}


def plan_verifications(name: str, cluster: Cluster, verifications: Collection[ServiceTrial]) -> Iterator[ServiceStep]:
    """Yield a step for each."""

    def verify(verification: ServiceTrial) -> None:
        steps[verification].apply()
        write_pending(name, read_pending(name) - {verification})

    steps = {
        ServiceTrial.REGISTRATION: ServiceStep(f"register {name} in Prefect", partial(runs.register_cluster, name)),
        ServiceTrial.BACKUP: ServiceStep(f"back up {name} in the service", partial(runs.take_backup, name, cluster)),
        ServiceTrial.CHECK: ServiceStep(f"check {name} in the service", partial(runs.run_check, name)),
        ServiceTrial.MESSAGE: ServiceStep(f"send a test message about {name}", partial(runs.send_test_message, name)),
    }
    for verification in ServiceTrial:
        if verification in verifications:
            yield ServiceStep(steps[verification].summary, partial(verify, verification))
