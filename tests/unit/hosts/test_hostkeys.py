import base64
import hashlib
import hmac
import subprocess
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tasks.base.config.ssh_public_key import SshPublicKey, parse_ssh_public_key
from tasks.errors import AccessDenied, InputError
from tasks.machines.ssh.host_keys import (
    HostKeyTrust,
    load_known_host_keys,
    order_host_key_algorithms,
    parse_known_hosts,
    verify_host_key,
)


def key(number: int, kind: str = "ssh-ed25519") -> SshPublicKey:
    name = kind.encode()
    return SshPublicKey(kind, len(name).to_bytes(4, "big") + name + bytes([number]) * 36)


KEY_A, KEY_B, KEY_C = key(1), key(2), key(3)


def make_host_trust(path: Path, *, port: int = 22, first_use: bool = False, pinned: str | None = None) -> HostKeyTrust:
    return HostKeyTrust("h", "10.0.0.1", port, pinned, path, first_use)


def test_the_fingerprint_equals_that_of_ssh_keygen(tmp_path: Path) -> None:
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", tmp_path / "k"], check=True)
    keygen_output = subprocess.run(
        ["ssh-keygen", "-lf", tmp_path / "k.pub"], capture_output=True, text=True, check=True
    ).stdout
    assert parse_ssh_public_key((tmp_path / "k.pub").read_text()).fingerprint.split()[1] == keygen_output.split()[1]


@pytest.mark.parametrize(
    ("names", "entry", "matches"),
    [
        ("10.0.0.1", "10.0.0.1", True),
        ("10.0.0.10", "10.0.0.1", False),
        ("a,10.0.0.1,b", "10.0.0.1", True),
        ("10.0.0.*", "10.0.0.7", True),
        ("10.0.0.?", "10.0.0.77", False),
        ("10.0.0.*,!10.0.0.7", "10.0.0.7", False),
        ("!10.0.0.7,10.0.0.*", "10.0.0.7", False),
        ("[10.0.0.1]:2222", "[10.0.0.1]:2222", True),
        ("[10.0.0.1]:2222", "10.0.0.1", False),
        ("10.0.0.1", "[10.0.0.1]:2222", False),
        ("[10.0.0.*]:2222", "[10.0.0.9]:2222", True),
        ("[::1]:2222", "[::1]:2222", True),
        ("2001:db8::1", "2001:db8::1", True),
        ("Host.Example", "host.example", True),
        ("|1|bad", "10.0.0.1", False),
        ("|1|", "10.0.0.1", False),
    ],
)
def test_host_patterns_match_as_in_openssh(names: str, entry: str, matches: bool) -> None:
    assert bool(parse_known_hosts(f"{names} {KEY_A.line}\n", entry).trusted) is matches


def test_a_hashed_name_matches_only_its_host() -> None:
    salt = b"s" * 20
    digest = hmac.new(salt, b"10.0.0.1", hashlib.sha1).digest()
    name = f"|1|{base64.b64encode(salt).decode()}|{base64.b64encode(digest).decode()}"
    assert parse_known_hosts(f"{name} {KEY_A.line}", "10.0.0.1").trusted == (KEY_A,)
    assert parse_known_hosts(f"{name} {KEY_A.line}", "10.0.0.2").trusted == ()


def test_revoked_keys_are_listed_and_comments_and_damaged_lines_skipped() -> None:
    text = f"""# comment
10.0.0.1 {KEY_A.line} with comment
@revoked * {KEY_B.line}
@cert-authority * {KEY_C.line}
10.0.0.1 ssh-ed25519 not-base64
10.0.0.1 ssh-rsa {KEY_A.line.split()[1]}
10.0.0.1
"""
    assert parse_known_hosts(text, "10.0.0.1").trusted == (KEY_A,)
    assert parse_known_hosts(text, "10.0.0.1").revoked == (KEY_B,)


@given(st.text(max_size=200))
def test_any_text_is_read_without_an_exception(text: str) -> None:
    parse_known_hosts(text, "10.0.0.1")


def test_several_keys_of_one_type_are_all_trusted(tmp_path: Path) -> None:
    path = tmp_path / "known"
    path.write_text(f"10.0.0.1 {KEY_A.line}\n10.0.0.1 {KEY_B.line}\n")
    verify_host_key(make_host_trust(path), KEY_A)
    verify_host_key(make_host_trust(path), KEY_B)
    with pytest.raises(AccessDenied, match="not the expected one"):
        verify_host_key(make_host_trust(path), KEY_C)


