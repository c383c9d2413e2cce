"""Phases that run one task for each store. If a store fails, the others continue."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial

from tasks.base.config.cluster import Cluster
from tasks.base.output.progress import emit
from tasks.base.run import Pending, RetryCondition, current_run, task
from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.errors import EtcdFlowsError, StoreError
from tasks.machines.parallel import collect_results
from tasks.machines.plans.executor import run_stages
from tasks.machines.plans.model import NoLock, Outcome, Phase, Plan, RunContext, Step
from tasks.machines.plans.phases import format_task_label


def is_transient_store_error(error: BaseException) -> bool:
    """Whether the store may respond the next time; single requests were retried already."""
    return isinstance(error, StoreError) and error.transient


@dataclass
class StoreResults:
    """What has happened in each store while a plan was applied.

    Args:
        changed: What was changed, such as the ids of removed snapshots, by the store's name.
        errors: The errors, by the store's name. A store that has failed is left out of all later phases.
    """

    changed: dict[str, list[str]] = field(default_factory=dict)
    errors: dict[str, EtcdFlowsError] = field(default_factory=dict)


@dataclass(frozen=True, repr=False, kw_only=True)
class StoreContext(RunContext):
    """The context of a plan that has a :class:`StorePhase`."""

    stores: Mapping[str, SnapshotStore]
    results: StoreResults


@dataclass(frozen=True)
class StorePhase(Phase):
    """One task for each store, all in parallel. The ``host`` of a step is the name of its store.

    If a store fails, its task fails, and its error is recorded in the :class:`StoreResults`. The phase still succeeds.

    Args:
        work: Applies the steps of one store, and yields the name of each item as soon as it has changed it.
        retry_if: None to never retry a task.
    """

    work: Callable[[SnapshotStore, tuple[Step, ...]], Iterable[str]]
    retry_if: RetryCondition | None = is_transient_store_error

    @property
    def labels(self) -> tuple[str, ...]:
        """See :class:`~tasks.machines.plans.model.Phase`."""
        return tuple(format_task_label(self.task, store_name) for store_name in self.hosts)

    def run(self, context: RunContext) -> None:
        """See :class:`~tasks.machines.plans.model.Phase`."""
        self.wait(self.submit(context), context)

    def submit(self, context: RunContext) -> dict[str, Pending[None]]:
        """Start the tasks of the stores that have not failed yet. Returns them by the store's name."""
        store_context = _as_store_context(context)
        pending = {}
        for store_name in self.hosts:
            if store_name not in store_context.results.errors:
                work = partial(self._apply_steps, store_context.stores[store_name], store_context.results)
                label = format_task_label(self.task, store_name)
                pending[store_name] = task(self.task, label, self.retry_if)(work).submit()
        return pending

    def wait(self, pending: Mapping[str, Pending[None]], context: RunContext) -> None:
        """Wait for the tasks that :meth:`submit` has started; report and record their errors."""
        _, errors = collect_results(pending)
        for store_name, error in errors.items():
            emit("failed", error.message, host=store_name)
        _as_store_context(context).results.errors.update(errors)

    def _apply_steps(self, store: SnapshotStore, results: StoreResults) -> None:
        for item_name in self.work(store, self.steps_on(store.name)):
            changed_names = results.changed.setdefault(store.name, [])
            if item_name not in changed_names:  # a retry repeats all steps
                changed_names.append(item_name)


def _as_store_context(context: RunContext) -> StoreContext:
    if not isinstance(context, StoreContext):
        raise TypeError("a plan with phases on stores has to be applied with apply_store_plan")
    return context


def apply_store_plan(cluster: Cluster, plan: Plan, stores: Mapping[str, SnapshotStore]) -> StoreResults:
    """Run a plan that changes only stores. It needs no lock on the hosts.

    Raises:
        EtcdFlowsError: A phase that is not a :class:`StorePhase` has failed, and its stage has not recovered.
    """
    results = StoreResults()
    current_run().changed.add("backups")
    run_stages(plan.stages, StoreContext(cluster, NoLock(plan), Outcome(plan), stores=stores, results=results))
    return results
