"""Each kind of object in a real store is tampered with; each user of the store stays right, or names the problem."""

import re
import shutil
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from deployments.cli.commands.demo import list_signing_key
from flows.runtime.inspection import inspect_health
from tasks.base.config.cluster import Cluster
from tasks.base.config.current_cluster import use_cluster
from tasks.base.config.snapshots import RetentionSettings
from tasks.base.local.state_dir import cluster_state_dir
from tasks.data.cluster.authority import recover_ca
from tasks.data.copies import SnapshotChoice, fetch_source
from tasks.data.retention.object_removal import RemoveStoreObjects
from tasks.data.retention.snapshot_removal import plan_prune, review_retention
from tasks.data.snapshots import Repository, find_recovery_bundle, open_repository
from tasks.data.snapshots.format.age_keys import load_encryption_keys
from tasks.data.snapshots.format.marks import FailedDrill, write_mark
from tasks.data.snapshots.format.signing import load_or_create_signing_key
from tasks.data.snapshots.segments.packing import pack_and_verify_segments
from tasks.errors import EtcdFlowsError
from tasks.health.observe import Observation
from tasks.machines.pki.authority import load_ca
from tasks.operations.backup.resume_point import ResumePoint, find_resume_point
from tests.lab.releases import VERSIONS
from tests.lab.system import wait_until
from tests.support.etcd.loopback import CLI, NAMES, LoopbackCluster, run_loopback_cluster
from tests.support.members.verdicts import check_backups
from tests.support.snapshots import tampering
from tests.support.snapshots.encryption import IDENTITY, RECIPIENT

pytestmark = [pytest.mark.component, pytest.mark.timeout(1200)]

SNAPSHOTS = (*CLI, "snapshots")
KEEP_ONLY_THE_LAST = RetentionSettings(last=1, hourly=0, daily=0, weekly=0, monthly=0)
#: The result of a recovery that has ended with an error.
NAMED = "an error names the problem"


@dataclass(frozen=True)
class StoreReading:
    """What the users of a store make of it.

    Args:
        problems: The warnings and errors of the check.
        removed_keys: By retention.
        restored_revision: Of ``latest``, on another machine; as are the following two.
        recovered_ca: Its fingerprint.
    """

    problems: frozenset[str]
    is_data_missing: bool
    resume_point: ResumePoint | None
    removed_keys: frozenset[str]
    restored_revision: int | str
    recovered_ca: str
    recovered_bundle: str


class RealStore:
    """The store of a running cluster, which can be reset."""

    def __init__(self, members: LoopbackCluster, inspection: Observation, scratch: Path) -> None:
        self.members, self.cluster, self._inspection = members, members.cluster, inspection
        self.folder = members.root / "backups" / members.name
        self._original, self._scratch = scratch / "original", scratch
        shutil.copytree(self.folder, self._original)
        self.keys_by_kind = tampering.group_keys_by_kind(self.folder)
        self.intact = self.read()

    def reset(self) -> None:
        """Restore all objects. This machine forgets what it has seen there, like one that has never looked."""
        shutil.rmtree(self.folder)
        shutil.copytree(self._original, self.folder)
        shutil.rmtree(cluster_state_dir(self.cluster) / "stores", ignore_errors=True)

    def read(self) -> StoreReading:
        """Run the check, the recorder's search, retention's plan, and the recovery after a total loss."""
        cluster = self.cluster
        with use_cluster(cluster), tempfile.TemporaryDirectory(dir=self._scratch) as directory:
            check = check_backups(self._inspection)
            with open_repository(cluster) as repository:
                resume_point, removed_keys = self._find_resume_point(repository), _list_removed_keys(repository)
            colleague = replace(cluster, pki=cluster.pki.replace(state_dir=Path(directory, "state")))
            return StoreReading(
                frozenset(str(finding.text) for finding in check.findings if finding.level in ("warning", "error")),
                check.observation.evidence.missing_data is not None,
                resume_point,
                removed_keys,
                _restore_latest(colleague, Path(directory)),
                _recover_ca(colleague),
                _recover_bundle(colleague),
            )

    def _find_resume_point(self, repository: Repository) -> ResumePoint | None:
        cluster_id = self._inspection.views[NAMES[0]].status.cluster_id
        keys = load_encryption_keys(self.cluster.snapshots)
        return find_resume_point(
            repository.catalogs, cluster_id, datetime.now(UTC), recipients=keys.recipients if keys else ()
        )


