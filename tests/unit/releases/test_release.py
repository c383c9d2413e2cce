import fcntl
import hashlib
import tarfile
import threading
from pathlib import Path
from typing import Any

import pytest

from tasks.base.config.release import ReleaseSpec
from tasks.errors import InputError, ReleaseError
from tasks.machines.releases.etcd_tools import ETCD_PRODUCT, fetch_etcd_release
from tasks.machines.releases.sources import list_release_sources
from tests.support.cli.transfers import record_transfers
from tests.support.config.cluster_files import MINIMAL, load_cluster_text
from tests.support.etcd.release_archives import NAME, VERSION, fake_elf, file_sha256, release_files, write_archive


def write_checksums(directory: Path, *names: str) -> None:
    lines = [f"{file_sha256(directory / name)}  {name}\n" for name in names]
    (directory / "SHA256SUMS").write_text("0" * 64 + "  other.zip\n" + "".join(lines))


@pytest.fixture
def mirror(tmp_path: Path) -> Path:
    directory = tmp_path / "mirror" / f"v{VERSION}"
    write_archive(directory / NAME, release_files())
    write_checksums(directory, NAME)
    return tmp_path / "mirror"


def make_release(source: object, tmp_path: Path, sha256: str | None = None, version: str = VERSION) -> ReleaseSpec:
    return ReleaseSpec(version, str(source), {version: sha256} if sha256 else None, tmp_path / "cache")


def test_a_release_is_fetched_from_a_directory(mirror: Path, tmp_path: Path) -> None:
    with record_transfers() as transfers:
        fetched = fetch_etcd_release(make_release(mirror, tmp_path), "amd64")
    tarball = mirror / f"v{VERSION}" / NAME
    assert fetched.tarball.read_bytes() == tarball.read_bytes()
    assert fetched.sha256 == file_sha256(tarball)
    assert fetched.binaries["etcdutl"].sha256 == hashlib.sha256(fake_elf("etcdutl")).hexdigest()
    assert fetched.binaries["etcdutl"].size == len(fake_elf("etcdutl"))
    assert transfers[f"downloading etcd {VERSION}"] == (tarball.stat().st_size, tarball.stat().st_size)


def test_a_release_is_fetched_from_a_flat_directory_or_a_tarball(mirror: Path, tmp_path: Path) -> None:
    flat = mirror / f"v{VERSION}"
    assert fetch_etcd_release(make_release(flat, tmp_path), "amd64").sha256 == file_sha256(flat / NAME)
    assert fetch_etcd_release(make_release(flat / NAME, tmp_path), "amd64").sha256 == file_sha256(flat / NAME)


def test_a_pinned_sum_needs_no_sums_file(mirror: Path, tmp_path: Path) -> None:
    flat = mirror / f"v{VERSION}"
    (flat / "SHA256SUMS").unlink()
    pinned = file_sha256(flat / NAME)
    assert fetch_etcd_release(make_release(mirror, tmp_path, pinned), "amd64").sha256 == pinned
    assert fetch_etcd_release(make_release(flat, tmp_path, pinned), "amd64").sha256 == pinned


def test_a_pinned_sum_overrides_the_sums_file(mirror: Path, tmp_path: Path) -> None:
    with pytest.raises(ReleaseError, match=r"pinned etcd\.release\.sha256: " + "1" * 64):
        fetch_etcd_release(make_release(mirror, tmp_path, "1" * 64), "amd64")


def test_with_any_pin_a_release_without_one_is_refused_even_from_the_cache(mirror: Path, tmp_path: Path) -> None:
    pinned = fetch_etcd_release(make_release(mirror, tmp_path), "amd64").sha256

    def fetch_for_upgrade(pins: str) -> str:
        settings = f"etcd: {{version: 3.7.4, release: {{source: {mirror}, cache: {tmp_path}/cache, sha256: {pins}}}}}"
        return fetch_etcd_release(load_cluster_text(MINIMAL + settings).with_version(VERSION).release, "amd64").sha256

    assert fetch_for_upgrade(f"{{3.7.4: {'1' * 64}, {VERSION}: {pinned.upper()}}}") == pinned
    assert fetch_for_upgrade(f"{{{VERSION}: {'1' * 64}, {VERSION}/amd64: {pinned}}}") == pinned
    for pins in (f"{{3.7.4: {pinned}}}", f"{{{VERSION}/arm64: {pinned}}}"):
        with pytest.raises(ReleaseError, match=f"add `{VERSION}/amd64: CHECKSUM` below etcd.release.sha256"):
            fetch_for_upgrade(pins)


