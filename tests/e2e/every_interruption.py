"""Every step of a bootstrap, and of a change of settings, with one kind of interruption each: ``make interruptions``.

Too slow for every test run; :mod:`tests.e2e.test_interrupted` has a sample of it.
"""

from itertools import count
from typing import NamedTuple

import pytest

from tests.lab.lab import Lab
from tests.lab.system import wait_until
from tests.support.cli.cluster_cli import RunningCluster, bootstrap_with_store
from tests.support.cli.fixtures import MakeProduct
from tests.support.interruptions.injection import (
    KILLED,
    KINDS,
    NO_FAULT,
    POWER_CUT,
    SSH_CUT,
    InterruptionKind,
    RecordProperty,
    assert_converged,
    describe_installation,
    interrupt,
    rerun_to_success,
    wait_until_hosts_are_clean,
)
from tests.support.skips import needs_real_power_cuts

pytestmark = needs_real_power_cuts()

#: Steps of each host in the order of the plan.
STEPS = ("account", "release", "pki", "config", "directory", "state", "start", "gate")
#: Whether a member is ready, or can't become so by itself.
HAS_SETTLED = "systemctl is-active etcd || grep -q not-a-number /etc/etcd/etcd.env"


class Reference(NamedTuple):
    """A cluster whose bootstrap was not interrupted.

    Args:
        installations: The description of each host's installation, by name.
    """

    running: RunningCluster
    installations: dict[str, str]


@pytest.fixture(scope="module")
def reference(lab: Lab, make_product: MakeProduct) -> Reference:
    hosts = lab.boot_fresh_hosts(3, real_power_cuts=True)
    running_cluster = bootstrap_with_store(make_product().with_real_power_cuts(), hosts)
    return Reference(running_cluster, {host.name: describe_installation(host) for host in running_cluster.hosts})


#: The interruptions of a change, and the member that each one hits, in the order of the plan: the leader last.
CHANGES = [(0, KILLED), (2, KILLED), (2, SSH_CUT), (2, POWER_CUT)]
#: A new value for each test, so that it has something to change even if the one before has failed.
HEARTBEATS_MS = count(110)


@pytest.mark.parametrize("is_invalid", [False, True], ids=["good", "undone"])
@pytest.mark.parametrize("step", ["config", "restart", "gate"])
@pytest.mark.parametrize(("member", "kind"), CHANGES, ids=lambda value: getattr(value, "name", str(value)))
def test_an_interrupted_change_of_settings_converges_on_the_next_run(
    reference: Reference,
    record_property: RecordProperty,
    member: int,
    step: str,
    kind: InterruptionKind,
    *,
    is_invalid: bool,
) -> None:
    """The change is interrupted at a point, and run again. An invalid change is interrupted during its rollback."""
    running_cluster, product = reference.running, reference.running.product
    leader = running_cluster.leader()
    name = leader.name if member == 2 else running_cluster.others(leader)[member].name
    if is_invalid and (name == leader.name or kind is not KILLED):
        pytest.skip("a bad change ends at the first member")
    valid_settings = {"heartbeat_ms": next(HEARTBEATS_MS), "election_ms": 1500}
    running_cluster.update_etcd_settings(
        **valid_settings, extra={"ETCD_MAX_REQUEST_BYTES": "not-a-number"} if is_invalid else {}
    )
    point = (
        f"roll back|in/{name}/{'undo' if step == 'config' else step}"
        if is_invalid
        else f"change {name}|in/{name}/{step}"
    )
    run = interrupt(product, running_cluster.hosts, [(point, kind)])
    wait_until_hosts_are_clean(run, running_cluster.hosts)
    if is_invalid:
        # systemd starts the member on its previous settings. If that happened while the next run plans, the plan would
        # gain the restart of a serving member, and be refused (design.md#shown-plan).
        rolled_back_host = run.faults[0].host
        wait_until("the member has settled", lambda: not rolled_back_host.exec_result(HAS_SETTLED).returncode, 60)
    running_cluster.update_etcd_settings(**valid_settings, extra={})
    confirm = ("--confirm", "prod-a") if is_invalid else ()  # the rollback may not have reached the host
    result = rerun_to_success(run, product, record_property, *confirm, phase=point.partition("|")[0])
    for host in running_cluster.hosts:
        environ = host.exec("tr '\\0' '\\n' </proc/$(pidof etcd)/environ")
        assert f"ETCD_HEARTBEAT_INTERVAL={valid_settings['heartbeat_ms']}\n" in environ
        assert "MAX_REQUEST_BYTES" not in environ
    assert_converged(result, running_cluster.hosts, reference.installations)


#: The fault hits the first host that reaches the step, when the others may not have started it, or the last.
ARRIVALS = [(step, KINDS[n % len(KINDS)], 1 + 2 * (n % 2)) for n, step in enumerate(STEPS)]


@pytest.mark.parametrize(("step", "kind", "arrival"), ARRIVALS, ids=lambda value: getattr(value, "name", str(value)))
def test_an_interrupted_bootstrap_converges_on_the_next_run(
    reference: Reference,
    lab: Lab,
    make_product: MakeProduct,
    record_property: RecordProperty,
    step: str,
    kind: InterruptionKind,
    arrival: int,
) -> None:
    product, hosts = make_product().with_real_power_cuts(), lab.boot_fresh_hosts(3, real_power_cuts=True)
    product.write_cluster_file(hosts, snapshots=product.snapshot_settings)
    if (step, kind, arrival) == (STEPS[0], KINDS[0], 1):
        plan = product.bootstrap("--plan").json["plan"]
        assert tuple(dict.fromkeys(step["name"] for phase in plan["phases"] for step in phase["steps"])) == STEPS
    run = interrupt(product, hosts, [(f"in/*/{step}", fault) for fault in (*[NO_FAULT] * (arrival - 1), kind)])
    wait_until_hosts_are_clean(run, hosts)
    assert_converged(rerun_to_success(run, product, record_property), hosts, reference.installations)