def _list_removed_keys(repository: Repository) -> frozenset[str]:
    (catalog,) = repository.catalogs
    store, changes = repository.stores[catalog.store], repository.cluster.snapshots.continuous
    review = review_retention(store, catalog, KEEP_ONLY_THE_LAST, datetime.now(UTC), changes=changes)
    plan = plan_prune(catalog.cluster, [review])
    actions = [step.action for step in plan.steps if isinstance(step.action, RemoveStoreObjects)]
    return frozenset(key for action in actions for key in action.keys)


def _restore_latest(cluster: Cluster, scratch: Path) -> int | str:
    try:
        return fetch_source(cluster, SnapshotChoice("latest"), (), scratch, marks_damage=False).revision
    except EtcdFlowsError:
        return NAMED


def _recover_ca(cluster: Cluster) -> str:
    recover_ca(cluster, {})
    authority = load_ca(cluster.pki)
    return authority.fingerprint if authority else ""


def _recover_bundle(cluster: Cluster) -> str:
    try:
        with open_repository(cluster) as repository:
            return find_recovery_bundle(repository, "latest")[0].id
    except EtcdFlowsError:
        return NAMED


def record_changes(members: LoopbackCluster, count: int) -> None:
    """Run the recorder until it has stored this many segments."""

    def count_segments() -> int:
        return len(list((members.root / "backups").glob("*/changes/*/[!.]*")))

    def write_until_stored() -> None:
        known_count = count_segments()
        members.etcdctl(NAMES[0], f"put key-{known_count} value")
        wait_until("it is stored", lambda: count_segments() > known_count, 120)

    with members.continuous_backup():
        for _ in range(count):
            write_until_stored()


def fill_store(members: LoopbackCluster) -> None:
    """Create each kind of object: the newest state needs a snapshot, a pack and single segments."""
    members.run("snapshot-backup")
    for should_stay_pinned in (False, True):
        members.etcdctl(NAMES[0], f"put pinned {should_stay_pinned}")
        snapshot_id = members.run("snapshot-backup")["snapshot"]
        members.run("pin", snapshot_id, "--reason", "audit", program=SNAPSHOTS)
        if not should_stay_pinned:
            members.run("unpin", snapshot_id, program=SNAPSHOTS)
    members.run("snapshot-backup")
    record_changes(members, 3)
    key = load_or_create_signing_key(members.cluster)
    with open_repository(members.cluster) as repository:
        (catalog,), (store,) = repository.catalogs, repository.stores.values()
        assert pack_and_verify_segments(store, catalog, datetime.now(UTC) + timedelta(hours=2), key).packed
        record_changes(members, 3)
        members.run("verify-snapshots")
        members.run("restore-drill")
        failure = FailedDrill.create(catalog.entries[0].manifest, datetime.now(UTC), "etcd did not start")
        write_mark(store, failure, key)


@pytest.fixture(scope="module")
def filled_store(etcd_release_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealStore]:
    scratch = tmp_path_factory.mktemp("tampering")
    (scratch / "age.key").write_text(IDENTITY)
    (scratch / "age.key").chmod(0o600)
    settings = f"  encryption: {{copied_keys: [{RECIPIENT}], identity: 'file:{scratch / 'age.key'}'}}\n"
    settings += "  continuous: {interval: 1s}\n"
    with run_loopback_cluster(etcd_release_dir, VERSIONS[0], {}, settings={"snapshots": settings}) as members:
        list_signing_key(members.file)
        fill_store(members)
        with use_cluster(members.cluster):
            yield RealStore(members, inspect_health(members.cluster), scratch)


@pytest.fixture
def store(filled_store: RealStore) -> RealStore:
    filled_store.reset()
    return filled_store


