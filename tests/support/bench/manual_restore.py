"""The manual runbook that disaster-restore replaces, with ssh, scp and etcdutl.

It reuses the members' settings, verifies nothing, and keeps the old data directory next to the new one.
"""

import json
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.lab.system import wait_until

SNAPSHOT = "/var/lib/by-hand.db"  # on the filesystem of the data

#: The service's variables, with the data directory that the member uses now.
SETTINGS = ". /etc/etcd/etcd.env; . /var/lib/etcd-flows/timeline.env"
OLD_DATA = "/var/lib/etcd.old"

UNPACK = f"""set -eu
{SETTINGS}
/opt/bin/etcdutl snapshot restore {SNAPSHOT} --data-dir "$ETCD_DATA_DIR/new" --name "$ETCD_NAME" \\
  --initial-cluster "$ETCD_INITIAL_CLUSTER" --initial-cluster-token "$ETCD_INITIAL_CLUSTER_TOKEN" \\
  --initial-advertise-peer-urls "$ETCD_INITIAL_ADVERTISE_PEER_URLS" --bump-revision 1000000000 --mark-compacted
chown -R etcd:etcd "$ETCD_DATA_DIR/new"
rm {SNAPSHOT}
"""
SWITCH_AND_START = f"""set -eu
{SETTINGS}
if [ -d "$ETCD_DATA_DIR/member" ]; then mv -T -- "$ETCD_DATA_DIR/member" {OLD_DATA}; fi
mv -- "$ETCD_DATA_DIR/new/member" "$ETCD_DATA_DIR"
rmdir "$ETCD_DATA_DIR/new"
systemctl start --no-block etcd
"""
#: A clean stop waits for clients, and for a transfer of the leadership to members that are stopping too.
KILL = "systemctl kill -s KILL etcd || true; systemctl stop etcd"
#: Kills a member and deletes its data. The rest of its directory stays, so that the runbook has nothing to repair.
LOSE_DATA = f"""set -eu
{SETTINGS}
{KILL}
rm -r "$ETCD_DATA_DIR/member"
"""
#: Removes the data directories that restores have replaced.
REMOVE_OLD_DATA = f"""set -eu
{SETTINGS}
rm -rf {OLD_DATA}
find /var/lib/etcd -mindepth 1 -maxdepth 1 -type d ! -path "$ETCD_DATA_DIR" -exec rm -rf {{}} +
"""
#: Members that start at the same time ask each other for hashes before they respond, and wait until that times out.
WAIT_FOR_PEER_PORT = """
invocation=$(systemctl show etcd -p InvocationID --value)
until journalctl _SYSTEMD_INVOCATION_ID="$invocation" | grep -q 'serving peer traffic'; do sleep 0.05; done
"""
READ = "until etcdctl --command-timeout=1s get x >/dev/null 2>&1; do sleep 0.02; done"

Hosts = list[LabHost]


def lose_majority(hosts: Hosts) -> None:
    """Delete the data of the first members, a majority, and wait until the others have noticed that."""
    majority = len(hosts) // 2 + 1
    for host in hosts[:majority]:
        host.exec(LOSE_DATA)
    for host in hosts[majority:]:
        wait_until("the member has no leader", partial(_has_no_leader, host), 60)


def _has_no_leader(host: LabHost) -> bool:
    (status,) = json.loads(host.exec("etcdctl endpoint status -w json"))
    return not status["Status"].get("leader")


def build_ssh_options(lab: Lab) -> list[str]:
    """Return the options with which ssh and scp log in to the lab's hosts."""
    options = ("StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "BatchMode=yes", "LogLevel=ERROR")
    return ["-i", str(lab.client_key), *(word for option in options for word in ("-o", option))]


@dataclass(frozen=True)
class ManualRestore:
    """An operator who restores the snapshot ``file`` by hand."""

    lab: Lab
    hosts: Hosts
    file: Path

    def run_in_sequence(self) -> dict[str, float]:
        """Run the usual runbook: stop all members first, and run each step on one host after the other.

        Returns:
            Seconds of each step.
        """
        steps = {
            "stop": self._script("systemctl stop etcd"),
            "copy": self._copy,
            "unpack": self._script(UNPACK),
            "start": self._script(SWITCH_AND_START),
            "first read": self._script(READ),
        }
        return {name: self._time_step(work, concurrency=1) for name, work in steps.items()}

    def run_in_parallel(self) -> dict[str, float]:
        """Run the fastest runbook: prepare all hosts in parallel, only then kill the members, and start one by one.

        Returns:
            Seconds of each step.
        """
        all_hosts = len(self.hosts)
        return {
            "copy": self._time_step(self._copy, all_hosts),
            "unpack": self._time_step(self._script(UNPACK), all_hosts),
            "stop": self._time_step(self._script(KILL), all_hosts),
            "start": self._time_step(self._script(SWITCH_AND_START + WAIT_FOR_PEER_PORT), concurrency=1),
            "first read": self._time_step(self._script(READ), all_hosts),
        }

    def run_from_store(self, stored_file: Path) -> dict[str, float]:
        """Decompress a stored snapshot into ``file``, then :meth:`run_in_parallel`; returns seconds by step."""
        if stored_file.suffix != ".zst":
            return replace(self, file=stored_file).run_in_parallel()
        started_at = time.monotonic()
        _run("zstd", "-dqf", str(stored_file), "-o", str(self.file))
        return {"decompress": time.monotonic() - started_at} | self.run_in_parallel()

    def restart_one_member(self) -> dict[str, float]:
        """Kill one member, and start it until it serves: a lower bound for any restore. It has no steps."""
        self._ssh(self.hosts[-1], f"systemctl kill -s KILL etcd; systemctl restart etcd; {READ}")
        return {}

    def _time_step(self, work: Callable[[LabHost], None], concurrency: int) -> float:
        """Run a step on all hosts, on ``concurrency`` of them at the same time; returns its seconds."""
        started_at = time.monotonic()
        with ThreadPoolExecutor(concurrency) as pool:
            list(pool.map(work, self.hosts))
        return time.monotonic() - started_at

    def _script(self, script: str) -> Callable[[LabHost], None]:
        return lambda host: self._ssh(host, script)

    def _ssh(self, host: LabHost, script: str) -> None:
        _run("ssh", *build_ssh_options(self.lab), f"root@{host.address}", script)

    def _copy(self, host: LabHost) -> None:
        _run("scp", "-q", *build_ssh_options(self.lab), str(self.file), f"root@{host.address}:{SNAPSHOT}")


def _run(*argv: str) -> None:
    result = subprocess.run(argv, capture_output=True, text=True, timeout=300, check=False)
    assert result.returncode == 0, f"{argv}: {result.stdout}{result.stderr}"
