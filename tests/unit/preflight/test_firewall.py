"""Which ports the rules of firewalld and ufw open, and the commands that open the others."""

from dataclasses import replace

import pytest

from tasks.machines.preflight.firewall import Firewall, FirewallProgram, firewall_findings, parse_open_ranges
from tests.support.config.cluster_files import parse_cluster_text

HOST = parse_cluster_text("name: prod-a\nhosts: [{name: etcd-01, address: 10.0.0.11}]\n").cluster.hosts[0]
_RICH_RULE = '  rich rules: \n\trule family="ipv4" source address="10.0.0.0/24" port port="2380" protocol="tcp"'


@pytest.mark.parametrize(
    ("program", "rules", "open_ports"),
    [
        ("firewalld", "public (active)\n  target: default\n  ports: \n  source-ports: 2379/tcp\n", []),
        ("firewalld", "trusted\n  target: ACCEPT\n  ports: \n", [2379, 2380, 2381]),
        ("firewalld", "  ports: 22/tcp 2379-2380/tcp 2381/udp\n", [2379, 2380]),
        ("firewalld", f"{_RICH_RULE} accept\n", [2380]),
        ("firewalld", f"{_RICH_RULE} reject\n", []),
        ("ufw", "Default: deny (incoming), allow (outgoing)\n22/tcp (OpenSSH)           ALLOW IN    Anywhere\n", []),
        ("ufw", "Default: allow (incoming), allow (outgoing)\n", [2379, 2380, 2381]),
        ("ufw", "2379,2381/tcp              ALLOW IN    Anywhere\n", [2379, 2381]),
        ("ufw", "10.0.0.11 2380:2381/tcp on eth0 ALLOW IN    10.0.0.0/24\n", [2380, 2381]),
        ("ufw", "2001:470::1                ALLOW IN    Anywhere (v6)\n", []),
        ("ufw", "2001:470::1 2379/udp       ALLOW IN    Anywhere (v6)\n", []),
        ("ufw", "2379                       LIMIT IN    Anywhere\n", [2379]),
        ("ufw", "2379/udp      ALLOW IN    Anywhere\n2380/tcp      DENY IN     Anywhere\n", []),
        ("ufw", "2379/tcp      ALLOW OUT   Anywhere\nAnywhere      ALLOW IN    2380/tcp\n", []),
    ],
)
def test_only_rules_that_accept_incoming_tcp_open_a_port(
    program: FirewallProgram, rules: str, open_ports: list[int]
) -> None:
    firewall = Firewall(program, "", parse_open_ranges(program, rules))
    assert [port for port in (2379, 2380, 2381) if firewall.opens(port)] == open_ports


def test_each_port_is_opened_in_the_zone_of_its_address() -> None:
    host = replace(HOST, peer_address="10.9.0.11", metrics_address="10.0.0.11")
    firewalls = {"10.0.0.11": Firewall("firewalld", "public", ((2379, 2379),))}
    firewalls["10.9.0.11"] = Firewall("firewalld", "internal", ())
    public, internal = firewall_findings(host, firewalls, is_peer_port_blocked=True)
    assert (public.level, internal.level) == ("warning", "error")
    assert "`sudo firewall-cmd --zone=public --add-port=2381/tcp && " in public.remedy
    assert str(internal.remedy).endswith(" && sudo firewall-cmd --zone=internal --add-port=2380/tcp --permanent`")


def test_no_metrics_port_is_opened_for_an_etcd_that_has_none() -> None:
    host = replace(HOST, metrics_address="10.0.0.11", has_metrics_port=False)
    (finding,) = firewall_findings(host, {"10.0.0.11": Firewall("ufw", "", ())}, is_peer_port_blocked=False)
    assert "`sudo ufw allow 2379,2380/tcp`" in finding.remedy
