"""The executor, with phases that run scripts under a real lock."""

from collections.abc import Iterator
from dataclasses import replace

import pytest

from tasks.base.config.cluster import Host
from tasks.base.output.progress import ProgressEvent, subscribe_to_progress
from tasks.errors import CommandFailed, HostUnreachable, LockLost
from tasks.machines.plans.executor import run_phases, run_stages, stop_with_state, warn_and_continue
from tasks.machines.plans.model import Outcome, PhaseFailure, PlainAction, Recovery, RunContext, Stage, Step, make_plan
from tasks.machines.plans.phases import ClusterPhase
from tasks.machines.ssh.errors import NOTHING_RUN_STATE
from tasks.machines.ssh.shell import Shell
from tests.support.plans.local_hosts import LocalHosts


@pytest.fixture
def context(hosts: LocalHosts) -> Iterator[RunContext]:
    with hosts.lock() as locked:
        yield RunContext(hosts.cluster, locked.lock, Outcome(make_plan("a-flow", "prod-a", ())))


def wait_for(file: str) -> str:
    """A script that fails unless a file appears within 30 seconds."""
    return f"timeout 30 sh -c 'until [ -e {file} ]; do sleep 0.02; done'"


def test_hosts_run_in_parallel_and_the_next_phase_waits_for_all(hosts: LocalHosts, context: RunContext) -> None:
    fast = hosts.phase("fast", f"touch fast; {wait_for('slow')}", hosts="a")
    slow = hosts.phase("slow", f"touch slow; {wait_for('fast')}; sleep 0.3", hosts="b")
    run_phases([replace(fast, steps=fast.steps + slow.steps), hosts.phase("next")], context)
    assert sorted(hosts.log[:2]) == ["fast", "slow"]
    assert hosts.log[2:] == ["next"]


def test_a_failure_without_a_recovery_ends_the_run(hosts: LocalHosts, context: RunContext) -> None:
    with pytest.raises(CommandFailed):
        run_stages([Stage(hosts.phase("first"), hosts.phase("fails", "false")), Stage(hosts.phase("never"))], context)
    assert hosts.log == ["first"]


def test_a_recovery_that_returns_skips_the_rest_of_its_stage_only(hosts: LocalHosts, context: RunContext) -> None:
    def recover(context: RunContext, failure: PhaseFailure) -> None:
        run_phases([hosts.phase(f"recover-{failure.phase.name}-on-{failure.error.host}")], context)

    stage = Stage(
        hosts.phase("stop", "false", hosts="b"),
        hosts.phase("skipped"),
        on_failure=Recovery("recover", recover),
        on_success=lambda context: run_phases([hosts.phase("success")], context),
    )
    run_stages([stage, Stage(hosts.phase("next"))], context)
    assert hosts.log == ["recover-stop-on-b", "success", "next"]


def test_a_recovery_that_raises_ends_the_run_with_its_state(hosts: LocalHosts, context: RunContext) -> None:
    successes = list[RunContext]()
    stage = Stage(hosts.phase("fails", "false"), on_failure=stop_with_state("all is well"), on_success=successes.append)
    with pytest.raises(CommandFailed) as failure:
        run_stages([stage, Stage(hosts.phase("never"))], context)
    assert failure.value.state == "all is well"
    assert (hosts.log, successes) == ([], [])


@pytest.mark.parametrize("phase_hosts", ["a", "ab"])
def test_nothing_is_recovered_or_undone_after_the_lock_is_lost(
    hosts: LocalHosts, context: RunContext, phase_hosts: str
) -> None:
    failures = list[PhaseFailure]()
    phase = replace(hosts.phase("change", hosts=phase_hosts), undo=hosts.phase("undo").steps)
    hosts.lose_lock()
    with pytest.raises(LockLost):
        run_stages([Stage(phase, on_failure=Recovery("recover", lambda _, failure: failures.append(failure)))], context)
    assert (hosts.log, failures) == ([], [])


def test_no_phase_starts_after_the_lock_is_lost(hosts: LocalHosts, context: RunContext) -> None:
    """A phase on the worker has no shell whose guard would stop it."""
    started_runs = list[RunContext]()
    prune = ClusterPhase("prune", "prune", (Step("", "prune", "delete snapshots"),), started_runs.append)
    hosts.lose_lock()
    with pytest.raises(LockLost):
        run_phases([hosts.phase("notice-the-loss")], context)
    with pytest.raises(LockLost):
        run_phases([prune], context)
    assert started_runs == []


def test_a_phase_that_fails_after_the_lock_is_lost_is_not_recovered(hosts: LocalHosts, context: RunContext) -> None:
    """Its error may be the work of the run that has the lock now."""

    def fail(context: RunContext) -> None:
        context.lock.mark_lost(None, "another run has taken it")
        raise CommandFailed("the member has stopped")

    verify = ClusterPhase("verify", "verify", (Step("", "verify", "verify"),), fail)
    failures = list[PhaseFailure]()
    with pytest.raises(LockLost):
        run_stages(
            [Stage(verify, on_failure=Recovery("recover", lambda _, failure: failures.append(failure)))], context
        )
    assert failures == []


