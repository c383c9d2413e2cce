"""Every error that an operator can get has a remedy."""

import ast
import pickle
from collections.abc import Iterator
from pathlib import Path

import pytest

import tasks.errors
from deployments.cli.output import print_command_failure
from tasks.errors import EtcdFlowsError, HostUnreachable, Refused, StoreError

ROOT = Path(__file__).parents[2]
CLASSES = {"PrefectApiError"} | {
    name for name, value in vars(tasks.errors).items() if isinstance(value, type) and issubclass(value, Exception)
}
#: Answers of stores and readers that the caller always deals with; errors that carry others.
HANDLED_BY_CALLERS = {
    "ChangesUnreadable",
    "StoreMissing",
    "StoreConflict",
    "ManifestError",
    "MultipleErrors",
    "ClusterFileError",
}
WITH_OWN_REMEDY = {"StoreElsewhere"}
#: Where an error means that the program itself is wrong: names and settings were checked before.
FILES_WITH_INTERNAL_ERRORS = {
    "tasks/machines/etcd/client.py",
    "tasks/machines/hosts/env_file.py",
    "tasks/machines/ssh/scripts.py",
    "tasks/machines/ssh/upload.py",
    "tasks/data/snapshots/capture/pipeline.py",
    "tasks/data/snapshots/stores/directory.py",
    "tasks/data/snapshots/stores/azure.py",
    "tasks/data/snapshots/stores/base.py",
    "tasks/data/snapshots/stores/s3_upload.py",
}


def errors_without_remedy(path: Path) -> Iterator[str]:
    nodes = list(ast.walk(ast.parse(path.read_text())))
    setters = ("with_steps", "caused_by")
    with_remedy = [node.value for node in nodes if isinstance(node, ast.Attribute) and node.attr in setters]
    for node in nodes:
        if (
            isinstance(node, ast.Call)
            and node not in with_remedy
            and isinstance(node.func, ast.Name)
            and node.func.id in CLASSES - HANDLED_BY_CALLERS - WITH_OWN_REMEDY
        ):
            keywords = {keyword.arg for keyword in node.keywords}
            if not keywords & {"remedy", None}:
                yield f"{path.relative_to(ROOT)}:{node.lineno}"


def test_every_error_for_an_operator_has_a_remedy() -> None:
    assert issubclass(tasks.errors.Refused, EtcdFlowsError)
    files = [path for top in ("flows", "tasks", "deployments") for path in (ROOT / top).rglob("*.py")]
    locations = [location for path in files for location in errors_without_remedy(path)]
    assert locations, "it finds those that are known"
    assert [location for location in locations if location.partition(":")[0] not in FILES_WITH_INTERNAL_ERRORS] == []


def test_a_lost_prefect_server_is_not_reported_as_a_bug(capsys: pytest.CaptureFixture[str]) -> None:
    assert print_command_failure(RuntimeError("Failed to reach API at http://127.0.0.1:4200/api/"), as_json=False) == 1
    stderr = capsys.readouterr().err
    assert "the Prefect server became unavailable during this run" in stderr
    assert "report it" not in stderr


def test_names_from_elsewhere_do_not_control_the_terminal() -> None:
    """Names in JSON and in certificates bypass the filter for the output of hosts."""
    name = "etcd-01\x1b]0;owned\x07\x9b2J\r\u202e"
    error = Refused(f"{name} is a member", state=f"{name} runs", remedy=f"remove {name}")
    assert not {"\x1b", "\x07", "\x9b", "\r", "\u202e"} & set(str(error))


NO_CREDENTIALS = StoreError("store s3: no credentials found", remedy="set AWS_ACCESS_KEY_ID")
NOT_MOUNTED = StoreError("store nas: /backups is missing", remedy="mount it")


@pytest.mark.parametrize(
    ("error", "message", "remedy"),
    [
        (
            Refused("no backup").caused_by(NO_CREDENTIALS),
            "no backup: store s3: no credentials found",
            "set AWS_ACCESS_KEY_ID",
        ),
        (
            Refused("no backup", remedy="wait").caused_by(NOT_MOUNTED),
            "no backup: store nas: /backups is missing",
            "wait",
        ),
        (
            Refused("no backup").caused_by(NOT_MOUNTED, NO_CREDENTIALS, NOT_MOUNTED),
            "no backup: store nas: /backups is missing; store s3: no credentials found",
            "mount it; set AWS_ACCESS_KEY_ID",
        ),
        (Refused.from_cause(NOT_MOUNTED), "store nas: /backups is missing", "mount it"),
        (
            HostUnreachable("no backup").caused_by(NOT_MOUNTED).or_else("replace it"),
            "no backup: store nas: /backups is missing",
            "mount it; if the host is permanently lost, replace it",
        ),
    ],
    ids=["its remedy", "own remedy", "each cause once", "another class", "with an alternative"],
)
def test_an_error_that_is_passed_on_keeps_its_class_and_remedy(
    error: EtcdFlowsError, message: str, remedy: str
) -> None:
    received_error = pickle.loads(pickle.dumps(error))  # noqa: S301 - as Prefect passes the errors of tasks
    assert (received_error.message, received_error.remedy) == (message, remedy)
    assert {type(cause) for cause in received_error.causes} == {StoreError}
