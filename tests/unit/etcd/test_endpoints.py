"""The advice for a cluster that is reached only through its endpoints."""

from dataclasses import replace
from typing import Any

import pytest

from tasks.base.config.cluster import MemberEndpoint
from tasks.errors import HostUnreachable
from tasks.health.advice.diagnoses import diagnose
from tasks.health.advice.evidence import Evidence
from tasks.machines.etcd.members import ClusterView, MemberListEntry, MemberStatus
from tests.support.config import etcd_specs as specs

MIB = 1 << 20
URLS = [f"https://10.0.0.1{number}:2379" for number in (1, 2, 3)]
CLUSTER = replace(specs.make_cluster(), hosts=(), endpoints=tuple(MemberEndpoint(url, None, url) for url in URLS))
NAMES = [finding.name for finding in CLUSTER.endpoints]
MEMBERS = tuple(MemberListEntry(str(number), f"cp-{number}", (), (url,), False) for number, url in enumerate(URLS, 1))


def make_view(number: int, **changes: Any) -> ClusterView:
    """A healthy member of three, of etcd 3.5."""
    fields = (NAMES[number - 1], URLS[number - 1], str(number), "1", "c", "3.5.36", 100 * MIB, 90 * MIB, None)
    status = replace(MemberStatus(*fields, 1, 1, 1, False, 1, ()), **changes)
    return ClusterView(status, MEMBERS, tuple(message for message in status.errors if "alarm" in message))


@pytest.mark.parametrize(
    ("leaders", "diagnosis", "headline"),
    [
        ("111", "healthy", "healthy (3/3 members)"),
        ("11", "member-unreachable", "10.0.0.13:2379 unreachable; the other members still serve clients."),
        ("0", "no-leader", "QUORUM LOST: 10.0.0.11:2379 can only be read."),
        ("", "no-response", "No member responds on its client port"),
    ],
)
def test_the_advice_depends_on_which_members_respond_and_have_a_leader(
    leaders: str, diagnosis: str, headline: str
) -> None:
    views = {NAMES[number]: make_view(number + 1, leader_id=leader) for number, leader in enumerate(leaders)}
    unreachable_errors = {name: HostUnreachable("no response", host=name) for name in NAMES if name not in views}
    advice = diagnose(Evidence.from_client_ports(CLUSTER, views, unreachable_errors))
    assert advice.diagnosis == diagnosis
    assert str(advice.headline).startswith(headline)
    assert bool(advice.command) is (leaders == "0"), "the newest data may be lost with that member"