def test_an_optional_last_stage_only_warns_even_if_the_lock_is_lost(hosts: LocalHosts, context: RunContext) -> None:
    events = list[ProgressEvent]()
    optional = Stage(
        hosts.phase("back-up"), on_failure=warn_and_continue("no backup", hosts.cluster, "snapshot-backup")
    )
    hosts.lose_lock()
    with subscribe_to_progress(events.append):
        run_stages([optional], context)
    (warning,) = [event.text for event in events if event.kind == "warning"]
    assert str(warning).startswith("no backup: this run has lost the cluster's lock")
    assert str(warning).endswith("run: etcd-flows snapshot-backup prod-a")
    with pytest.raises(LockLost):
        run_stages([optional, Stage(hosts.phase("never"))], context)
    assert hosts.log == []


def test_a_failed_phase_is_undone_before_the_run_ends(hosts: LocalHosts, context: RunContext) -> None:
    with pytest.raises(CommandFailed) as failure:
        run_phases([replace(hosts.phase("change", "false"), undo=hosts.phase("undo").steps)], context)
    assert hosts.log == ["undo"]
    assert str(failure.value.state).startswith("a has its previous settings again")


def test_a_failed_rollback_is_not_reported_as_a_healthy_member(hosts: LocalHosts, context: RunContext) -> None:
    with pytest.raises(CommandFailed) as failure:
        run_phases([replace(hosts.phase("change", "false"), undo=hosts.phase("undo", "false").steps)], context)
    assert str(failure.value.state).startswith("restoring a's previous settings failed as well")
    assert str(failure.value.remedy).startswith("see the logs of etcd on a")


def test_a_step_that_cannot_reach_its_host_does_not_claim_that_nothing_was_run(
    hosts: LocalHosts, context: RunContext
) -> None:
    class LoseConnection(PlainAction):
        def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
            raise HostUnreachable("no route to host", state=NOTHING_RUN_STATE)

    first = hosts.phase("first")
    with pytest.raises(HostUnreachable) as failure:
        run_phases([replace(first, steps=(*first.steps, Step("a", "second", "second", LoseConnection())))], context)
    assert len(hosts.log) > 1, "the phase was retried"
    assert str(failure.value.state).startswith("this step may have run partly")


@pytest.mark.parametrize(("reports_steps", "expected"), [(False, ["start", "work", "done"]), (True, ["work"])])
def test_a_step_for_the_whole_cluster_is_done_only_after_its_work(
    context: RunContext, reports_steps: bool, expected: list[str]
) -> None:
    kinds = list[str]()

    def work(work_context: RunContext) -> None:
        assert work_context is context
        kinds.append("work")

    with subscribe_to_progress(lambda event: kinds.append(event.kind)):
        run_phases([ClusterPhase("verify", "verify", (Step("", "verify", "verify"),), work, reports_steps)], context)
    assert kinds == ["phase", *expected, "phase-done"]


def test_replanned_stages_replace_the_forecast(hosts: LocalHosts, context: RunContext) -> None:
    first = Stage(hosts.phase("first"), plan_remaining=lambda _: [Stage(hosts.phase(f"after-{hosts.log[-1]}"))])
    run_stages([first, Stage(hosts.phase("forecast"))], context)
    assert hosts.log == ["first", "after-first"]


@pytest.mark.parametrize("slow", ["copy", "trial"])
def test_the_next_phase_waits_for_two_that_run_together(hosts: LocalHosts, context: RunContext, slow: str) -> None:
    scripts = {"copy": f"touch copy; {wait_for('trial')}", "trial": f"touch trial; {wait_for('copy')}"}
    scripts[slow] += "; sleep 0.3"
    copy = replace(hosts.phase("copy", scripts["copy"]), meanwhile=hosts.phase("trial", scripts["trial"], hosts="b"))
    run_phases([copy, hosts.phase("next")], context)
    assert sorted(hosts.log[:2]) == ["copy", "trial"]
    assert hosts.log[2:] == ["next"]


def test_a_phase_fails_with_its_parallel_phase_after_its_hosts_have_ended(
    hosts: LocalHosts, context: RunContext
) -> None:
    def fail(context: RunContext) -> None:
        raise CommandFailed("the data is damaged")

    trial = ClusterPhase("trial", "trial", (Step("", "trial", "try"),), fail)
    with pytest.raises(CommandFailed, match="the data is damaged"):
        run_phases([replace(hosts.phase("copy", "sleep 0.3"), meanwhile=trial), hosts.phase("never")], context)
    assert hosts.log == ["copy"]


def test_the_outage_lasts_until_the_first_success_of_its_last_milestone(hosts: LocalHosts, context: RunContext) -> None:
    ignore = Recovery("continue", lambda *_: None)
    stages = [
        Stage(hosts.phase("stop", milestone="stopped")),
        Stage(hosts.phase("start-1", "false", milestone="writable"), on_failure=ignore),
        Stage(hosts.phase("start-2", milestone="writable"), hosts.phase("start-3", milestone="writable")),
        Stage(hosts.phase("verify", "false", milestone="verified"), on_failure=ignore),
    ]
    run_stages(stages, context)
    outcome, records = context.outcome, context.outcome.records
    assert [record.succeeded for record in records] == [True, False, True, True, False]
    assert [name for name, _ in outcome.timings] == ["stop", "start-2", "start-3"]
    assert outcome.seconds_between("stopped", "writable") == records[2].ended - records[0].started
    assert outcome.has_started("verified")
    assert not outcome.has_started("rolled back")
    assert outcome.seconds_between("stopped", "verified") is None
