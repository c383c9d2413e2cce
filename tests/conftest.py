"""Fixtures for all tests, and the summary of tests that could not run on this machine."""

import gc
import os
import signal
import tempfile
from collections.abc import Callable, Generator, Iterator
from dataclasses import replace
from pathlib import Path

import hypothesis
import pytest

from tasks.base.config.current_cluster import use_cluster
from tasks.base.config.retries import RetrySettings
from tests.lab import releases
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab, lab_unavailable_reason, remove_abandoned_labs
from tests.support.cli.fork_server import FIRST_RUNS
from tests.support.cli.printed_commands import check_commands
from tests.support.config import etcd_specs
from tests.support.interruptions.report import write_report
from tests.support.skips import NOT_RUN, not_run

# No deadlines, because the machine may be busy. Only `make test-all` tries new examples in each run.
hypothesis.settings.register_profile(
    "patient", deadline=None, max_examples=50, derandomize=True, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.register_profile(
    "thorough", hypothesis.settings.get_profile("patient"), max_examples=300, derandomize=False
)
hypothesis.settings.load_profile("patient")

#: What `make test` runs besides the unit tests: one of each kind of test with real programs.
QUICK_TESTS = (
    "tests/e2e/test_tutorial.py",
    "tests/component/restore/test_graph.py",
    "tests/component/snapshots/test_frozen_stores.py",
    "tests/component/snapshots/test_store_format.py",
    "tests/component/snapshots/test_s3_options.py",
)

_lab_key = pytest.StashKey[Lab]()


def _worker() -> str:
    return os.environ.get("PYTEST_XDIST_WORKER", "main")


def pytest_configure(config: pytest.Config) -> None:
    """Isolate the tests from the user's Prefect settings and database, and re-enable SIGINT and SIGHUP.

    A shell without job control has its background jobs ignore SIGINT, nohup has its command ignore SIGHUP, and whatever
    they start inherits that: then no test could interrupt a run.
    """
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
        signal.signal(signal.SIGHUP, signal.SIG_DFL)
    for name in [name for name in os.environ if name.startswith("PREFECT_")]:
        del os.environ[name]
    home = tempfile.TemporaryDirectory(prefix="etcd-flows-tests-prefect-", ignore_cleanup_errors=True)
    config.add_cleanup(home.cleanup)
    check_commands(has_own_threads=True)
    os.environ["PREFECT_HOME"] = home.name
    os.environ.setdefault(FIRST_RUNS, home.name)  # set by the main process, for all workers


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol() -> Generator[None, object, object]:
    """Give tasks that a test calls outside of any flow a cluster for their commands, and short delays for retries."""
    cluster = replace(etcd_specs.make_cluster(), source=None, retries=RetrySettings(attempts=6, delays=(0.05,)))
    with use_cluster(cluster):
        return (yield)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the slow tests; and those that need the lab, which are skipped if this machine can't run it."""
    for item in items:
        if not item.nodeid.startswith(("tests/unit/", *QUICK_TESTS)):
            item.add_marker("slow")
    lab_tests = [item for item in items if "lab" in getattr(item, "fixturenames", ())]
    reason = lab_unavailable_reason() if lab_tests else None
    for item in lab_tests:
        item.add_marker("lab")
        if reason:
            item.add_marker(not_run(reason))


def pytest_collection_finish(session: pytest.Session) -> None:
    """Move this process into its lab's network before the first test: later, threads and servers would stay outside."""
    gc.freeze()  # all modules and tests stay until the end, and each full collection would visit them again
    if session.config.option.collectonly:
        return
    if lab_unavailable_reason() or not any(item.get_closest_marker("lab") for item in session.items):
        return
    remove_abandoned_labs()
    lab = Lab(f"{_worker()}-{os.getpid()}")
    session.config.stash[_lab_key] = lab
    session.config.add_cleanup(lab.close)
    lab.enter()


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> Generator[None]:
    """Print the interruption reports and the tests that did not run, right above the counts."""
    yield
    for line in write_report(terminalreporter):
        terminalreporter.write_line(line)
    for reason, count in _not_run(terminalreporter).items():
        terminalreporter.write_line(f"NOT RUN: {count} tests, because {reason}", red=True, bold=True)


def pytest_sessionfinish(session: pytest.Session) -> None:
    """Fail the run on CI if a test could not run."""
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    on_ci = os.environ.get("CI", "").lower() in {"1", "true", "yes"}
    if on_ci and reporter is not None and _not_run(reporter) and session.exitstatus == pytest.ExitCode.OK:
        session.exitstatus = pytest.ExitCode.TESTS_FAILED


def _not_run(reporter: pytest.TerminalReporter) -> dict[str, int]:
    counts: dict[str, int] = {}
    for report in reporter.stats.get("skipped", []):
        text = report.longrepr[2] if isinstance(report.longrepr, tuple) else str(report.longrepr)
        _, marker, reason = text.partition(NOT_RUN)
        if marker:
            counts[reason] = counts.get(reason, 0) + 1
    return counts


@pytest.fixture(scope="session")
def empty_home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A home directory without the releases that `make demo`, or the user's own runs, have downloaded."""
    return tmp_path_factory.mktemp("home")


@pytest.fixture(autouse=True)
def _hide_the_users_home(request: pytest.FixtureRequest, empty_home: Path) -> Iterator[None]:
    """What `make test` finds there would be missing on a new machine. Slow tests need its settings for npm and pip."""
    with pytest.MonkeyPatch.context() as patch:
        if not request.node.get_closest_marker("slow"):
            patch.setenv("ETCD_FLOWS_TEST_CACHE", str(releases.cache_dir()))
            patch.setenv("HOME", str(empty_home))
        yield


@pytest.fixture(scope="session")
def lab(request: pytest.FixtureRequest) -> Lab:
    """The lab of this process. Its hosts boot when a test requests them."""
    return request.config.stash[_lab_key]


@pytest.fixture
def fresh_hosts(lab: Lab) -> Callable[[int], list[LabHost]]:
    """``fresh_hosts(3)``: three booted hosts on pristine disks; no other lab host runs."""
    return lab.boot_fresh_hosts


@pytest.fixture(scope="session")
def etcd_binaries() -> Callable[[str], Path]:
    """``etcd_binaries("3.6.16")``: directory with that version's etcd, etcdctl and etcdutl."""

    def get(version: str = releases.VERSIONS[0]) -> Path:
        try:
            return releases.ensure_binaries(version)
        except releases.ReleaseUnavailable as error:
            pytest.skip(f"{NOT_RUN}{error}")

    return get


@pytest.fixture(scope="session")
def etcd_release_dir() -> Path:
    """A mirror, laid out like the official download tree, with the newest release of each supported minor version."""
    try:
        return releases.ensure_mirror()
    except releases.ReleaseUnavailable as error:
        pytest.skip(f"{NOT_RUN}{error}")


@pytest.fixture
def etcd_release_server(etcd_release_dir: Path) -> Iterator[str]:
    """URL of an HTTP mirror with the same content, on this process's loopback."""
    with releases.serve_directory(etcd_release_dir) as url:
        yield url
