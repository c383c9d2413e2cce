"""Secrets are read from their references, and never appear in text or errors."""

import copy
import json
import os
import pickle
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from pathlib import Path

import pytest

from tasks.base.config.secrets import Secret, SecretRef, resolve_secret, set_secret_block_reader
from tasks.base.output.units import replace_unprintable
from tasks.errors import InputError

VALUE = "S3cr3t-hunter2"


@pytest.fixture(autouse=True)
def _no_block_reader() -> Iterator[None]:
    yield
    set_secret_block_reader(None)


def write_secret_file(path: Path, data: bytes, mode: int = 0o600) -> SecretRef:
    path.write_bytes(data)
    path.chmod(mode)
    return SecretRef("file", str(path))


def test_a_secret_is_hidden_in_text_and_cannot_be_serialized() -> None:
    secret = Secret(VALUE)
    assert secret.reveal() == VALUE
    for text in (
        str(secret),
        repr(secret),
        f"{secret}",
        f"{secret!r:>40}",
        "{}".format(secret),  # noqa: UP032 - a way that others take
        repr([secret]),
        str(dir(secret)),
    ):
        assert VALUE not in text
    for store in (pickle.dumps, copy.deepcopy, json.dumps):
        with pytest.raises(TypeError) as excinfo:
            store(secret)
        assert VALUE not in str(excinfo.value)


def test_an_environment_variable_is_read_unchanged() -> None:
    assert resolve_secret(SecretRef("env", "PW"), {"PW": VALUE}).reveal() == VALUE
    assert resolve_secret(SecretRef("env", "PW"), {"PW": VALUE + "\n"}).reveal() == VALUE + "\n"


@pytest.mark.parametrize(
    ("data", "value"),
    [
        (b"pw", "pw"),
        (b"pw\n", "pw"),
        (b"pw\r\n", "pw"),
        (b"pw\n\n", "pw\n"),
        (b" p w \n", " p w "),
        ("pässword\n".encode(), "pässword"),
    ],
)
def test_a_file_is_read_without_its_last_newline(tmp_path: Path, data: bytes, value: str) -> None:
    assert resolve_secret(write_secret_file(tmp_path / "pw", data)).reveal() == value


def test_a_block_is_read_in_the_context_of_the_run() -> None:
    """In any thread, with the settings of Prefect that the run has."""
    context = ContextVar[dict[str, str]]("settings")
    context.set({"secret/pw": VALUE})
    set_secret_block_reader(lambda name: context.get()[name])
    with ThreadPoolExecutor() as threads:
        assert threads.submit(resolve_secret, SecretRef("block", "secret/pw")).result().reveal() == VALUE


def test_refusals_name_the_reference_and_never_the_value(tmp_path: Path) -> None:
    def failing(name: str) -> str:
        raise RuntimeError(f"{name} holds {VALUE}")

    set_secret_block_reader(failing)
    os.mkfifo(tmp_path / "pipe")
    reasons = {
        SecretRef("env", "PW_UNSET"): "not set",
        SecretRef("env", "PW_EMPTY"): "empty",
        write_secret_file(
            tmp_path / "open", VALUE.encode(), 0o644
        ): r"every user on this machine can read(.|\n)*defaultMode",
        write_secret_file(tmp_path / "bytes", VALUE.encode() + b"\xff"): "not UTF-8",
        write_secret_file(tmp_path / "big", VALUE.encode() * 10_000): "64 KiB",
        write_secret_file(tmp_path / "newline", b"\n"): "empty",
        SecretRef("file", str(tmp_path)): "directory|regular file",
        SecretRef("file", str(tmp_path / "pipe")): "not a regular file",
        SecretRef("file", str(tmp_path / "none")): "No such file",
        SecretRef("file", "/a\0b"): "not a path",
        SecretRef("block", "secret/pw"): "RuntimeError",
    }
    for ref, reason in reasons.items():
        with pytest.raises(InputError, match=reason) as excinfo:
            resolve_secret(ref, {"PW_EMPTY": ""})
        assert replace_unprintable(str(ref)) in str(excinfo.value)
        assert excinfo.value.remedy
        assert VALUE not in str(excinfo.value)
        assert VALUE not in repr(excinfo.value.__cause__)


def test_blocks_need_a_reader() -> None:
    with pytest.raises(InputError, match="only within a flow run"):
        resolve_secret(SecretRef("block", "secret/pw"))


def test_a_block_without_text_is_refused() -> None:
    set_secret_block_reader(lambda name: 5)  # type: ignore[arg-type,return-value]
    with pytest.raises(InputError, match="no text"):
        resolve_secret(SecretRef("block", "secret/pw"))
