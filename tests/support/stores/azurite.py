"""Azurite, Microsoft's emulator of Azure Storage, from npm. To fill the cache: ``python -m`` this module."""

import base64
import os
import secrets
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from azure.storage.blob import ContainerClient

from tasks.base.config.snapshots import AzureSettings
from tasks.data.snapshots.stores.azure import AzureStore
from tests.lab.releases import cache_dir
from tests.lab.system import LabError, hold_file_lock, run
from tests.support.etcd import pki
from tests.support.ports import free_ports
from tests.support.s3.server import put_in_environment
from tests.support.stores.process import run_server

VERSION = "3.35.0"
ACCOUNT = "acme"


class AzuriteUnavailable(Exception):
    """Azurite is not available on this machine; the message says what was tried."""


def install_azurite() -> Path:
    """Return Azurite's blob server program; download it (a minute) if it is not cached.

    Raises:
        AzuriteUnavailable: It can't be downloaded.
    """
    target = cache_dir() / f"azurite-{VERSION}"
    cache_dir().mkdir(parents=True, exist_ok=True)
    with hold_file_lock(cache_dir() / "azurite.lock"):
        if not target.is_dir():
            work = target.with_name(f".{target.name}.new")
            shutil.rmtree(work, ignore_errors=True)
            try:
                run(
                    "npm",
                    "install",
                    "--no-audit",
                    "--ignore-scripts",
                    "--prefix",
                    work,
                    f"azurite@{VERSION}",
                    timeout=900,
                )
            except LabError as error:
                raise AzuriteUnavailable(f"no Azurite from npm: {str(error)[-400:]}") from error
            work.rename(target)
    return target / "node_modules/.bin/azurite-blob"


@dataclass(frozen=True)
class Azurite:
    """A running Azurite with TLS, and its one account."""

    endpoint: str
    ca: Path
    account_key: str

    def make_container(self) -> str:
        """Create an empty container, and return its name."""
        name = f"test-{secrets.token_hex(5)}"
        credential = {"account_name": ACCOUNT, "account_key": self.account_key}
        with ContainerClient(self.endpoint, name, credential, connection_verify=str(self.ca)) as client:
            client.create_container()
        return name

    def settings(self, container: str = "", **changes: Any) -> AzureSettings:
        """Return the settings of a store in a container, by default a new one, with the account's key."""
        settings = AzureSettings(
            account=ACCOUNT,
            container=container or self.make_container(),
            endpoint=self.endpoint,
            ca=self.ca,
            account_key=put_in_environment(self.account_key),
        )
        return settings.replace(**changes)

    def store(self, container: str = "", **changes: Any) -> AzureStore:
        """Return a store with :meth:`settings`."""
        return AzureStore("offsite", self.settings(container, **changes), "prod-a")


@contextmanager
def run_azurite(program: Path, home: Path) -> Iterator[Azurite]:
    """Run Azurite on loopback during the block. Besides the account's key, it accepts SAS and bearer tokens."""
    (port,), certificates = free_ports(1), pki.write_certificates(home / "pki")
    account_key = base64.b64encode(os.urandom(64)).decode()
    options = ("--skipApiVersionCheck", "--disableTelemetry", "--silent", "--oauth", "basic", "--blobPort", str(port))
    tls = ("--cert", certificates / "server.crt", "--key", certificates / "server.key")
    with run_server([program, *options, *tls], home, port, {"AZURITE_ACCOUNTS": f"{ACCOUNT}:{account_key}"}):
        yield Azurite(f"https://127.0.0.1:{port}/{ACCOUNT}", certificates / "ca.crt", account_key)


if __name__ == "__main__":
    try:
        print(install_azurite())
    except AzuriteUnavailable as problem:
        sys.exit(f"azurite: {problem}")
