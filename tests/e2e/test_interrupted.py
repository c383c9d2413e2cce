"""A bootstrap that is interrupted again and again ends in one healthy cluster, and nothing half-done is left.

:mod:`tests.e2e.every_interruption` interrupts every step separately.
"""

import signal

import pytest

from tests.lab.lab import Lab
from tests.support.cli.fixtures import MakeProduct
from tests.support.interruptions.injection import (
    KILLED,
    POWER_CUT,
    SSH_CUT,
    SSH_REFUSED,
    RecordProperty,
    assert_converged,
    interrupt,
    reference_installations,
    wait_until_hosts_are_clean,
)

#: For each run on the same hosts: the fault for the first and for the second host that is in the middle of a step.
RUNS = (
    (("release", SSH_CUT), ("pki", KILLED)),
    (("directory", POWER_CUT),),
    (("state", KILLED),),
    (("start", SSH_REFUSED), ("start", POWER_CUT)),
)


@pytest.mark.extended  # test_members.py and test_restore.py kill their flows, too
def test_a_repeatedly_interrupted_bootstrap_converges(
    lab: Lab, make_product: MakeProduct, record_property: RecordProperty
) -> None:
    shapes = reference_installations(make_product(), lab.boot_fresh_hosts(3))
    product, hosts = make_product(), lab.boot_fresh_hosts(3)
    product.write_cluster_file(hosts)
    for points in RUNS:
        run = interrupt(product, hosts, [(f"in/*/{step}", kind) for step, kind in points])
        assert run.result.code == (-signal.SIGKILL if points[-1][1] is KILLED else 1), run.result.output
        run.record(record_property, "interrupted again", 0)
        wait_until_hosts_are_clean(run, hosts)
    assert_converged(product.bootstrap(), hosts, shapes)