def list_violations(intact: StoreReading, reading: StoreReading, *, is_traceless: bool = False) -> Iterator[str]:
    """Yield each way in which a user of the store was misled.

    Args:
        is_traceless: Whether the store may just as well never have had the object.
    """
    assert intact.resume_point
    if reading.is_data_missing:
        yield "the cluster is said to lack data"
    if reading.resume_point and reading.resume_point.after > intact.resume_point.after:
        yield "the recorder skips revisions"
    if reading.recovered_ca != intact.recovered_ca:
        yield "the CA is not recovered"
    if reading.recovered_bundle not in (intact.recovered_bundle, NAMED):
        yield "an older cluster file is recovered"
    if is_traceless:
        return
    if reading.restored_revision not in (intact.restored_revision, NAMED):
        yield f"revision {reading.restored_revision} is restored instead of {intact.restored_revision}"
    is_named_by_check = bool(reading.problems - intact.problems)
    if reading.problems != intact.problems and not is_named_by_check:
        yield "the check no longer reports a problem"
    if reading.resume_point != intact.resume_point and not is_named_by_check:
        yield f"the recorder resumes at {reading.resume_point}"
    if not reading.removed_keys <= intact.removed_keys and not is_named_by_check:
        yield f"retention also removes {sorted(reading.removed_keys - intact.removed_keys)}"


def test_the_intact_store_has_all_kinds_of_objects_and_only_its_failed_drill(store: RealStore) -> None:
    assert len(store.keys_by_kind) >= 9, store.keys_by_kind.keys()
    assert [problem.endswith("etcd did not start") for problem in store.intact.problems] == [True]
    assert store.intact.removed_keys
    assert store.intact.recovered_ca
    assert NAMED not in (store.intact.restored_revision, store.intact.recovered_bundle)


@pytest.mark.parametrize(
    "tamper",
    [tampering.delete_object, tampering.empty_object, tampering.change_one_byte, tampering.sign_with_unlisted_key],
    ids=lambda tamper: tamper.__name__,
)
def test_a_changed_object_changes_nothing_or_is_named(store: RealStore, tamper: tampering.Tampering) -> None:
    last_segment_key = max(key for keys in store.keys_by_kind.values() for key in keys if key.startswith("changes/"))
    violations = []
    for keys in store.keys_by_kind.values():
        for key in dict.fromkeys((keys[0], keys[len(keys) // 2], keys[-1])):
            store.reset()
            tamper(store.folder, key)
            # SECURITY.md lists these.
            is_traceless = tamper is tampering.delete_object and (key.startswith("marks/") or key == last_segment_key)
            reading = store.read()
            violations += [
                f"{key}: {text}" for text in list_violations(store.intact, reading, is_traceless=is_traceless)
            ]
    assert violations == []


@pytest.mark.parametrize(
    "make_content",
    [lambda _original: b"", pytest.param(bytes, marks=pytest.mark.extended)],  # a unit test generates such segments
    ids=["empty", "copied"],
)
def test_an_added_object_misleads_nobody(store: RealStore, make_content: Callable[[bytes], bytes]) -> None:
    violations = []
    for *_, original_key in store.keys_by_kind.values():
        for key in tampering.list_plausible_keys(original_key):
            store.reset()
            tampering.add_object(store.folder, key, make_content((store.folder / original_key).read_bytes()))
            reading = store.read()
            reading = replace(reading, removed_keys=reading.removed_keys - {key})  # it goes with its snapshot
            violations += [f"{key}: {text}" for text in list_violations(store.intact, reading)]
            if reading.resume_point != store.intact.resume_point:
                violations.append(f"{key}: the recorder resumes at {reading.resume_point}")
    assert violations == []


def test_the_operator_ends_all_warnings_without_deleting_anything(store: RealStore) -> None:
    run = store.members.run
    for *_, original_key in store.keys_by_kind.values():
        for key in tampering.list_plausible_keys(original_key):
            tampering.add_object(store.folder, key, b"")
    added_keys = set(tampering.list_object_keys(store.folder))
    assert len(store.read().problems) > 2

    run("snapshot-backup")
    run("restore-drill")
    for finding in store.members.check_members()["findings"]:
        for snapshot_id in re.findall(r"snapshots acknowledge \S+ (\S+)", finding["remedy"] or ""):
            run("acknowledge", snapshot_id, program=SNAPSHOTS)
    assert len(run("list", "--pinned", program=SNAPSHOTS)["snapshots"]) == 1, "the pin for the audit stays"

    reading = store.read()
    assert reading.problems == frozenset()
    assert NAMED not in (reading.restored_revision, reading.recovered_bundle)
    assert added_keys <= set(tampering.list_object_keys(store.folder))
