"""Installing a real release on this machine through a real shell."""

import hashlib
import json
import os
import shutil
import subprocess
import tarfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from tasks.base.config.cluster import Host
from tasks.base.config.release import ReleaseSpec
from tasks.errors import CommandFailed, ReleaseError
from tasks.machines.hosts.gather import FactQuery, read_host_facts
from tasks.machines.install.binaries import (
    ActivateRelease,
    InstallRelease,
    etcd_binary_paths,
    install_etcd_release,
    install_fact_paths,
)
from tasks.machines.releases.etcd_tools import fetch_etcd_release
from tasks.machines.releases.etcd_versions import DEFAULT_ETCD_VERSION, NEWEST_ETCD_VERSIONS
from tasks.machines.releases.fetch import CachedRelease
from tasks.machines.ssh.shell import close_all_connections, open_shell
from tests.support.config import etcd_specs as specs
from tests.support.etcd.members import require_binaries

pytestmark = pytest.mark.component
NAMES = ("etcd", "etcdctl", "etcdutl")


def local_release(version: str, folder: Path) -> CachedRelease:
    name = f"etcd-v{version}-linux-amd64"
    folder.mkdir(parents=True, exist_ok=True)
    with tarfile.open(folder / f"{name}.tar.gz", "w:gz", compresslevel=1) as archive:
        for program in NAMES:
            archive.add(require_binaries(version) / program, f"{name}/{program}")
    pinned = hashlib.sha256((folder / f"{name}.tar.gz").read_bytes()).hexdigest()
    return fetch_etcd_release(ReleaseSpec(version, str(folder), {version: pinned}, folder / "cache"), "amd64")


@pytest.fixture(scope="module")
def local(tmp_path_factory: pytest.TempPathFactory) -> CachedRelease:
    return local_release(DEFAULT_ETCD_VERSION, tmp_path_factory.mktemp("release"))


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    yield specs.make_host(ssh=specs.LOCAL.replace(sudo="none"), paths=specs.make_paths(str(tmp_path / "the host")))
    close_all_connections()


def install(host: Host, local: CachedRelease) -> None:
    with open_shell(host) as shell:
        install_etcd_release(shell, InstallRelease(local.version, local.arch), host, local)


def install_dir(host: Host) -> Path:
    return Path(host.paths.install_dir)


def installed_checksums(host: Host) -> dict[str, str]:
    """Return the checksums of the files that the programs' links point to."""
    programs = [path for path in install_dir(host).iterdir() if path.is_file()]
    return {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in programs}


def release_checksums(local: CachedRelease) -> dict[str, str]:
    return {name: info.sha256 for name, info in local.binaries.items()}


def test_installing_writes_programs_and_receipt_and_can_be_repeated(host: Host, local: CachedRelease) -> None:
    stale = install_dir(host) / ".etcd-flows-0123456789"
    stale.mkdir(parents=True)
    (stale / "etcd").write_text("half")
    for _ in range(2):
        install(host, local)
        assert installed_checksums(host) == release_checksums(local)
        assert {path.stat().st_mode & 0o7777 for path in install_dir(host).iterdir()} == {0o755}
        assert {path.name for path in install_dir(host).iterdir()} == {*NAMES, f"etcd-v{DEFAULT_ETCD_VERSION}"}
    receipt = json.loads((Path(host.paths.record_dir) / "release.json").read_text())
    assert receipt == {
        "version": DEFAULT_ETCD_VERSION,
        "arch": "amd64",
        "tarball_sha256": local.sha256,
        "binaries": release_checksums(local),
    }


def test_a_running_program_survives_a_reinstallation(host: Host, local: CachedRelease) -> None:
    install_dir(host).mkdir(parents=True)
    (install_dir(host) / "etcd").write_bytes(Path("/bin/sleep").read_bytes())
    (install_dir(host) / "etcd").chmod(0o755)
    process = subprocess.Popen([install_dir(host) / "etcd", "30"])
    try:
        install(host, local)
        assert process.poll() is None
        assert installed_checksums(host) == release_checksums(local)
    finally:
        process.kill()
        process.wait()


