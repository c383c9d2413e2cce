"""The steps of verify-snapshots around the verification: read the stores, and publish the result."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Command, Message, Wording, join_messages
from tasks.base.output.events import describe_cause, publish_error, publish_event, publish_fault, publish_passed
from tasks.base.run import is_mistake_in_form, task
from tasks.data.snapshots import Repository
from tasks.data.snapshots.verify import VerificationRun
from tasks.errors import EtcdFlowsError, LockHeld, join_remedies
from tasks.health.checks.stored_backups import damage_findings


@task("read-results")
def add_known_damage(repository: Repository, verification: VerificationRun, *, only_chosen: bool) -> VerificationRun:
    """Read the stores again, and add the damage that check-cluster reports from now on.

    Args:
        only_chosen: Whether to leave out the snapshots that the run has not chosen.
    """
    cluster = repository.cluster
    updated = repository.select(repository.stores.keys() - verification.store_errors).read()
    chosen_ids = {entry.id for entry in verification.queue.chosen} if only_chosen else None
    findings = tuple(damage_findings(cluster, updated.catalogs, chosen_ids))
    return replace(verification, known_damage=findings, store_errors={**verification.store_errors, **updated.failed})


@contextmanager
def publish_verification_errors(cluster: Cluster, *, plan_only: bool) -> Iterator[None]:
    """Publish an error that ends the block as a failed verification, unless it only means that another one runs."""
    try:
        yield
    except LockHeld:
        raise
    except EtcdFlowsError as error:
        if not plan_only and not is_mistake_in_form(error):
            publish_error("verification.failed", cluster, error)
        raise


def publish_verification_event(cluster: Cluster, verification: VerificationRun, *, is_partial: bool = False) -> None:
    """Publish the event with the result of a run. One for only some snapshots or stores ends no incident."""
    failures: list[Wording] = [
        Message(f"{copy.name}: ", copy.summary) for copy in verification.copies if copy.has_failed
    ]
    damage = failures or [finding.text for finding in verification.known_damage]
    payload = {
        "opened": [copy.name for copy in verification.copies if copy.passed and copy.was_opened],
        "compared": [copy.name for copy in verification.copies if copy.passed and not copy.was_opened],
        "failed_verification": damage,
        "failed": {name: error.message for name, error in verification.store_errors.items()},
        "left": verification.remaining_count,
    }
    if not verification.has_failed:
        publish_event("verification.completed", cluster.name, payload)
        if not is_partial:
            publish_passed(cluster.name, ("verification.failed",))
        return
    reasons = [*damage, *(Message(f"{name}: ", error.message) for name, error in verification.store_errors.items())]
    why = join_messages("; ", reasons) or "this machine has no key for the newest backup"
    remedies = [join_remedies(verification.store_errors.values()), *(item.remedy for item in verification.known_damage)]
    next_step = next((remedy for remedy in remedies if remedy), Command("check-cluster", cluster=cluster))
    # Damage is known from its first run on, which words it differently.
    causes = [
        *(str(item.text) for item in verification.known_damage),
        *map(describe_cause, verification.store_errors.values()),
    ]
    publish_fault("verification.failed", cluster.name, why, next_step, cause=" ".join(causes), details=payload)


@task("read-stores")
def read_stores(repository: Repository, signers: Sequence[str] | None = None) -> Repository:
    """Read the catalogs of the stores in parallel, as one task. Each record is read there, since that verifies it.

    Raises:
        StoreError, MultipleErrors: No store can be read.
    """
    repository = repository.read(use_cache=False)
    repository.check_any_store_readable()
    return repository if signers is None else repository.with_signers(signers)
