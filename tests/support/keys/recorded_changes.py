"""Changes of keys as an API server would write them, and what ``history`` makes of them."""

import json
import shlex
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

from tasks.data.cluster.keyspace import Keyspace
from tasks.operations.undo.change_log import ChangeLog
from tasks.operations.undo.changes import ChangeClassifier, estimate_times
from tasks.operations.undo.history import KeyEventKind, KeyHistory, KeyVersion
from tasks.operations.undo.selection import KeySelection
from tasks.operations.undo.suggestions import SuggestedUndo, suggest_undos
from tests.support.keys.key_spaces import make_keyspace

KUBECTL, CONTROLLERS = "kubectl-client-side-apply", "kube-controller-manager"


@dataclass
class Recording:
    """A history in the making. Objects are named by their keys without the prefix, which are also their UIDs."""

    registry: str = "/registry"
    time: float = 1_800_000_000.0
    revision: int = 0
    versions: list[KeyVersion] = field(default_factory=list)
    values: dict[bytes, bytes] = field(default_factory=dict)

    def wait(self, seconds: int = 60) -> None:
        """Let time pass; the API server renews its Lease."""
        for _ in range(seconds // 2):
            self.time += 2
            self.write("leases/kube-system/apiserver-a", "kube-apiserver", spec={"renewTime": self._format_time()})

    def put(self, path: str, value: bytes, event: KeyEventKind | None = None) -> int:
        """Write any value; returns the revision."""
        key = self.to_key(path)
        self.revision += 1
        event = event or ("changed" if key in self.values else "created")
        self.versions.append(KeyVersion(self.revision, key, event, None, value))
        self.values[key] = value
        return self.revision

    def delete(self, path: str) -> int:
        """Delete a key; returns the revision."""
        self.put(path, b"", "deleted")
        del self.values[self.to_key(path)]
        return self.revision

    def write(self, path: str, writer: str = KUBECTL, **fields: Any) -> int:
        """Create an object, or set some of its top-level fields; those in ``metadata`` are added to it."""
        metadata = {"name": path.rpartition("/")[2], "uid": path, "creationTimestamp": self._format_time()}
        new_object = {"apiVersion": "v1", "kind": "Thing", "metadata": metadata}
        document = json.loads(self.values.get(self.to_key(path), json.dumps(new_object)))
        document["metadata"] |= fields.pop("metadata", {})
        entry = {"manager": writer, "time": self._format_time(), "fieldsV1": {f"f:{name}": {} for name in fields}}
        entry["subresource"] = "status" if "status" in fields else ""
        entries = [other for other in document["metadata"].get("managedFields", ()) if other["manager"] != writer]
        document["metadata"]["managedFields"] = [*entries, entry]
        event: KeyEventKind | None = "terminating" if "deletionTimestamp" in document["metadata"] else None
        return self.put(path, json.dumps(document | fields).encode(), event)

    def mark(self, path: str) -> int:
        """Start the deletion of an object; returns the revision."""
        return self.write(path, metadata={"deletionTimestamp": self._format_time()})

    def create(self, *paths: str) -> None:
        """Create objects together, long before what follows."""
        for path in paths:
            self.write(path, spec="good")
        self.wait()

    def to_key(self, path: str) -> bytes:
        """A path that starts with a slash is a plain key."""
        return (path if path.startswith("/") else f"{self.registry}/{path}").encode()

    def take_backup(self) -> Keyspace:
        """The current state."""
        return make_keyspace(dict(self.values))

    def read_log(self, selection: KeySelection) -> ChangeLog:
        """The classified changes."""
        newest = self.take_backup()
        changes = ChangeClassifier(self.versions, selection, newest, self._read_previous, {}).classify()
        changes = list(estimate_times(changes, self.versions, self.registry))
        return ChangeLog(KeyHistory([]), self.versions, changes, newest)

    def suggest(self, selection: KeySelection) -> list[SuggestedUndo]:
        """All incidents of the selected keys."""
        return suggest_undos(self.read_log(selection), selection)

    def list_commands(self, selection: KeySelection) -> list[str]:
        """The options of all suggested commands."""
        return [shlex.join(suggestion.words) for suggestion in self.suggest(selection) if suggestion.words]

    def _read_previous(self, version: KeyVersion) -> KeyVersion | None:
        earlier_versions = (other for other in reversed(self.versions) if other.revision < version.revision)
        previous = next((other for other in earlier_versions if other.key == version.key), None)
        return previous if previous and previous.what != "deleted" else None

    def _format_time(self) -> str:
        return datetime.fromtimestamp(self.time, UTC).isoformat()
