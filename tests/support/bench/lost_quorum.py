"""A cluster that loses two of its three members again and again, and is recovered by hand or by etcd-flows."""

import json
import sys
from dataclasses import dataclass
from itertools import cycle, islice
from pathlib import Path
from typing import NamedTuple

from tests.lab import releases
from tests.lab.base import Image
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.support.bench.manual_quorum import ManualQuorumRecovery
from tests.support.bench.manual_restore import KILL, REMOVE_OLD_DATA, WAIT_FOR_PEER_PORT, ManualRestore, lose_majority
from tests.support.bench.measure import MEASURING
from tests.support.bench.snapshot_file import create_snapshot
from tests.support.bench.values import mixed_value
from tests.support.bench.write_probe import WriteProbe
from tests.support.cli.cluster_cli import ClusterCli, assert_healthy, etcdctl

#: Like Ubuntu's default installation, which has zstd for its initramfs.
_IMAGES = (Image(extra_packages=("zstd",) if MEASURING else ()),)
#: Values repeat after 17 MiB, which no codec of a transfer notices.
_DIFFERENT_VALUES = 500
#: With its pages and keys, a value takes this much more space in the database.
_DATABASE_OVERHEAD = 1.08
#: A write that no backup has, and a key with a lease, which a restore has to remove.
_WRITE_LAST_KEYS = """
set -- $(etcdctl lease grant 600)
etcdctl put --lease "$2" leader 1
etcdctl put newer-than-the-backup 1
"""


class RecoveryTimes(NamedTuple):
    """Seconds from the start of a recovery until a client next to the members has written, and until all vote."""

    writable: float
    all_voters: float


@dataclass(frozen=True)
class LostQuorumBenchmark:
    """Three members with a backup in a directory store; ``keys`` is the number of their large values."""

    product: ClusterCli
    hosts: list[LabHost]
    keys: int

    @classmethod
    def create(cls, lab: Lab, product: ClusterCli, mib: int) -> LostQuorumBenchmark:
        """Boot the hosts, and give their cluster a database of about this size."""
        values, file = [mixed_value(number) for number in range(_DIFFERENT_VALUES)], product.directory / "snap.db"
        count = int((mib << 20) / len(values[0]) / _DATABASE_OVERHEAD)
        keys = create_snapshot(islice(cycle(values), count), releases.ensure_binaries(releases.VERSIONS[0]), file)
        hosts = lab.boot_fresh_hosts(3, _IMAGES)
        product.write_cluster_file(hosts, snapshots=product.snapshot_settings)
        product.bootstrap()
        ManualRestore(lab, hosts, file).run_in_parallel()
        file.unlink()
        product.run_ok("snapshot-backup", "--accept", "current-data")
        return cls(product, hosts, keys)

    @property
    def database_mib(self) -> int:
        """The size of the database."""
        (status,) = json.loads(etcdctl(self.hosts[-1], "endpoint status -w json"))
        return int(status["Status"]["dbSize"]) >> 20

    def lose_quorum(self, *, restarts_survivor: bool) -> None:
        """Let all members but the last one lose their data. If that one is restarted, it answers no client."""
        self.hosts[-1].exec(_WRITE_LAST_KEYS)
        lose_majority(self.hosts)
        if restarts_survivor:
            self.hosts[-1].exec(f"{KILL}; systemctl start --no-block etcd; sleep 0.5; {WAIT_FOR_PEER_PORT}")

    def recover_by_hand(self, command_prefix: tuple[str, ...] = ()) -> RecoveryTimes:
        """Recover the cluster with ``--force-new-cluster``; the prefix runs a program on the operator's machine."""
        with WriteProbe(self.product, self.hosts) as probe:
            seconds = ManualQuorumRecovery(self.product.lab, self.hosts, command_prefix).run()
        self._check_and_clean_up()
        return RecoveryTimes(probe.seconds_until_first_write, seconds)

    def restore(self, log: Path, command_prefix: tuple[str, ...] = ()) -> RecoveryTimes:
        """Run ``disaster-restore``, with a log as from :mod:`tests.support.bench.timed_run`."""
        program = (*command_prefix, sys.executable, "-m", "tests.support.bench.timed_run", str(log))
        with WriteProbe(self.product, self.hosts) as probe:
            self.product.run_ok("disaster-restore", "--confirm", "prod-a", program=program)
        self._check_and_clean_up()
        return RecoveryTimes(probe.seconds_until_first_write, probe.seconds_until_all_members_write)

    def _check_and_clean_up(self) -> None:
        assert_healthy(self.hosts)
        assert etcdctl(self.hosts[0], "del newer-than-the-backup") == "1\n"
        for host in self.hosts:
            host.exec(REMOVE_OLD_DATA)
            assert json.loads(etcdctl(host, "get /data/ --prefix --keys-only --limit 1 -w json"))["count"] == self.keys
