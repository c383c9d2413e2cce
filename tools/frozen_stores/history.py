"""What happens to the cluster of a frozen store, so that the release writes each kind of object itself.

A release that writes a new kind adds a step here, and the kind to the table in ``test_frozen_stores.py``.
"""

import json
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import yaml

from tests.lab.system import wait_until
from tools.frozen_stores.members import ExternalMember, FrozenMember
from tools.frozen_stores.old_operator import CLUSTER_FILE

#: Root reads any file, unless it gives up these capabilities.
_WITHOUT_PRIVILEGES = ("setpriv", "--bounding-set=-dac_override,-dac_read_search") if os.geteuid() == 0 else ()


class StoreHistory:
    """The steps of the history, and what the member contained when each backup was taken.

    Args:
        settings: The content of the cluster file.
    """

    def __init__(self, member: FrozenMember, settings: dict[str, Any]) -> None:
        self._member, self._operator, self._settings = member, member.operator, settings
        self._store = member.operator.home / "backups" / "frozen"
        self._keys_by_snapshot = dict[str, dict[str, str]]()
        self._states_by_revision = dict[int, dict[str, str]]()
        self._differing_ids = list[str]()

    def write_store(self) -> dict[str, Any]:
        """Run all steps, and return what a later release has to find in the store."""
        self._update_settings(compression="none")
        public_key = self._operator.run("snapshots", "key", CLUSTER_FILE).strip()
        self._update_settings(signing={"trusted_keys": [public_key]})
        self._member.start()
        self._pin_first_backup()
        self._update_settings(compression="zstd")
        self._lose_keys()
        self._import_files()
        self._restore_cluster()
        self._record_changes()
        self._find_and_repair_damage()
        if isinstance(self._member, ExternalMember):
            self._reset_cluster(self._member)
        else:
            self._issue_certificates()
        listing = json.loads(self._operator.run("snapshots", "list", CLUSTER_FILE, "--json"))
        return {
            "etcd_version": self._member.version,
            "trusted_key": public_key,
            "listing": listing["snapshots"],
            "keys_by_snapshot": self._keys_by_snapshot,
            "keys_by_revision": self._states_by_revision,
            "differing_ids": self._differing_ids,
        }

    def _pin_first_backup(self) -> None:
        self._member.put_keys("first", 2)
        self._operator.run("snapshots", "pin", CLUSTER_FILE, self._back_up(), "--reason", "für die Prüfung")

    def _lose_keys(self) -> None:
        """The release pins the last backup with the keys; the operator removes that pin."""
        self._member.put_keys("deleted", 24)
        pinned_id = self._back_up()
        self._member.etcdctl("del", "--prefix", "/app/deleted/")
        self._back_up(codes=(0, 1))
        self._operator.run("snapshots", "unpin", CLUSTER_FILE, pinned_id)

    def _issue_certificates(self) -> None:
        """Only one of the two stays in use."""
        for words in (["billing"], ["retired"], ["retired", "--dismiss"]):
            self._operator.run("client-certificate", CLUSTER_FILE, *words)

    def _import_files(self) -> None:
        home = self._operator.home
        self._member.etcdctl("snapshot", "save", "saved.db")
        (home / "raw.db").write_bytes((home / "saved.db").read_bytes()[:-32])  # as member/snap/db: no checksum
        self._operator.run("salvage", "raw.db", "salvaged.db")
        for name in ("saved.db", "raw.db", "salvaged.db"):
            with self._note_new_snapshots():
                self._operator.run("snapshots", "import", CLUSTER_FILE, name)

    def _restore_cluster(self) -> None:
        self._member.put_keys("restored", 2)
        snapshot_id = self._back_up()
        if not isinstance(self._member, ExternalMember):
            self._member.put_keys("undone", 2)  # only the safety snapshot has these
        with self._note_new_snapshots():
            self._member.restore(snapshot_id)
        self._back_up()

    def _record_changes(self) -> None:
        """The second run packs the segments of the first, since their hour is over."""
        self._update_settings(continuous={"interval": "1s"})
        self._member.put_keys("compacted", 2)  # with this gap, the first run has to start with a snapshot of its own
        self._member.etcdctl("compact", "--physical", str(self._member.read_state()[0]))
        for name in ("packed", "unpacked"):
            self._operator.advance_clock(timedelta(hours=1))
            with self._operator.run_in_background("continuous-backup", CLUSTER_FILE, "--minutes", "1") as recorder:
                with self._note_new_snapshots():
                    wait_until("it has stored a snapshot and changes", self._is_recording, 50)
                self._change_keys(name)
                recorder.communicate()
        self._operator.run("restore-drill", CLUSTER_FILE)

    def _is_recording(self) -> bool:
        has_snapshot = any('"kind": "scheduled"' in path.read_text() for path in self._store.glob("manifests/*.json"))
        return has_snapshot and self._list_segments() != []

    def _change_keys(self, name: str) -> None:
        for words in (("put", f"/app/{name}", "1"), ("put", f"/app/{name}/2", "größer"), ("del", f"/app/{name}")):
            self._member.etcdctl(*words)
            revision, keys = self._member.read_state()
            self._states_by_revision[revision] = keys
            wait_until("the change is stored", partial(self._has_segment_until, revision), 30)

    def _has_segment_until(self, revision: int) -> bool:
        return any(int(path.name.split("-")[1]) == revision for path in self._list_segments())

    def _find_and_repair_damage(self) -> None:
        """Each damage leaves a mark, and a later verification ends it."""
        oldest_id, *_, newest_id = self._keys_by_snapshot
        oldest_data = next((self._store / "data" / oldest_id).iterdir())
        verify = ("verify-snapshots", CLUSTER_FILE, "--snapshot", oldest_id, "--snapshot", newest_id)
        self._operator.run("verify-snapshots", CLUSTER_FILE)
        # The listing finds damage at the ends of a run of segments; only reading them all finds it in the middle.
        segment = self._list_segments()[-2]
        with _damage_files(oldest_data, segment, *self._store.glob(f"bundles/{newest_id}.age")):
            self._operator.run("restore-drill", CLUSTER_FILE, codes=(1,))
            self._operator.run(*verify, codes=(1,))
        self._operator.run(*verify)
        oldest_data.chmod(0)
        self._operator.run(*verify, codes=(1,), wrapper=_WITHOUT_PRIVILEGES)
        oldest_data.chmod(0o600)
        self._operator.run(*verify)

    def _reset_cluster(self, member: ExternalMember) -> None:
        """The member returns to an image of its disk. Nobody decides which of the two histories is right."""
        image = self._operator.home / "image"
        member.stop()
        shutil.copytree(member.data_dir, image)
        member.start()
        member.put_keys("lost", 2)
        self._differing_ids.append(self._back_up())
        member.stop()
        shutil.rmtree(member.data_dir)
        image.rename(member.data_dir)
        member.start()
        member.put_keys("other", 4)
        self._back_up(codes=(1,))

    def _back_up(self, codes: tuple[int, ...] = (0,)) -> str:
        """Take a snapshot an hour later, and return its id."""
        self._operator.advance_clock(timedelta(hours=1))
        with self._note_new_snapshots():
            self._operator.run("snapshot-backup", CLUSTER_FILE, codes=codes)
        return max(self._keys_by_snapshot)

    @contextmanager
    def _note_new_snapshots(self) -> Iterator[None]:
        """A safety snapshot has the keys from before the block; any other, those after it."""
        _, keys_before = self._member.read_state()
        yield
        _, keys_after = self._member.read_state()
        for path in sorted(self._store.glob("manifests/*.json")):
            manifest, _ = json.JSONDecoder().raw_decode(path.read_text())
            self._keys_by_snapshot.setdefault(path.stem, keys_before if manifest["kind"] == "safety" else keys_after)

    def _list_segments(self) -> list[Path]:
        return sorted(self._store.glob("changes/*/[0-9]*"))

    def _update_settings(self, **snapshot_settings: Any) -> None:
        self._settings["snapshots"] |= snapshot_settings
        (self._operator.home / CLUSTER_FILE).write_text(yaml.safe_dump(self._settings, sort_keys=False))


@contextmanager
def _damage_files(*paths: Path) -> Iterator[None]:
    """Invert one byte of each file during the block."""
    contents = {path: path.read_bytes() for path in paths}
    for path, content in contents.items():
        path.write_bytes(content[:20] + bytes([content[20] ^ 0xFF]) + content[21:])
    yield
    for path, content in contents.items():
        path.write_bytes(content)
