"""What a salvage writes and reports, compared with what real members of etcd 3.4 to 3.7 had."""

import errno
import json
import os
import random
import re
import shlex
import shutil
import subprocess
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path

import pytest

from tasks.base.config.recovery_target import FALLBACK_LEASE_TTL_SECONDS
from tasks.data.snapshots.database.bolt_file import (
    BRANCH_ELEMENT,
    BRANCH_PAGE,
    BUCKET_HEADER,
    LEAF_ELEMENT,
    LEAF_PAGE,
    PAGE_HEADER,
    BoltEditor,
    BoltFile,
    create_empty_bolt_file,
    encode_meta_page,
)
from tasks.data.snapshots.database.contents import CHECKSUM_TRAILER_BYTES, append_checksum, read_database_contents
from tasks.data.snapshots.salvage.pages import DamagedFile
from tasks.data.snapshots.salvage.snapshot import salvage_database
from tasks.data.snapshots.verify.temporary_member import TEMP_MEMBER_RESTORE_FLAGS
from tasks.errors import InputError, SnapshotDamaged
from tasks.machines.hosts.data_dir_files import MEMBER_DB_PATH
from tasks.machines.releases.etcd_versions import DEFAULT_ETCD_VERSION
from tests.support.cli.outputs import assert_matches_schema, invoke
from tests.support.etcd.members import raw_client
from tests.support.snapshots.etcd_tools import save_snapshot
from tests.support.snapshots.real_databases import (
    RealDatabase,
    find_programs,
    list_log_files,
    read_keys,
    run_etcd,
    run_etcdctl,
    run_restored_etcd,
    start_next_log_file,
    write_real_database,
)
from tests.support.snapshots.salvage_trials import (
    DAMAGES,
    PAGE_BYTES,
    VERSIONS,
    DamageableFile,
    InputKind,
    SalvageTrial,
    get_release,
    use_test_releases,
    write_input,
)

pytestmark = pytest.mark.component

GetTruth = Callable[[str], RealDatabase]
INPUT_KINDS: tuple[InputKind, ...] = ("directory", "database", "snapshot")


@pytest.fixture(scope="module")
def get_truth(tmp_path_factory: pytest.TempPathFactory) -> GetTruth:
    return cache(lambda version: write_real_database(version, tmp_path_factory.mktemp("truth"), changes=400))


@pytest.fixture
def truth(get_truth: GetTruth) -> RealDatabase:
    return get_truth(DEFAULT_ETCD_VERSION)


@pytest.fixture(scope="module")
def purged_truth(tmp_path_factory: pytest.TempPathFactory) -> RealDatabase:
    return write_real_database(DEFAULT_ETCD_VERSION, tmp_path_factory.mktemp("purged"), changes=400, purges_log=True)


@pytest.fixture
def disk(truth: RealDatabase) -> DamageableFile:
    return DamageableFile(truth.database, truth.older_files, random.Random(0))


def assert_honest(trial: SalvageTrial) -> None:
    assert trial.find_false_claims() == [], (trial.damage, trial.salvage)
    # A restore compares this number with that of the restored cluster.
    assert read_database_contents(trial.snapshot).keys == trial.salvage.keys == len(trial.read_keys())


def assert_etcd_works(trial: SalvageTrial) -> None:
    with run_restored_etcd(trial.truth.version, trial.snapshot) as client:
        assert read_keys(client) == trial.read_keys()
        assert client.put(b"/new", b"x") == trial.salvage.revision + 1
        client.compact(trial.salvage.revision + 1, 30)


@pytest.mark.parametrize("version", VERSIONS)
def test_an_undamaged_input_keeps_its_hash_leases_users_and_roles(
    get_truth: GetTruth, version: str, tmp_path: Path
) -> None:
    truth = get_truth(version)
    trials = [SalvageTrial.run(truth, kind, "", 0, tmp_path / kind) for kind in INPUT_KINDS]
    assert [(trial.salvage.verdict, trial.salvage.damage, trial.doubts) for trial in trials] == [
        ("exact", [], {}),
        ("unverified", [], {}),
        ("unverified", [], {}),
    ]
    with BoltFile(truth.database) as original, BoltFile(trials[1].snapshot) as copy:
        assert original.buckets().keys() == copy.buckets().keys()
        for bucket in original.buckets():
            assert list(original.items(bucket)) == list(copy.items(bucket)), bucket
    with run_restored_etcd(version, trials[0].snapshot) as client:
        assert (client.hash_kv(), read_keys(client)) == (truth.hash, truth.keys)
        assert run_etcdctl(version, client, "user", "list") == "root\n"


