"""Running a restore hook on this machine."""

from dataclasses import replace

from tasks.base.config.cluster import RestoreHook
from tasks.base.config.secrets import SecretRef
from tasks.base.output.progress import ProgressEvent, subscribe_to_progress
from tasks.machines.ssh.shell import Shell, close_all_connections
from tasks.operations.restore.hooks import run_hook
from tests.support.config import etcd_specs as specs


def run_local_hook(command: str, timeout: float = 30.0, secrets: tuple[tuple[str, SecretRef], ...] = ()) -> list[str]:
    """Run ``command`` as a hook with a timeout in seconds, and return the lines of its progress events."""
    host = replace(specs.make_host("local"), ssh=specs.LOCAL.replace(sudo="none"))
    events: list[ProgressEvent] = []
    try:
        with subscribe_to_progress(events.append):
            run_hook(Shell(host), RestoreHook("a-hook", host, command, timeout, secrets))
    finally:
        close_all_connections()
    return [str(event.text).strip() for event in events]
