"""Certificates whose serial number is not positive, such as etcdadm's CA, which ``cryptography`` is going to refuse."""

import hashlib
import ssl
import subprocess
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tasks.machines.pki.authority import load_ca, parse_ca
from tasks.machines.pki.certificates import certificate_to_pem, is_issued_by, operator_cert_spec, parse_pem_certificates
from tests.support.existing_clusters.etcdadm import EtcdadmAuthority
from tests.support.pki.factory import make_pki

pytestmark = pytest.mark.filterwarnings("error")


def run_openssl(directory: Path, command: str) -> bytes:
    return subprocess.run(["openssl", *command.split()], cwd=directory, capture_output=True, check=True).stdout


def test_the_ca_of_etcdadm_keeps_its_bytes_and_its_fingerprint(tmp_path: Path) -> None:
    pem = EtcdadmAuthority().cert
    (tmp_path / "ca.crt").write_bytes(pem)
    assert run_openssl(tmp_path, "x509 -in ca.crt -noout -serial") == b"serial=00\n"
    authority = parse_ca(pem, "ca.crt")
    assert certificate_to_pem(authority.cert) == pem
    assert authority.fingerprint == hashlib.sha256(ssl.PEM_cert_to_DER_cert(pem.decode())).hexdigest()


def test_the_ca_of_etcdadm_issues_certificates_that_openssl_accepts(tmp_path: Path) -> None:
    ca, settings = EtcdadmAuthority(), make_pki(tmp_path)
    for name, content in (("ca.crt", ca.cert), ("ca.key", ca.key)):
        (tmp_path / name).write_bytes(content)
        (tmp_path / name).chmod(0o600)
    authority = load_ca(settings)
    assert authority is not None
    (tmp_path / "new.crt").write_bytes(authority.issue(operator_cert_spec(settings), datetime.now(UTC)).cert_pem)
    assert run_openssl(tmp_path, "verify -check_ss_sig -CAfile ca.crt new.crt") == b"new.crt: OK\n"


@pytest.mark.parametrize("serial", [0, -5])
@pytest.mark.parametrize("key", ["rsa:2048", "ec -pkeyopt ec_paramgen_curve:P-256", "ed25519"])
def test_the_signature_of_such_a_certificate_is_verified(tmp_path: Path, key: str, serial: int) -> None:
    command = f"req -x509 -newkey {key} -nodes -keyout ca.key -subj /CN=etcd -set_serial {serial}"
    bundle = run_openssl(tmp_path, command) + run_openssl(tmp_path, command)
    certificate, namesake = parse_pem_certificates(bundle)
    assert certificate_to_pem(certificate) + certificate_to_pem(namesake) == bundle
    assert is_issued_by(certificate, [certificate])
    assert not is_issued_by(certificate, [namesake])
