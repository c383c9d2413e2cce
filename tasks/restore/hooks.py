"""Hooks: commands in the cluster file for clients, around a restore (stop kube-apiservers before, start them after).

Before clients are stopped, the hosts get a note about the hooks that start them again. It stays until these have
succeeded. Each hook therefore runs at least once, and perhaps more often.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Literal

from tasks.config.cluster import Cluster, RestoreHook, RestoreHooks
from tasks.config.secrets import resolve_secret
from tasks.errors import CommandFailed
from tasks.etcd.bootstrap import pending_hooks_path
from tasks.hosts.facts import HostFacts
from tasks.output.progress import emit
from tasks.output.units import replace_unprintable
from tasks.plans.model import Phase, Step, fingerprint
from tasks.plans.phases import HostPhase
from tasks.ssh.shell import Shell

BEFORE_STOP_PHASE = "run the hooks before the stop"
AFTER_VERIFICATION_PHASE = "run the hooks after the verification"
_SHOWN = 40  # lines of what a hook prints

# Hooks are ordinary sh scripts: variables may be unset, and others may read new files. A hook stops at the first
# command that fails, and its standard input is empty.
_PRELUDE = "set +u\numask 022\nexec </dev/null\n"


@dataclass(frozen=True)
class RunHook:
    """Run a hook from the cluster file; may run more than once."""

    hook: RestoreHook
    # ``before`` the members are stopped, or ``after`` they are verified (or are back on their previous data).
    when: Literal["before", "after"]

    def fingerprint(self) -> str:
        """See :class:`tasks.plans.model.Action`."""
        hook = self.hook
        secrets = [(name, str(ref)) for name, ref in hook.secrets]
        return fingerprint("hook", self.when, hook.name, hook.host.ssh.address, hook.command, hook.timeout, secrets)


def drop_hooks_on_lost_hosts(cluster: Cluster, gone: Collection[str]) -> RestoreHooks:
    """The hooks without those on hosts that are permanently lost; each skipped hook is reported.

    Args:
        cluster: With the lost hosts: a hook may have the address of one instead of its name.
    """
    hooks, lost = cluster.restore, set(gone)
    for host in cluster.hosts:
        lost |= {host.address, host.peer_address, host.ssh.address} if host.name in gone else set()
    before = tuple(hook for hook in hooks.before_stop if hook.host.name not in lost)
    after = tuple(hook for hook in hooks.after_verification if hook.host.name not in lost)
    for hook in (*hooks.before_stop, *hooks.after_verification):
        if hook not in (*before, *after):
            emit("warning", f"hook {hook.name} is skipped, since {hook.host.name} is left out of this restore")
    return RestoreHooks(before, after)


def plan_before_stop_hooks(cluster: Cluster) -> Phase:
    """All hooks before the stop, in their order."""
    return HostPhase(
        "run-hooks",
        BEFORE_STOP_PHASE,
        tuple(_step(hook, RunHook(hook, "before")) for hook in cluster.restore.before_stop),
    )


def plan_post_verification_hooks(cluster: Cluster, only: Collection[str] | None = None) -> Phase:
    """The hooks after the verification, in their order.

    Args:
        only: Names; all if None, or if one is not in the cluster file any more: it may have been renamed.
    """
    hooks = cluster.restore.after_verification
    if only is not None and {hook.name for hook in hooks}.issuperset(only):
        hooks = tuple(hook for hook in hooks if hook.name in only)
    return HostPhase(
        "run-hooks", AFTER_VERIFICATION_PHASE, tuple(_step(hook, RunHook(hook, "after")) for hook in hooks)
    )


def _step(hook: RestoreHook, action: RunHook) -> Step:
    first, *more = hook.command.splitlines()
    text = f"{first} ..." if more else first
    return Step(hook.host.name, f"hook-{hook.name}", f"run `{text}` (at most {hook.timeout:g} s)", action)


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
    out = shell.run(script, timeout=hook.timeout, check=False, what=what)
    lines = _lines(f"{out.text}\n{out.stderr}", secrets.values())
    for line in lines[-_SHOWN:]:
        emit("info", f"  {hook.name}: {line}", host=hook.host.name)
    if not out.ok:
        said = f": {' | '.join(lines[-3:])}" if lines else ", and printed nothing"
        raise CommandFailed(
            f"{what} ended with exit code {out.code}{said}",
            host=hook.host.name,
            remedy="fix the hook, or what made it fail, then run again",
        )


def _lines(text: str, secrets: Iterable[str]) -> list[str]:
    for secret in secrets:
        text = text.replace(secret, "(hidden)")
    return [replace_unprintable(line)[:500] for line in text.splitlines() if line.strip()]


def encode_pending_hooks(names: Iterable[str]) -> bytes:
    """The content of the file that says which hooks still have to run; empty if none has to."""
    return "".join(f"{name}\n" for name in names).encode()


def pending_hook_names(facts: Mapping[str, HostFacts], cluster: Cluster) -> tuple[str, ...]:
    """Names of the hooks that still have to run after a restore."""
    known = {hook.name for hook in cluster.restore.after_verification}
    here = [seen.file(pending_hooks_path(cluster.host(name))).text.split() for name, seen in facts.items()]
    return tuple(name for name in dict.fromkeys(name for names in here for name in names) if name in known)