@pytest.mark.parametrize("version", VERSIONS)
def test_no_damage_leads_to_a_false_claim_and_etcd_starts_on_the_result(
    get_truth: GetTruth, version: str, tmp_path: Path
) -> None:
    for number, damage in enumerate(DAMAGES, VERSIONS.index(version)):
        kind = INPUT_KINDS[number % 2 + 1] if number % 8 else "directory"  # a replay takes longer
        trial = SalvageTrial.run(get_truth(version), kind, damage, number, tmp_path / "trial")
        assert_honest(trial)
    assert_etcd_works(trial)


@pytest.mark.extended  # the same with each kind of input, more seeds, and etcd on every result
@pytest.mark.timeout(900)
@pytest.mark.parametrize("version", VERSIONS)
def test_etcd_starts_after_every_kind_of_damage(get_truth: GetTruth, version: str, tmp_path: Path) -> None:
    for damage in DAMAGES:
        for seed in range(6):
            trial = SalvageTrial.run(get_truth(version), INPUT_KINDS[seed % 3], damage, seed, tmp_path / "trial")
            assert_honest(trial)
            if seed < 2:
                assert_etcd_works(trial)


@pytest.mark.parametrize(
    ("kind", "verdict"), list(zip(INPUT_KINDS, ("exact", "unverified", "unverified"), strict=True))
)
@pytest.mark.parametrize("page", [0, 1])
def test_nothing_is_lost_with_either_meta_page(
    truth: RealDatabase, kind: InputKind, verdict: str, page: int, tmp_path: Path
) -> None:
    disk = DamageableFile(truth.snapshot if kind == "snapshot" else truth.database, [], random.Random(0))
    disk.scramble(page)
    trial = SalvageTrial.run_on(truth, kind, bytes(disk.data), tmp_path / "trial")
    assert (trial.salvage.verdict, trial.salvage.damage) == (verdict, [f"meta page {page} is damaged"])
    assert trial.read_keys() == truth.keys


def test_a_broken_freelist_loses_nothing(truth: RealDatabase, disk: DamageableFile, tmp_path: Path) -> None:
    """Only etcd before 3.3 and other programs write the list, so the meta page is made to refer to one."""
    page = disk.meta.transaction % 2
    meta = disk.meta._replace(free_list=disk.meta.pages, pages=disk.meta.pages + 1)
    disk.data[page * PAGE_BYTES : (page + 1) * PAGE_BYTES] = encode_meta_page(page, meta)
    disk.scramble(meta.free_list)
    salvage = SalvageTrial.run_on(truth, "directory", bytes(disk.data), tmp_path / "trial").salvage
    assert (salvage.verdict, ["freelist" in text for text in salvage.damage]) == ("exact", [True])


@pytest.mark.parametrize(
    ("kind", "verdict", "doubt"),
    [("directory", "inexact", "log"), ("database", "unverified", None), ("snapshot", "inexact", None)],
)
def test_one_changed_byte_in_a_value_is_never_exact(
    purged_truth: RealDatabase, kind: InputKind, verdict: str, doubt: str | None, tmp_path: Path
) -> None:
    truth = purged_truth
    item = max(truth.keys.values(), key=lambda item: (len(item.value), item.mod_revision))
    content = (truth.snapshot if kind == "snapshot" else truth.database).read_bytes()
    changed_value = item.value[:5000] + bytes([item.value[5000] ^ 1]) + item.value[5001:]
    trial = SalvageTrial.run_on(truth, kind, content.replace(item.value, changed_value), tmp_path / "trial")
    assert trial.find_mistakes() == {item.key: "garbage"}
    assert (trial.salvage.verdict, trial.doubts.get(item.key)) == (verdict, doubt)
    assert "values" in trial.salvage.risks


def test_garbage_that_no_page_shows_is_reported_and_replaced_from_a_complete_log(
    truth: RealDatabase, tmp_path: Path
) -> None:
    with BoltFile(truth.database) as file:
        parts = [record[100:132] for _, record in file.items(b"key") if len(record) > 200]
    old_part = next(part for part in parts if not any(part in item.value for item in truth.keys.values()))
    content = truth.database.read_bytes().replace(old_part, b"x" * len(old_part))
    trial = SalvageTrial.run_on(truth, "directory", content, tmp_path / "trial")
    assert (trial.salvage.verdict, trial.salvage.damage) == (
        "exact",
        ["the database differs from the write-ahead log in 1 record"],
    )
    assert_honest(trial)


