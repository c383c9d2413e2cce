"""What retention learns only from the hosts: the source of an unfinished restore, and that it is too old for them."""

from hashlib import sha256
from pathlib import Path

import pytest

from flows.declarations.backups import DisasterRestore
from flows.disaster_restore import disaster_restore
from flows.runtime.cluster_flow import get_direct_flow
from tasks.errors import CommandFailed
from tests.lab.releases import VERSIONS
from tests.support.etcd.loopback import NAMES, run_loopback_cluster
from tests.support.interruptions.failing_step import failing_step

pytestmark = [pytest.mark.component, pytest.mark.timeout(600)]

KEEP_ONE = "  retention: {last: 1, hourly: 0, daily: 0, weekly: 0, monthly: 0, min_verified: 1}\n  verify: opened\n"


def test_the_source_is_kept_until_the_restore_is_given_up(etcd_release_dir: Path) -> None:
    with run_loopback_cluster(etcd_release_dir, VERSIONS[0], {}, KEEP_ONE) as members:
        source = members.run("snapshot-backup")["snapshot"]
        members.etcdctl(NAMES[0], "put written later")
        with failing_step(f"{NAMES[1]}/hold"), pytest.raises(CommandFailed):
            get_direct_flow(disaster_restore)(str(members.file), DisasterRestore(snapshot=source, confirm="demo"))

        def prune_and_explain() -> list[str]:
            (store,) = members.run("prune-snapshots")["stores"]
            return next(list(snapshot["reasons"]) for snapshot in store["snapshots"] if snapshot["id"] == source)

        members.run("snapshot-backup")
        assert prune_and_explain() == ["the source of an unfinished restore"]
        assert "unfinished restore" in str(members.run("prune-snapshots", "--remove", source, code=3))

        members.run("prune-data-dirs", "--keep", "0", "--confirm", "demo")
        assert prune_and_explain() == ["no rule keeps it"]


def test_a_host_with_a_newer_record_gets_backups_but_no_change_or_removal(etcd_release_dir: Path) -> None:
    with run_loopback_cluster(etcd_release_dir, VERSIONS[0], {}, KEEP_ONE) as members:
        first = members.run("snapshot-backup")["snapshot"]
        (record,) = Path(members.cluster.host(NAMES[0]).paths.data_dir).glob("*/timeline.json")
        (roots_copy,) = (members.root / NAMES[0]).rglob(f"{sha256(record.read_bytes()).hexdigest()}.json")
        newer = record.read_bytes().replace(b"{", b'{"format": "etcd-flows-timeline/2",', 1)
        record.write_bytes(newer)
        roots_copy.with_stem(sha256(newer).hexdigest()).write_bytes(newer)

        refusal = f"a newer release has written the timeline of the data on {NAMES[0]}"
        for command in (
            f"disaster-restore --snapshot {first} --confirm demo",
            "prune-data-dirs --keep 0 --confirm demo",
        ):
            assert refusal in str(members.run(*command.split(), code=3))
        assert refusal in str(members.run("check-cluster", code=3))
        backup = members.run("snapshot-backup", code=1)
        assert refusal in str(backup)
        assert {path.stem for path in members.root.glob("backups/demo/manifests/*")} == {first, backup["snapshot"]}
