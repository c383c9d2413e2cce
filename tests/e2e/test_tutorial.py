"""docs/tutorial.md and the README's first steps, followed on real hosts, with a login that has sudo.

The tests share the hosts, and run in order.
"""

import json
import re
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
import yaml

from tasks.base.config.release import RELEASES_VARIABLE
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.support.cli.cluster_cli import ClusterCli, etcdctl
from tests.support.cli.docs_runner import DocsRunner, link_installed_program
from tests.support.cli.fixtures import MakeProduct
from tests.support.monitoring.grafana import stand_in_grafana_release
from tests.support.monitoring.monitored_cluster import install_alertmanager_templates, release_settings
from tests.support.s3.fixtures import running_s3
from tests.support.s3.server import S3Server

__all__ = ["running_s3"]

KEY = "age1..."
TESTER = "tests/e2e/test_tutorial.py"
PAGES = ("README.md", "docs/tutorial.md", "docs/automation.md", "docs/offsite.md")


@dataclass
class TutorialReader:
    """A reader of the guides, with a machine and three hosts."""

    product: ClusterCli
    hosts: list[LabHost]
    readme: DocsRunner
    tutorial: DocsRunner
    automation: DocsRunner
    offsite: DocsRunner

    @property
    def directory(self) -> Path:
        return self.product.directory


@pytest.fixture(scope="module")
def newcomer(lab: Lab, make_product: MakeProduct, etcd_release_dir: Path) -> Iterator[TutorialReader]:
    missing_tools = [tool for tool in ("age-keygen", "jq", "curl") if shutil.which(tool) is None]
    if missing_tools:
        pytest.skip(f"NOT RUN: {' '.join(missing_tools)} is not installed; as root, `make test-tools` installs it")
    product, hosts = make_product(), lab.boot_fresh_hosts(3)
    for host in hosts:
        host.add_user("ubuntu")
    home = product.directory
    (home / ".ssh").mkdir(mode=0o700)
    (home / "backups").mkdir()
    shutil.copy(lab.client_key, home / ".ssh/id_ed25519")
    path = f"{link_installed_program(home).parent}:/usr/local/bin:/usr/bin:/bin"
    # The lab has no internet access, so nothing is downloaded.
    environ = product.environment(PATH=path, **{RELEASES_VARIABLE: str(etcd_release_dir)})
    readers = [DocsRunner(page, TESTER, home, environ) for page in PAGES]
    for reader in readers:
        for host in hosts:
            reader.replace(f"10.0.0.1{host.number}", host.address)
        reader.replace("/srv/backups", str(home / "backups"))
        reader.replace("etcd-flows init", "yes | etcd-flows init")
        reader.replace_from_output(KEY, r"ublic key: (\S+)")
    tutorial_reader = TutorialReader(product, hosts, *readers)
    yield tutorial_reader
    for reader in readers:
        reader.stop_serve()


def _commands_of_the_four_flows(newcomer: TutorialReader) -> list[list[str]]:
    """The commands of ``init``, and those of each flow."""
    return [block.commands for block in newcomer.readme.chapter("The four flows")]


def test_the_readme_builds_backs_up_and_restores_a_cluster(newcomer: TutorialReader) -> None:
    reader, hosts = newcomer.readme, newcomer.hosts
    init, bootstrap, _, backup, restore = _commands_of_the_four_flows(newcomer)
    *_, built = map(reader.run_commands, [*init, *bootstrap])
    assert "prod-a: cluster is healthy (3 members" in built
    assert built.index("steps on 3 hosts (plan") < built.index("created a new CA"), "the plan comes before any change"
    etcdctl(hosts[0], "put greeting hello")
    assert "was restored successfully" in "".join(map(reader.run_commands, backup))
    assert list((newcomer.directory / "backups").glob("prod-a/data/*/snapshot.db*.age"))
    etcdctl(hosts[0], "put greeting changed")
    assert "clients could write" in "".join(map(reader.run_commands, restore))
    assert etcdctl(hosts[2], "get greeting --print-value-only").strip() == "hello"


@pytest.mark.extended  # test_monitoring.py runs the same flow
def test_the_readme_enables_monitoring(newcomer: TutorialReader) -> None:
    reader = newcomer.readme
    install_alertmanager_templates(newcomer.hosts[0])
    # The releases here are made from Debian's packages, and Grafana is a stand-in.
    programs = release_settings() | {"grafana": {"release": stand_in_grafana_release()}}
    reader.replace("{machine: etcd-01}}", f"{{machine: etcd-01}}, {json.dumps(programs)[1:]}")
    _, _, monitoring, _, _ = _commands_of_the_four_flows(newcomer)
    assert "Grafana: http://127.0.0.1:3000" in "".join(map(reader.run_commands, monitoring))