def test_a_value_with_a_zeroed_page_is_listed(truth: RealDatabase, tmp_path: Path) -> None:
    item = max(truth.keys.values(), key=lambda item: len(item.value))
    content = truth.database.read_bytes().replace(item.value, item.value[:5000] + bytes(4096) + item.value[9096:])
    assert SalvageTrial.run_on(truth, "database", content, tmp_path / "trial").doubts == {item.key: "zeros"}


@pytest.mark.parametrize(("byte", "verdict", "doubt"), [(b"\0", "inexact", "zeros"), (b"x", "unverified", None)])
def test_a_checksum_does_not_confirm_a_value_that_was_damaged_before_etcd_sent_it(
    truth: RealDatabase, byte: bytes, verdict: str, doubt: str | None, tmp_path: Path
) -> None:
    item = max(truth.keys.values(), key=lambda item: len(item.value))
    content = truth.snapshot.read_bytes().replace(item.value, item.value[:5000] + byte * 4096 + item.value[9096:])
    snapshot = tmp_path / "sent.db"
    snapshot.write_bytes(content[:-CHECKSUM_TRAILER_BYTES])
    append_checksum(snapshot)
    trial = SalvageTrial.run_on(truth, "snapshot", snapshot.read_bytes(), tmp_path / "trial")
    assert (trial.salvage.verdict, trial.doubts.get(item.key), trial.salvage.damage) == (verdict, doubt, [])
    assert_honest(trial)


