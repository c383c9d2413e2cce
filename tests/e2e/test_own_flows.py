"""The published tasks on real hosts, with the example of docs/prefect.md that reboots all of them."""

import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import pytest

from tests.lab.hosts import LabHost
from tests.support.cli.cluster_cli import ClusterCli, assert_healthy
from tests.support.cli.docs_runner import DocsRunner

REFUSALS = """
import pytest
from prefect import flow
from flows.prefect_tasks import reboot_host, run_command, start_member, stop_member, wait_until_healthy
from tasks.errors import CommandFailed, HealthCheckFailed, InputError, Refused

@flow
def try_the_limits():
    names = ["etcd-01", "etcd-02", "etcd-03"]
    assert len(set(run_command.map("prod-a", names, "uname -n").result())) == 3
    with pytest.raises(CommandFailed, match="no such thing"):
        run_command("prod-a", "etcd-01", "echo no such thing >&2; exit 7")
    with pytest.raises(InputError, match="use one of etcd-01"):
        stop_member("prod-a", "etcd-1")
    for _ in range(2):
        stop_member("prod-a", "etcd-01")
    for take_down in (stop_member, reboot_host):
        with pytest.raises(Refused, match="not all other members are healthy: etcd-01"):
            take_down("prod-a", "etcd-02")
    with pytest.raises(HealthCheckFailed, match="etcd-01"):
        wait_until_healthy("prod-a", timeout=0)
    start_member("prod-a", "etcd-01")
    wait_until_healthy("prod-a")

try_the_limits()
"""


@contextmanager
def boot_after_shutdown(hosts: Sequence[LabHost]) -> Iterator[list[str]]:
    """Do what firmware does: a lab host that reboots only switches off. Yields the names of those that did."""
    rebooted, ended = list[str](), threading.Event()

    def watch() -> None:
        while not ended.wait(0.2):
            for host in hosts:
                if not host.running:
                    rebooted.append(host.name)
                    host.power_cycle(180)

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        yield rebooted
    finally:
        ended.set()
        watcher.join()


@pytest.mark.extended
@pytest.mark.timeout(900)
def test_all_hosts_are_rebooted_one_by_one_and_never_a_second_member_is_taken_down(
    fresh_hosts: Callable[[int], list[LabHost]], visible_product: ClusterCli
) -> None:
    product, hosts = visible_product, fresh_hosts(3)
    hooks = {"before_restart": "echo before >>/root/hooks", "after_restart": "echo after >>/root/hooks"}
    product.write_cluster_file(hosts, snapshots=product.snapshot_settings, maintenance=hooks)
    product.bootstrap()
    (product.directory / "prod-a.yaml").symlink_to(product.file)
    page = DocsRunner("docs/prefect.md", "", product.directory, product.environment())
    page.run_chapter("Reboot all hosts")
    with boot_after_shutdown(hosts) as rebooted:
        output = page.run_commands(f"{sys.executable} reboot.py")
    assert sorted(rebooted) == [host.name for host in hosts], output
    assert output.count("is back with kernel") == 3
    assert [host.exec("cat /root/hooks").split() for host in hosts] == [["before", "after"]] * 3
    assert len([*product.store_dir.rglob("manifests/*.json")]) == 1
    assert_healthy(hosts)

    (product.directory / "limits.py").write_text(REFUSALS)
    page.run_commands(f"{sys.executable} limits.py")
