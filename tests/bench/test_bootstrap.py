"""The duration of a bootstrap, compared with a lower bound and with Ansible in the same run.

For the lower bound, OpenSSH pushes the same precomputed files to all hosts in parallel, and all services start in
parallel; it ends with the first linearizable read on every member. Absolute times depend on the machine, ratios do not.
All times include the start of the interpreter. The tests assert nothing about time.
"""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from tasks.base.config.release import DEFAULT_ETCD_VERSION
from tasks.machines.hosts.data_dir_files import START_EMPTY_MARKER
from tests.lab.base import Image
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.lab.system import run_outside_lab
from tests.support.bench.ansible import Ansible, ensure_ansible
from tests.support.bench.figures import Figure, publish_figure
from tests.support.bench.measure import (
    MEASURING,
    RUNS,
    Meter,
    Timing,
    format_ratio,
    format_step_timings,
    format_timings,
    wall_seconds,
)
from tests.support.cli.cluster_cli import CLI, CliResult, ClusterCli, assert_healthy
from tests.support.cli.fixtures import MakeProduct

#: Ansible needs Python on the hosts; all methods get the same hosts.
IMAGES = (Image(extra_packages=("python3",) if MEASURING else ()),)

FLOOR = """set -e
useradd --system --user-group --no-create-home --home-dir /var/lib/etcd --shell /usr/sbin/nologin etcd
mkdir -p /opt/bin
head -c SIZE | tar -xzf - -C /opt/bin --strip-components=1 --wildcards '*/etcd' '*/etcdctl' '*/etcdutl'
tar -xpf - -C /; chgrp etcd /etc/etcd/etcd.env /etc/etcd/pki/server.key /etc/etcd/pki/peer.key
. /var/lib/etcd-flows/timeline.env
install -d -o etcd -g etcd -m 700 /var/lib/etcd "$ETCD_DATA_DIR"; touch "$ETCD_DATA_DIR/MARKER"
sync; systemctl -q enable etcd; systemctl --no-block start etcd
until etcdctl --command-timeout=1s get x >/dev/null 2>&1; do sleep 0.02; done
"""


def archive_member_files(host: LabHost) -> bytes:
    """Return the configuration and certificates of a bootstrapped member as one archive."""
    host.exec(
        "tar -C / -cf /root/made.tar --exclude=formed.json"
        " etc/etcd etc/systemd/system/etcd.service usr/local/bin/etcdctl var/lib/etcd-flows"
    )
    return (host.root / "root/made.tar").read_bytes()


def run_lower_bound(lab: Lab, hosts: list[LabHost], release: Path, archives: dict[str, bytes]) -> None:
    tarball = release.read_bytes()
    script = FLOOR.replace("SIZE", str(len(tarball))).replace("MARKER", START_EMPTY_MARKER)

    def push(host: LabHost) -> None:
        command = ["ssh", "-q", "-i", str(lab.client_key), "-o", "StrictHostKeyChecking=no"]
        command += ["-o", "UserKnownHostsFile=/dev/null", "-o", "BatchMode=yes", f"root@{host.address}", script]
        subprocess.run(command, input=tarball + archives[host.name], check=True, capture_output=True, timeout=120)

    with ThreadPoolExecutor(len(hosts)) as pool:
        list(pool.map(push, hosts))


def time_bootstrap(meter: Meter, product: ClusterCli, log: Path) -> Timing:
    """Run and measure a bootstrap; the time of each phase is written to ``log``."""
    return meter.measure(
        lambda: product.bootstrap(program=(sys.executable, "-m", "tests.support.bench.timed_run", str(log)))
    )


def print_heading(text: str) -> None:
    print(f"\n\n{text} (load {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores)")


@pytest.mark.parametrize("members", [3, 5] if MEASURING else [1])
def test_bootstrap_time_is_compared_with_plain_ssh_and_ansible(
    lab: Lab, make_product: MakeProduct, tmp_path: Path, members: int
) -> None:
    product = make_product()
    CliResult.from_process(product.start(*CLI, "--version"))  # the first run of all also starts the tests' fork server
    release = next(product.mirror.glob(f"v{DEFAULT_ETCD_VERSION}/*.tar.gz"))
    bootstrap_timings, rerun_timings, floor_timings, ansible_timings, theirs_again = [], [], [], [], []
    for run in range(RUNS):
        hosts = lab.boot_fresh_hosts(members, IMAGES)
        product.write_cluster_file(hosts)
        bootstrap_timings.append(time_bootstrap(Meter(hosts), product, tmp_path / f"first-{run}"))
        rerun_timings.append(time_bootstrap(Meter(hosts), product, tmp_path / f"again-{run}"))
        assert_healthy(hosts)
        archives = {host.name: archive_member_files(host) for host in hosts}
        hosts = lab.boot_fresh_hosts(members, IMAGES)
        floor_timings.append(Meter(hosts).measure(partial(run_lower_bound, lab, hosts, release, archives)))
        if MEASURING:
            playbook = Ansible(lab, run_outside_lab(ensure_ansible), tmp_path, release)
            hosts = lab.boot_fresh_hosts(members, IMAGES)
            playbook.write_inventory(hosts)
            ansible_timings.append(Meter(hosts).measure(playbook.play))
            theirs_again.append(Meter(hosts).measure(playbook.play))
    figure = Figure(
        f"Bootstrap of {members} bare hosts",
        "Until all members serve with mutual TLS",
        {
            "`bootstrap-cluster`": wall_seconds(bootstrap_timings),
            "again, with nothing to do": wall_seconds(rerun_timings),
        },
        {"copy prepared files with ssh to all hosts in parallel, and start etcd": wall_seconds(floor_timings)},
        {
            "a plain Ansible playbook": wall_seconds(ansible_timings),
            "again, with nothing to do": wall_seconds(theirs_again),
        },
    )
    publish_figure(figure)
    print(format_timings("etcd-flows", bootstrap_timings), format_timings("floor", floor_timings), sep="\n")
    print(format_ratio("etcd-flows to floor", bootstrap_timings, floor_timings, "at most 1.5"))
    print(
        "  where etcd-flows' time goes",
        *format_step_timings(tmp_path / f"first-{run}" for run in range(RUNS)),
        sep="\n",
    )
    print(
        "  where it goes with nothing to do",
        *format_step_timings(tmp_path / f"again-{run}" for run in range(RUNS)),
        sep="\n",
    )


@pytest.mark.extended  # twelve hosts, and no code that the previous one lacks
def test_four_parallel_bootstraps_are_compared_with_one(lab: Lab, make_product: MakeProduct) -> None:
    """With twelve hosts on one machine, this shows how much the clusters slow each other down."""
    hosts = lab.boot_fresh_hosts(12, IMAGES)
    products = [make_product() for _ in range(5)]
    for number, product in enumerate(products[:4]):
        product.write_cluster_file(hosts[3 * number : 3 * number + 3], name=f"bench-{number}")

    def bootstrap_in_parallel() -> None:
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(ClusterCli.bootstrap, products[:4]))

    parallel_timing = Meter(hosts).measure(bootstrap_in_parallel)
    for number in range(4):
        assert_healthy(hosts[3 * number : 3 * number + 3])
    hosts = lab.boot_fresh_hosts(3, IMAGES)
    products[4].write_cluster_file(hosts)
    single_timing = Meter(hosts).measure(products[4].bootstrap)
    print_heading("12 hosts as four clusters at once")
    print(format_timings("four at once", [parallel_timing]), format_timings("one alone", [single_timing]), sep="\n")
    print(format_ratio("four at once to one alone", [parallel_timing], [single_timing], "below 4"))
