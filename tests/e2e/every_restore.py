"""Every step of a restore, killed or without power in the middle of it; then the printed advice is followed.

Part of ``make interruptions``: too slow for every test run; :mod:`tests.e2e.test_restore` has a sample.
"""

import json
import time

import pytest

from tests.lab.lab import Lab
from tests.support.cli.cluster_cli import KILLED_CLI, data_dir, lose_data, read_state_file
from tests.support.cli.fixtures import MakeProduct
from tests.support.interruptions.injection import (
    KILLED,
    NO_FAULT,
    POWER_CUT,
    InterruptionKind,
    RecordProperty,
    interrupt,
    wait_until_hosts_are_clean,
)
from tests.support.restore.scenario import (
    AFTER,
    BEFORE,
    RestoreScenario,
    assert_one_cluster,
    prepare_scenario,
    read_revision,
)
from tests.support.skips import needs_real_power_cuts

pytestmark = needs_real_power_cuts()


@pytest.fixture(scope="module")
def shared_scenario(lab: Lab, make_product: MakeProduct) -> RestoreScenario:
    hosts = lab.boot_fresh_hosts(3, real_power_cuts=True)
    return prepare_scenario(make_product().with_real_power_cuts(), hosts, ssh={"connect_timeout": 3})


@pytest.fixture
def scenario(shared_scenario: RestoreScenario) -> RestoreScenario:
    shared_scenario.product.follow_advice()  # if the test before has failed
    return shared_scenario


@pytest.mark.parametrize("step", ["hold", "switch"])
def test_the_hold_and_the_switch_survive_a_power_cut(scenario: RestoreScenario, step: str) -> None:
    """Otherwise, the member would start on its previous data."""
    host = scenario.hosts[1]
    previous_state = read_state_file(host)
    point = (f"done/{host.name}/{step}", POWER_CUT)
    interrupt(scenario.product, scenario.hosts, [point], *scenario.arguments, flow="disaster-restore")
    state = read_state_file(host)
    if step == "hold":
        assert state == previous_state | {"HELD": "yes"}
    else:
        assert state.get("HELD") == ""
        assert state["TIMELINE"] == read_state_file(scenario.hosts[0])["TIMELINE"] != previous_state["TIMELINE"]
    scenario.product.follow_advice()
    assert_one_cluster(scenario.hosts, BEFORE)


@pytest.mark.parametrize("point", ["done/etcd-01/switch", "done/etcd-03/gate", "start/*/store-source"])
def test_the_survivors_data_is_stored_if_the_restore_is_killed_after_its_commit(
    scenario: RestoreScenario, point: str
) -> None:
    scenario.write_later_changes()
    product, revision = scenario.product, read_revision(scenario.hosts[2])
    for machine in scenario.hosts[:2]:
        lose_data(machine)
    assert product.run("disaster-restore", "--confirm", "prod-a", program=(*KILLED_CLI, point)).code < 0
    product.follow_advice()
    texts = [path.read_text() for path in product.store_dir.glob("*/manifests/*.json")]
    manifests = [json.JSONDecoder().raw_decode(text)[0] for text in texts]  # a signature follows
    assert ("safety", revision) in [(manifest["kind"], manifest["revision_max"]) for manifest in manifests]
    assert_one_cluster(scenario.hosts, AFTER)


#: Each step once: the point, the interruption, and how many members have lost their data. If any have, the newest data
#: is restored; otherwise, an earlier state of a healthy cluster.
CASES = [
    ("*/push", KILLED, 2),
    ("*/push", POWER_CUT, 0),
    ("etcd-03/push 3", KILLED, 2),  # the third command of the step: the survivor copies its own database
    ("etcd-03/push 4", POWER_CUT, 2),  # it gets the blocks that differ
    ("etcd-03/note", POWER_CUT, 2),
    ("*/unpack", KILLED, 0),
    ("*/unpack", POWER_CUT, 2),
    ("*/hold", KILLED, 0),
    ("*/hold", POWER_CUT, 0),
    ("*/hold 2", KILLED, 2),
    ("*/compare", POWER_CUT, 2),
    ("etcd-01/switch", KILLED, 2),
    ("etcd-01/switch", POWER_CUT, 0),
    ("etcd-01/start", KILLED, 0),
    ("etcd-01/gate", POWER_CUT, 2),
    ("etcd-02/switch", POWER_CUT, 2),
    ("etcd-02/start", KILLED, 2),
    ("etcd-02/gate", POWER_CUT, 0),
    # After a loss of the quorum, etcd-01 and the survivor come first, and clients write while etcd-02 gets the data.
    ("etcd-02/push", KILLED, 2),
    ("etcd-02/push", POWER_CUT, 2),
    ("etcd-02/unpack", KILLED, 2),
    ("etcd-03/switch", KILLED, 0),
    ("etcd-03/start", POWER_CUT, 2),
    ("etcd-03/gate", KILLED, 2),
]


@pytest.mark.parametrize(("point", "kind", "lost_count"), CASES, ids=lambda value: str(getattr(value, "name", value)))
def test_advice_after_an_interrupted_restore_leads_to_one_cluster(
    scenario: RestoreScenario, record_property: RecordProperty, point: str, kind: InterruptionKind, lost_count: int
) -> None:
    scenario.write_later_changes()
    for machine in scenario.hosts:  # the disk is too small for the data of all restores
        others = f"-mindepth 1 -maxdepth 1 ! -path {data_dir(machine)}"
        machine.exec(f"find /var/lib/etcd {others} -exec rm -r {{}} +")
    for machine in scenario.hosts[:lost_count]:
        lose_data(machine)
    before = {read_state_file(machine)["TIMELINE"] for machine in scenario.hosts}
    step, _, repetition = point.partition(" ")
    points = [(f"in/{step}", fault) for fault in (*[NO_FAULT] * (int(repetition or 1) - 1), kind)]
    words = ("--confirm", "prod-a") if lost_count else scenario.arguments
    run = interrupt(scenario.product, scenario.hosts, points, *words, flow="disaster-restore")
    wait_until_hosts_are_clean(run, scenario.hosts)
    committed = {read_state_file(machine)["TIMELINE"] for machine in scenario.hosts} != before
    started = time.monotonic()
    advised_commands = scenario.product.follow_advice()
    run.record(
        record_property,
        ", ".join(command.split()[1] for command in advised_commands) or "healthy",
        time.monotonic() - started,
    )
    for machine in scenario.hosts:  # a power cut leaves the temporary file, until the state file is written again
        machine.exec("rm -f /var/lib/etcd-flows/.timeline.env.*")
    assert_one_cluster(scenario.hosts, BEFORE if committed and not lost_count else AFTER)
