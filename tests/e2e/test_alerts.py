"""Alerts about members are caused on real hosts, and resolved as docs/alerts.md describes.

Others are in test_monitoring.py and tests/component/monitoring/test_remedies.py.
"""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.lab.system import processes_in
from tests.support.cli.fixtures import MakeProduct
from tests.support.monitoring import monitored_cluster, sinks
from tests.support.monitoring.monitored_cluster import MonitoredCluster, wait_for_monitoring

pytestmark = [pytest.mark.extended, pytest.mark.timeout(900)]  # tests/support/monitoring/alert_cases.py has each rule

#: The rules' windows and limits, and shorter ones with which alerts end within the time of a test.
SHORT_LIMITS = {"[1h]": "[1m]", "[15m]": "[90s]", "[5m]": "[40s]", "> 10800": "> 20"}
RULES = "/etc/prometheus/clusters/etcd-prod-a.rules.yml"

#: A client that keeps each of its connections.
_LEAK = """
import http.client, ssl, sys, time
context = ssl.create_default_context(cafile=f"{sys.argv[2]}/ca.crt")
context.load_cert_chain(f"{sys.argv[2]}/etcdctl-etcd-client.crt", f"{sys.argv[2]}/etcdctl-etcd-client.key")
kept = []
for _ in range(110):
    kept.append(http.client.HTTPSConnection(sys.argv[1], 2379, context=context))
    kept[-1].request("GET", "/health")
    kept[-1].getresponse().read()
time.sleep(600)
"""


@pytest.fixture(scope="module")
def site(lab: Lab, make_product: MakeProduct) -> Iterator[MonitoredCluster]:
    with (
        sinks.webhook_sink(monitored_cluster.LAB_GATEWAY) as hook,
        monitored_cluster.monitored_lab_cluster(lab, make_product, hook) as monitored,
    ):
        monitored.update_monitoring_settings(metrics={"scheme": "https", "detail": "extensive"})
        enable(monitored)
        yield monitored


def enable(site: MonitoredCluster) -> None:
    """Run enable-monitoring; then make the rules' times short."""
    site.enable()
    for default_limit, short in SHORT_LIMITS.items():
        site.monitoring_host.exec(f"grep -qF '{default_limit}' {RULES}")
        site.monitoring_host.exec(f"sed -i 's/{default_limit.replace('[', '.')}/{short}/g' {RULES}")
    site.monitoring_host.exec("systemctl reload prometheus")


def firing_targets(site: MonitoredCluster, alert: str) -> set[str]:
    """Return the members and targets for which the alert fires; an empty name stands for the cluster."""
    label_sets = [row["metric"] for row in site.query(f'ALERTS{{alertname="{alert}", alertstate="firing"}}')]
    return {labels.get(name, "") for labels in label_sets for name in ("instance", "member")}


def wait_until_firing(site: MonitoredCluster, *alerts: str, member: str) -> None:
    """Wait until each alert fires for this member."""
    for alert in alerts:
        wait_for_monitoring(lambda alert=alert: member in firing_targets(site, alert), f"{alert} fires")  # type: ignore[misc]


def wait_until_resolved(site: MonitoredCluster, *alerts: str) -> None:
    """Wait until none of the alerts fires, and all members are scraped."""
    for alert in alerts:
        wait_for_monitoring(lambda alert=alert: not firing_targets(site, alert), f"{alert} is over")  # type: ignore[misc]
    wait_for_monitoring(
        lambda: len(site.query('up{job="etcd"} == 1')) == len(site.hosts), "that all members are scraped"
    )


@contextmanager
def background_writes(host: LabHost, clients: int) -> Iterator[None]:
    """During the block, clients write continuously to one member, with a timeout of two seconds."""
    loop = "while :; do etcdctl --command-timeout=2s put load/$0 x; done"
    host.exec(f"systemd-run -q --unit load sh -c 'for n in $(seq {clients}); do sh -c \"{loop}\" $n & done; wait'")
    try:
        yield
    finally:
        host.exec("systemctl stop load")


def etcd_pid(host: LabHost) -> int:
    """Return the id of the host's etcd process in this machine's PID namespace."""
    (pid,) = (
        process.pid
        for process in processes_in(host.namespace)
        if Path(f"/proc/{process.pid}/comm").read_text() == "etcd\n"
    )
    return pid


@contextmanager
def slow_syncs(host: LabHost) -> Iterator[None]:
    """Each sync of this etcd takes 0.6 s longer, until it is stopped, as on a disk that is worn out."""
    delay = ["-e", "trace=fdatasync", "-e", "inject=fdatasync:delay_enter=600000"]
    tracer = subprocess.Popen(["strace", "-f", "-qq", *delay, "-o", "/dev/null", "-p", str(etcd_pid(host))])
    try:
        yield
    finally:
        tracer.terminate()
        tracer.wait()


