"""A real member is reset to an image, passes its last backup, and compacts: backups, checks and retention."""

import shutil
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.cli.outputs import assert_matches_schema, invoke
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


def test_without_a_backup_only_a_deep_check_can_tell_and_it_records_that(site: Site) -> None:
    precious = site.back_up()
    site.reset()
    state, evidence = site.judge_data()
    assert (state, f"not compared with snapshot {precious}" in evidence) == ("not made", True)
    assert site.judge_data("--deep")[0] == "broken"
    assert site.judge_data()[0] == "broken"


def test_compactions_alone_are_no_difference_and_keep_no_backup(site: Site) -> None:
    site.back_up()
    site.write_and_compact("precious", 3)
    newest = site.back_up()
    assert site.list_ids() == {newest}
    site.write_and_compact("old", 3)
    assert site.judge_data("--deep") == ("kept", f"no key contradicts snapshot {newest}")


def test_a_backup_is_kept_until_a_comparison_that_has_failed_is_repeated(site: Site) -> None:
    precious = site.back_up()
    site.reset()
    (data,) = (site.directory / "backups/k/data" / precious).iterdir()
    content = data.read_bytes()
    data.chmod(0o600)
    data.write_bytes(content[::-1])
    site.back_up()
    site.run("prune-snapshots")
    assert precious in site.list_ids()
    state, evidence = site.judge_data()
    assert (state, f"not compared with {precious}" in evidence) == ("not made", True)

    data.write_bytes(content)
    site.back_up(code=1)
    assert site.judge_data()[0] == "broken"


def test_a_machine_without_the_age_key_says_so_and_one_with_it_compares_later(site: Site) -> None:
    file, key = site.directory / "k.yaml", site.directory / "age.key"
    file.write_text(file.read_text().replace("last: 1", "last: 2"))
    key.rename(key.with_suffix(".away"))
    precious = site.back_up()
    site.reset()
    site.back_up()
    state, evidence = site.judge_data("--deep")
    assert (state, f"not compared with {precious}: this machine lacks the age key" in evidence) == ("not made", True)

    key.with_suffix(".away").rename(key)
    assert site.judge_data("--deep")[0] == "broken"
