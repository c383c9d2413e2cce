"""docs/tutorial.md and the README's first steps, as someone would follow them: on real hosts, by a login with sudo.

The tests go on where the last ended.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.support.cli.cluster_cli import ClusterCli, etcdctl
from tests.support.cli.docs_runner import DocsRunner, install_cli_wrapper
from tests.support.cli.fixtures import MakeProduct
from tests.support.s3.fixtures import running_s3
from tests.support.s3.server import S3Server

__all__ = ["running_s3"]

KEY = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p"
TESTER = "tests/e2e/test_tutorial.py"
PAGES = ("README.md", "docs/tutorial.md", "docs/automation.md")


@dataclass
class TutorialReader:
    """Someone with a machine, three hosts, and the pages."""

    product: ClusterCli
    hosts: list[LabHost]
    readme: DocsRunner
    tutorial: DocsRunner
    automation: DocsRunner

    @property
    def directory(self) -> Path:
        return self.product.directory


@pytest.fixture(scope="module")
def newcomer(
    lab: Lab, make_product: MakeProduct, running_s3: S3Server, etcd_release_dir: Path
) -> Iterator[TutorialReader]:
    missing = [tool for tool in ("age-keygen", "jq", "curl") if shutil.which(tool) is None]
    if missing:
        pytest.skip(f"NOT RUN: {' '.join(missing)} is not installed; as root, `make test-tools` installs it")
    product, hosts = make_product(), lab.fresh(3)
    for host in hosts:
        host.add_user("ubuntu")
    home = product.directory
    (home / ".ssh").mkdir(mode=0o700)
    (home / "backups").mkdir()
    shutil.copy(lab.client_key, home / ".ssh/id_ed25519")
    user = running_s3.owner
    keys = {"AWS_ACCESS_KEY_ID": user.access_key, "AWS_SECRET_ACCESS_KEY": user.secret_key}
    environ = product.environment(PATH=f"{install_cli_wrapper(home).parent}:/usr/local/bin:/usr/bin:/bin", **keys)
    readers = [DocsRunner(page, TESTER, home, environ) for page in PAGES]
    login = "ssh: {user: ubuntu}\n"
    bucket = f"bucket: {running_s3.make_bucket(lock=True)}, endpoint: {running_s3.tls_endpoint}, ca: {running_s3.ca}"
    for reader in readers:
        for host in hosts:
            reader.replace(f"10.0.0.1{host.number}", host.address)
        # The hosts' network is shut, and nothing is downloaded.
        reader.replace(login, f"{login}etcd: {{release: {{source: {etcd_release_dir}, cache: {product.cache}}}}}\n")
        reader.replace("/srv/backups", str(home / "backups"))
        reader.replace("bucket: etcd-backups, endpoint: https://s3.example.com", bucket)
        reader.learn(KEY, r"ublic key: (\S+)")
    tutorial_reader = TutorialReader(product, hosts, *readers)
    yield tutorial_reader
    for reader in readers:
        reader.leave()


def test_the_readme_builds_a_cluster_and_backs_it_up_to_a_bucket(newcomer: TutorialReader) -> None:
    """The README's."""
    output = newcomer.readme.follow("Your first cluster")
    assert "prod-a: cluster is healthy (3 members" in output
    newcomer.readme.type("age-keygen -o age.key")
    output = newcomer.readme.follow("Your first backup", then={"snapshots.yaml": "cat snapshots.yaml >>prod-a.yaml"})
    assert [line.split()[1] for line in output.splitlines() if line.startswith(("local ", "offsite "))][:2] == [
        "stored"
    ] * 2
    newcomer.tutorial.type("rm age.key")


@pytest.mark.extended  # the test before follows the README, which is the shorter way to the same commands
def test_the_tutorial_builds_backs_up_and_restores_a_cluster(newcomer: TutorialReader) -> None:
    reader, hosts = newcomer.tutorial, newcomer.hosts
    newcomer.readme.type("etcd-flows destroy-cluster prod-a.yaml --confirm prod-a --delete-data")
    reader.follow("1")
    assert "0 errors" in reader.follow("2")
    built = reader.follow("3")
    assert "prod-a: cluster is healthy (3 members" in built
    assert "prod-a: healthy" in built
    assert "nothing to do" in reader.type("etcd-flows bootstrap-cluster prod-a.yaml")
    etcdctl(hosts[0], "put greeting hello")

    assert "stored" in reader.follow("4")
    assert "restored" in reader.type("etcd-flows snapshots list with-backups.yaml")

    for host in hosts:
        host.exec("systemctl stop etcd; rm -r /var/lib/etcd/*")
    output = reader.follow("5")
    assert "etcd is inactive" in output
    assert "exit code 1" in output
    assert "clients could write" in output
    assert etcdctl(hosts[2], "get greeting --print-value-only").strip() == "hello"


@pytest.mark.extended  # tests/component/test_serve.py does the same on one machine
def test_the_documented_server_backs_up_and_restores_through_the_api(newcomer: TutorialReader) -> None:
    """On what the last test left. The same lines again are another run; without a server they end with an error."""
    automation, tutorial, hosts = newcomer.automation, newcomer.tutorial, newcomer.hosts
    for reader in (automation, tutorial):
        del reader.environ["PREFECT_API_URL"], reader.environ["PREFECT_HOME"]
    assert "completed: prod-a: snapshot" in tutorial.follow("6")
    # So soon after a restore one has to say that it is meant.
    automation.replace('"confirm": "prod-a",', '"confirm": "prod-a", "again": true,')
    plan, restore, _approval = (block.text for block in automation.chapter("With curl"))
    assert json.loads(automation.type(plan))["state_type"] == "SCHEDULED"
    for _ in range(2):
        etcdctl(hosts[0], "put greeting changed")
        assert "restored" in automation.type(restore)
        assert etcdctl(hosts[1], "get greeting --print-value-only").strip() == "hello"
    assert "exit code 3" in automation.follow("From a script")
    assert tutorial.leave() == 0
    output = automation.type(f"({restore}) || echo exit code $?")
    assert "RESTORE OF prod-a NOT CONFIRMED: run was not started" in output
    assert "exit code 1" in output
    tutorial.follow("7")
    assert hosts[0].exec("ls /var/lib/etcd 2>/dev/null", check=False) == ""


@pytest.mark.extended  # it is about the tests before
def test_every_command_marked_as_tested_was_run(newcomer: TutorialReader) -> None:
    assert newcomer.readme.skipped_commands() == []
    assert newcomer.tutorial.skipped_commands() == []
    assert newcomer.automation.skipped_commands() == []
