"""Which directory of another tool's member is recorded, so that a restore reads and keeps it."""

from dataclasses import replace

import pytest

from tasks.data.cluster.state import build_cluster_state
from tasks.machines.hosts.facts import DataDir
from tasks.operations.shared_steps.first_timeline import plan_first_timeline
from tests.support.config import etcd_specs
from tests.support.members.member_facts import CURRENT_TIMELINE, make_member_facts


@pytest.mark.parametrize(
    ("has_log", "has_named_data", "is_recorded"),
    [
        pytest.param(True, True, True, id="it has got other data"),
        pytest.param(False, False, True, id="only a database is left"),
        pytest.param(False, True, False, id="a failed start, next to the data in the state file"),
    ],
)
def test_data_outside_the_state_file_is_recorded_unless_it_would_hide_better_data(
    *, has_log: bool, has_named_data: bool, is_recorded: bool
) -> None:
    cluster = etcd_specs.make_cluster(etcd_specs.make_host(existing="etcd.service"))
    (host,) = cluster.hosts
    facts = make_member_facts(host, running=False)
    named_dirs = facts.data_dir.all if has_named_data else ()
    in_place = DataDir(host.paths.data_dir, log=has_log, database=True)
    facts = replace(facts, data_dir=replace(facts.data_dir, path=in_place.path, all=(*named_dirs, in_place)))
    state = build_cluster_state(cluster, {host.name: facts})
    first_timeline = plan_first_timeline(state, CURRENT_TIMELINE, CURRENT_TIMELINE.number + 1)
    assert (host.name in first_timeline.state_files) == is_recorded
