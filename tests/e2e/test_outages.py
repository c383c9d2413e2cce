"""With the default `retries`, a run outlasts an outage of a host, but does not wait for one that never responded."""

import logging
import time
from collections.abc import Callable
from functools import partial

import pytest

from tests.lab.hosts import LabHost
from tests.lab.system import wait_until
from tests.support.cli.cluster_cli import PAUSED_CLI, CliResult, ClusterCli, assert_healthy
from tests.support.prefect.server import PrefectServer, query_api

pytestmark = pytest.mark.extended


def stop_sshd(host: LabHost) -> None:
    host.drop_ssh_sessions()
    host.exec("systemctl stop ssh")


def bootstrap_during_outage(
    product: ClusterCli, begin: Callable[[], object], seconds: float, end: Callable[[], object]
) -> CliResult:
    """Bootstrap a cluster, with an outage that starts once its hosts are locked."""
    flag = product.directory / "continue"
    process = product.start(*PAUSED_CLI, "locked on", str(flag), "bootstrap-cluster", str(product.file))
    try:
        wait_until("the hosts are locked", flag.with_name("continue.paused").exists, 120)
        begin()
        flag.touch()
        time.sleep(seconds)
        end()
        return CliResult.from_process(process)
    finally:
        process.kill()


def test_a_prefect_task_outlasts_a_restart_of_sshd(
    fresh_hosts: Callable[[int], list[LabHost]], visible_product: ClusterCli, prefect_server: PrefectServer
) -> None:
    (host,) = fresh_hosts(1)
    visible_product.write_cluster_file([host], retries={})
    start_sshd = partial(host.exec, "systemctl start ssh")
    result = bootstrap_during_outage(visible_product, partial(stop_sshd, host), 35, start_sshd)
    assert result.code == 0, result.output
    assert_healthy([host])
    lines = query_api(prefect_server, "/logs/filter", {})
    messages = [line["message"] for line in lines]
    warnings = [line["message"] for line in lines if line["level"] == logging.WARNING]
    retries = [warning for warning in warnings if "retrying in" in warning]
    assert "retrying in 1.0 s (attempt 2 of at most 10): etcd-01: " in retries[0]
    assert "connection refused" in retries[-1]
    assert all(retry in result.output for retry in retries)
    assert not [line for line in lines if line["level"] >= logging.ERROR]
    assert len([message for message in messages if "etcd-01: contact lost" in message]) == 1
    assert not [message for message in messages if "Traceback" in message]


def test_a_run_outlasts_a_network_outage_that_ends_its_connections(
    fresh_hosts: Callable[[int], list[LabHost]], product: ClusterCli
) -> None:
    """The host notices nothing, so it still holds the lock for the connection that is gone."""
    (host,) = fresh_hosts(1)
    product.write_cluster_file([host], retries={})
    result = bootstrap_during_outage(product, host.disconnect, 60, host.reconnect)
    assert result.code == 0, result.output
    assert "etcd-01: responds again" in result.output
    assert_healthy([host])


@pytest.mark.parametrize("take_down", [stop_sshd, LabHost.disconnect])
def test_a_host_that_is_down_from_the_start_is_not_waited_for(
    fresh_hosts: Callable[[int], list[LabHost]], product: ClusterCli, take_down: Callable[[LabHost], None]
) -> None:
    """If it were, the run would not end."""
    (host,) = fresh_hosts(1)
    product.write_cluster_file([host], retries={"attempts": 1000, "outage_timeout": 86400})
    take_down(host)
    result = product.run("bootstrap-cluster")
    assert result.code != 0
    assert result.errors[0]["host"] == host.name
