"""``--trust-signer``: the backups of a lost machine are used for the data of one run, and for nothing else."""

import json
import re
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from click.testing import Result

from flows.declarations.backups import DisasterRestore, RestoreDrill
from flows.declarations.clusters import BootstrapCluster
from flows.declarations.options import FlowOptions
from tasks.base.config.load import load_cluster
from tasks.base.run import Run
from tasks.data.cluster.authority import list_snapshots_with_ca
from tasks.data.cluster.state import build_cluster_state
from tasks.data.snapshots import find_recovery_bundle, open_repository
from tasks.data.snapshots.format.signing import (
    SIGNING_KEY_FILE,
    format_public_key,
    format_signer_fingerprint,
    load_or_create_signing_key,
)
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.errors import InputError, Refused
from tasks.operations.bootstrap.checks import check_no_backups_ignored
from tests.support.cli.outputs import invoke
from tests.support.restore.sources import add_openable_snapshot
from tests.support.snapshots.segments import add_segments, make_changes
from tests.support.snapshots.store_builder import TRUSTED, add_stored_snapshot

FINGERPRINT = format_signer_fingerprint(TRUSTED)
TRUST = ("--trust-signer", FINGERPRINT)
HOUR = timedelta(hours=1)


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """A cluster file that lists no key, on a machine that has none."""
    (tmp_path / "local").mkdir()
    path = tmp_path / "prod-a.yaml"
    path.write_text(
        "name: prod-a\nhosts: [{name: etcd-01, address: 192.0.2.11}]\npki: {state_dir: ./state}\n"
        "snapshots:\n  stores: [{name: local, directory: ./local}]\n"
    )
    return path


@pytest.fixture
def store(file: Path) -> DirectoryStore:
    return DirectoryStore("local", file.parent / "local", "prod-a")


def fetch(file: Path, *words: str) -> Result:
    (file.parent / "out.db").unlink(missing_ok=True)
    return invoke(["snapshots", "fetch", str(file), "latest", str(file.parent / "out.db"), *words])


def flatten(result: Result) -> str:
    return " ".join(result.output.split())


def test_the_advice_gives_the_data_once_and_then_permanently(file: Path, store: DirectoryStore) -> None:
    taken = datetime.now(UTC) - HOUR
    snapshot_id = add_openable_snapshot(file.parent, taken, 10, store)
    add_segments(store, make_changes(10, 20, taken))
    refusal = fetch(file)
    assert (refusal.exit_code, TRUSTED in refusal.output) == (2, False)
    assert f"restore-drill {file} --trust-signer {FINGERPRINT}" in flatten(refusal)

    result = fetch(file, *TRUST, "--json")
    assert json.loads(result.stdout)["snapshot"] == f"{snapshot_id}@20"
    assert flatten(fetch(file)) == flatten(refusal), "nothing is remembered"

    (line,) = re.findall(r"signing: \{.*?\}", flatten(result))
    file.write_text(f"{file.read_text()}  {line}\n")
    assert fetch(file).exit_code == 0


@pytest.mark.parametrize(
    ("signer", "exit_code"),
    [(TRUSTED, 0), (FINGERPRINT[:-1], 2), ("ed25519:", 2), ("", 2), ("ed25519:" + "A" * 22, 2)],
)
def test_only_the_whole_fingerprint_counts(file: Path, store: DirectoryStore, signer: str, exit_code: int) -> None:
    add_stored_snapshot(store, datetime.now(UTC))
    assert fetch(file, "--trust-signer", signer).exit_code == exit_code


def test_a_changed_manifest_is_refused_although_its_signer_is_trusted(file: Path, store: DirectoryStore) -> None:
    key = f"manifests/{add_stored_snapshot(store, datetime.now(UTC)).id}.json"
    store.put(key, store.get(key).replace(b"scheduled", b"manual"))
    result = fetch(file, *TRUST)
    assert (result.exit_code, "modified after" in flatten(result)) == (2, True)


