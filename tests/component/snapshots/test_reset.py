"""A real member is reset to an image, passes its last backup, and compacts: backups, checks and retention."""

import shutil
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import yaml

from tasks.data.copies.host_copies import RunningMembers
from tests.support.cli.outputs import assert_matches_schema, invoke
from tests.support.etcd.loopback import CLI
from tests.support.etcd.members import Member, raw_client
from tests.support.snapshots.encryption import IDENTITY, RECIPIENT

pytestmark = pytest.mark.component


@dataclass
class Site:
    """A member with an image, and encrypted backups of which the rules keep only the last one."""

    member: Member
    directory: Path

    def run(self, command: str, *words: str, code: int = 0) -> Any:
        result = invoke([*command.split(), str(self.directory / "k.yaml"), *words, "--json"])
        assert result.exit_code == code, (result.output, result.exc_info)
        return assert_matches_schema(command.replace(" ", "-"), result.stdout)

    def back_up(self, *words: str, code: int = 0) -> str:
        return str(self.run("snapshot-backup", *words, code=code)["snapshot"])

    def judge_data(self, *words: str) -> tuple[str, str]:
        """Return the state and the evidence of "has its data"."""
        result = invoke(["check-cluster", str(self.directory / "k.yaml"), *words, "--json"])
        promises = assert_matches_schema("check-cluster", result.stdout)["promises"]
        return next((item["state"], item["evidence"]) for item in promises if item["name"] == "has its data")

    def write_and_compact(self, prefix: str, count: int) -> None:
        with self.member.client() as client:
            revisions = [client.put(f"/{prefix}/{number}".encode(), b"v") for number in range(count)]
            raw_client(client).compact(revisions[-1], physical=True)

    def copy_data(self, source: Path | str, target: Path | str) -> None:
        self.member.stop()
        shutil.rmtree(target, ignore_errors=True)
        shutil.copytree(source, target)
        self.member.start()

    def reset(self) -> None:
        self.copy_data(self.directory / "image", self.member.host.paths.data_dir)
        self.write_and_compact("other", 12)

    def list_leases(self) -> set[str]:
        return set(self.member.etcdctl("lease", "list").stdout.split()[3:])

    def edit(self, section: str, **settings: Any) -> None:
        file = self.directory / "k.yaml"
        content = yaml.safe_load(file.read_text())
        content[section] |= settings
        file.write_text(yaml.safe_dump(content))

    def list_ids(self) -> set[str]:
        return {path.stem for path in (self.directory / "backups/k/manifests").iterdir()}


@pytest.fixture
def site(make_members: Callable[..., list[Member]], tmp_path: Path, etcd_release_dir: Path) -> Site:
    (member,) = make_members()
    certificate = member.endpoint.certificate
    assert certificate
    (tmp_path / "backups").mkdir()
    (tmp_path / "age.key").touch(0o600)
    (tmp_path / "age.key").write_text(IDENTITY)
    content = {
        "name": "k",
        "endpoints": [member.host.client_url],
        "client_certificate": {name: str(getattr(certificate, name)) for name in ("ca", "cert", "key")},
        "etcd": {"release": {"source": str(etcd_release_dir), "cache": str(tmp_path / "cache")}},
        "pki": {"state_dir": str(tmp_path / "state")},
        "snapshots": {
            "stores": [{"name": "local", "directory": str(tmp_path / "backups")}],
            "encryption": {"recipients": [RECIPIENT], "identity": f"file:{tmp_path}/age.key"},
            "retention": {"last": 1, "hourly": 0, "daily": 0, "weekly": 0, "monthly": 0},
        },
    }
    (tmp_path / "k.yaml").write_text(yaml.safe_dump(content))
    site = Site(member, tmp_path)
    member.start()
    site.write_and_compact("old", 20)
    site.copy_data(member.host.paths.data_dir, tmp_path / "image")
    site.write_and_compact("precious", 5)
    return site


def test_the_next_backup_notices_it_and_the_lost_keys_are_kept_until_a_confirmation(site: Site) -> None:
    precious = site.back_up()
    site.reset()
    site.back_up(code=1)
    site.write_and_compact("later", 3)
    newest = site.back_up(code=1)
    assert site.list_ids() >= {precious, newest}
    state, evidence = site.judge_data()
    assert (state, precious in evidence) == ("broken", True)
    assert not any(b"/other/" in path.read_bytes() for path in (site.directory / "backups").rglob("*.json"))

    site.back_up("--accept", "current-data")
    assert site.judge_data()[0] == "kept"


def test_the_hourly_check_notices_it_without_the_age_key_although_only_one_key_was_overwritten(site: Site) -> None:
    precious = site.back_up()
    site.copy_data(site.directory / "image", site.member.host.paths.data_dir)
    with site.member.client() as client:
        raw_client(client).compact(max(client.put(b"/leader", b"v") for _ in range(12)), physical=True)
    (site.directory / "age.key").unlink()
    state, evidence = site.judge_data()
    assert (state, precious in evidence, "only revoked" in evidence) == ("broken", True, True)
    site.back_up(code=1)
    assert precious in site.list_ids()