def test_a_pinned_release_in_the_cache_needs_no_source(mirror: Path, tmp_path: Path) -> None:
    flat = mirror / f"v{VERSION}"
    pinned = file_sha256(flat / NAME)
    first = fetch_etcd_release(make_release(flat, tmp_path, pinned), "amd64")
    (flat / NAME).unlink()
    assert fetch_etcd_release(make_release(flat, tmp_path, pinned), "amd64") == first


def test_a_release_without_a_checksum_is_refused(mirror: Path, tmp_path: Path) -> None:
    (mirror / f"v{VERSION}" / "SHA256SUMS").unlink()
    with pytest.raises(ReleaseError, match="no checksum found") as excinfo:
        fetch_etcd_release(make_release(mirror, tmp_path), "amd64")
    assert "etcd.release.sha256" in str(excinfo.value)


def test_a_release_that_the_checksum_file_does_not_list_is_refused(mirror: Path, tmp_path: Path) -> None:
    (mirror / f"v{VERSION}" / "SHA256SUMS").write_text("0" * 64 + f"  {NAME}.asc\n")
    with pytest.raises(ReleaseError, match="has no line for"):
        fetch_etcd_release(make_release(mirror, tmp_path), "amd64")


def test_a_changed_tarball_is_refused_and_leaves_nothing_behind(mirror: Path, tmp_path: Path) -> None:
    with (mirror / f"v{VERSION}" / NAME).open("ab") as file:
        file.write(b"x")
    with pytest.raises(ReleaseError, match="has the wrong SHA-256"):
        fetch_etcd_release(make_release(mirror, tmp_path), "amd64")
    assert [path for path in (tmp_path / "cache").rglob("*") if not path.name.startswith(".lock")] == []


def test_a_corrupt_cached_tarball_is_fetched_again(mirror: Path, tmp_path: Path) -> None:
    fetched = fetch_etcd_release(make_release(mirror, tmp_path), "amd64")
    fetched.tarball.write_bytes(b"rot")
    second_release = fetch_etcd_release(make_release(mirror, tmp_path), "amd64")
    assert second_release == fetched
    assert file_sha256(second_release.tarball) == fetched.sha256


def test_a_changed_checksum_file_in_a_directory_is_used(mirror: Path, tmp_path: Path) -> None:
    old = fetch_etcd_release(make_release(mirror, tmp_path), "amd64")
    directory = mirror / f"v{VERSION}"
    write_archive(directory / NAME, release_files(etcd=fake_elf("another")))
    write_checksums(directory, NAME)
    new = fetch_etcd_release(make_release(mirror, tmp_path), "amd64")
    assert new.sha256 != old.sha256
    assert new.binaries["etcd"] != old.binaries["etcd"]


@pytest.mark.parametrize(
    ("files", "sentence"),
    [
        (release_files(etcdctl=fake_elf("etcdctl", machine=183)), "built for arm64, the hosts are amd64"),
        (release_files(etcd=fake_elf("etcd", machine=22, byte_order=">")), "built for s390x"),
        (release_files(etcd=fake_elf("etcd", machine=9999)), "machine 9999"),
        (release_files(etcd=b"#!/bin/sh\n"), "is not a Linux program"),
        (release_files(etcd=b""), "is not a Linux program"),
        ({"etcd": fake_elf("etcd"), "etcdctl": fake_elf("etcdctl")}, "does not contain etcdutl"),
        ({**release_files(), "../../etc/cron.d/x": b"x"}, "unsafe path"),
        ({**release_files(), "/etc/cron.d/x": b"x"}, "unsafe path"),
        (release_files("etcd-v3.5.35-linux-amd64/"), "contains etcd-v3.5.35-linux-amd64"),
    ],
)
def test_a_tarball_with_wrong_contents_is_refused(files: dict[str, bytes], sentence: str, tmp_path: Path) -> None:
    write_archive(tmp_path / NAME, files)
    with pytest.raises(ReleaseError, match=sentence):
        fetch_etcd_release(make_release(tmp_path, tmp_path, file_sha256(tmp_path / NAME)), "amd64")


