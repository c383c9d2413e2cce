"""Hooks: commands in the cluster file for clients, around a restore (stop kube-apiservers before, start them after).

Before clients are stopped, the hosts get a note about the hooks that start them again. It stays until these have
succeeded. Each hook therefore runs at least once, and perhaps more often.
"""

import shlex
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from tasks.base.config.cluster import Cluster, Host, RestoreHook, RestoreHooks
from tasks.base.config.secrets import resolve_secret
from tasks.base.messages import Message, Options
from tasks.base.output.progress import emit
from tasks.base.output.units import replace_unprintable
from tasks.base.overrides import Override
from tasks.base.run import task
from tasks.data.cluster.state import ClusterState
from tasks.errors import CommandFailed, EtcdFlowsError
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.install.host_steps import pending_hooks_path
from tasks.machines.parallel import run_on_hosts
from tasks.machines.plans.model import Phase, RunContext, Step, fingerprint
from tasks.machines.plans.phases import ClusterPhase, report_step
from tasks.machines.ssh.errors import is_transient_host_error
from tasks.machines.ssh.scripts import EXPORT_PROXY_SCRIPT
from tasks.machines.ssh.shell import FileWrite, ScriptGuard, Shell, open_shell
from tasks.machines.timelines import rules
from tasks.operations.restore.model import RestoreRequest

_MAX_OUTPUT_LINES = 40  # the log shows at most this many lines of a hook's output

# Hooks are ordinary sh scripts: variables may be unset, and others may read new files. A hook stops at the first
# command that fails, and its standard input is empty.
_PRELUDE = f"set +u\numask 022\nexec </dev/null\n{EXPORT_PROXY_SCRIPT}"


@dataclass(frozen=True)
class RunHook:
    """Run a hook from the cluster file; may run more than once."""

    hook: RestoreHook
    # ``before`` the members are stopped, or ``after`` they are verified (or are back on their previous data).
    when: Literal["before", "after"]

    def fingerprint(self) -> str:
        """See :class:`tasks.machines.plans.model.Action`."""
        hook = self.hook
        secrets = [(name, str(ref)) for name, ref in hook.secrets]
        return fingerprint("hook", self.when, hook.name, hook.host.ssh.address, hook.command, hook.timeout, secrets)


def select_hooks(cluster: Cluster, request: RestoreRequest) -> RestoreHooks:
    """The hooks that a restore runs. Those on permanently lost hosts are skipped, with a warning.

    With ``--accept no-hooks``, clients are not stopped, but those that earlier runs have stopped are still started.

    Args:
        cluster: With the lost hosts: a hook may have the address of one instead of its name.
    """
    if request.creates_cluster:
        return RestoreHooks((), ())
    lost = _list_machine_names(map(cluster.host, request.lost_hosts))

    def without_lost(hooks: Iterable[RestoreHook]) -> Iterator[RestoreHook]:
        for hook in hooks:
            if hook.host.name in lost:
                emit("warning", f"hook {hook.name} is skipped, since {hook.host.name} is left out of this restore")
            else:
                yield hook

    before_stop = () if Override.NO_HOOKS in request.accept else cluster.restore.before_stop
    return RestoreHooks(tuple(without_lost(before_stop)), tuple(without_lost(cluster.restore.after_verification)))


def _list_machine_names(hosts: Iterable[Host]) -> set[str]:
    """All that a hook may name these hosts by."""
    return {name for host in hosts for name in (host.name, host.address, host.peer_address, host.ssh.address)}


def list_waiting_hooks(cluster: Cluster, later_hosts: Iterable[Host]) -> list[str]:
    """Return the names of the ``after_verification`` hooks that can't run until these members have started. Pure.

    A hook may need the member of the host that it runs on, and all that follow an operator's hook may need that hook.
    """
    machines, names, must_all_wait = _list_machine_names(later_hosts), list[str](), False
    for hook in cluster.restore.after_verification:
        if must_all_wait or hook.host.name in machines:
            names.append(hook.name)
            must_all_wait |= not hook.is_built_in
    return names


def plan_before_stop_hooks(cluster: Cluster) -> Phase:
    """The phase that runs the ``before_stop`` hooks in order. If one fails, the following ones are not run."""
    hooks = cluster.restore.before_stop
    steps = tuple(_plan_hook(hook, "before") for hook in hooks)

    def run_hooks(context: RunContext) -> None:
        if cluster.restore.after_verification:
            _record_pending_hooks(context, [hook.name for hook in cluster.restore.after_verification])
        for step, hook in zip(steps, hooks, strict=True):
            context.lock.check_held()
            try:
                _run_hook_step(step, hook)
            except EtcdFlowsError as error:
                error.remedy = Message(
                    "fix what it reports; if its machine is gone, remove the hook from the cluster file; or skip all "
                    "hooks before the stop: ",
                    Options("--accept", Override.NO_HOOKS),
                )
                raise

    return ClusterPhase("run-stop-hooks", "run the hooks before the stop", steps, run_hooks, reports_steps=True)