def test_the_programs_of_another_tool_can_be_activated_again(host: Host, local: CachedRelease, tmp_path: Path) -> None:
    """A second version is installed next to the one in use; switching in either direction only changes links."""
    old = next(version for version in NEWEST_ETCD_VERSIONS.values() if version != DEFAULT_ETCD_VERSION)
    install_dir(host).mkdir(parents=True)
    for name in NAMES:
        shutil.copy(require_binaries(old) / name, install_dir(host) / name)
    before = installed_checksums(host)
    with open_shell(host) as shell:
        install_etcd_release(shell, InstallRelease(local.version, local.arch, activate=False), host, local)
        assert installed_checksums(host) == before
        assert read_installed_versions(host) == (old, {old, DEFAULT_ETCD_VERSION})
        for version, expected in (
            (DEFAULT_ETCD_VERSION, release_checksums(local)),
            (old, before),
            (DEFAULT_ETCD_VERSION, release_checksums(local)),
        ):
            ActivateRelease(version).apply(shell, host, None)  # type: ignore[arg-type]
            assert installed_checksums(host) == expected
            assert read_installed_versions(host) == (version, {old, DEFAULT_ETCD_VERSION})
        with pytest.raises(CommandFailed, match=r"etcd-v3\.6\.1 is missing"):
            ActivateRelease("3.6.1").apply(shell, host, None)  # type: ignore[arg-type]
    assert installed_checksums(host) == release_checksums(local)


def read_installed_versions(host: Host) -> tuple[str | None, set[str]]:
    """The current version as the product observes it, and all that are installed."""
    with open_shell(host) as shell:
        facts = read_host_facts(
            shell, FactQuery.for_host(host, user="root", stat=install_fact_paths(host)[0], contents=())
        )
    assert {facts.file(path).sha256 for path in etcd_binary_paths(host)} == set(installed_checksums(host).values())
    return facts.etcd_version, set(facts.etcd_kept)


def test_a_damaged_tarball_leaves_the_installed_programs_unchanged(
    host: Host, local: CachedRelease, tmp_path: Path
) -> None:
    install(host, local)
    content = bytearray(local.tarball.read_bytes())
    content[len(content) // 2] ^= 1
    damaged_tarball = tmp_path / "damaged.tar.gz"
    damaged_tarball.write_bytes(content)
    with pytest.raises(ReleaseError, match="was damaged in transfer") as excinfo:
        install(host, replace(local, tarball=damaged_tarball))
    assert excinfo.value.host == "etcd-01"
    assert installed_checksums(host) == release_checksums(local)


def test_a_truncated_tarball_installs_nothing(host: Host, local: CachedRelease, tmp_path: Path) -> None:
    short = tmp_path / "short.tar.gz"
    short.write_bytes(local.tarball.read_bytes()[:1_000_000])
    with pytest.raises(ReleaseError, match="was damaged in transfer"):
        install(host, replace(local, tarball=short))
    assert list(install_dir(host).iterdir()) == []


def test_a_program_that_reports_another_version_is_refused(host: Host, local: CachedRelease) -> None:
    with open_shell(host) as shell, pytest.raises(ReleaseError, match=f"does not run.* {DEFAULT_ETCD_VERSION}"):
        install_etcd_release(shell, InstallRelease("3.6.15", "amd64"), host, replace(local, version="3.6.15"))
    assert list(install_dir(host).iterdir()) == []


def test_another_release_than_planned_is_refused_before_any_change(host: Host, local: CachedRelease) -> None:
    with open_shell(host) as shell, pytest.raises(ReleaseError, match="the plan needs"):
        install_etcd_release(shell, InstallRelease("3.5.35", "amd64"), host, local)
    assert not install_dir(host).exists()


def test_a_directory_that_cannot_be_created_is_reported(host: Host, local: CachedRelease) -> None:
    blocked = Path(host.paths.prefix)
    blocked.mkdir()
    (blocked / "opt").write_text("a file")
    with pytest.raises(CommandFailed, match="could not write to"):
        install(host, local)


@pytest.fixture
def mountable_host(host: Host) -> Iterator[list[str]]:
    """Mounts a small or restricted filesystem as install dir; needs root."""
    if os.geteuid() != 0:
        pytest.skip("NOT RUN: mounting needs root")
    install_dir(host).mkdir(parents=True)
    options: list[str] = []
    yield options
    subprocess.run(["umount", install_dir(host)], check=False)


def mount(host: Host, options: str) -> None:
    process = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", f"mode=755,{options}", "none", install_dir(host)],
        capture_output=True,
        check=False,
    )
    if process.returncode:
        pytest.skip("NOT RUN: this machine can't mount a tmpfs")


@pytest.mark.parametrize(
    ("options", "error", "sentence"),
    [
        ("size=20m", CommandFailed, "not enough disk space"),
        ("ro", CommandFailed, "could not write to"),
        ("noexec", ReleaseError, "does not run"),
    ],
)
def test_an_unusable_filesystem_is_reported_and_left_empty(
    options: str, error: type[Exception], sentence: str, host: Host, local: CachedRelease, mountable_host: list[str]
) -> None:
    del mountable_host
    mount(host, options)
    with pytest.raises(error, match=sentence):
        install(host, local)
    assert list(install_dir(host).iterdir()) == []
