import json
from datetime import UTC, datetime, timedelta, timezone
from typing import Any

import pytest

from tasks.base.copy_id import is_snapshot_id, new_snapshot_id
from tasks.data.snapshots import Manifest
from tasks.data.snapshots.format.manifest import manifest_from_json, manifest_key, snapshot_data_key
from tasks.errors import ManifestError
from tests.support.snapshots.samples import ID, sample_manifest

IMPORTED = sample_manifest(
    kind="imported",
    via="raw",
    members=(),
    hashkv=None,
    cluster_uuid="",
    etcd_cluster_id="",
    recipients=(),
    encryption="none",
    compression="zstd",
    object=snapshot_data_key(ID, "zstd", "none"),
    notes=(),
)


@pytest.mark.parametrize("manifest", [sample_manifest(), IMPORTED])
def test_a_manifest_survives_a_round_trip_through_json(manifest: Manifest) -> None:
    assert manifest_from_json(json.loads(json.dumps(manifest.to_json()))) == manifest


def test_keys_of_a_newer_version_are_ignored() -> None:
    data = {**sample_manifest().to_json(), "colour": "green"}
    data["members"][0]["zone"] = "b"
    assert manifest_from_json(data) == sample_manifest()


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"format": "etcd-flows-snapshot/2"}, "not of the format"),
        ({"id": "../../etc/passwd"}, "is not a snapshot id"),
        ({"object": "data/../manifests/x.json"}, "it refers to the data of another snapshot"),
        ({"object": snapshot_data_key(ID, "none", "age")}, "it refers to the data of another snapshot"),
        ({"db_bytes": "20512"}, "db_bytes"),
        ({"db_bytes": -1}, "db_bytes"),
        ({"object_sha256": "short"}, "object_sha256"),
        ({"revision_min": 2000}, "revisions from 2000 to 1010"),
        ({"kind": "other"}, "kind"),
        ({"members": [{"name": "a"}]}, r"members\.0\.id"),
        ({"hashkv": 5}, "hashkv"),
        ({"started": 1e300}, "started"),
        ({"notes": "text"}, "notes"),
    ],
)
def test_an_invalid_field_is_named_in_the_error(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(ManifestError, match=message):
        manifest_from_json({**sample_manifest().to_json(), **changes})


def test_every_key_is_needed_but_those_with_a_default() -> None:
    document = sample_manifest().to_json()
    defaults = {"requested_by", "reason", "notes", "written", "bundle_sha256", "timeline", "alarm", "for_changes"}
    defaults |= {"keys", "origin_cluster_id", "superseded_by", "is_confirmed", "has_kubernetes_keys"}
    defaults |= {"kubernetes_versions", "bundled_ca", "is_comparable", "auth", "witness_lease"}
    defaults |= {"setting_history", "has_outdated_file"}
    for name in document.keys() - defaults:
        with pytest.raises(ManifestError):
            manifest_from_json({key: value for key, value in document.items() if key != name})


@pytest.mark.parametrize("data", [None, [], "text", {}, 5])
def test_arbitrary_json_is_not_a_manifest(data: Any) -> None:
    with pytest.raises(ManifestError):
        manifest_from_json(data)


def test_ids_are_utc_and_sort_by_time() -> None:
    east = datetime(2026, 11, 24, 16, 30, tzinfo=timezone(timedelta(hours=2)))
    first, second = new_snapshot_id(east), new_snapshot_id(east.astimezone(UTC) + timedelta(seconds=1))
    assert first.startswith("20261124T143000Z-")
    assert first < second
    assert is_snapshot_id(first)
    assert not is_snapshot_id(f"{first}/..")
    assert manifest_key(first) == f"manifests/{first}.json"
