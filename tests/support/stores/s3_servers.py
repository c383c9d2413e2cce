"""Self-hosted S3 servers from conda-forge, each on loopback with plain HTTP."""

import json
import secrets
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tasks.base.config.snapshots import S3Settings
from tasks.data.snapshots.stores.s3 import S3Store
from tests.lab.conda import install_programs
from tests.lab.system import run
from tests.support.ports import free_ports
from tests.support.s3.server import REGION, User, make_retrying_client
from tests.support.stores.process import run_server

OWNER = User("GK" + "1" * 24, "2" * 64)  # in Garage's format, which the others accept


def install_s3_servers() -> Path:
    """Return the directory with their programs; see :func:`tests.lab.conda.install_programs`."""
    packages = ("minio-server=2025.01.20.14.49.07", "seaweedfs=4.18", "garage=2.2.0", "rclone=1.73.3")
    return install_programs("s3-servers-2026", *packages)


@dataclass(frozen=True)
class RunningS3Server:
    """A server in which :data:`OWNER` may create buckets."""

    port: int

    def store(self, **changes: Any) -> S3Store:
        """Return a store in a new bucket, which has object lock if the settings use it."""
        bucket, endpoint = f"test-{secrets.token_hex(5)}", f"http://127.0.0.1:{self.port}"
        settings = S3Settings(bucket=bucket, endpoint=endpoint).replace(**OWNER.settings, **changes)
        lock = {"ObjectLockEnabledForBucket": True} if settings.lock != "none" else {}
        with closing(make_retrying_client(settings)) as client:
            client.create_bucket(Bucket=bucket, **lock)
        return S3Store("offsite", settings, "prod-a")


@contextmanager
def run_minio(programs: Path, home: Path) -> Iterator[RunningS3Server]:
    """Run MinIO with one disk, and the KMS key ``backups``."""
    (port,) = free_ports(1)
    environ = {
        "MINIO_ROOT_USER": OWNER.access_key,
        "MINIO_ROOT_PASSWORD": OWNER.secret_key,
        "MINIO_BROWSER": "off",
        "MINIO_UPDATE": "off",
        "MINIO_KMS_SECRET_KEY": f"backups:{'A' * 43}=",
    }
    with run_server(
        [programs / "minio", "server", "--address", f"127.0.0.1:{port}", home / "data"], home, port, environ
    ):
        yield RunningS3Server(port)


@contextmanager
def run_seaweedfs(programs: Path, home: Path) -> Iterator[RunningS3Server]:
    """Run SeaweedFS: master, volume server, filer and S3 gateway in one process."""
    port_names = [f"{part}.port{suffix}" for part in ("s3", "master", "volume", "filer") for suffix in ("", ".grpc")]
    ports = dict(zip(port_names, free_ports(len(port_names)), strict=True))
    credentials = [{"accessKey": OWNER.access_key, "secretKey": OWNER.secret_key}]
    identity = {"name": "owner", "credentials": credentials, "actions": ["Admin", "Read", "Write", "List", "Tagging"]}
    (home / "s3.json").write_text(json.dumps({"identities": [identity]}))
    options = ["-ip=127.0.0.1", f"-dir={home}", "-s3", f"-s3.config={home}/s3.json", "-s3.port.iceberg=0"]
    options += [
        "-volume.max=1000",
        "-master.volumeSizeLimitMB=64",
        *(f"-{name}={port}" for name, port in ports.items()),
    ]
    with run_server([programs / "weed", "server", *options], home, ports["s3.port"]):
        yield RunningS3Server(ports["s3.port"])


@contextmanager
def run_garage(programs: Path, home: Path) -> Iterator[RunningS3Server]:
    """Run Garage with one node."""
    port, rpc_port = free_ports(2)
    (home / "garage.toml").write_text(
        f'metadata_dir = "{home}/meta"\ndata_dir = "{home}/data"\nreplication_factor = 1\n'
        f'rpc_bind_addr = "127.0.0.1:{rpc_port}"\nrpc_public_addr = "127.0.0.1:{rpc_port}"\n'
        f'rpc_secret = "{secrets.token_hex(32)}"\n'
        f'[s3_api]\ns3_region = "{REGION}"\napi_bind_addr = "127.0.0.1:{port}"\n'
    )
    garage = (programs / "garage", "--config", home / "garage.toml")
    with run_server([*garage, "server"], home, port):
        node_id = run(*garage, "node", "id", "--quiet").partition("@")[0]
        run(*garage, "layout", "assign", "--zone", "a", "--capacity", "10G", node_id)
        run(*garage, "layout", "apply", "--version", "1")
        run(*garage, "key", "import", "--yes", OWNER.access_key, OWNER.secret_key)
        run(*garage, "key", "allow", "--create-bucket", OWNER.access_key)
        yield RunningS3Server(port)


@contextmanager
def run_rclone(
    programs: Path, home: Path, remote: str = "", environ: Mapping[str, str] | None = None, address: str = "127.0.0.1"
) -> Iterator[RunningS3Server]:
    """Run ``rclone serve s3`` in front of a remote; by default, of a directory."""
    (port,) = free_ports(1)
    (home / "data").mkdir()
    options = ("--addr", f"{address}:{port}")
    environ = {"RCLONE_AUTH_KEY": f'"{OWNER.access_key},{OWNER.secret_key}"', **(environ or {})}
    with run_server([programs / "rclone", "serve", "s3", *options, remote or home / "data"], home, port, environ):
        yield RunningS3Server(port)


#: By the server's name. The arguments are the directory of the programs, and an empty one for the server's files.
S3_SERVERS: dict[str, Callable[[Path, Path], AbstractContextManager[RunningS3Server]]] = {
    "minio": run_minio,
    "seaweedfs": run_seaweedfs,
    "garage": run_garage,
    "rclone": run_rclone,
}
