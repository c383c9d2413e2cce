"""Only the tasks that the flow starts are nodes of its graph."""

from collections.abc import Iterator

import pytest

from tasks.base.run import Pending, Run, TaskCall, task
from tasks.errors import CommandFailed


class GraphRun(Run):
    """A run that lists the labels of its nodes, as Prefect's graph does."""

    def __init__(self) -> None:
        super().__init__()
        self.nodes = list[str]()

    def submit_node[T](self, call: TaskCall[T]) -> Pending[T]:
        self.nodes.append(call.label)
        return super().submit_node(call)

    def run_node[T](self, call: TaskCall[T]) -> T:
        self.nodes.append(call.label)
        return super().run_node(call)


@pytest.fixture
def run() -> Iterator[GraphRun]:
    with GraphRun() as graph_run:
        yield graph_run
        graph_run.close()


@task("read-host", "read {name}")
def read_host(name: str) -> str:
    return name


@task("inspect-cluster")
def inspect_cluster() -> list[str]:
    return [read_host("a"), read_host.submit("b").result()]


def test_tasks_inside_a_task_are_not_nodes(run: GraphRun) -> None:
    assert inspect_cluster() == ["a", "b"]
    assert inspect_cluster.submit().result() == ["a", "b"]
    assert read_host("c") == "c"
    assert run.nodes == ["inspect cluster", "inspect cluster", "read c"]


def test_a_computed_label_is_used_as_it_is(run: GraphRun) -> None:
    task("remove-member", "remove {unnamed}")(lambda: None).submit().result()
    assert run.nodes == ["remove {unnamed}"]


def test_the_task_after_a_failed_one_is_a_node(run: GraphRun) -> None:
    @task("fail")
    def fail() -> None:
        raise CommandFailed("no")

    with pytest.raises(CommandFailed):
        fail()
    read_host("a")
    assert run.nodes == ["fail", "read a"]


def test_a_nested_task_is_retried_without_the_task_around_it(run: GraphRun) -> None:
    attempts = list[str]()

    @task("inner", retry_if=lambda _: True)
    def fail_once() -> None:
        attempts.append("inner")
        if attempts.count("inner") == 1:
            raise CommandFailed("try again")

    @task("outer", retry_if=lambda _: True)
    def start_inner() -> None:
        attempts.append("outer")
        fail_once.submit().result()

    start_inner()
    assert (attempts, run.nodes) == (["outer", "inner", "inner"], ["outer"])
