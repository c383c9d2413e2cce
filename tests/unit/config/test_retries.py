"""Which temporary errors are waited for, and for how long."""

import time
from contextlib import suppress

import pytest

from tasks.base.config.current_cluster import use_cluster
from tasks.base.config.retries import RetrySettings
from tasks.base.contact import Contact
from tasks.errors import HostUnreachable, MultipleErrors
from tasks.machines.ssh.errors import is_transient_host_error
from tests.support.config.cluster_files import MINIMAL, load_cluster_text

DEFAULTS = RetrySettings()


def error_with_deadline(seconds_left: float | None) -> HostUnreachable:
    error = HostUnreachable("down")
    error.retry_deadline = None if seconds_left is None else time.monotonic() + seconds_left
    return error


@pytest.mark.parametrize(
    ("settings", "seconds_left", "expected_delays"),
    [
        (DEFAULTS, 3600, [1, 2, 4, 8, 15, 15, 15, 15, 15]),
        (DEFAULTS, 0, []),
        (DEFAULTS, None, [1, 2, 4]),
        (RetrySettings(attempts=1), 3600, []),
        (load_cluster_text(f"{MINIMAL}retries: {{attempts: 4, delays: [5, 10]}}").retries, 3600, [5, 10, 10]),
    ],
)
def test_retries_end_with_the_last_attempt_or_at_the_deadline(
    settings: RetrySettings, seconds_left: float | None, expected_delays: list[float]
) -> None:
    error = error_with_deadline(seconds_left)
    delays = [settings.next_delay(error, attempts) for attempts in range(1, len(expected_delays) + 2)]
    assert delays == [*expected_delays, None]


def test_a_task_of_several_hosts_is_not_retried_after_the_first_hosts_deadline() -> None:
    errors = MultipleErrors("2 failed", [error_with_deadline(3600), error_with_deadline(0)])
    assert DEFAULTS.next_delay(errors, 1) is None


def fail_request(contact: Contact) -> HostUnreachable:
    error = HostUnreachable("down")
    with suppress(HostUnreachable), contact.watch(is_transient_host_error):
        raise error
    return error


def test_only_a_host_that_has_responded_is_waited_for_and_all_tasks_share_the_deadline() -> None:
    with use_cluster(load_cluster_text(f"{MINIMAL}retries: {{timeout: 0, outage_timeout: 3600}}")):
        contact = Contact("etcd-01")
        assert DEFAULTS.next_delay(fail_request(contact), 1) is None
        with contact.watch(is_transient_host_error):
            pass
        first_error, second_error = fail_request(contact), fail_request(contact)
        assert DEFAULTS.next_delay(first_error, 1) == 1
        assert first_error.retry_deadline == second_error.retry_deadline
