from functools import partial
from itertools import permutations
from pathlib import Path
from unittest.mock import ANY

import pytest

from tasks.base.local import state_dir
from tasks.errors import InputError, Refused
from tasks.machines.pki.shared_keys import CHANGED_AT_KEY, KeyFileContents, SharedKeys


class SharedStore:
    """Where the keys are shared; each machine has a copy in a directory of its own."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.files: KeyFileContents | None = None

    def machine(self, name: str) -> SharedKeys:
        return SharedKeys(self.directory / name, "the store", lambda: self.files, partial(setattr, self, "files"))


@pytest.fixture
def store(tmp_path: Path) -> SharedStore:
    return SharedStore(tmp_path)


def write(machine: SharedKeys, **files: str) -> None:
    """Write a key as the code that creates keys does."""
    state_dir.ensure_state_dir(machine.directory)
    with state_dir.lock_directory(machine.directory):
        for name, content in files.items():
            state_dir.write_file_atomically(machine.directory / f"{name}.key", content.encode(), 0o600)


def key(machine: SharedKeys, name: str = "ca") -> bytes | None:
    return state_dir.read_local_file(machine.directory / f"{name}.key", private=True)


def test_each_machine_gets_the_keys_and_every_later_change(store: SharedStore) -> None:
    first, second = store.machine("first"), store.machine("second")
    second.synchronize()
    assert store.files is None, "nothing is there, so nothing is shared"
    write(first, ca="1", client="A")
    first.synchronize()
    second.synchronize()
    assert (key(second), key(second, "client")) == (b"1", b"A")

    second.sync_on_change()
    write(second, ca="2")
    assert store.files == {"ca.key": "2", "client.key": "A", CHANGED_AT_KEY: ANY}, "before any host depends on it"
    first.synchronize()
    assert (key(first), key(first, "client")) == (b"2", b"A")


def test_lost_key_files_are_restored_from_the_shared_store(store: SharedStore) -> None:
    only_machine = store.machine("only")
    write(only_machine, **{"ca": "1", "ca-next": "2", "client": "A"})
    only_machine.synchronize()
    (only_machine.directory / "ca.key").unlink()
    (only_machine.directory / "ca-next.key").unlink()
    write(only_machine, client="B")
    for _ in range(2):
        only_machine.synchronize()
        assert store.files == {"ca.key": "1", "client.key": "B", CHANGED_AT_KEY: ANY}
        assert key(only_machine) == b"1"
        for name in ("ca.key", "client.key"):
            (only_machine.directory / name).unlink()


def test_a_machine_that_has_restored_without_the_store_joins_later_and_keeps_its_own_key(store: SharedStore) -> None:
    worker, laptop = store.machine("worker"), store.machine("laptop")
    write(worker, ca="1", **{"snapshot-signing": "shared"})
    worker.synchronize()
    write(laptop, **{"snapshot-signing": "own"})
    laptop.synchronize()
    assert (key(laptop), key(laptop, "snapshot-signing")) == (b"1", b"shared")
    assert [path.read_text() for path in laptop.directory.glob("replaced-*/*")] == ["own"]


def test_keys_that_may_be_in_use_are_never_replaced(store: SharedStore) -> None:
    first, second = store.machine("first"), store.machine("second")
    write(first, ca="1")
    write(second, ca="2")
    first.synchronize()
    for _ in range(2):
        with pytest.raises(Refused, match="not the same, and both may be in use"):
            second.synchronize()
    assert (key(first), key(second)) == (b"1", b"2")

    for key_file in second.directory.glob("*.key"):  # what the refusal says
        key_file.rename(store.directory / "away")
    second.synchronize()
    assert key(second) == b"1"
    write(first, ca="3")
    write(second, ca="4")
    first.synchronize()
    with pytest.raises(Refused):
        second.synchronize()


def test_a_change_that_cannot_be_shared_stops_the_run(store: SharedStore) -> None:
    def unavailable(_: KeyFileContents) -> None:
        raise InputError("the API does not respond")

    only_machine = SharedKeys(store.directory / "only", "the store", lambda: None, unavailable)
    only_machine.sync_on_change()
    with pytest.raises(InputError):
        write(only_machine, ca="1")
    assert key(only_machine) == b"1", "the next run shares it"


@pytest.mark.parametrize("machine_names", [*permutations(("newest", "behind", "new"))], ids="-".join)
def test_a_restored_shared_store_does_not_replace_newer_keys(
    store: SharedStore, machine_names: tuple[str, ...]
) -> None:
    """As after a restore of Prefect's database, whichever worker has the first run."""
    newest, outdated_machine = store.machine("newest"), store.machine("behind")
    newest.sync_on_change()
    write(newest, ca="1")
    dump = store.files
    write(newest, ca="2")
    outdated_machine.synchronize()
    write(newest, ca="3")
    store.files = dump
    for name in machine_names * 2:
        store.machine(name).synchronize()
    assert [key(store.machine(name)) for name in machine_names] == [b"3"] * 3
