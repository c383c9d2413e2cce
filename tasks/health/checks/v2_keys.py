"""Keys of etcd's v2 API, which etcd 3.5 serves with ``--enable-v2``. They are in its log and in no snapshot."""

import ssl
from collections.abc import Iterator

from pydantic_core import from_json
lazy import httpx

from tasks.base.bounded_http import read_response
from tasks.base.config.cluster import Host, MemberEndpoint
from tasks.base.findings import Finding
from tasks.base.output.promises import IS_BACKED_UP
from tasks.base.untrusted_input import translate_parse_errors
from tasks.health.model import Check
from tasks.health.observe import Observation
from tasks.machines.etcd.client_port import open_client_port
from tasks.machines.etcd.members import cluster_with_running_settings
from tasks.machines.releases.etcd_versions import parse_version

_PATH = "/v2/keys/"
_REMEDY = (
    "move their clients to the v3 API (Patroni: the section `etcd3` in place of `etcd`), and then delete these keys, "
    "or turn that API off"
)


def _members_before_3_6(observation: Observation) -> Iterator[tuple[list[Host | MemberEndpoint]]]:
    """Etcd 3.6 has no v2 API."""
    names = [name for name, view in observation.views.items() if parse_version(view.status.version) < (3, 6)]
    if names:
        cluster = cluster_with_running_settings(observation.cluster, observation.facts)
        yield ([cluster.member(name) for name in names],)


def _v2_key_findings(members: list[Host | MemberEndpoint]) -> Iterator[Finding]:
    """Ask the members until one serves the v2 API: all have the same keys, but each has its own flags."""
    for member in members:
        try:
            with open_client_port(member) as client:
                response = read_response(client, "GET", _PATH)
        except httpx.RemoteProtocolError, httpx.ReadError:  # the port serves only gRPC
            continue
        except (httpx.HTTPError, ssl.SSLError) as error:
            yield Finding.skipped(f"not checked for keys of the v2 API: {error}", host=member.name)
            continue
        if response.status_code == httpx.codes.UNAUTHORIZED:
            yield Finding.warning("etcd's v2 API is in use, with a login, and no snapshot has its keys", _REMEDY)
            return
        if response.is_success:
            with translate_parse_errors(member.name, "the list of its v2 keys"):
                has_keys = bool(from_json(response.content)["node"].get("nodes"))
            if has_keys:
                text = f"no snapshot has the keys of etcd's v2 API, which {member.client_url}{_PATH} lists"
                yield Finding.warning(text, _REMEDY)
            return


CHECKS = (
    Check(
        "backups/v2-keys",
        _members_before_3_6,
        _v2_key_findings,
        warning_breaks=(IS_BACKED_UP,),
        failure_level="skipped",
    ),
)
