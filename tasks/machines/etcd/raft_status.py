"""The members that the leader's raft replicates to. No request of etcd's API has them, only ``/debug/vars``."""

import ssl
from dataclasses import dataclass

from pydantic_core import from_json
lazy import httpx

from tasks.base.bounded_http import read_response
from tasks.base.config.cluster import Host, MemberEndpoint
from tasks.base.untrusted_input import HexId, build_validated, translate_parse_errors
from tasks.errors import CommandFailed
from tasks.machines.etcd.client_port import client_port_error, open_client_port

_PATH = "/debug/vars"


@dataclass(frozen=True)
class _RaftStatus:
    """What is used of ``raft.status`` (etcd-io/raft, status.go)."""

    member_ids: frozenset[HexId]


class HttpNotServed(CommandFailed):
    """The port accepts connections, but speaks no HTTP/1: with ``--listen-client-http-urls``, it serves only gRPC."""


def read_raft_member_ids(member: Host | MemberEndpoint) -> frozenset[str]:
    """Read the ids of raft's voters and learners, which etcd does not distinguish there; empty unless it is the leader.

    Raises:
        HttpNotServed: The port serves only gRPC, as that of k3s and rke2.
        HostError: The member does not serve it there, or its host is unreachable or does not allow forwarding.
        PkiError: The client certificate of an endpoint can't be used.
    """
    try:
        with open_client_port(member) as client:
            response = read_response(client, "GET", _PATH)
    except (httpx.RemoteProtocolError, httpx.ReadError) as error:
        raise HttpNotServed(f"{member.client_url} serves only gRPC", host=member.name) from error
    except (httpx.HTTPError, ssl.SSLError) as error:
        raise client_port_error(member, _PATH, str(error)) from error
    if not response.is_success:
        raise client_port_error(member, _PATH, f"HTTP status {response.status_code}")
    return parse_raft_member_ids(member.name, response.text)


def parse_raft_member_ids(name: str, text: str) -> frozenset[str]:
    """Parse ``/debug/vars`` of the member with that name.

    Raises:
        CommandFailed: It has no status of raft, or an invalid one.
    """
    with translate_parse_errors(name, "the status of its raft"):
        progress_by_id = from_json(text)["raft.status"]["progress"]
        return build_validated(_RaftStatus, member_ids=frozenset(progress_by_id.keys())).member_ids
