import errno
import multiprocessing
import os
import pickle
import stat
import subprocess
from datetime import timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID

from tasks.base.config.secrets import SecretRef
from tasks.base.local import state_dir
from tasks.errors import InputError, MultipleErrors, PkiError
from tasks.machines.pki import certificates as signing
from tasks.machines.pki.authority import CertificateAuthority, create_ca, import_ca_certificate, load_ca
from tasks.machines.pki.certificates import CertificateSpec, certificate_to_pem
from tasks.machines.pki.host_specs import host_cert_specs
from tasks.machines.pki.plan import plan_certificates
from tasks.machines.pki.renewal import host_cert_path, host_key_path
from tests.support.pki.factory import NOW, InMemoryDisk, make_cluster, make_pki

LEAF = CertificateSpec("server", "etcd-01", None, ("server", "client"), ("etcd-01", "10.0.0.11", "::1"), "ec-p256", 365)


def mode(path: Path) -> int:
    return path.stat().st_mode & 0o7777


def openssl(*words: object) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["openssl", *map(str, words)], capture_output=True, text=True, check=False)


def test_created_ca_is_private_and_loads_again(tmp_path: Path) -> None:
    old = os.umask(0)
    try:
        created = create_ca(make_pki(tmp_path / "a" / "state"), "prod-a", NOW)
    finally:
        os.umask(old)
    state = tmp_path / "a" / "state"
    assert (mode(state), mode(state / "ca.key"), mode(state / "ca.crt")) == (0o700, 0o600, 0o644)
    assert sorted(path.name for path in state.iterdir()) == [".lock", "ca.crt", "ca.key"]
    loaded = load_ca(make_pki(state))
    assert loaded is not None
    assert loaded.cert == created.cert
    assert created.cert.subject.rfc4514_string() == "CN=etcd,O=prod-a"
    assert created.cert.not_valid_after_utc == NOW + timedelta(days=3650)
    constraints = created.cert.extensions.get_extension_for_class(x509.BasicConstraints)
    assert (constraints.critical, constraints.value.ca, constraints.value.path_length) == (True, True, 0)
    usage = created.cert.extensions.get_extension_for_class(x509.KeyUsage)
    assert usage.critical
    assert usage.value == signing.build_key_usage(ca=True)
    assert create_ca(make_pki(state), "prod-a", NOW).cert == created.cert  # never replaced


def test_a_missing_or_empty_state_directory_has_no_ca(tmp_path: Path) -> None:
    assert load_ca(make_pki(tmp_path / "none")) is None
    tmp_path.chmod(0o700)
    assert load_ca(make_pki(tmp_path)) is None


@pytest.mark.parametrize("key_type", ["ec-p256", "rsa-2048"])
def test_openssl_accepts_every_leaf_for_its_purposes_only(tmp_path: Path, key_type: str) -> None:
    cluster = make_cluster(tmp_path / "s", key_type=key_type, extra_sans=("vip-1.example.org",))
    authority = create_ca(cluster.pki, cluster.name, NOW)
    now = ["-attime", str(int(NOW.timestamp()))]
    for leaf in host_cert_specs(cluster.hosts[0], cluster):
        path = tmp_path / "leaf.crt"
        path.write_bytes(authority.issue(leaf, NOW).cert_pem)
        for purpose, usage in (("sslclient", "client"), ("sslserver", "server")):
            words = ["verify", "-x509_strict", "-purpose", purpose, *now, "-CAfile", tmp_path / "s" / "ca.crt", path]
            result = openssl(*words)
            assert (result.returncode == 0) == (usage in leaf.usages), (leaf.name, purpose, result.stderr)
        text = openssl("x509", "-in", path, "-noout", "-text").stdout
        assert "CA:FALSE" in text
        assert "Authority Key Identifier" in text
        assert ("Key Encipherment" in text) == key_type.startswith("rsa")
        assert ("DNS:vip-1.example.org" in text) == ("server" in leaf.usages)
    verify = ["verify", *now, "-CAfile", tmp_path / "s" / "ca.crt"]
    path.write_bytes(authority.issue(LEAF, NOW).cert_pem)
    assert openssl(*verify, "-verify_ip", "10.0.0.11", path).returncode == 0
    assert openssl(*verify, "-verify_ip", "10.0.0.12", path).returncode != 0
    assert openssl(*verify, "-verify_hostname", "etcd-01", path).returncode == 0