def test_the_first_line_counts_the_keys_that_are_certainly_right(
    truth: RealDatabase, disk: DamageableFile, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_test_releases(monkeypatch)
    disk.zero(disk.leaves[-2])
    source = write_input(truth, "directory", bytes(disk.data), tmp_path)
    text = invoke(["salvage", str(source), str(tmp_path / "salvaged.db")]).stdout
    assert text.splitlines()[0] == f"EXACT: {len(truth.keys)} of {len(truth.keys)} keys certainly right"
    text = invoke(["salvage", str(source / MEMBER_DB_PATH), str(tmp_path / "second.db")]).stdout
    assert text.startswith("NOT EXACT: 0 of ")


def test_keys_that_the_log_confirms_are_not_doubted_for_a_lost_revision(
    purged_truth: RealDatabase, tmp_path: Path
) -> None:
    disk = DamageableFile(purged_truth.database, [], random.Random(0))
    disk.zero(*disk.leaves[-10:-5])
    trial = SalvageTrial.run_on(purged_truth, "directory", bytes(disk.data), tmp_path / "trial")
    last_gap = trial.salvage.gaps[-1]
    older_keys = [item.key for item in trial.read_keys().values() if item.mod_revision < last_gap.first]
    assert len(trial.doubts) < len(older_keys) / 2 < trial.salvage.certain_keys
    assert_honest(trial)


def test_a_restored_cluster_can_be_managed_although_its_users_are_lost(truth: RealDatabase, tmp_path: Path) -> None:
    database = Path(shutil.copy(truth.database, tmp_path / "copy.db"))
    with BoltEditor(database) as editor:
        editor.replace(b"auth", [(b"authEnabled", b"\x01")])
        editor.replace(b"authUsers", [(b"root", b"\x0a\x04root\x1a\x04root")])
        editor.commit()
    kept = SalvageTrial.run_on(truth, "database", database.read_bytes(), tmp_path / "trial").salvage
    assert (kept.auth_enabled, kept.auth_turned_off) == (True, False)

    with BoltFile(database) as file:
        page, _ = BUCKET_HEADER.unpack_from(file.buckets()[b"authUsers"])
    disk, target = DamageableFile(database, [], random.Random(0)), tmp_path / "salvaged.db"
    disk.zero(page)
    text = invoke(["salvage", str(write_input(truth, "database", bytes(disk.data), tmp_path)), str(target)]).stdout
    assert text.splitlines()[1].startswith("AUTHENTICATION IS TURNED OFF")
    with run_restored_etcd(truth.version, target) as client:
        assert read_keys(client) == truth.keys
        run_etcdctl(truth.version, client, "user", "add", "admin:secret")


def test_the_printed_etcdutl_command_restores_the_snapshot(truth: RealDatabase, tmp_path: Path) -> None:
    text = invoke(["salvage", str(truth.snapshot), str(tmp_path / "my copy.db")]).stdout
    (line,) = (line for line in text.splitlines() if "etcdutl snapshot restore" in line)
    program, *words = shlex.split(line[line.index("etcdutl") :], comments=True)
    subprocess.run([find_programs(truth.version) / program, *words], cwd=tmp_path, check=True)
    assert (tmp_path / "my copy.db.etcd" / MEMBER_DB_PATH).exists()


@pytest.mark.parametrize("cause", ["oldest file removed", "restored"])
def test_a_log_without_the_first_writes_does_not_confirm_that_no_key_is_missing(cause: str, tmp_path: Path) -> None:
    data_dir = tmp_path / "data"
    with run_etcd(DEFAULT_ETCD_VERSION, data_dir) as client:
        client.put(b"/old", b"lost")
        if cause == "restored":
            save_snapshot(client, tmp_path / "backup.db")
        else:
            start_next_log_file(client, data_dir)
    if cause == "restored":
        shutil.rmtree(data_dir)
        restore = ["snapshot", "restore", "backup.db", f"--data-dir={data_dir}", *TEMP_MEMBER_RESTORE_FLAGS]
        subprocess.run([find_programs(DEFAULT_ETCD_VERSION) / "etcdutl", *restore], cwd=tmp_path, check=True)
    with run_etcd(DEFAULT_ETCD_VERSION, data_dir) as client:
        raw_client(client).compact(client.put(b"/new", b"kept"), physical=True)
    for log in list_log_files(data_dir)[:-1]:
        log.unlink()
    # Lose the old key without a trace in any page.
    database = data_dir / MEMBER_DB_PATH
    original = database.rename(tmp_path / "original.db")
    create_empty_bolt_file(database)
    with BoltFile(original) as file, BoltEditor(database) as editor:
        for bucket in file.buckets():
            editor.replace(bucket, [(key, value) for key, value in file.items(bucket) if b"/old" not in value])
        editor.commit()
    salvage = salvage_database(data_dir, tmp_path / "salvaged.db", get_release(), lambda *_: None)
    assert (salvage.verdict, salvage.keys, salvage.unverified_values, salvage.damage) == ("unverified", 1, 0, [])
    assert "outdated-pages" in salvage.risks


def test_a_log_that_does_not_reach_back_to_the_database_names_the_keys_that_have_changed(
    purged_truth: RealDatabase, tmp_path: Path
) -> None:
    truth = purged_truth
    trial = SalvageTrial.run_on(truth, "directory", truth.older_files[2], tmp_path / "trial")
    assert (trial.salvage.verdict, trial.salvage.origin) == ("inexact", "database")
    keys = trial.read_keys()
    last_third = sorted(truth.last_changes.values())[len(truth.last_changes) * 2 // 3]
    wrong_keys = {
        key
        for key, item in truth.keys.items()
        if item.mod_revision > last_third and (key not in keys or keys[key].value != item.value)
    }
    assert wrong_keys
    assert wrong_keys <= {key for key, doubt in trial.doubts.items() if doubt == "log"}


def test_a_second_salvage_does_not_make_a_result_exact(truth: RealDatabase, tmp_path: Path) -> None:
    trial = SalvageTrial.run(truth, "database", "a leaf page zeroed", 0, tmp_path / "trial")
    salvage = salvage_database(trial.snapshot, tmp_path / "second.db", get_release(), lambda *_: None)
    assert (salvage.verdict, "missing-keys" in salvage.risks) == ("inexact", True)


def test_an_alarm_is_reported_and_left_out(truth: RealDatabase, tmp_path: Path) -> None:
    database = Path(shutil.copy(truth.database, tmp_path / "copy.db"))
    with BoltEditor(database) as editor:
        editor.replace(b"alarm", [(b"\x08\x01\x10\x02", b"")])  # CORRUPT, of member 1
        editor.commit()
    trial = SalvageTrial.run_on(truth, "database", database.read_bytes(), tmp_path / "trial")
    assert ["alarm" in text for text in trial.salvage.damage] == [True]
    assert_etcd_works(trial)


def test_keys_whose_lease_is_lost_are_listed_and_expire(truth: RealDatabase, tmp_path: Path) -> None:
    database = Path(shutil.copy(truth.snapshot, tmp_path / "copy.db"))
    with BoltEditor(database) as editor:
        editor.replace(b"lease", [])
        editor.replace(b"authRoles", [(b"reader", b"\xff")])
        editor.commit()
    with BoltFile(database) as file:
        root = file.meta.root
    disk = DamageableFile(database, [], random.Random(0))
    disk.zero(*(page for page in range(2, root) if b"authUsers" in disk.data[page * PAGE_BYTES :][:PAGE_BYTES]))
    trial = SalvageTrial.run_on(truth, "database", bytes(disk.data), tmp_path / "trial")
    leased_keys = [key for key, item in truth.keys.items() if item.lease]
    assert leased_keys
    assert trial.doubts == dict.fromkeys(leased_keys, "lease")
    salvage, contents = trial.salvage, read_database_contents(trial.snapshot)
    assert {lease.ttl for lease in contents.leases} == {FALLBACK_LEASE_TTL_SECONDS}
    assert (salvage.users, salvage.roles, "access" in salvage.risks) == (1, 0, True)


def test_a_page_that_the_disk_cannot_read_is_a_hole(
    truth: RealDatabase, disk: DamageableFile, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    real_pread = os.pread

    def read_or_fail(descriptor: int, size: int, offset: int) -> bytes:
        if any(offset <= page * PAGE_BYTES < offset + size for page in (0, disk.leaves[3])):
            raise OSError(errno.EIO, "Input/output error")
        return real_pread(descriptor, size, offset)

    monkeypatch.setattr(os, "pread", read_or_fail)
    trial = SalvageTrial.run(truth, "database", "", 0, tmp_path / "trial")
    assert (trial.salvage.verdict, len(trial.salvage.gaps)) == ("inexact", 1)
    assert_honest(trial)


def test_a_leaf_is_found_although_its_parent_has_a_wrong_first_key(
    truth: RealDatabase, disk: DamageableFile, tmp_path: Path
) -> None:
    with BoltFile(truth.database) as file:
        first, *_, last = (item.key for item in file.leaf_items(disk.leaves[2]))
    for page in (page for page in range(disk.meta.pages) if disk.data[page * PAGE_BYTES + 8] == BRANCH_PAGE):
        part = slice(page * PAGE_BYTES, (page + 1) * PAGE_BYTES)
        disk.data[part] = disk.data[part].replace(first, last[: len(first)])
    trial = SalvageTrial.run_on(truth, "database", bytes(disk.data), tmp_path / "trial")
    assert trial.salvage.verdict == "inexact"
    assert "missing" not in trial.find_mistakes().values()


def test_an_outdated_page_inside_a_large_value_costs_no_other_key(
    truth: RealDatabase, disk: DamageableFile, tmp_path: Path
) -> None:
    """The next records of the same leaf are behind that page."""
    large_items = [item for item in truth.keys.values() if len(item.value) > 2 * PAGE_BYTES]
    for item in large_items:
        for match in re.finditer(re.escape(item.value), bytes(disk.data)):
            page = match.start() // PAGE_BYTES + 1
            disk.zero(page)
            PAGE_HEADER.pack_into(disk.data, page * PAGE_BYTES, page, LEAF_PAGE, 0, 0)
    trial = SalvageTrial.run_on(truth, "database", bytes(disk.data), tmp_path / "trial")
    assert_honest(trial)
    assert trial.find_mistakes().keys() == {item.key for item in large_items} != set()


def test_a_leaf_that_claims_to_be_huge_gets_no_bytes_of_other_pages(disk: DamageableFile, tmp_path: Path) -> None:
    """They would be reported as the name of a damaged key."""
    leaf = next(page for page in disk.leaves if page + 1 in disk.leaves)
    offset = leaf * PAGE_BYTES
    PAGE_HEADER.pack_into(disk.data, offset, leaf, LEAF_PAGE, 1, 0xFFFF_FFFF)
    LEAF_ELEMENT.pack_into(disk.data, offset + PAGE_HEADER.size, 0, LEAF_ELEMENT.size, 17, 0xFFFF_FFFF)
    (tmp_path / "db").write_bytes(disk.data)
    with (tmp_path / "db").open("rb") as file:
        (item,) = DamagedFile(file).read_leaf(leaf).items
    assert (item.is_intact, item.offset + len(item.value)) == (False, offset + PAGE_BYTES)


def test_no_input_hangs_or_crashes_it(truth: RealDatabase, disk: DamageableFile, tmp_path: Path) -> None:
    """Pages that refer to themselves, that claim to be huge, and random bytes in the headers of all pages."""
    rng, original = random.Random(0), bytes(disk.data[: disk.meta.pages * PAGE_BYTES])
    circle, huge, top = bytearray(original), bytearray(original), disk.branches[0]
    first_child = top * PAGE_BYTES + PAGE_HEADER.size + BRANCH_ELEMENT.size - 8
    circle[first_child : first_child + 8] = top.to_bytes(8, "little")
    for page in disk.leaves:
        huge[page * PAGE_BYTES + 12 : page * PAGE_BYTES + 16] = b"\xff" * 4
    contents = [circle, huge, bytearray(), bytearray(original[:5000]), bytearray(rng.randbytes(100_000))]
    for _ in range(8):
        contents.append(bytearray(original))
        for page in rng.choices([*disk.used_pages, *[disk.meta.root, *disk.branches] * 5], k=60):
            contents[-1][page * PAGE_BYTES + rng.randrange(8, rng.choice((64, 1000)))] = rng.randrange(256)
    for content in contents:
        with suppress(SnapshotDamaged):
            assert SalvageTrial.run_on(truth, "database", bytes(content), tmp_path / "trial").salvage.verdict != "exact"


def test_the_command_reports_by_kind_and_namespace_and_changes_no_input(
    purged_truth: RealDatabase, tmp_path: Path
) -> None:
    truth, disk = purged_truth, DamageableFile(purged_truth.database, [], random.Random(0))
    disk.zero(disk.leaves[1], *disk.leaves[-8:-2])
    source, target = write_input(truth, "directory", bytes(disk.data), tmp_path), tmp_path / "salvaged.db"
    report = assert_matches_schema("salvage", invoke(["salvage", str(source), str(target), "--json"]).stdout)
    assert (report["ok"], report["verdict"], bool(report["unread_revisions"])) == (True, "inexact", True)
    listed_keys = [json.loads(line)["key"] for line in Path(report["doubtful_keys_file"]).read_text().splitlines()]
    counts = {(group["resource"], group["namespace"]): group["counts"] for group in report["doubtful_keys"]}
    assert sum(counts["pods", "shop"].values()) == sum(key.startswith("/registry/pods/shop/") for key in listed_keys)
    assert target.stat().st_mode & 0o777 == 0o600

    text = invoke(["salvage", str(source), str(tmp_path / "second.db")]).stdout
    assert text.startswith("NOT EXACT: ")
    assert "What can be wrong without being listed" in text
    for refused_target in (target, source / "member/snap/db", source / "new.db"):
        assert invoke(["salvage", str(source), str(refused_target)]).exit_code == 2
    assert (source / "member/snap/db").read_bytes() == disk.data
    assert invoke(["salvage", __file__, str(tmp_path / "third.db")]).exit_code == 1
    assert list(tmp_path.glob("third*")) == []


def test_the_mark_is_in_the_file_but_not_in_the_restored_cluster(truth: RealDatabase, tmp_path: Path) -> None:
    trial = SalvageTrial.run(truth, "database", "a leaf page zeroed", 0, tmp_path / "trial")
    assert read_database_contents(trial.snapshot).salvage_verdict == "inexact"
    bump = ("--bump-revision=1000000000", "--mark-compacted")
    with run_restored_etcd(truth.version, trial.snapshot, *bump) as client:
        assert client.put(b"/new", b"x") > 1_000_000_000
        later_snapshot = save_snapshot(client, tmp_path / "later.db")
    assert read_database_contents(later_snapshot).salvage_verdict is None
    salvage = SalvageTrial.run_on(truth, "snapshot", later_snapshot.read_bytes(), tmp_path / "trial").salvage
    assert (salvage.verdict, salvage.damage) == ("unverified", [])


def test_the_database_of_a_running_etcd_is_refused(tmp_path: Path) -> None:
    with run_etcd(DEFAULT_ETCD_VERSION, tmp_path / "data"), pytest.raises(InputError, match="in use by a running etcd"):
        salvage_database(tmp_path / "data", tmp_path / "salvaged.db", get_release(), lambda *_: None)
