"""Stock age, zstd and tar open our files, and we open theirs."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tasks.base.config.secrets import Secret
from tasks.data.snapshots.capture.pipeline import stream_snapshot_to_stores
from tasks.data.snapshots.format.age_keys import DecryptionKeys, EncryptionKeys
from tasks.data.snapshots.format.codec import SnapshotCodec
from tasks.data.snapshots.stores.directory import DirectoryStore
from tests.support.skips import not_run
from tests.support.snapshots.bundles import cluster_with_ca, make_bundle
from tests.support.snapshots.encryption import CHUNK, decrypt_bytes, encrypt_bytes, make_plaintext
from tests.support.snapshots.streams import fake_snapshot, split_stream

TOOLS = ("age", "age-keygen", "zstd", "bash", "tar")

pytestmark = [
    pytest.mark.component,
    *([] if all(map(shutil.which, TOOLS)) else [not_run(f"not all of {', '.join(TOOLS)} are installed")]),
]

SIZES = (0, 1, CHUNK, CHUNK + 1, 16 * CHUNK, 40 * CHUNK + 7)


def run(*command: str | Path, stdin: bytes = b"") -> bytes:
    return subprocess.run([str(word) for word in command], input=stdin, capture_output=True, check=True).stdout


@pytest.fixture(scope="module")
def key_file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """As age-keygen writes it, with its comments."""
    path = tmp_path_factory.mktemp("age") / "key.txt"
    run("age-keygen", "-o", path)
    return path


@pytest.fixture(scope="module")
def keys(key_file: Path) -> DecryptionKeys:
    return DecryptionKeys(Secret(key_file.read_text()))


def test_public_keys_match_those_of_age_keygen(key_file: Path, keys: DecryptionKeys) -> None:
    assert (run("age-keygen", "-y", key_file).decode().strip(),) == keys.public_keys


@pytest.mark.parametrize("size", SIZES)
def test_encryption_is_compatible_with_stock_age_in_both_directions(
    size: int, key_file: Path, keys: DecryptionKeys
) -> None:
    recipient = keys.public_keys[0]
    assert run(
        "age", "-d", "-i", key_file, stdin=encrypt_bytes(make_plaintext(size), EncryptionKeys((recipient,)))
    ) == make_plaintext(size)
    assert decrypt_bytes(run("age", "-r", recipient, stdin=make_plaintext(size)), keys) == make_plaintext(size)


def test_stock_age_refuses_the_same_damaged_files(key_file: Path, keys: DecryptionKeys) -> None:
    ciphertext = encrypt_bytes(make_plaintext(3 * CHUNK), EncryptionKeys(keys.public_keys))
    for data in (ciphertext[:-1], ciphertext + b"x", ciphertext[: -(CHUNK + 16)], b"x" + ciphertext[1:]):
        with pytest.raises(subprocess.CalledProcessError):
            run("age", "-d", "-i", key_file, stdin=data)


def test_a_whole_backup_is_opened_by_stock_tools(key_file: Path, keys: DecryptionKeys, tmp_path: Path) -> None:
    data, key = fake_snapshot(9 * 1024 * 1024), "data/x/snapshot.db.zst.age"
    store = DirectoryStore("local", tmp_path, "prod-a")
    stream_snapshot_to_stores(
        split_stream(data), SnapshotCodec("zstd", EncryptionKeys(keys.public_keys)), {"local": store.upload(key)}
    )
    pipeline = f"set -o pipefail; age -d -i {key_file} {tmp_path}/prod-a/{key} | zstd -dc"
    assert run("bash", "-c", pipeline) == data


def test_a_bundle_is_opened_by_stock_tools(key_file: Path, keys: DecryptionKeys, tmp_path: Path) -> None:
    path = tmp_path / "bundle.age"
    path.write_bytes(make_bundle(cluster_with_ca(tmp_path), EncryptionKeys(keys.public_keys)))
    names = run("bash", "-c", f"set -o pipefail; age -d -i {key_file} {path} | tar t").decode().split()
    assert names == ["README.txt", "bundle.json", "ca.crt", "ca.key", "cluster.yaml"]
