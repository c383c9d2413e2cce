"""What the health of members is judged from: their metrics, their member list without a quorum, and thresholds."""

import math
import os
import ssl
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass

lazy import httpx
lazy from prometheus_client.parser import text_string_to_metric_families

from tasks.base.bounded_http import read_response
from tasks.base.config.cluster import Host
from tasks.base.local.memory_file import create_memory_file
from tasks.base.untrusted_input import translate_parse_errors
from tasks.errors import CommandFailed
from tasks.machines.etcd.members import (
    MemberListEntry,
    MemberStatus,
    count_voters,
    parse_member_list,
)
from tasks.machines.hosts.kinds import get_host_kind, see_log_remedy
from tasks.machines.parallel import in_thread, run_on_hosts
from tasks.machines.ssh.shell import Shell
from tasks.machines.ssh.tunnel import open_http_client_via_host

#: Minimum space that makes a defragmentation worth a restart, as a share of the file and in bytes.
DEFRAG_MIN_FREE_RATIO, DEFRAG_MIN_FREE_BYTES = 0.5, 100 << 20
_PEER_TIMEOUT_SECONDS = 5


def is_fragmented(status: MemberStatus) -> bool:
    """Whether a database is mostly free space, as in the alert EtcdFragmented."""
    free = status.db_bytes - status.db_in_use_bytes
    return free >= DEFRAG_MIN_FREE_BYTES and free >= DEFRAG_MIN_FREE_RATIO * status.db_bytes


def list_members_via_peer_port(hosts: Sequence[Host]) -> tuple[MemberListEntry, ...]:
    """The member list that running members report to their peers, even without a quorum; empty if none responds.

    If the lists differ, the one with the fewest votes is returned, so that no quorum is overlooked. Each member is
    asked with its own certificate, since it refuses those of clients. Its key is kept in memory only.
    """

    def list_members(host: Host) -> tuple[MemberListEntry, ...]:
        with open_peer_port(host, host.peer_url, create_peer_context(host)) as client:
            return parse_member_list(host.name, read_response(client, "GET", "/members").text)

    member_lists, _ = run_on_hosts(hosts, in_thread(list_members))
    return min(member_lists.values(), key=count_voters, default=())


