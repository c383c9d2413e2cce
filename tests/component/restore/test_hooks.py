"""Hooks that run as real commands on this machine."""

import time
from dataclasses import replace

import pytest

from tasks.base.config.cluster import RestoreHook
from tasks.base.config.secrets import SecretRef
from tasks.errors import CommandFailed, InputError, TransientHostError
from tasks.operations.restore.hooks import check_hook_secrets
from tests.support.config import etcd_specs as specs
from tests.support.restore.hook_runner import run_local_hook

pytestmark = pytest.mark.component


def test_a_hook_runs_in_a_plain_shell_and_its_output_is_shown() -> None:
    assert run_local_hook("echo one; echo two >&2; echo ${unset}three; cat; umask") == [
        "a-hook: one",
        "a-hook: three",
        "a-hook: 0022",
        "a-hook: two",
    ]


def test_a_hook_ends_at_its_first_failed_command() -> None:
    with pytest.raises(CommandFailed, match=r"hook a-hook ended with exit code 3: so far"):
        run_local_hook("echo so far\n(exit 3)\necho never")


def test_a_hook_is_stopped_at_its_timeout() -> None:
    started = time.monotonic()
    with pytest.raises(TransientHostError, match="hook a-hook did not end within 1 s"):
        run_local_hook("sleep 60", timeout=1.0)
    assert time.monotonic() - started < 20


def test_hook_secrets_are_on_no_command_line_and_in_no_output(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MY_TOKEN", "hunter2$(id)'2")
    secrets = (("TOKEN", SecretRef("env", "MY_TOKEN")),)
    script = "echo is $TOKEN; [ ${#TOKEN} = 14 ]; ! tr '\\0' ' ' </proc/$$/cmdline | grep hunter2"
    assert run_local_hook(script, secrets=secrets) == ["a-hook: is (hidden)"]
    monkeypatch.delenv("MY_TOKEN")
    hook = RestoreHook("a-hook", specs.make_host("local"), "true", 1.0, secrets)
    cluster = specs.make_cluster()
    with pytest.raises(InputError, match="MY_TOKEN"):
        check_hook_secrets(replace(cluster, restore=replace(cluster.restore, after_verification=(hook,))))