def test_a_leaf_has_the_expected_dates_usages_and_a_random_serial(tmp_path: Path) -> None:
    authority = create_ca(make_pki(tmp_path / "s"), "prod-a", NOW)
    issued = authority.issue(LEAF, NOW + timedelta(days=1))
    leaf = x509.load_pem_x509_certificate(issued.cert_pem)
    assert issued.key_pem.startswith(b"-----BEGIN PRIVATE KEY-----")
    assert load_pem_private_key(issued.key_pem, None).public_key() == leaf.public_key()
    assert leaf.not_valid_before_utc == NOW + timedelta(days=1) - timedelta(minutes=5)
    assert leaf.not_valid_after_utc == NOW + timedelta(days=366)
    usage = leaf.extensions.get_extension_for_class(x509.KeyUsage)
    assert usage.critical
    assert usage.value == signing.build_key_usage()
    eku = leaf.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    assert list(eku) == [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    ski = authority.cert.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value.digest
    assert leaf.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value.key_identifier == ski
    serials = {x509.load_pem_x509_certificate(authority.issue(LEAF, NOW).cert_pem).serial_number for _ in range(8)}
    assert len(serials) == 8
    assert max(serial.bit_length() for serial in serials) > 140


def test_leaf_stays_within_the_life_of_the_ca(tmp_path: Path) -> None:
    authority = create_ca(make_pki(tmp_path / "s", ca_days=30), "prod-a", NOW)
    leaf = x509.load_pem_x509_certificate(authority.issue(LEAF, NOW - timedelta(minutes=3)).cert_pem)
    assert leaf.not_valid_before_utc == authority.cert.not_valid_before_utc
    assert leaf.not_valid_after_utc == authority.cert.not_valid_after_utc
    with pytest.raises(PkiError, match="expired"):
        authority.issue(LEAF, NOW + timedelta(days=30))
    assert load_ca(make_pki(tmp_path / "s")), "only an expired CA that can be read can be replaced"


@pytest.mark.parametrize(
    ("name", "too_open"), [("ca.key", 0o640), ("ca.key", 0o604), (".", 0o750), (".", 0o701), ("ca.key", 0o620)]
)
def test_permissions_for_other_users_are_refused(tmp_path: Path, name: str, too_open: int) -> None:
    settings = make_pki(tmp_path / "s")
    create_ca(settings, "prod-a", NOW)
    (tmp_path / "s" / name).chmod(too_open)
    with pytest.raises(PkiError, match="too open") as excinfo:
        load_ca(settings)
    assert "chmod 0" in str(excinfo.value.remedy)
    with pytest.raises(PkiError, match="too open"):
        create_ca(settings, "prod-a", NOW)


def test_an_encrypted_key_loads_only_with_its_passphrase(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CA_PASS", "correct horse")
    settings = make_pki(tmp_path / "s", passphrase=SecretRef("env", "CA_PASS"))
    created = create_ca(settings, "prod-a", NOW)
    assert (tmp_path / "s" / "ca.key").read_bytes().startswith(b"-----BEGIN ENCRYPTED PRIVATE KEY-----")
    loaded = load_ca(settings)
    assert loaded is not None
    assert loaded.key_pem() == created.key_pem()
    with pytest.raises(PkiError, match="no passphrase is configured"):
        load_ca(make_pki(tmp_path / "s"))
    monkeypatch.setenv("CA_PASS", "battery staple")
    with pytest.raises(PkiError, match="wrong passphrase") as excinfo:
        load_ca(settings)
    assert "battery" not in str(excinfo.value)
    assert excinfo.value.__suppress_context__  # the library's own text is not shown
    ca_without_key = load_ca(settings, with_key=False)
    assert ca_without_key is not None
    assert ca_without_key.key is None


def test_plain_key_is_refused_where_a_passphrase_is_promised(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CA_PASS", "correct horse")
    create_ca(make_pki(tmp_path / "s"), "prod-a", NOW)
    with pytest.raises(PkiError, match="not encrypted"):
        load_ca(make_pki(tmp_path / "s", passphrase=SecretRef("env", "CA_PASS")))


def test_certificate_alone_checks_but_does_not_issue(tmp_path: Path) -> None:
    create_ca(make_pki(tmp_path / "s"), "prod-a", NOW)
    (tmp_path / "s" / "ca.key").unlink()
    loaded = load_ca(make_pki(tmp_path / "s"))
    assert loaded is not None
    with pytest.raises(PkiError, match="not in the state directory"):
        loaded.issue(LEAF, NOW)


def test_mismatched_or_unreadable_ca_files_are_refused(tmp_path: Path) -> None:
    first, second = make_pki(tmp_path / "a"), make_pki(tmp_path / "b")
    created = create_ca(first, "a", NOW)
    create_ca(second, "b", NOW)
    (tmp_path / "a" / "ca.crt").write_bytes((tmp_path / "b" / "ca.crt").read_bytes())
    with pytest.raises(PkiError, match="is not the key of"):
        load_ca(first)
    (tmp_path / "a" / "ca.crt").write_bytes(created.issue(LEAF, NOW).cert_pem)
    with pytest.raises(PkiError, match="not a CA certificate"):
        load_ca(first)
    (tmp_path / "a" / "ca.crt").write_bytes(b"nonsense")
    with pytest.raises(PkiError, match="no readable PEM"):
        load_ca(first)
    (tmp_path / "a" / "ca.crt").unlink()
    with pytest.raises(PkiError, match="has no certificate next to it"):
        load_ca(first)
    with pytest.raises(PkiError, match="has no certificate next to it"):
        create_ca(first, "a", NOW)
    (tmp_path / "b" / "ca.key").write_bytes(b"nonsense")
    with pytest.raises(PkiError, match="not a readable PEM"):
        load_ca(second)


def test_a_ca_created_by_openssl_issues_valid_certificates(tmp_path: Path) -> None:
    state = tmp_path / "s"
    state.mkdir(mode=0o700)
    for words in (["rsa:2048"], ["ed25519"], ["ec", "-pkeyopt", "ec_paramgen_curve:P-384"]):
        output_flags = ["-keyout", state / "ca.key", "-out", state / "ca.crt"]
        creation = openssl(
            "req", "-x509", "-newkey", *words, "-nodes", "-subj", "/CN=mine", "-days", "9999", *output_flags
        )
        assert creation.returncode == 0, creation.stderr
        (state / "ca.key").chmod(0o600)
        authority = load_ca(make_pki(state))
        assert authority is not None
        (tmp_path / "leaf.crt").write_bytes(authority.issue(LEAF, authority.cert.not_valid_before_utc).cert_pem)
        verification = openssl("verify", "-CAfile", state / "ca.crt", tmp_path / "leaf.crt")
        assert verification.returncode == 0, (words, verification.stderr)


def test_no_key_in_repr_or_pickle(tmp_path: Path) -> None:
    authority = create_ca(make_pki(tmp_path / "s"), "prod-a", NOW)
    issued = authority.issue(LEAF, NOW)
    assert "PRIVATE" not in repr(issued)
    assert "PrivateKey" not in repr(authority)
    with pytest.raises(TypeError):
        pickle.dumps(authority)


@pytest.mark.parametrize("cut", range(1, 6))
def test_an_interrupted_creation_is_completed_with_the_same_key(
    tmp_path: Path, cut: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every rename and unlink is a kill point; afterwards one CA comes out, and a published key stays."""
    settings, remaining_operations = make_pki(tmp_path / "s"), cut

    class Killed(BaseException):
        pass

    def counting(name: str) -> None:
        real = getattr(Path, name)

        def call(self: Path, *args: object, **keywords: object) -> object:
            nonlocal remaining_operations
            remaining_operations -= 1
            if remaining_operations == 0:
                raise Killed
            return real(self, *args, **keywords)

        monkeypatch.setattr(Path, name, call)

    for name in ("rename", "unlink"):
        counting(name)
    try:
        create_ca(settings, "prod-a", NOW)
    except Killed:
        pass
    else:
        pytest.fail("fewer kill points than thought")
    monkeypatch.undo()
    key = tmp_path / "s" / "ca.key"
    published_key = key.read_bytes() if key.exists() else None
    created = create_ca(settings, "prod-a", NOW)
    loaded = load_ca(settings)
    assert loaded is not None
    assert loaded.cert == created.cert
    assert published_key in (None, key.read_bytes())


def test_foreign_leftover_is_not_taken_for_a_half_made_ca(tmp_path: Path) -> None:
    create_ca(make_pki(tmp_path / "a"), "a", NOW)
    create_ca(make_pki(tmp_path / "b"), "b", NOW)
    (tmp_path / "a" / "ca.crt").unlink()
    (tmp_path / "a" / "ca.crt.new").write_bytes((tmp_path / "b" / "ca.crt").read_bytes())
    with pytest.raises(PkiError, match="is not the key of"):
        create_ca(make_pki(tmp_path / "a"), "a", NOW)
    assert not (tmp_path / "a" / "ca.crt").exists()


def _race(directory: str, barrier: object, results: object) -> None:
    barrier.wait()  # type: ignore[attr-defined]
    created = create_ca(make_pki(Path(directory)), "prod-a", NOW)
    results.put((created.fingerprint, created.key_pem()))  # type: ignore[attr-defined]


def test_parallel_processes_get_the_same_ca(tmp_path: Path) -> None:
    context = multiprocessing.get_context("fork")
    for attempt in range(5):
        barrier, results = context.Barrier(4), context.Queue()
        directory = str(tmp_path / str(attempt))
        racers = [context.Process(target=_race, args=(directory, barrier, results)) for _ in range(4)]
        for racer in racers:
            racer.start()
        created_cas = {results.get(timeout=30) for _ in racers}
        for racer in racers:
            racer.join()
        assert len(created_cas) == 1
        loaded = load_ca(make_pki(Path(directory)))
        assert loaded is not None
        assert {(loaded.fingerprint, loaded.key_pem())} == created_cas


def test_the_hosts_ca_is_imported_but_never_replaces_another(tmp_path: Path) -> None:
    other_ca = create_ca(make_pki(tmp_path / "a"), "a", NOW)
    settings = make_pki(tmp_path / "b")
    adopted = import_ca_certificate(settings, other_ca.cert_pem)
    assert (adopted.cert, adopted.key) == (other_ca.cert, None)
    assert import_ca_certificate(settings, other_ca.cert_pem).cert == other_ca.cert
    other = create_ca(make_pki(tmp_path / "c"), "c", NOW)
    with pytest.raises(PkiError, match="a different CA"):
        import_ca_certificate(settings, other.cert_pem)
    with pytest.raises(PkiError, match="can't serve"):
        import_ca_certificate(make_pki(tmp_path / "d"), other_ca.issue(LEAF, NOW).cert_pem)


def test_an_adopted_ca_bundle_signs_with_its_first_certificate(tmp_path: Path) -> None:
    first_ca = create_ca(make_pki(tmp_path / "a"), "a", NOW)
    second_ca = create_ca(make_pki(tmp_path / "b"), "b", NOW)
    adopted = import_ca_certificate(make_pki(tmp_path / "c"), first_ca.cert_pem + second_ca.cert_pem)
    assert adopted.cert == first_ca.cert
    assert adopted.trusted == (first_ca.cert, second_ca.cert)


def test_ca_without_key_identifier_still_issues() -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    name = signing.build_x509_subject("old", None)
    unsigned = x509.CertificateBuilder(name, name, key.public_key(), 7, NOW, NOW + timedelta(days=9))
    cert = signing.sign_certificate(unsigned.add_extension(x509.BasicConstraints(True, None), critical=True), key)
    issued = CertificateAuthority(cert, certificate_to_pem(cert), key).issue(LEAF, NOW)
    leaf = x509.load_pem_x509_certificate(issued.cert_pem)
    leaf.verify_directly_issued_by(cert)


def test_full_disk_leaves_the_old_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    target = tmp_path / "file"
    state_dir.write_file_atomically(target, b"old", 0o600)

    def full(descriptor: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(PkiError, match="No space left"):
        state_dir.write_file_atomically(target, b"new", 0o600)
    assert target.read_bytes() == b"old"


def test_files_are_written_on_a_file_system_that_cannot_sync_directories(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fsync = os.fsync

    def files_only(descriptor: int) -> None:
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            raise OSError(errno.EINVAL, "Invalid argument")
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", files_only)
    state_dir.write_file_atomically(tmp_path / "ca.crt", b"new", 0o644)
    assert (tmp_path / "ca.crt").read_bytes() == b"new"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_a_file_has_its_owner_before_it_replaces_the_old_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Prometheus may own its key, and the next run would not repair the owner after a kill in between."""
    target = tmp_path / "client.key"
    state_dir.write_file_atomically(target, b"old", 0o600)
    os.chown(target, 1234, 1234)
    monkeypatch.setattr(Path, "rename", Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        state_dir.write_file_atomically(target, b"new", 0o600)
    (temporary,) = tmp_path.glob(".client.key*")
    assert (temporary.stat().st_uid, mode(temporary)) == (1234, 0o600)


def test_a_new_member_is_not_given_an_outdated_ca(tmp_path: Path) -> None:
    """rotate-ca was run on another machine. With the previous CA alone, the new member would not trust the others."""
    cluster = make_cluster(tmp_path / "a")
    old, new = (create_ca(make_pki(tmp_path / name), "prod-a", NOW) for name in "ab")
    disks = [InMemoryDisk(host) for host in cluster.hosts]
    for disk in disks[:2]:
        disk.put(host_cert_path(disk.host, "ca"), old.cert_pem + new.cert_pem)
        for leaf in host_cert_specs(disk.host, cluster):
            issued = new.issue(leaf, NOW)
            disk.put(host_cert_path(disk.host, leaf.name), issued.cert_pem)
            disk.put(host_key_path(disk.host, leaf.name), issued.key_pem, leaf.key_mode, "root", leaf.key_group)
    with pytest.raises(MultipleErrors, match="if rotate-ca was run on another machine, copy that machine's state"):
        plan_certificates(cluster, {disk.host.name: disk.facts() for disk in disks}, old, now=NOW)
    existing_members = cluster.with_only_hosts([disk.host.name for disk in disks[:2]])
    assert (
        plan_certificates(existing_members, {disk.host.name: disk.facts() for disk in disks[:2]}, old, now=NOW).steps
        == ()
    )


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_a_key_does_not_get_the_owner_of_a_file_that_anyone_could_plant(tmp_path: Path) -> None:
    tmp_path.chmod(0o1777)
    target = tmp_path / "client.key"
    target.touch()
    os.chown(target, 1234, 1234)
    state_dir.write_file_atomically(target, b"key", 0o600)
    assert target.stat().st_uid == 0


def test_no_lock_is_taken_through_a_link(tmp_path: Path) -> None:
    (tmp_path / "victim").write_text("kept")
    (tmp_path / "command.lock").symlink_to("victim")
    (tmp_path / ".lock").symlink_to("missing")
    with pytest.raises(InputError, match="could not write"), state_dir.hold_local_command_lock(tmp_path, "command"):
        pass
    with pytest.raises(OSError, match="symbolic links"), state_dir.lock_directory(tmp_path):
        pass
    assert (tmp_path / "victim").read_text() == "kept"
    assert not (tmp_path / "missing").exists()