def plan_post_verification_hooks(
    cluster: Cluster, names: Collection[str] | None = None, waiting: Collection[str] = ()
) -> Phase:
    """The phase that runs the ``after_verification`` hooks in order. Failures are recorded in the outcome.

    Args:
        names: Run only the hooks with these names; None for all.
        waiting: Names of hooks that are left to a later phase, and so stay in the hosts' note.
    """
    hooks = [hook for hook in cluster.restore.after_verification if names is None or hook.name in names]
    hooks = [hook for hook in hooks if hook.name not in waiting]
    steps = tuple(_plan_hook(hook, "after") for hook in hooks)

    def run_hooks(context: RunContext) -> None:
        failed_hooks = context.outcome.failed_hooks
        for step, hook in zip(steps, hooks, strict=True):
            context.lock.check_held()
            try:
                _run_hook_step(step, hook)
                failed_hooks.pop(hook.name, None)
            except EtcdFlowsError as error:
                failed_hooks[hook.name] = Message(f"on {step.host}: ", error.message)
        _record_pending_hooks(context, [*failed_hooks, *waiting])

    name = "run the hooks after the verification"
    return ClusterPhase("run-start-hooks", name, steps, run_hooks, reports_steps=True, role="start-clients")


def _plan_hook(hook: RestoreHook, when: Literal["before", "after"]) -> Step:
    first_line, *more_lines = hook.command.splitlines()
    text = f"{first_line} ..." if more_lines else first_line
    return Step(hook.host.name, f"hook-{hook.name}", f"run `{text}` (at most {hook.timeout:g} s)", RunHook(hook, when))


def _run_hook_step(step: Step, hook: RestoreHook) -> None:
    with report_step(step):
        run_on_hosts([hook.host], lambda _: _run_hook_once.submit(hook)).require_all(f"hook {hook.name}")


@task("run-hook", "hook {hook.name}")
def _run_hook_once(hook: RestoreHook) -> None:
    """Run one hook, without retries: it may not be safe to repeat immediately."""
    with open_shell(hook.host) as shell:
        run_hook(shell, hook)


def _record_pending_hooks(context: RunContext, names: Sequence[str]) -> None:
    """Record on the members' hosts which hooks still have to run."""
    content = "".join(f"{name}\n" for name in names).encode()
    run_on_hosts(
        context.cluster.hosts, lambda host: _write_pending_hooks.submit(host, context.lock.guard(host), content)
    ).require_all("noting the hooks")


@task("record-hooks", "record hooks {host.name}", is_transient_host_error)
def _write_pending_hooks(host: Host, guard: ScriptGuard, content: bytes) -> None:
    with open_shell(host, guard) as shell:
        shell.write_files([FileWrite(pending_hooks_path(host), content, 0o644)])


def check_hook_secrets(cluster: Cluster) -> None:
    """Verify that the secrets of all hooks are available, before anything is changed.

    Raises:
        InputError: A secret is missing.
    """
    for hook in (*cluster.restore.before_stop, *cluster.restore.after_verification):
        for _, ref in hook.secrets:
            resolve_secret(ref)


def run_hook(shell: Shell, hook: RestoreHook) -> None:
    """Run one hook and show what it prints.

    Raises:
        CommandFailed: It ended with an exit code other than 0.
        TransientHostError: It did not end in time, or the machine can't be reached.
    """
    secrets = {name: resolve_secret(ref).reveal() for name, ref in hook.secrets}
    exports = "".join(f"export {name}={shlex.quote(value)}\n" for name, value in secrets.items())
    script, what = f"{_PRELUDE}{exports}{hook.command}\n", f"hook {hook.name}"
    output = shell.run(script, timeout=hook.timeout, check=False, what=what)
    lines = _redacted_lines(f"{output.text}\n{output.stderr}", secrets.values())
    for line in lines[-_MAX_OUTPUT_LINES:]:
        emit("info", f"  {hook.name}: {line}", host=hook.host.name)
    if not output.ok:
        last_lines = f": {' | '.join(lines[-3:])}" if lines else ", and printed nothing"
        raise CommandFailed(
            f"{what} ended with exit code {output.code}{last_lines}",
            host=hook.host.name,
            remedy="fix the hook, or what made it fail, then run again",
        )


def _redacted_lines(text: str, secrets: Iterable[str]) -> list[str]:
    for secret in secrets:
        text = text.replace(secret, "(hidden)")
    return [replace_unprintable(line)[:500] for line in text.splitlines() if line.strip()]


def pending_hook_names(facts: Mapping[str, HostFacts], cluster: Cluster) -> tuple[str, ...]:
    """Names of the cluster file's hooks that still have to run after a restore, according to any host."""
    recorded_names = set[str]()
    for host in cluster.with_only_hosts(facts).hosts:
        recorded_names.update(facts[host.name].file(pending_hooks_path(host)).text.split())
    return tuple(hook.name for hook in cluster.restore.after_verification if hook.name in recorded_names)


def list_due_hooks(facts: Mapping[str, HostFacts], cluster: Cluster, serving_names: Collection[str]) -> list[str]:
    """Return those of :func:`pending_hook_names` that can run while only these members serve. Pure."""
    waiting = list_waiting_hooks(cluster, (host for host in cluster.hosts if host.name not in serving_names))
    is_quorum = len(serving_names) >= cluster.quorum
    return [name for name in pending_hook_names(facts, cluster) if is_quorum and name not in waiting]


def plan_due_hooks(state: ClusterState) -> Phase:
    """Plan the pending hooks that can run once all members with current data are started, if others have none."""
    _, after_start = rules.sequence(state.observed, rules.next_start_step)
    serving = [
        host.name for host in after_start.hosts if rules.is_serving_timeline(host, state.current_timeline_number)
    ]
    due = list_due_hooks(state.facts, state.cluster, serving)
    waiting = [name for name in pending_hook_names(state.facts, state.cluster) if name not in due]
    return plan_post_verification_hooks(state.cluster, due, waiting)
