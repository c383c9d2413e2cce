"""Recognizable secrets, and the search for them wherever one could leak.

A test creates one for each place that accepts a secret (:meth:`Canaries.new`), adds the keys that the product generates
(:meth:`Canaries.add_key`), and then searches with :func:`find_leaks_on_disk`, :func:`find_leaks_on_host` and
:meth:`Canaries.find_in`. A secret is found as plain text, in hex and in base64, also across line breaks, but not in
compressed or encrypted data.
"""

import base64
import contextlib
import os
import secrets
import stat
import subprocess
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import load_pem_private_key, load_ssh_private_key

from tests.lab.hosts import LabHost

#: The file on a host with the samples of its processes.
SAMPLES = "/root/canaries-seen"
#: How often the command line of one process is read on the worker, 20 times a second.
_SAMPLES_PER_PROCESS = 20


@dataclass(frozen=True, order=True)
class Leak:
    """A secret and the place where it was found.

    Args:
        location: A path, or a description if it is not a file.
        mode: Permission bits of the file; 0 if it is not a file.
    """

    secret: str
    location: str
    mode: int = 0


@dataclass
class Canaries:
    """Secrets by name, each with the encodings that are searched for."""

    _forms: dict[str, tuple[bytes, ...]] = field(default_factory=dict, repr=False)

    def new(self, name: str) -> str:
        """Create and return a new secret, to be passed to the product."""
        value = f"Canary-{secrets.token_hex(12)}"
        self.add(name, value.encode())
        return value

    def add(self, name: str, value: bytes) -> None:
        """Also search for a secret that was created elsewhere."""
        self._forms[name] = encodings_of(value)

    def add_key(self, name: str, pem: bytes, passphrase: str | None = None) -> None:
        """Also search for a private key, by its secret number, which every encoding contains."""
        word = passphrase.encode() if passphrase else None
        load = load_ssh_private_key if b"OPENSSH" in pem else load_pem_private_key
        key = load(pem, word)
        if isinstance(key, Ed25519PrivateKey):
            self._forms[name] = encodings_of(key.private_bytes_raw())
            return
        assert isinstance(key, EllipticCurvePrivateKey), "no other kind is in use here"
        self._forms[name] = encodings_of(key.private_numbers().private_value.to_bytes((key.key_size + 7) // 8, "big"))

    def halves(self) -> bytes:
        """Return both halves of each encoding, one per line: a line break inside a secret leaves one half intact."""
        encodings = [encoding for secret_forms in self._forms.values() for encoding in secret_forms]
        return b"".join(
            b"%b\n%b\n" % (encoding[: len(encoding) // 2], encoding[len(encoding) // 2 :]) for encoding in encodings
        )

    def find_in(self, data: bytes) -> set[str]:
        """Return the names of the secrets that occur in ``data``."""
        unwrapped_data = data.replace(b"\\n", b"").replace(b"\n", b"")
        return {
            name
            for name, encodings in self._forms.items()
            if any(encoding in data or encoding in unwrapped_data for encoding in encodings)
        }


def encodings_of(secret: bytes) -> tuple[bytes, ...]:
    """Return a secret unchanged, in hexadecimal, and in base64 for each possible alignment."""
    encodings = [secret, secret.hex().encode()]
    for offset in range(3):
        text = base64.b64encode(bytes(offset) + secret)
        # The first and last characters depend on the surrounding bytes.
        encodings.append(text[4 if offset else 0 : -4])
    return tuple(encodings)


# --- searching --------------------------------------------------------------------------------------------------------


def find_leaks_on_disk(canaries: Canaries, top: Path) -> set[Leak]:
    """Return the files below a directory that contain a secret, with paths relative to it."""
    leaks = set()
    # grep looks for all halves in one pass: a gigabyte takes a second, and Python's search of it a minute.
    argv = ["grep", "--recursive", "--files-with-matches", "--null", "--text", "--fixed-strings", "--file=-", str(top)]
    # The C locale: with UTF-8, grep needs a second per megabyte.
    grep = subprocess.run(
        argv,
        input=canaries.halves(),
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        env={"PATH": os.environ["PATH"], "LC_ALL": "C"},
        check=False,
    )
    for path in (Path(os.fsdecode(name)) for name in grep.stdout.split(b"\0") if name):
        with contextlib.suppress(FileNotFoundError):  # a running server has removed it
            mode = stat.S_IMODE(path.lstat().st_mode)
            leaks |= {Leak(name, str(path.relative_to(top)), mode) for name in canaries.find_in(path.read_bytes())}
    return leaks


def find_leaks_on_host(canaries: Canaries, host: LabHost) -> set[Leak]:
    """Search the host's changed files, its journal, and the samples of :func:`sample_host_processes`."""
    leaks = find_leaks_on_disk(canaries, host.changes_dir)
    journal = host.exec("journalctl --sync; journalctl --no-pager -o export", timeout=120)
    return leaks | {Leak(name, "the journal") for name in canaries.find_in(journal.encode())}


@contextlib.contextmanager
def sample_host_processes(hosts: list[LabHost]) -> Iterator[None]:
    """Record command lines and environments of all processes on the hosts during the block."""
    watch = "while :; do cat /proc/[0-9]*/cmdline /proc/[0-9]*/environ 2>/dev/null; echo; sleep 0.05; done"
    for host in hosts:
        host.exec(f"systemd-run -q --unit=canary-watch --property=StandardOutput=append:{SAMPLES} sh -c {watch!r}")
    try:
        yield
    finally:
        for host in hosts:
            host.exec("systemctl stop canary-watch")


class WorkerSampler:
    """Records the command lines of this machine's processes; their environments may contain secrets."""

    def __init__(self) -> None:
        self.command_lines: set[bytes] = set()
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> WorkerSampler:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def _run(self) -> None:
        sample_counts: dict[str, int] = {}  # exec(2) sets the final command line early; most processes run much longer
        while not self._stop.is_set():
            sample_counts = {pid: sample_counts.get(pid, 0) + 1 for pid in os.listdir("/proc") if pid.isdigit()}  # noqa: PTH208
            for pid in (pid for pid, count in sample_counts.items() if count <= _SAMPLES_PER_PROCESS):
                with contextlib.suppress(OSError):
                    self.command_lines.add(Path("/proc", pid, "cmdline").read_bytes())
            time.sleep(0.05)

    def leaks(self, canaries: Canaries) -> set[Leak]:
        """Return the secrets in the recorded command lines."""
        return {Leak(name, "a command line") for name in canaries.find_in(b"\n".join(self.command_lines))}
