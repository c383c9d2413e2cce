"""Tasks of this package."""

from __future__ import annotations

from tasks.config.cluster import Host, RestoreHook
from tasks.etcd.bootstrap import pending_hooks_path
from tasks.hosts.tasks import make_host_task
from tasks.restore.hooks import run_hook
from tasks.restore.verification import query_restored_member
from tasks.run import task
from tasks.ssh.errors import is_transient_host_error
from tasks.ssh.shell import FileWrite, ScriptGuard, open_shell

query_restored_member_task = make_host_task("prove-member", query_restored_member)


@task("run-hook", "hook-{hook.name}")
def run_hook_task(hook: RestoreHook) -> None:
    """Run one hook, without retries: it may not be safe to repeat immediately."""
    with open_shell(hook.host) as shell:
        run_hook(shell, hook)


@task("note-hooks", "note-hooks-{host.name}", is_transient_host_error)
def record_pending_hooks(host: Host, guard: ScriptGuard, content: bytes) -> None:
    """Record on a member which hooks still have to run."""
    with open_shell(host, guard) as shell:
        shell.write_files([FileWrite(pending_hooks_path(host), content, 0o644)])
