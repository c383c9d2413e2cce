"""A machine with a cluster file and two stores, and encrypted backups with bundles in them."""

from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from pathlib import Path
from typing import Any

import yaml
from click.testing import Result

from tasks.base.config.cluster import Cluster
from tasks.base.config.load import load_cluster
from tasks.base.findings import Finding
from tasks.data.snapshots import Manifest, open_repository
from tasks.data.snapshots.bundle.recovery_bundle import recovery_bundle_key
from tasks.data.snapshots.format.age_keys import EncryptionKeys
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.machines.pki.certificates import private_key_to_pem
from tests.support.cli.outputs import assert_matches_schema, invoke
from tests.support.members.verdicts import stored_backup_findings
from tests.support.snapshots.encryption import IDENTITY, RECIPIENT, encrypt_bytes
from tests.support.snapshots.store_builder import KEY, TRUSTED, add_stored_snapshot

#: What may happen to an object in a directory store.
OBJECT_FAULTS: dict[str, Callable[[Path], object]] = {
    "changed": lambda path: path.write_bytes(bytes([path.read_bytes()[0] ^ 1]) + path.read_bytes()[1:]),
    "emptied": lambda path: path.write_bytes(b""),
    "deleted": Path.unlink,
}


class BackupMachine:
    """At first, it has the age key for which backups are encrypted."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.file = directory / "prod-a.yaml"
        self.now = datetime.now(UTC)
        self.local, self.offsite = (DirectoryStore(name, directory / name, "prod-a") for name in ("local", "offsite"))
        for name in ("local", "offsite"):
            (directory / name).mkdir()
        self._write_secret("signing.key", private_key_to_pem(KEY.private, None).decode())
        self.configure(RECIPIENT, [IDENTITY])

    def configure(self, recipient: str, identities: Sequence[str]) -> None:
        """Write the cluster file; without identities, the file that it refers to does not exist."""
        (self.directory / "age.key").unlink(missing_ok=True)
        if identities:
            self._write_secret("age.key", "\n".join(identities))
        snapshots = {
            "stores": [{"name": name, "directory": str(self.directory / name)} for name in ("local", "offsite")],
            "encryption": {
                "recipients": [recipient],
                "identity": f"file:{self.directory}/age.key",
                "copied_keys": [recipient],
            },
            "signing": {"private_key": f"file:{self.directory}/signing.key", "trusted_keys": [TRUSTED]},
        }
        hosts = [{"name": "etcd-01", "address": "192.0.2.11"}]
        pki = {"state_dir": str(self.directory / "state")}
        document = {"name": "prod-a", "hosts": hosts, "pki": pki, "snapshots": snapshots}
        self.file.write_text(yaml.safe_dump({**document, "drill": {"schedule": "never"}}))

    def _write_secret(self, name: str, content: str) -> None:
        (self.directory / name).touch(0o600)
        (self.directory / name).write_text(content)

    @property
    def cluster(self) -> Cluster:
        """As its file is now."""
        return load_cluster(str(self.file)).cluster

    def add_backup(self, hours: float, recipient: str = RECIPIENT, bundle: bytes = b"age", **fields: Any) -> Manifest:
        """Store a backup of this age in both stores; by default, it was opened an hour after it was taken."""
        data = sha256(str(hours).encode()).digest()
        encrypted = encrypt_bytes(data, EncryptionKeys((recipient,)))
        fields = {"level": "opened", "bundle_sha256": sha256(bundle).hexdigest(), **fields}
        for store in (self.local, self.offsite):
            manifest = add_stored_snapshot(
                store,
                self.now - timedelta(hours=hours),
                int(hours),
                data=data,
                encode=lambda _data: encrypted,
                encryption="age",
                recipients=(recipient,),
                **fields,
            )
            store.put(recovery_bundle_key(manifest.id), bundle)
        return manifest

    def get_path(self, key: str, store: str = "local") -> Path:
        """Return the file of an object."""
        return self.directory / store / "prod-a" / key

    def run(self, command: str, *words: str) -> Result:
        """Run a command with the cluster file."""
        result = invoke([*command.split(), str(self.file), *words])
        assert result.exception is None or isinstance(result.exception, SystemExit), result.exc_info
        return result

    def verify(self, *words: str) -> Any:
        """Run verify-snapshots, and return its report."""
        return assert_matches_schema("verify-snapshots", self.run("verify-snapshots", *words, "--json").stdout)

    def list_warnings(self) -> list[Finding]:
        """Return what keeps check-cluster from saying that the stored backups can be restored."""
        cluster = self.cluster
        with open_repository(cluster) as repository:
            findings = stored_backup_findings(cluster, repository.catalogs)
            return [finding for finding in findings if finding.level in ("warning", "error")]
