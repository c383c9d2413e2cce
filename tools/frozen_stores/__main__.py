"""``python -m tools.frozen_stores COMMIT`` adds the two stores of a release to ``tests/frozen_stores``."""

import getpass
import io
import json
import socket
import tarfile
import tempfile
from collections.abc import Iterator, Mapping
from compression import zstd
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import click
import pyrage

from tasks.base.config.release import DEFAULT_ETCD_VERSION, NEWEST_ETCD_VERSIONS
from tests.lab import releases
from tests.support.snapshots.frozen_stores import AGE_KEY_FILE, EXPECTED_FILE, FROZEN_STORES_DIR
from tools.frozen_stores.history import StoreHistory
from tools.frozen_stores.members import ExternalMember, FrozenMember, ManagedMember
from tools.frozen_stores.old_operator import ROOT, OldOperator, export_release


@click.command()
@click.argument("commit")
@click.option(
    "--faketime-library",
    type=click.Path(exists=True, dir_okay=False, resolve_path=True, path_type=Path),
    default=lambda: next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), "libfaketimeMT.so.1"),
    help="Path of libfaketimeMT.so.1; by default that of Debian's package libfaketime.",
)
def freeze_release(commit: str, faketime_library: Path) -> None:
    """Let the release at COMMIT write a plain and an encrypted store. It takes about five minutes."""
    with tempfile.TemporaryDirectory(prefix="frozen-", dir="/tmp") as scratch:  # no path of this machine is stored
        code = Path(scratch, "code")
        code.mkdir()
        version = export_release(commit, code)
        archives = {name: FROZEN_STORES_DIR / f"{version}-{name}.tar.gz" for name in ("plain", "encrypted")}
        if any(archive.exists() for archive in archives.values()):
            raise click.ClickException(f"{version} has its stores already, and a frozen store is never changed")
        operators = {name: OldOperator(code, Path(scratch, name), faketime_library) for name in archives}
        plain_member = ExternalMember(operators["plain"], NEWEST_ETCD_VERSIONS[min(NEWEST_ETCD_VERSIONS)])
        encrypted_member = ManagedMember(operators["encrypted"], DEFAULT_ETCD_VERSION)
        with ThreadPoolExecutor() as pool:
            plain = pool.submit(_write_store, plain_member, None)
            encrypted = pool.submit(_write_store, encrypted_member, pyrage.x25519.Identity.generate())
        for archive, files in zip(archives.values(), (plain.result(), encrypted.result()), strict=True):
            _write_archive(archive, files)
            click.echo(f"{archive.relative_to(ROOT)}: {len(files)} files, {archive.stat().st_size} bytes")


def _write_store(member: FrozenMember, identity: Any) -> dict[str, bytes]:
    """Return the files of the archive, by name."""
    home = member.operator.home
    (home / "backups").mkdir(parents=True)
    (home / "releases").symlink_to(releases.ensure_mirror([member.version]))
    snapshot_settings: dict[str, Any] = {"stores": [{"name": "local", "directory": "./backups"}]}
    if identity:
        (home / AGE_KEY_FILE).touch(0o600)
        (home / AGE_KEY_FILE).write_text(f"{identity}\n")
        recipients = [str(identity.to_public())]
        snapshot_settings["encryption"] = {"recipients": recipients, "identity": f"file:{home / AGE_KEY_FILE}"}
    etcd_settings = {"version": member.version, "release": {"source": "./releases"}}
    settings = {"name": "frozen", **member.cluster_settings, "etcd": etcd_settings, "snapshots": snapshot_settings}
    try:
        expected = StoreHistory(member, settings).write_store()
    finally:
        member.stop()
    paths = [path for path in (*home.glob(AGE_KEY_FILE), *(home / "backups").rglob("*")) if path.is_file()]
    files = {str(path.relative_to(home)): path.read_bytes() for path in paths}
    files[EXPECTED_FILE] = json.dumps(expected, indent=1).encode()
    _check_anonymous(files, identity)
    return files


def _check_anonymous(files: Mapping[str, bytes], identity: Any) -> None:
    """Check that no file names this machine, its user or its directories, also not once it is decoded."""
    names = (f"@{socket.gethostname()}", f"{getpass.getuser()}@", f"{Path.home()}/", f"{ROOT}/")
    for key, content in files.items():
        for decoded in _decode_layers(key, content, identity):
            if leaked_names := [name for name in names if name.encode() in decoded]:
                raise click.ClickException(f"{key} contains {leaked_names[0]}")


def _decode_layers(key: str, content: bytes, identity: Any) -> Iterator[bytes]:
    yield content
    if "/changes/" not in key:  # those have only what the history has written
        if key.endswith(".age"):
            yield (content := pyrage.decrypt(content, [identity]))
        if ".zst" in key:
            yield zstd.decompress(content)


def _write_archive(path: Path, files: Mapping[str, bytes]) -> None:
    with tarfile.open(path, "w:gz") as archive:
        for name, content in sorted(files.items()):
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(content), 0o600
            archive.addfile(entry, io.BytesIO(content))


if __name__ == "__main__":
    freeze_release()
