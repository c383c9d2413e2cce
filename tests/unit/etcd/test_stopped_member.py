"""A backup without a quorum asks all members on their hosts, but does not wait long for those that are stopped."""

from unittest.mock import MagicMock

import pytest

from tasks.machines.etcd import connect, etcdctl
from tasks.machines.etcd.connection import REQUEST_TIMEOUT_SECONDS
from tests.support.members.member_facts import CLUSTER, make_cluster_state


def test_only_a_member_with_a_process_gets_the_whole_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    facts, connect_member = make_cluster_state("runs", "stopped", "stopped").facts, MagicMock()
    monkeypatch.setattr(etcdctl, "read_member_facts", lambda shell: facts[shell.host.name])
    monkeypatch.setattr(connect, "connect_member", connect_member)
    for host in CLUSTER.hosts[:2]:
        connect._query_member(host)
    assert [call.args[1] for call in connect_member.call_args_list] == [REQUEST_TIMEOUT_SECONDS, 0.25]