def _use_new_bucket(reader: DocsRunner, server: S3Server) -> str:
    """Put a new bucket in place of the page's, and its credentials into the environment; returns its name."""
    bucket = server.make_bucket()
    reader.replace("etcd-backups", bucket)
    reader.replace("https://s3.example.com", server.endpoint)
    reader.environ |= {"AWS_ACCESS_KEY_ID": server.owner.access_key, "AWS_SECRET_ACCESS_KEY": server.owner.secret_key}
    return bucket


def _count_snapshots(server: S3Server, bucket: str) -> int:
    return len(server.client().list_objects_v2(Bucket=bucket, Prefix="prod-a/manifests/").get("Contents", []))


@pytest.mark.extended  # test_backup.py backs up to the same server
def test_the_cluster_of_the_readme_is_backed_up_to_s3(newcomer: TutorialReader, running_s3: S3Server) -> None:
    reader, file = newcomer.offsite, newcomer.directory / "prod-a.yaml"
    bucket = _use_new_bucket(reader, running_s3)
    stores, _ = reader.chapter("Back up to S3")
    settings = yaml.safe_load(file.read_text())
    settings["snapshots"] |= yaml.safe_load(reader.substitute(stores.text))["snapshots"]
    file.write_text(yaml.safe_dump(settings))
    assert "from store offsite was restored successfully" in reader.run_chapter("Back up to S3")
    assert _count_snapshots(running_s3, bucket) == 1


@pytest.mark.extended  # the first test follows the README, which is the shorter way to the same commands
def test_the_tutorial_builds_backs_up_and_restores_a_cluster(newcomer: TutorialReader) -> None:
    reader, hosts = newcomer.tutorial, newcomer.hosts
    newcomer.readme.run_commands("etcd-flows destroy-cluster prod-a.yaml --confirm prod-a --delete-data")
    reader.run_chapter("1")
    assert "0 errors" in reader.run_chapter("2")
    chapter_output = reader.run_chapter("3")
    assert "prod-a: cluster is healthy (3 members" in chapter_output
    assert "prod-a: serving, but backups need attention" in chapter_output, "there is no store yet"
    assert "nothing to do" in reader.run_commands("etcd-flows bootstrap-cluster prod-a.yaml")
    etcdctl(hosts[0], "put greeting hello")

    assert "stored" in reader.run_chapter("4")
    assert "restored" in reader.run_commands("etcd-flows snapshots list with-backups.yaml")

    for host in hosts:
        host.exec("systemctl stop etcd; rm -r /var/lib/etcd/*")
    output = reader.run_chapter("5")
    assert "diagnosis: no-data" in output
    assert "exit code 1" in output
    assert "clients could write" in output
    assert etcdctl(hosts[2], "get greeting --print-value-only").strip() == "hello"


@pytest.mark.extended  # tests/component/test_serve.py does the same on one machine
def test_the_documented_server_backs_up_and_restores_through_the_api(newcomer: TutorialReader) -> None:
    """Uses the previous test's cluster. Repeating the commands starts another run; without a server, they fail."""
    automation, tutorial, hosts = newcomer.automation, newcomer.tutorial, newcomer.hosts
    for reader in (automation, tutorial):
        del reader.environ["PREFECT_HOME"]
    assert "completed: prod-a: snapshot" in tutorial.run_chapter("6")
    plan, restore, _approval = (block.text for block in automation.chapter("With curl"))
    assert json.loads(automation.run_commands(plan))["state_type"] == "SCHEDULED"
    etcdctl(hosts[0], "put greeting changed")
    (snapshot,) = re.findall(r"restored from ([\w-]+)", automation.run_commands(restore))
    assert etcdctl(hosts[1], "get greeting --print-value-only").strip() == "hello"
    etcdctl(hosts[0], "put greeting changed")
    repeated = restore.replace('"latest"', f'"{snapshot}"')
    refusal = automation.run_commands(f"({repeated}) || echo exit code $?")
    for text in ("NOT CONFIRMED", "clients have written since", "Again: on", "exit code 1"):
        assert text in refusal
    assert "restored" in automation.run_commands(repeated.replace('"confirm"', '"again": true, "confirm"'))
    assert etcdctl(hosts[1], "get greeting --print-value-only").strip() == "hello"
    assert "exit code 3" in automation.run_chapter("From a script")
    assert tutorial.stop_serve() == 0
    output = automation.run_commands(f"({restore}) || echo exit code $?")
    assert "RESTORE OF prod-a NOT CONFIRMED: run was not started" in output
    assert "exit code 1" in output
    tutorial.run_chapter("7")
    assert hosts[0].exec("ls /var/lib/etcd 2>/dev/null", check=False) == ""


@pytest.mark.extended  # it checks the previous tests
def test_every_command_marked_as_tested_was_run(newcomer: TutorialReader) -> None:
    assert newcomer.readme.skipped_commands() == []
    assert newcomer.tutorial.skipped_commands() == []
    assert newcomer.automation.skipped_commands() == []
    assert newcomer.offsite.skipped_commands() == []
