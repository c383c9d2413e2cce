"""check-cluster fails if the backups are missing, can't be decrypted, or are only on a member's own disk."""

import json
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from tasks.base.config.load import load_cluster
from tasks.machines.pki.client import get_operator_client_files
from tests.support.cli.checks import assert_no_error, list_broken_promises
from tests.support.cli.fork_server import FORK_SERVER
from tests.support.etcd.loopback import CLI
from tests.support.prefect.demo_site import CLUSTER, DemoSite, create_demo_cluster
from tests.support.snapshots.encryption import IDENTITY, RECIPIENT

pytestmark = pytest.mark.component

BACKUP_PROMISES = ["is backed up", "can be restored"]


@pytest.fixture
def site() -> Iterator[DemoSite]:
    """One member. The store `local` is on its disk, and `offsite` is not."""
    with create_demo_cluster(member_count=1) as created_site:
        yield created_site


def edit_snapshot_settings(site: DemoSite, **settings: Any) -> None:
    document = yaml.safe_load(site.cluster_file.read_text())
    document["snapshots"] |= settings
    site.cluster_file.write_text(yaml.safe_dump(document))


def check(site: DemoSite, *options: str) -> dict[str, Any]:
    """Return the report, which has no error, and the exit code that its promises ask for."""
    result = FORK_SERVER.run([*CLI, "check-cluster", CLUSTER, *options, "--json"], site.directory, site.environ)
    report: dict[str, Any] = json.loads(result.stdout)
    assert_no_error(report, result.returncode)
    return report


def test_the_check_fails_without_a_backup_and_without_the_age_key(site: DemoSite) -> None:
    key = site.directory / "age.key"
    key.touch(0o600)
    key.write_text(IDENTITY)
    encryption = {"identity": f"file:{key}", "recipients": [RECIPIENT], "copied_keys": [RECIPIENT]}
    edit_snapshot_settings(site, encryption=encryption)
    assert list_broken_promises(check(site, "--accept", "same-disk")) == BACKUP_PROMISES
    site.run("snapshot-backup", CLUSTER)
    assert check(site)["ok"]
    key.unlink()
    assert list_broken_promises(check(site)) == ["can be restored"]


def test_backups_only_on_the_members_disk_fail_the_check_unless_that_is_accepted(site: DemoSite) -> None:
    edit_snapshot_settings(site, stores=[{"name": "local", "directory": str(site.directory / "backups")}])
    site.run("snapshot-backup", CLUSTER, "--accept", "earlier-settings")
    report = check(site)
    assert list_broken_promises(report) == BACKUP_PROMISES
    assert "on the same disk as etcd-01" in report["promises"][-1]["evidence"]
    report = check(site, "--accept", "same-disk")
    assert (report["ok"], report["verdict"]) == (True, "waived")


def test_without_ssh_the_system_disk_of_a_member_on_this_machine_is_its_own(site: DemoSite) -> None:
    cluster = load_cluster(site.cluster_file).cluster
    login = get_operator_client_files(cluster)
    document = yaml.safe_load(site.cluster_file.read_text())
    document["endpoints"] = [host.client_url for host in cluster.hosts]
    document["client_certificate"] = {"ca": str(login.ca), "cert": str(login.cert), "key": str(login.key)}
    del document["hosts"], document["ssh"], document["etcd"]["version"]
    site.cluster_file.write_text(yaml.safe_dump(document))
    with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:
        if Path(directory).stat().st_dev != Path("/").stat().st_dev:
            pytest.skip("/var/tmp is not on the system's file system")
        edit_snapshot_settings(site, stores=[{"name": "local", "directory": directory}])
        site.run("snapshot-backup", CLUSTER)
        assert list_broken_promises(check(site)) == BACKUP_PROMISES