def test_links_in_a_tarball_are_not_accepted_as_programs(tmp_path: Path) -> None:
    with tarfile.open(tmp_path / NAME, "w:gz") as archive:
        for name in ("etcd", "etcdctl", "etcdutl"):
            info = tarfile.TarInfo(name)
            info.type, info.linkname = tarfile.SYMTYPE, "/bin/sh"
            archive.addfile(info)
    with pytest.raises(ReleaseError, match="does not contain etcd, etcdctl, etcdutl"):
        fetch_etcd_release(make_release(tmp_path, tmp_path, file_sha256(tmp_path / NAME)), "amd64")


@pytest.mark.parametrize("content", [b"", b"<html>", b"\x1f\x8b\x08junk"])
def test_a_file_that_is_not_a_tarball_is_refused(content: bytes, tmp_path: Path) -> None:
    (tmp_path / NAME).write_bytes(content)
    with pytest.raises(ReleaseError):
        fetch_etcd_release(make_release(tmp_path, tmp_path, file_sha256(tmp_path / NAME)), "amd64")


def test_a_truncated_tarball_is_refused_even_with_the_right_checksum(tmp_path: Path) -> None:
    archive = write_archive(tmp_path / "whole", release_files()).read_bytes()
    (tmp_path / NAME).write_bytes(archive[: len(archive) // 2])
    with pytest.raises(ReleaseError, match="can't be read as"):
        fetch_etcd_release(make_release(tmp_path, tmp_path, file_sha256(tmp_path / NAME)), "amd64")


def test_a_tarball_without_a_top_directory_is_accepted(tmp_path: Path) -> None:
    write_archive(tmp_path / NAME, release_files("./"))
    assert (
        fetch_etcd_release(make_release(tmp_path, tmp_path, file_sha256(tmp_path / NAME)), "amd64")
        .binaries["etcd"]
        .member
        == "./etcd"
    )


def test_missing_source_names_the_path(tmp_path: Path) -> None:
    with pytest.raises(ReleaseError, match="/nowhere does not exist"):
        fetch_etcd_release(make_release("/nowhere", tmp_path), "amd64")


def test_unsupported_architectures_and_versions_are_refused(tmp_path: Path) -> None:
    with pytest.raises(ReleaseError, match="not released for mips"):
        fetch_etcd_release(make_release(tmp_path, tmp_path), "mips")
    with pytest.raises(InputError):
        fetch_etcd_release(make_release(tmp_path, tmp_path, version="3.4.1"), "amd64")


def test_an_unusable_cache_directory_is_reported(mirror: Path, tmp_path: Path) -> None:
    (tmp_path / "cache").write_text("a file")
    with pytest.raises(ReleaseError, match=r"the cache .* can't be used"):
        fetch_etcd_release(make_release(mirror, tmp_path), "amd64")


def test_parallel_fetches_wait_for_each_other(mirror: Path, tmp_path: Path) -> None:
    (tmp_path / "cache").mkdir()
    with (tmp_path / "cache" / f".lock-{ETCD_PRODUCT.top_directory(VERSION, 'amd64')}").open("w") as lock_file:
        fcntl.flock(lock_file, fcntl.LOCK_EX)
        results: list[Any] = []
        thread = threading.Thread(
            target=lambda: results.append(fetch_etcd_release(make_release(mirror, tmp_path), "amd64"))
        )
        thread.start()
        thread.join(0.3)
        assert results == []
    thread.join(60)
    assert len(results) == 1


def test_sources_follow_the_layout_of_the_official_site() -> None:
    (official,) = list_release_sources(ETCD_PRODUCT, "official", VERSION, "arm64")
    assert official.tarball == (
        "https://github.com/etcd-io/etcd/releases/download/v3.6.16/etcd-v3.6.16-linux-arm64.tar.gz"
    )
    tree, flat = list_release_sources(ETCD_PRODUCT, "https://m.example/etcd/", VERSION, "amd64")
    assert tree.tarball == f"https://m.example/etcd/v3.6.16/{NAME}"
    assert flat.sums == "https://m.example/etcd/SHA256SUMS"