def test_a_machine_that_has_stored_only_changes_is_named(file: Path, store: DirectoryStore) -> None:
    taken, own_key = datetime.now(UTC) - HOUR, load_or_create_signing_key(load_cluster(str(file)).cluster)
    add_stored_snapshot(store, taken, key=own_key, revision_min=10, revision_max=10)
    add_segments(store, make_changes(10, 20, taken))
    refusal = fetch(file)
    assert (refusal.exit_code, " ".join(TRUST) in flatten(refusal)) == (3, True)
    with open_repository(load_cluster(str(file)).cluster, signers=[FINGERPRINT], with_backlog=True) as repository:
        assert [segment.until for segment in repository.catalogs[0].segments] == [20]


def test_no_bundle_of_that_signer_can_be_opened(file: Path, store: DirectoryStore) -> None:
    manifest = add_stored_snapshot(store, bundle_sha256="ab" * 32, bundled_ca="cd" * 32, has_kubernetes_keys=True)
    store.put(f"bundles/{manifest.id}.age", b"a CA")
    with open_repository(load_cluster(str(file)).cluster, signers=[FINGERPRINT], with_backlog=True) as repository:
        (entry,) = repository.catalogs[0].entries
        assert (list_snapshots_with_ca(repository.catalogs, ()), entry.manifest.has_kubernetes_keys) == ([], False)
        with pytest.raises(InputError, match="has no recovery bundle"):
            find_recovery_bundle(repository, "latest")
    refusal = invoke(["snapshots", "bundle", str(file), str(file.parent / "found")])
    assert (refusal.exit_code, "--trust-signer" in refusal.output) == (2, False)


def test_its_marks_do_not_count_for_other_snapshots(file: Path, store: DirectoryStore) -> None:
    cluster = load_cluster(str(file)).cluster
    own = add_stored_snapshot(store, datetime.now(UTC), key=load_or_create_signing_key(cluster), failure="invented")
    add_stored_snapshot(store, datetime.now(UTC) - HOUR)
    with open_repository(cluster, signers=[FINGERPRINT], with_backlog=True) as repository:
        assert repository.catalogs[0].newest_backup.id == own.id  # type: ignore[union-attr]


def test_in_a_flow_only_the_data_to_restore_is_read_with_that_trust(file: Path, store: DirectoryStore) -> None:
    add_stored_snapshot(store)
    cluster = load_cluster(str(file)).cluster
    with Run() as run:
        run.trusted_signers = (FINGERPRINT,)
        with open_repository(cluster, with_backlog=True) as data, open_repository(cluster) as others:
            assert (len(data.catalogs[0].entries), len(others.catalogs[0].entries)) == (1, 0)


@pytest.mark.parametrize("flow", [DisasterRestore, RestoreDrill, BootstrapCluster])
def test_the_parameter_of_a_form_is_the_option(flow: type[FlowOptions]) -> None:
    assert flow.from_parameters({"trust_signers": [FINGERPRINT]}).to_cli_args() == TRUST


def test_a_machine_that_has_lost_only_its_key_gets_the_same_advice(file: Path, store: DirectoryStore) -> None:
    cluster = load_cluster(str(file)).cluster
    key = load_or_create_signing_key(cluster)
    add_stored_snapshot(store, datetime.now(UTC), key=key)
    assert fetch(file).exit_code == 0
    (cluster.pki.state_dir / SIGNING_KEY_FILE).unlink()
    fingerprint = format_signer_fingerprint(format_public_key(key))
    assert f"add --trust-signer {fingerprint}" in flatten(fetch(file))
    result = invoke(["snapshots", "list", str(file), "--trust-signer", fingerprint, "--json"])
    assert json.loads(result.stdout)["state"] == {"local": "present"}


def test_no_empty_cluster_hides_the_backups_of_a_lost_machine(file: Path, store: DirectoryStore) -> None:
    """Its first backup would be ``latest``."""
    add_stored_snapshot(store, datetime.now(UTC) - HOUR)
    state = build_cluster_state(load_cluster(str(file)).cluster, {})
    with pytest.raises(Refused):
        check_no_backups_ignored(state, accept=())
    check_no_backups_ignored(state, accept=("empty-cluster",))
