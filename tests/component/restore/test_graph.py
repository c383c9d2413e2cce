"""The graph that Prefect shows of a restore, as its API has it: the labels of the task runs, and their edges."""

from collections.abc import Iterator

import pytest

from deployments.server.process import SERVER_SETTINGS
from tests.lab.system import wait_until
from tests.support.etcd.loopback import NAMES, LoopbackCluster
from tests.support.prefect.server import PrefectServer, query_api

pytestmark = [pytest.mark.component, pytest.mark.timeout(600)]

RESTORE = ("disaster-restore", "--snapshot", "latest", "--confirm", "demo", "--again")
PLANNING = [{"inspect cluster"}, {"check preconditions"}, {"fetch snapshot"}, {"prepare restore"}, {"recheck plan"}]
PREPARATION = [{"check storage"}, {"trial start", *(f"copy data {name}" for name in NAMES)}]


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PrefectServer]:
    """Unlike the package's server, this one records task runs."""
    recording_server = PrefectServer(tmp_path_factory.mktemp("prefect"), **SERVER_SETTINGS)
    try:
        recording_server.wait_ready()
        yield recording_server
    finally:
        recording_server.stop()


def read_edges(server: PrefectServer, task_count: int) -> dict[str, set[str]]:
    """The labels of the tasks that each task of the newest restore depends on. The server records them late."""
    newest = {"flows": {"name": {"any_": ["disaster-restore"]}}, "sort": "START_TIME_DESC", "limit": 1}
    (flow_run,) = query_api(server, "/flow_runs/filter", newest)
    of_run = {"flow_runs": {"id": {"any_": [flow_run["id"]]}}}
    wait_until("all tasks are recorded", lambda: len(query_api(server, "/task_runs/filter", of_run)) >= task_count, 120)
    task_runs = query_api(server, "/task_runs/filter", of_run)
    assert len(task_runs) == task_count <= 25
    labels = {task_run["id"]: task_run["name"] for task_run in task_runs}
    return {
        task_run["name"]: {labels[edge["id"]] for edges in task_run["task_inputs"].values() for edge in edges}
        for task_run in task_runs
    }


def assert_graph(server: PrefectServer, columns: list[set[str]]) -> None:
    """Assert that each task depends on all tasks of the previous column, and on no others."""
    expected = {label: before for before, column in zip([set(), *columns], columns, strict=False) for label in column}
    assert read_edges(server, len(expected)) == expected


def test_all_stops_come_before_the_first_start_and_each_start_after_the_previous_one(
    server: PrefectServer, members: LoopbackCluster
) -> None:
    members.run("snapshot-backup")
    members.run(*RESTORE)
    stops, starts = {f"stop {name}" for name in NAMES}, [{f"start {name}"} for name in NAMES]
    assert_graph(
        server,
        [
            *PLANNING,
            *PREPARATION,
            stops,
            *starts,
            {"verify data"},
            {"store previous data"},
            {"back up"},
            {"read members"},
            {"update overview"},
        ],
    )


@pytest.mark.extended  # like the graph of a restore that succeeds
def test_the_tasks_of_a_rollback_run_after_the_task_that_has_failed(
    server: PrefectServer, members: LoopbackCluster
) -> None:
    members.run("snapshot-backup")
    hooks = "restore: {before_stop: [{name: a, command: exit 7}], after_verification: [{name: b, command: exit 0}]}\n"
    original_text = members.file.read_text()
    members.file.write_text(original_text + hooks)
    try:
        members.run(*RESTORE, code=1)
    finally:
        members.file.write_text(original_text)
    assert_graph(
        server,
        [*PLANNING, *PREPARATION, {"run stop hooks"}, {"inspect hosts"}, {"run start hooks"}, {"update overview"}],
    )
