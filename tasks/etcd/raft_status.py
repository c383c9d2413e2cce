"""The members that the leader's raft replicates to. No request of etcd's API has them, only ``/debug/vars``."""

from __future__ import annotations

import shlex
import ssl
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import TYPE_CHECKING

from pydantic_core import from_json

from tasks.bounded_http import read_response
from tasks.config.cluster import Host, MemberEndpoint
from tasks.errors import CommandFailed
from tasks.etcd.endpoints import open_endpoint_http_client
from tasks.etcd.health import load_key_pair_from_host
from tasks.etcd.members import ETCDCTL_CERT_NAME
from tasks.ssh.tunnel import open_http_client_via_host
from tasks.untrusted_input import HexId, build_validated, translate_parse_errors

if TYPE_CHECKING:
    import httpx

_PATH = "/debug/vars"
_TIMEOUT_SECONDS = 10.0


@dataclass(frozen=True)
class _RaftStatus:
    """What is used of ``raft.status`` (etcd-io/raft, status.go)."""

    member_ids: frozenset[HexId]


def read_raft_member_ids(member: Host | MemberEndpoint) -> frozenset[str]:
    """Read the ids of raft's voters and learners, which etcd does not distinguish there; empty unless it is the leader.

    Raises:
        HostError: The member does not serve it there, or its host is unreachable or does not allow forwarding.
        PkiError: The client certificate of an endpoint can't be used.
    """
    import httpx

    try:
        with _open_http_client(member) as client:
            response = read_response(client, "GET", _PATH)
    except (httpx.HTTPError, ssl.SSLError) as error:
        raise CommandFailed(f"could not read {member.client_url}{_PATH}: {error}", host=member.name) from error
    if not response.is_success:
        message = f"could not read {member.client_url}{_PATH}: HTTP status {response.status_code}"
        raise CommandFailed(message, host=member.name)
    return parse_raft_member_ids(member.name, response.text)


def parse_raft_member_ids(name: str, text: str) -> frozenset[str]:
    """Parse ``/debug/vars`` of the member with that name.

    Raises:
        CommandFailed: It has no status of raft, or an invalid one.
    """
    with translate_parse_errors(name, "the status of its raft"):
        progress_by_id = from_json(text)["raft.status"]["progress"]
        return build_validated(_RaftStatus, member_ids=frozenset(progress_by_id.keys())).member_ids


def _open_http_client(member: Host | MemberEndpoint) -> AbstractContextManager[httpx.Client]:
    """A host is asked with the certificate that etcdctl uses there, since this machine may have none."""
    if isinstance(member, MemberEndpoint):
        return open_endpoint_http_client(member, member.client_url)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # SSH has verified the host
    if member.client_url.startswith("https:"):
        load_key_pair_from_host(context, member, _client_key_pair_script(member))
    return open_http_client_via_host(member, member.client_url, context, _TIMEOUT_SECONDS)


def _client_key_pair_script(host: Host) -> str:
    if host.existing:
        return "etcd_find; read_etcd_key_pair ETCD"
    path = f"{host.paths.pki_dir}/{ETCDCTL_CERT_NAME}"
    return shlex.join(["cat", "--", f"{path}.crt", f"{path}.key"])
