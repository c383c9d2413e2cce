"""Two operators work on one cluster: the second is refused, and finishes the restore after the first is killed."""

import shutil
import signal
from dataclasses import dataclass, field

import pytest

from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.support.cli.cluster_cli import CliResult, ClusterCli
from tests.support.cli.fixtures import MakeProduct
from tests.support.interruptions.injection import KILLED, InterruptionKind, interrupt, wait_until_hosts_are_clean
from tests.support.restore.scenario import AFTER, BEFORE, RestoreScenario, assert_one_cluster, prepare_scenario


@dataclass
class Colleague:
    """Another operator, with the same cluster file and a copy of the state directory.

    Args:
        results: How the commands ended that were run while the first operator was at work.
    """

    product: ClusterCli
    results: list[CliResult] = field(default_factory=list)

    def interfere(self, pid: int, host: LabHost) -> None:
        """Run conflicting commands while the first operator holds the lock, then kill the first operator's run."""
        confirmation = ("--confirm", "prod-a")
        for words in (
            ("bootstrap-cluster",),
            ("disaster-restore", *confirmation),
            ("replace-member", host.name, *confirmation),
        ):
            self.results.append(self.product.run(*words))
        KILLED.inject(pid, host)


@pytest.fixture(scope="module")
def scenario(lab: Lab, make_product: MakeProduct) -> RestoreScenario:
    return prepare_scenario(make_product(), lab.boot_fresh_hosts(3))


@pytest.mark.extended  # test_restore.py finishes killed restores, and tests/component/hosts/test_lock.py has the lock
@pytest.mark.parametrize(("step", "data"), [("*/hold", AFTER), ("etcd-02/switch", BEFORE)])
def test_a_second_operator_is_refused_and_then_finishes_the_killed_restore(
    scenario: RestoreScenario, make_product: MakeProduct, step: str, data: dict[str, str]
) -> None:
    first, second = scenario.product, make_product()
    second.write_cluster_file(scenario.hosts, snapshots=first.snapshot_settings)
    shutil.copytree(first.state_dir, second.state_dir)
    colleague = Colleague(second)
    point = (f"in/{step}", InterruptionKind("colleague", colleague.interfere))
    run = interrupt(first, scenario.hosts, [point], *scenario.arguments, flow="disaster-restore")
    assert run.result.code == -signal.SIGKILL
    for result in colleague.results:
        assert result.code == 3, result.output
        assert "disaster-restore" in result.errors[0]["message"]
    wait_until_hosts_are_clean(run, scenario.hosts)
    second.follow_advice()
    assert_one_cluster(scenario.hosts, data)