def test_a_revoked_key_is_refused_even_if_it_is_also_trusted(tmp_path: Path) -> None:
    path = tmp_path / "known"
    path.write_text(f"10.0.0.1 {KEY_A.line}\n@revoked * {KEY_A.line}\n")
    for pinned in (None, KEY_A.line):
        with pytest.raises(AccessDenied, match="revoked"):
            verify_host_key(make_host_trust(path, pinned=pinned, first_use=True), KEY_A)


def test_a_new_key_is_appended_on_its_own_line(tmp_path: Path) -> None:
    path = tmp_path / "known"
    path.write_text(f"other {KEY_B.line}")
    verify_host_key(make_host_trust(path, port=2222, first_use=True), KEY_A)
    assert path.read_text() == f"other {KEY_B.line}\n[10.0.0.1]:2222 {KEY_A.line}\n"
    with pytest.raises(AccessDenied):
        verify_host_key(make_host_trust(path, port=2222, first_use=True), KEY_C)
    with pytest.raises(AccessDenied, match="is unknown"):
        verify_host_key(make_host_trust(path), KEY_A)


def test_a_new_key_that_cannot_be_stored_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(InputError, match=r"cannot be (written|read)"):
        verify_host_key(make_host_trust(tmp_path / "file" / "known", first_use=True), KEY_A)


def test_the_line_after_a_byte_order_mark_counts(tmp_path: Path) -> None:
    path = tmp_path / "known"
    path.write_text(f"10.0.0.1 {KEY_A.line}\r\n", "utf-8-sig")
    with pytest.raises(AccessDenied):
        verify_host_key(make_host_trust(path, first_use=True), KEY_B)
    assert load_known_host_keys(make_host_trust(path)).trusted == (KEY_A,)


def test_only_the_pinned_key_is_accepted(tmp_path: Path) -> None:
    path = tmp_path / "known"
    path.write_text(f"10.0.0.1 {KEY_B.line}\n")
    assert load_known_host_keys(make_host_trust(path, pinned=KEY_A.line)).trusted == (KEY_A,)
    with pytest.raises(AccessDenied, match=r"ssh\.host_key"):
        verify_host_key(make_host_trust(path, pinned=KEY_A.line, first_use=True), KEY_B)


@pytest.mark.parametrize("broken", ["ssh-ed25519", "ssh-ed25519 %%%", f"ssh-rsa {KEY_A.line.split()[1]}", ""])
def test_malformed_public_keys_are_refused(broken: str) -> None:
    with pytest.raises(ValueError):
        parse_ssh_public_key(broken)


def test_algorithms_of_known_keys_are_offered_first() -> None:
    algorithms = ("ssh-ed25519", "ecdsa-sha2-nistp256", "rsa-sha2-512", "rsa-sha2-256")
    assert order_host_key_algorithms(algorithms, []) == list(algorithms)
    assert order_host_key_algorithms(algorithms, [key(1, "ssh-rsa")])[:2] == ["rsa-sha2-512", "rsa-sha2-256"]
    known_keys = [key(1, "ssh-rsa"), key(1, "ecdsa-sha2-nistp256")]
    assert order_host_key_algorithms(algorithms, known_keys) == [
        "ecdsa-sha2-nistp256",
        "rsa-sha2-512",
        "rsa-sha2-256",
        "ssh-ed25519",
    ]


def test_the_command_that_stores_a_key_works_without_an_ssh_directory(tmp_path: Path) -> None:
    file = tmp_path / "home/.ssh/known_hosts"
    with pytest.raises(AccessDenied) as excinfo:
        verify_host_key(make_host_trust(file), KEY_A)
    command = (str(excinfo.value.remedy or "")).split("`")[3]
    subprocess.run(["sh", "-euc", command], check=True)
    verify_host_key(make_host_trust(file), KEY_A)
    file.write_text("")
    with pytest.raises(AccessDenied) as excinfo:
        verify_host_key(make_host_trust(file), KEY_A)
    assert "mkdir" not in (excinfo.value.remedy or "")
