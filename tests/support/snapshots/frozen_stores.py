"""The stores that earlier releases have written; see ``tests/frozen_stores/README.md``."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from tasks.base.config.release import NEWEST_ETCD_VERSIONS
from tasks.machines.releases.etcd_versions import minor_version_of
from tests.support.cli.fork_server import FORK_SERVER
from tests.support.etcd.loopback import CLI, LoopbackCluster, bare_loopback_hosts
from tests.support.ports import free_ports

FROZEN_STORES_DIR = Path(__file__).parents[2] / "frozen_stores"
FROZEN_STORE_NAMES = sorted(path.name.removesuffix(".tar.gz") for path in FROZEN_STORES_DIR.glob("*.tar.gz"))
AGE_KEY_FILE, EXPECTED_FILE = "age.key", "expected.json"
#: The prefix of all keys that a store's history has written.
KEY_PREFIX = "/app/"
SNAPSHOTS = (*CLI, "snapshots")


@dataclass(frozen=True)
class FrozenStore:
    """A copy of a frozen store, on a new machine whose cluster does not exist yet.

    Args:
        expected: What its generator has recorded, see ``tools.frozen_stores.history``.
    """

    operator: LoopbackCluster
    expected: dict[str, Any]

    @property
    def directory(self) -> Path:
        """The cluster's folder in the store."""
        return self.operator.root / "backups" / "frozen"

    @property
    def etcd_version(self) -> str:
        """The tested release of the minor version that has written the snapshots."""
        return NEWEST_ETCD_VERSIONS[minor_version_of(self.expected["etcd_version"])]

    def list_snapshots(self) -> dict[str, dict[str, Any]]:
        """Return the result of ``snapshots list``, by id."""
        return {snapshot["id"]: snapshot for snapshot in self.operator.run("list", program=SNAPSHOTS)["snapshots"]}


def unpack_frozen_store(name: str, directory: Path) -> dict[str, Any]:
    """Write the files of a frozen store to a directory, and return what its generator has recorded."""
    directory.mkdir(exist_ok=True)
    subprocess.run(["tar", "-xmof", FROZEN_STORES_DIR / f"{name}.tar.gz"], cwd=directory, check=True)
    expected: dict[str, Any] = json.loads((directory / EXPECTED_FILE).read_text())
    return expected


@contextmanager
def open_frozen_store(name: str, mirror: Path) -> Iterator[FrozenStore]:
    """Unpack a store, and write a cluster file with one host on loopback; stop and delete all that after the block."""
    with bare_loopback_hosts(mirror, "", {}) as operator:
        root = operator.root
        operator.rename("frozen")
        operator.environ["PREFECT_HOME"] = str(root / "prefect")
        store = FrozenStore(operator, unpack_frozen_store(name, root))
        ports = dict(zip(("client_port", "peer_port", "metrics_port"), free_ports(3), strict=True))
        host = {"name": "new", "address": "127.0.0.1", "connection": "local", "service": "supervisor", **ports}
        snapshot_settings: dict[str, Any] = {
            "stores": [{"name": "local", "directory": "./backups"}],
            "continuous": {"interval": "10s"},
            "retention": {"last": 1, "hourly": 0, "daily": 0, "weekly": 0, "monthly": 0, "min_verified": 1},
        }
        if (root / AGE_KEY_FILE).exists():
            manifest, _ = json.JSONDecoder().raw_decode(next(store.directory.glob("manifests/*")).read_text())
            identity = f"file:{root / AGE_KEY_FILE}"
            snapshot_settings["encryption"] = {"recipients": manifest["recipients"], "identity": identity}
        settings = {
            "name": "frozen",
            "hosts": [host | {"prefix": str(root / "new")}],
            "ssh": {"sudo": "none"},
            "etcd": {"version": store.etcd_version, "release": {"source": str(mirror)}},
            "snapshots": snapshot_settings,
        }
        operator.file.write_text(yaml.safe_dump(settings))
        own_key = FORK_SERVER.run([*SNAPSHOTS, "key", str(operator.file)], root, operator.environment()).stdout.strip()
        snapshot_settings["signing"] = {"trusted_keys": [store.expected["trusted_key"], own_key]}
        operator.file.write_text(yaml.safe_dump(settings))
        yield store