def test_a_busy_cluster_has_its_data_and_one_lease_and_no_snapshot_is_read(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr("tasks.data.snapshots.repository.Repository.download")
    for _ in range(3):
        newest = site.back_up()
        site.write_and_compact("precious", 3)
    assert (site.list_ids(), len(site.list_leases())) == ({newest}, 1)
    assert site.judge_data() == ("kept", f"it has the lease of backup {newest}, so it was not reset since")


@pytest.mark.parametrize(("is_compacted", "expected"), [(False, "kept"), (True, "broken")])
def test_a_revoked_lease_is_missing_data_unless_a_hash_shows_more(
    site: Site, is_compacted: bool, expected: str
) -> None:
    site.back_up()
    site.member.etcdctl("lease", "revoke", *site.list_leases())
    if is_compacted:
        site.write_and_compact("later", 3)
    assert site.judge_data()[0] == expected
    site.write_and_compact("later", 3)
    site.back_up(code=int(is_compacted))


def test_a_lease_that_has_got_a_key_is_not_revoked(site: Site) -> None:
    site.back_up()
    site.member.etcdctl("put", "/attached", "v", "--lease", *site.list_leases())
    site.back_up()
    assert "/attached" in site.member.etcdctl("get", "/attached").stdout


def test_a_full_cluster_is_backed_up_without_a_lease_and_that_backup_stays(site: Site) -> None:
    site.back_up()
    with site.member.client() as client:
        raw_client(client).create_alarm(int(client.status().member_id, 16))
        raw_client(client).delete("/old/0")
        full = site.back_up()
        client.clear_alarms()
    site.write_and_compact("later", 3)
    state, evidence = site.judge_data()
    assert (state, f"not compared with snapshot {full}" in evidence) == ("not made", True)
    for _ in range(2):
        newest = site.back_up()
        site.write_and_compact("later", 3)
    assert (site.list_ids(), site.judge_data()[0], len(site.list_leases())) == ({full, newest}, "kept", 1)


def test_a_reset_is_noticed_although_the_newest_backup_was_lost(site: Site) -> None:
    precious = site.back_up("--reason", "so that it is kept")
    site.write_and_compact("later", 3)
    (site.directory / f"backups/k/manifests/{site.back_up()}.json").unlink()
    shutil.rmtree(site.directory / "state/clusters/k")  # as on another worker, which has never seen that backup
    site.reset()
    state, evidence = site.judge_data()
    assert (state, precious in evidence) == ("broken", True)


def test_a_store_that_was_away_raises_no_alarm_and_keeps_only_one_more_lease(site: Site) -> None:
    local, other = ({"name": name, "directory": str(site.directory / name)} for name in ("backups", "other"))
    (site.directory / "other").mkdir()
    site.edit("snapshots", stores=[local, other])
    site.back_up()
    (site.directory / "other").rename(site.directory / "away")
    for _ in range(3):
        site.write_and_compact("later", 3)
        site.back_up(code=1)
    assert len(site.list_leases()) == 2
    (site.directory / "away").rename(site.directory / "other")
    site.edit("snapshots", stores=[other])
    assert site.judge_data()[0] == "kept"
    site.edit("snapshots", stores=[local, other])
    site.back_up()
    assert len(site.list_leases()) == 1


def test_machines_revoke_only_their_own_leases_also_without_their_records(site: Site) -> None:
    keys = []
    for name in ("first", "second"):
        site.edit("pki", state_dir=str(site.directory / name))
        keys.append(invoke(["snapshots", "key", str(site.directory / "k.yaml")]).stdout.strip())
    site.edit("snapshots", signing={"trusted_keys": keys}, retention={"last": 9})
    for name in ("first", "second", "second", "first", "second"):
        site.edit("pki", state_dir=str(site.directory / name))
        shutil.rmtree(site.directory / name / "clusters/k/witnesses", ignore_errors=True)
        site.back_up()
        site.write_and_compact("later", 3)
    assert (site.judge_data()[0], len(site.list_leases())) == ("kept", 2)


@pytest.mark.parametrize(
    "step",
    [
        "tasks.data.snapshots.capture.upload.sign_manifest",
        "tasks.data.copies.new_backup.compare_backup_with_earlier_ones",
        "tasks.data.copies.new_backup.revoke_earlier_witnesses",
    ],
)
def test_the_next_backup_finishes_what_failed_runs_have_left(site: Site, step: str) -> None:
    site.back_up()
    with pytest.MonkeyPatch.context() as patch:
        patch.delattr(step)
        for _ in range(2):
            site.write_and_compact("later", 3)
            assert invoke(["snapshot-backup", str(site.directory / "k.yaml")]).exit_code
    assert (site.judge_data()[0], len(site.list_leases())) == ("kept", 3)
    newest = site.back_up()
    assert (site.list_ids(), len(site.list_leases())) == ({newest}, 1)


def test_a_backup_between_the_listing_of_a_check_and_its_question_raises_no_alarm(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.back_up()
    site.write_and_compact("later", 3)
    has_witness = RunningMembers.has_witness

    def back_up_first(members: RunningMembers, lease_id: str) -> bool:
        subprocess.run([*CLI, "snapshot-backup", site.directory / "k.yaml"], check=True, capture_output=True)
        return has_witness(members, lease_id)

    monkeypatch.setattr(RunningMembers, "has_witness", back_up_first)
    assert site.judge_data()[0] == "not made"
    monkeypatch.undo()
    assert site.judge_data()[0] == "kept"
