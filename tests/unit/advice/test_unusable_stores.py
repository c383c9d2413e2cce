"""A store that can't be read is reported once, with the remedy of its own error."""

from pathlib import Path

import pytest

from tasks.data.snapshots.format.signing import ensure_signing_key
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.health.advice.diagnoses import diagnose
from tasks.health.advice.evidence import Evidence
from tasks.health.advice.newest_backup import find_newest_backup
from tasks.health.checks.backups import newest_backup_finding
from tests.support.config.cluster_files import MINIMAL, load_cluster_text
from tests.support.members.member_facts import make_cluster_state
from tests.support.snapshots.store_builder import add_stored_snapshot


@pytest.fixture(autouse=True)
def _without_credentials(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_PROFILE"):
        monkeypatch.delenv(name, raising=False)
    for name in ("AWS_SHARED_CREDENTIALS_FILE", "AWS_CONFIG_FILE"):
        monkeypatch.setenv(name, str(tmp_path / "none"))
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")


@pytest.mark.parametrize("condition", ["emptied", "new"])
@pytest.mark.parametrize("local_store", ["has a backup", "is empty", "is not configured"])
def test_missing_credentials_are_reported_once_with_their_variables(
    condition: str, local_store: str, tmp_path: Path
) -> None:
    stores = ["{name: offsite, s3: {bucket: backups, region: eu-central-1}}"]
    if local_store != "is not configured":
        stores.append(f"{{name: local, directory: {tmp_path}}}")
    settings = f"pki: {{state_dir: {tmp_path}/state}}\nsnapshots: {{stores: [{', '.join(stores)}]}}"
    cluster = load_cluster_text(MINIMAL + settings)
    key = ensure_signing_key(cluster)
    if local_store == "has a backup":
        add_stored_snapshot(DirectoryStore("local", tmp_path, cluster.name), key=key)
    backup = find_newest_backup(cluster)

    state = make_cluster_state(condition, condition, condition)  # type: ignore[arg-type]
    advice = diagnose(Evidence(state, backup=backup))
    finding = newest_backup_finding(cluster, backup)

    for text in (str(advice.text), f"{finding.text}: {finding.remedy}"):
        assert (text.count("no credentials found"), text.count("AWS_ACCESS_KEY_ID")) == (1, 1), text