def create_peer_context(host: Host) -> ssl.SSLContext:
    """The TLS settings for connecting to a peer port as the host's member does, with its certificate.

    The server's certificate is not verified, since SSH has verified the host.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if host.peer_scheme == "https":
        load_key_pair_from_host(context, host, get_host_kind(host).read_key_pair_script("peer"))
    return context


def open_peer_port(host: Host, peer_url: str, context: ssl.SSLContext) -> AbstractContextManager[httpx.Client]:
    """An HTTP client that connects from a host to a peer port. Use the result as a context manager.

    Args:
        context: From :func:`create_peer_context`.
    """
    return open_http_client_via_host(host, peer_url, context, _PEER_TIMEOUT_SECONDS)


def load_key_pair_from_host(context: ssl.SSLContext, host: Host, script: str) -> None:
    """Let the context use the certificate and the key that a script prints on a host. The key stays in memory.

    It prints nothing for a member with ``--peer-auto-tls``, whose peers ask for no certificate.
    """
    key_pair = Shell(host).run(script, what="reading the member's certificate").stdout
    if not key_pair:
        return
    with os.fdopen(create_memory_file(key_pair), "rb") as file:  # OpenSSL only reads files
        context.load_cert_chain(f"/proc/self/fd/{file.fileno()}")


_FSYNC_BUCKET_METRIC = "etcd_disk_wal_fsync_duration_seconds_bucket"
_SLOW_WATCHERS_METRIC = "etcd_debugging_mvcc_slow_watcher_total"
_APPLIED_REQUESTS_METRIC = "etcd_server_apply_duration_seconds_count"
_SNAPSHOT_METRICS = ("etcd_network_snapshot_receive_inflights_total", "etcd_server_snapshot_apply_in_progress_total")
_COMPACTION_LABELS = {"op": "Compaction", "success": "true"}
#: A member reports over a thousand lines, and parsing all of them takes longer than the request.
_USED_LINE_PREFIXES = ("etcd_debugging_", "etcd_server_", "etcd_disk_defrag_", "etcd_network_snapshot_")
#: Minimum number of values in a histogram: a busy minute must not decide.
MIN_HISTOGRAM_SAMPLES = 1000


@dataclass(frozen=True)
class MemberMetrics:
    """Measurements of one member since its start."""

    # Seconds within which 99% of the log's writes were on disk; None if there were too few.
    fsync_p99_seconds: float | None
    watchers: int
    slow_watchers: int  # watchers that have not received all events, even after a second
    leases: int
    quota: int | None = None  # bytes; members report it in their status only from etcd 3.6 on
    hashed_compaction: int = 0  # revision of its last compaction, if it has the hash of that in memory; otherwise 0
    is_compacting: bool = False
    has_leader: bool = False
    is_applying: bool = False  # whether it has committed entries left to apply
    is_defragmenting: bool = False
    is_loading_snapshot: bool = False  # whether it receives or applies the whole database of the leader


def scrape_host_metrics(host: Host) -> MemberMetrics:
    """Read a member's metrics on its host's loopback.

    Raises:
        HostError: The host is unreachable, or does not allow forwarding.
        CommandFailed: The member does not respond.
    """
    no_tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # httpx would read all CAs of the system, in 0.1 s
    try:
        with open_http_client_via_host(host, host.metrics_url, no_tls, 10) as client:
            return scrape_member_metrics(host.name, client)
    except httpx.HTTPError as error:
        raise CommandFailed(
            f"the member does not report its metrics: {error}", host=host.name, remedy=see_log_remedy(host)
        ) from error


def scrape_member_metrics(name: str, client: httpx.Client) -> MemberMetrics:
    """Read the metrics of the member with that name, to which the client is connected."""
    metrics = parse_member_metrics(name, read_response(client, "GET", "/metrics").text)
    if metrics.slow_watchers:  # those that have just connected catch up within moments
        time.sleep(1)
        metrics = parse_member_metrics(name, read_response(client, "GET", "/metrics").text)
    return metrics


def parse_member_metrics(name: str, text: str) -> MemberMetrics:
    """Parse the metrics of the member with that name, in Prometheus's text format.

    Raises:
        CommandFailed: A value is invalid.
    """
    with translate_parse_errors(name, "the report of its metrics"):
        return _parse_samples(text)


def _is_used(line: str) -> bool:
    return line.startswith(_FSYNC_BUCKET_METRIC) or (line.startswith(_USED_LINE_PREFIXES) and "_bucket{" not in line)


def _parse_samples(text: str) -> MemberMetrics:
    fsync_counts = dict[float, float]()
    values = defaultdict[str, float](float)
    applied_compactions = 0.0
    wanted = "\n".join(line for line in text.split("\n") if _is_used(line))
    samples = (sample for family in text_string_to_metric_families(wanted) for sample in family.samples)
    for sample in samples:
        if sample.name == _FSYNC_BUCKET_METRIC and "le" in sample.labels:
            fsync_counts[float(sample.labels["le"])] = sample.value
        else:
            values[sample.name] += sample.value
        if sample.name == _APPLIED_REQUESTS_METRIC and sample.labels.items() >= _COMPACTION_LABELS.items():
            applied_compactions += sample.value

    def count(name: str) -> int:
        return int(values.get(f"etcd_debugging_{name}_total", 0))

    leases = count("lease_granted") - count("lease_revoked")
    started_compactions = values["etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds_count"]
    finished_compactions = values["etcd_debugging_mvcc_db_compaction_total_duration_milliseconds_count"]
    # etcd keeps no hash of a compaction that it only resumes at its start, as after a restore (source: store.compact).
    has_compaction_hash = applied_compactions > 0 and 0 < started_compactions <= finished_compactions
    return MemberMetrics(
        _find_quantile(fsync_counts, 0.99),
        count("mvcc_watcher"),
        int(values.get(_SLOW_WATCHERS_METRIC, 0)),
        max(0, leases),
        int(values.get("etcd_server_quota_backend_bytes", 0)) or None,
        hashed_compaction=int(values["etcd_debugging_mvcc_compact_revision"]) if has_compaction_hash else 0,
        is_compacting=started_compactions > finished_compactions,
        has_leader=values["etcd_server_has_leader"] > 0,
        is_applying=values["etcd_server_proposals_applied_total"] < values["etcd_server_proposals_committed_total"],
        is_defragmenting=values["etcd_disk_defrag_inflight"] > 0,
        is_loading_snapshot=any(values[name] > 0 for name in _SNAPSHOT_METRICS),
    )


def _find_quantile(counts_by_limit: Mapping[float, float], share: float) -> float | None:
    """Return a quantile of a histogram, as a bucket's limit; None if it has too few samples."""
    total = counts_by_limit.get(math.inf, 0)
    if total < MIN_HISTOGRAM_SAMPLES:
        return None
    return min(limit for limit, count in counts_by_limit.items() if count >= share * total)
