"""A pair of PostgreSQL servers with Patroni, on this machine."""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import yaml

from tests.lab.base import CACHE
from tests.lab.system import wait_until

NOBODY: dict[str, Any] = {"user": "nobody", "group": "nogroup", "extra_groups": []}
PORTS = {"pg1": (5501, 8501), "pg2": (5502, 8502)}
HEALTHY_ROLES = [("leader", "running"), ("replica", "streaming")]


def install_patroni() -> Path:
    """Patroni's packages, installed once; for the system's Python, which PostgreSQL's user can run."""
    place = CACHE / "patroni"
    if not (place / "bin/patroni").exists():
        pip = [sys.executable, "-m", "pip", "--python", "/usr/bin/python3"]
        words = [*pip, "install", "-q", "--no-warn-conflicts", "--target", str(place)]
        subprocess.run([*words, "patroni[etcd3]==4.1.5", "psycopg"], check=True)
    return place


def start_system_python(*words: str, **options: Any) -> subprocess.Popen[str]:
    """Start the system's Python with these packages."""
    environ = {**os.environ, "PYTHONPATH": str(CACHE / "patroni")}
    return subprocess.Popen(["/usr/bin/python3", *words], env=environ, text=True, **options)


class PatroniPair:
    """Two PostgreSQL servers, and a Patroni for each, which can be stopped without its server."""

    def __init__(self, base: Path) -> None:
        self.base = base
        self.running: dict[str, subprocess.Popen[str]] = {}

    def configure(self, name: str, etcd3: dict[str, str]) -> None:
        """Write a node's configuration."""
        home, (port, api) = self.base / name, PORTS[name]
        home.mkdir()
        login = {"username": "postgres", "password": "x"}
        config = {
            "scope": "demo",
            "name": name,
            "restapi": {"listen": f"127.0.0.1:{api}", "connect_address": f"127.0.0.1:{api}"},
            "etcd3": etcd3,
            "bootstrap": {"dcs": {"ttl": 20, "loop_wait": 2, "retry_timeout": 8}, "initdb": ["data-checksums"]},
            "postgresql": {
                "listen": f"127.0.0.1:{port}",
                "connect_address": f"127.0.0.1:{port}",
                "data_dir": str(home / "data"),
                "bin_dir": str(next(Path("/usr/lib/postgresql").glob("*/bin"))),
                "pgpass": str(home / "pgpass"),
                "authentication": {"superuser": login, "replication": {"username": "copy", "password": "x"}},
                "parameters": {"unix_socket_directories": str(home)},
                "pg_hba": ["host all all 127.0.0.1/32 md5", "host replication copy 127.0.0.1/32 md5"],
            },
        }
        (home / "patroni.yml").write_text(yaml.safe_dump(config))
        shutil.chown(home, "nobody", "nogroup")

    def start(self, name: str) -> None:
        """Start a Patroni."""
        home = self.base / name
        with (self.base / f"{name}.log").open("ab") as log:
            words = ("-m", "patroni", str(home / "patroni.yml"))
            self.running[name] = start_system_python(*words, stdout=log, stderr=log, cwd=home, **NOBODY)

    def start_both(self) -> None:
        """Start them, the primary's first."""
        self.start("pg1")
        wait_until("the primary leads", lambda: self.request("primary") is not None, 120)
        self.start("pg2")
        wait_until("the replica follows", self.is_healthy, 60)

    def change_password(self, password: str) -> None:
        """Put another password for etcd into both configurations, and reload them."""
        for name, process in self.running.items():
            file = self.base / name / "patroni.yml"
            config = yaml.safe_load(file.read_text())
            config["etcd3"]["password"] = password
            file.write_text(yaml.safe_dump(config))
            process.send_signal(signal.SIGHUP)

    def share_setting(self, name: str, value: object) -> None:
        """Change a setting through one node, and wait until the other has read it from etcd."""
        wait_until("pg1 writes to etcd", lambda: self.request("config", change={name: value}) is not None, 60)
        wait_until("pg2 reads from etcd", lambda: (self.request("config", "pg2") or {}).get(name) == value, 60)
        wait_until("Patroni has a leader and a replica", self.has_leader_and_replica, 120)

    def stop(self) -> None:
        """Stop both."""
        for process in self.running.values():
            process.terminate()
        for process in self.running.values():
            process.wait(60)

    def close(self) -> None:
        """Stop the servers too."""
        self.stop()
        for file in self.base.glob("*/data/postmaster.pid"):
            os.kill(int(file.read_text().split()[0]), signal.SIGQUIT)
        shutil.rmtree(self.base, ignore_errors=True)

    def request(self, path: str, name: str = "pg1", change: dict[str, Any] | None = None) -> Any:
        """Send a request to Patroni's REST API; return None if it fails."""
        body = json.dumps(change).encode() if change else None
        url = f"http://127.0.0.1:{PORTS[name][1]}/{path}"
        try:
            with urlopen(Request(url, body, method="PATCH" if change else "GET"), timeout=5) as answer:
                return json.load(answer)
        except OSError:
            return None

    def is_healthy(self) -> bool:
        """Whether pg1 leads and pg2 follows."""
        return self._read_roles() == HEALTHY_ROLES

    def has_leader_and_replica(self) -> bool:
        """Whether one leads and the other follows."""
        return sorted(self._read_roles()) == HEALTHY_ROLES

    def _read_roles(self) -> list[tuple[str, str]]:
        members = (self.request("cluster") or {"members": []})["members"]
        return [(member["role"], member["state"]) for member in members]


@contextmanager
def run_patroni_pair(etcd3: dict[str, str]) -> Iterator[PatroniPair]:
    """Run both nodes during the block, and print their logs if it fails."""
    base = Path(tempfile.mkdtemp(prefix="efl-patroni-"))
    base.chmod(0o755)
    patroni = PatroniPair(base)
    try:
        for name in PORTS:
            patroni.configure(name, etcd3)
        patroni.start_both()
        yield patroni
    except BaseException:
        print(*(path.read_text()[-5000:] for path in base.glob("*.log")), sep="\n\n")
        raise
    finally:
        patroni.close()