def test_slow_disk_alerts_fire_until_the_disk_is_replaced(site: MonitoredCluster) -> None:
    """As docs/alerts.md says under EtcdSyncSlow."""
    host = site.hosts[0]
    slow_disk_alerts = ("EtcdSyncSlow", "EtcdCommitSlow", "EtcdRequestsSlow", "EtcdProposalsPending")
    with slow_syncs(host):
        with background_writes(host, 12):
            wait_until_firing(site, *slow_disk_alerts, member=host.name)
        host.exec("systemctl stop etcd")
        host.add_disk(700)
        site.product.run_ok("replace-member", host.name, "--confirm", "prod-a")
    wait_until_resolved(site, *slow_disk_alerts)


def test_the_no_leader_alert_fires_while_a_member_is_partitioned(site: MonitoredCluster) -> None:
    isolated_host, *others = site.hosts
    for other in others:
        isolated_host.partition_from(other)
    with background_writes(isolated_host, 4):
        wait_until_firing(site, "EtcdNoLeader", "EtcdProposalsFail", "EtcdRequestsFail", member=isolated_host.name)
    isolated_host.reconnect()
    wait_until_resolved(site, "EtcdNoLeader", "EtcdProposalsFail", "EtcdRequestsFail")


def test_frozen_leaders_and_killed_members_fire_their_alerts(site: MonitoredCluster) -> None:
    """This happens to virtual machines on an overloaded host, and when the kernel runs out of memory."""
    for _ in range(5):
        leads = site.query('etcd_server_is_leader{cluster="prod-a"} == 1')[0]["metric"]["instance"]
        (leader,) = (host for host in site.hosts if host.name == leads)
        leader.exec("systemctl kill -s STOP etcd; sleep 3; systemctl kill -s CONT etcd; sleep 1")
    wait_until_firing(site, "EtcdLeaderChangesOften", member="")
    host = site.hosts[0]
    for _ in range(4):
        host.exec("systemctl kill -s KILL etcd; sleep 8")
    wait_until_firing(site, "EtcdRestartsOften", member=host.name)
    wait_until_resolved(site, "EtcdLeaderChangesOften", "EtcdRestartsOften")


def test_leaked_connections_fire_the_file_descriptor_alert(site: MonitoredCluster) -> None:
    """``ss``, as docs/alerts.md has it, shows whose they are."""
    host = site.hosts[0]
    as_etcd = "setpriv --reuid etcd --regid etcd --clear-groups"
    host.exec(f"{as_etcd} prlimit --pid $(systemctl show -p MainPID --value etcd) --nofile=150")
    client = subprocess.Popen([sys.executable, "-c", _LEAK, host.address, str(host.root / "etc/etcd/pki")])
    try:
        wait_until_firing(site, "EtcdFewFileDescriptors", member=host.name)
        connections = host.exec("ss -tn state established '( sport = :2379 )'")
        assert connections.count(monitored_cluster.LAB_GATEWAY) >= 100, connections
    finally:
        client.kill()
        client.wait()
    wait_until_resolved(site, "EtcdFewFileDescriptors")


def test_clock_drift_and_stale_checks_fire_their_alerts(site: MonitoredCluster) -> None:
    """All lab hosts share one clock, so the host's ``date`` is replaced."""
    host = site.hosts[1]
    host.write("/usr/local/bin/date", '#!/bin/sh\nexec /usr/bin/date -d "40 seconds" "$@"\n', 0o755)
    site.product.run("check-cluster")
    wait_until_firing(site, "EtcdClockDrift", member=host.name)
    wait_until_firing(site, "EtcdFlowsStale", member=host.name)
    host.exec("rm /usr/local/bin/date")
    site.product.check_members()
    wait_until_resolved(site, "EtcdClockDrift", "EtcdFlowsStale")


def test_slow_peers_alert_ends_with_a_longer_heartbeat_interval(site: MonitoredCluster) -> None:
    """It uses the settings in docs/alerts.md; the alert reports the round-trip time."""
    for host in site.hosts:
        host.slow_down_network(90)
    wait_until_firing(site, "EtcdPeersSlow", member=site.hosts[0].name)
    site.content["etcd"] |= {"heartbeat_ms": 300, "election_ms": 3000}
    site.product.write(site.content)
    site.product.run_ok("bootstrap-cluster")
    enable(site)
    wait_until_resolved(site, "EtcdPeersSlow")
    for host in site.hosts:
        host.restore_network_speed()
