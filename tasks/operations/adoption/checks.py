"""Reasons not to adopt a member (design.md#adoption). Pure; all are checked before anything is changed."""

import ipaddress
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple
from urllib.parse import urlsplit

from tasks.base.config.cluster import Cluster, Host, is_ip_address, is_loopback_address
from tasks.base.config.etcd import MANAGED_SETTINGS
from tasks.base.config.yaml_reader import format_yaml_value
from tasks.base.messages import Command, Message
from tasks.data.cluster.state import ClusterState
from tasks.errors import EtcdFlowsError, Refused
from tasks.machines.etcd.quota import quota_too_low_errors
from tasks.machines.hosts.adoption_record import find_unfinished_setup
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.settings.reader import is_setting_true
from tasks.machines.install import unmanaged
from tasks.machines.install.identity import member_identity_error
from tasks.machines.pki.authority import CertificateAuthority
from tasks.machines.pki.certificates import certificate_sans, host_sans, is_issued_by
from tasks.machines.pki.renewal import read_host_certificates
from tasks.machines.releases.etcd_versions import NEWEST_ETCD_VERSIONS
from tasks.operations.shared_steps.rolling import unlisted_member_errors


class _UnsafeSetting(NamedTuple):
    """Why a setting is refused, and how the remedy starts if something has to be done before the setting is removed."""

    reason: str
    remedy_prefix: str = ""


_UNSAFE_SETTINGS = {
    "ETCD_ENABLE_V2": _UnsafeSetting(
        "keys of the v2 API are in no snapshot, so a restore would lose them", "move them to v3, "
    ),
    "ETCD_FORCE_NEW_CLUSTER": _UnsafeSetting("after a rollback, it would form a cluster of its own"),
}
#: Settings that send the log to the journal, which is the default.
_LOG_SETTINGS = ("ETCD_LOGGER", "ETCD_LOG_OUTPUTS")
#: Keys below ``etcd`` whose default could harm a cluster that has another value: its setting, and etcd's default.
_TUNING_KEYS = {
    "heartbeat_ms": ("ETCD_HEARTBEAT_INTERVAL", "100"),
    "election_ms": ("ETCD_ELECTION_TIMEOUT", "1000"),
    "tls_min_version": ("ETCD_TLS_MIN_VERSION", "TLS1.2"),
}

_ALL_ADDRESSES = ("0.0.0.0", "::")  # noqa: S104 - only compared


def format_existing_remedy(cluster: Cluster, facts: Mapping[str, HostFacts]) -> Message:
    """Return the remedy that leaves the members with their current tool, or gives them back to it."""
    if find_unfinished_setup(cluster, facts):  # until then, `existing` would be refused
        return Message("return to the previous setup: ", Command("destroy-cluster", "--plan", cluster=cluster))
    return Message(
        "set `existing` below `etcd` in the cluster file again, and run: ", Command("check-cluster", cluster=cluster)
    )


def lost_data_errors(
    cluster: Cluster, facts: Mapping[str, HostFacts], host_names: Iterable[str]
) -> list[EtcdFlowsError]:
    """Return the reasons not to resume with these hosts: their members have lost their data since the last run."""
    errors = list[EtcdFlowsError]()
    for name in host_names:
        if not facts[name].data_dir.has_wal:
            errors += unmanaged.adoption_state_errors(cluster, cluster.host(name), facts[name])
    return errors


def unadoptable_member_errors(cluster: Cluster, state: ClusterState, hosts: Iterable[Host]) -> list[EtcdFlowsError]:
    """Return the reasons why the members can't be adopted now.

    Args:
        state: The cluster as it runs, with the previous units.
        hosts: The hosts that no run has changed yet.
    """
    errors: list[EtcdFlowsError] = [
        *unmanaged.mixed_cluster_errors(state.statuses),
        *quota_too_low_errors(cluster, state.facts, state.statuses),
    ]
    if state.quorum:
        errors += unlisted_member_errors(cluster, state.quorum, "all members are adopted together")
    for host in hosts:
        errors += _member_errors(cluster, state, host)
    return errors


def _member_errors(cluster: Cluster, state: ClusterState, host: Host) -> Sequence[EtcdFlowsError]:
    """Return the errors of the first check that one member fails."""
    facts, quorum = state.facts[host.name], state.quorum
    if conflict := member_identity_error(cluster, host, facts):
        return [conflict]
    if data_errors := unmanaged.unmanageable_data_errors(cluster, host, facts):
        return data_errors
    if setting_errors := list(_unsafe_setting_errors(host, facts)):
        return setting_errors
    entry = quorum.membership_of(host) if quorum else None
    if quorum is None or entry is None or host.name not in quorum.healthy:
        return [
            Refused("this member is not healthy", host=host.name, remedy=format_existing_remedy(cluster, state.facts))
        ]
    if entry.peer_urls != (host.peer_url,):
        message = f"the member list has {', '.join(entry.peer_urls)}, the cluster file {host.peer_url}"
        return [Refused(message, host=host.name, remedy="correct peer_address or peer_port of this host")]
    if facts.etcd_version != cluster.release.version:
        remedy = f"with the current tool, give all members the same version of etcd {', '.join(NEWEST_ETCD_VERSIONS)}"
        return [Refused(f"the member runs etcd {facts.etcd_version}", host=host.name, remedy=remedy)]
    return []


def _unsafe_setting_errors(host: Host, facts: HostFacts) -> Iterator[Refused]:
    """Yield errors for settings that etcd-flows does not support, and that only the current tool can remove safely."""
    settings = facts.service.environ or {}
    if causes := _list_unauthenticated_access(settings):
        yield Refused(
            f"etcd accepts connections without certificates ({', '.join(causes)}), which etcd-flows does not support",
            host=host.name,
            remedy=Message(
                "once all clients have certificates, require them with its own tool. Or, ",
                unmanaged.migrate_data_remedy(),
            ),
        )
    for name, unsafe in _UNSAFE_SETTINGS.items():
        if is_setting_true(settings.get(name)):
            remedy = f"{unsafe.remedy_prefix}remove this setting with the current tool, and restart the member"
            yield Refused(f"etcd runs with {name}: {unsafe.reason}", host=host.name, remedy=remedy)


def _list_unauthenticated_access(settings: Mapping[str, str]) -> list[str]:
    """Return the settings with which etcd accepts connections without certificates, in words."""
    listen_names = ("ETCD_LISTEN_CLIENT_URLS", "ETCD_LISTEN_PEER_URLS")
    auto_tls_names = ("ETCD_AUTO_TLS", "ETCD_PEER_AUTO_TLS")
    causes = [f"http in {name}" for name in listen_names if "http://" in settings.get(name, "http://localhost")]
    causes += [name for name in auto_tls_names if is_setting_true(settings.get(name))]
    # etcd asks for client certificates as soon as it has a CA for them (ServerConfig in client/pkg/transport).
    if not causes and not settings.get("ETCD_TRUSTED_CA_FILE"):
        causes.append("no ETCD_TRUSTED_CA_FILE")
    return causes


def lost_capability_errors(
    cluster: Cluster, host: Host, facts: HostFacts, authority: CertificateAuthority | None
) -> Iterator[Refused]:
    """Yield an error for what clients or peers have now, and would lose: the CA, an address, a name, or a setting.

    Args:
        facts: The facts about the setup that runs the member now.
        authority: The CA in the operator's state directory; None if there is none.
    """
    settings, state_dir = facts.service.environ or {}, cluster.pki.state_dir
    trusted_cas = read_host_certificates(host, facts, "ca")
    server_chain = read_host_certificates(host, facts, "server")
    peer_chain = read_host_certificates(host, facts, "peer")
    if not all(chain and is_issued_by(chain[-1], trusted_cas[:1]) for chain in (server_chain, peer_chain)):
        ca_file = settings.get("ETCD_TRUSTED_CA_FILE")
        message = f"the member's certificates are not all signed by the first CA in {ca_file}"
        keeping = format_existing_remedy(cluster, {host.name: facts})
        remedy = Message("etcd-flows uses one CA for everything. To keep the setup, ", keeping)
        yield Refused(message, host=host.name, remedy=remedy)
        return
    if not (authority and authority.can_issue and set(authority.trusted) == set(trusted_cas)):
        yield Refused(
            f"the members' CA, with its key, is not in {state_dir}: new certificates have to be signed with it",
            host=host.name,
            remedy=f"copy {settings['ETCD_TRUSTED_CA_FILE']} from a host to {state_dir}/ca.crt, and its key to ca.key "
            "next to it (directory 0700, key 0600)",
        )
    if lost_urls := _list_lost_client_urls(host, settings):
        yield Refused(
            f"etcd also listens for clients on {', '.join(lost_urls)}",
            host=host.name,
            remedy='for other addresses, set listen_address of this host to "0.0.0.0" or "::". Other ports are not '
            "supported: once no client uses them, close them with the current tool",
        )
    if lost_urls := _list_lost_metrics_urls(host, settings):
        yield Refused(
            f"etcd serves its metrics on {', '.join(lost_urls)}, where whatever scrapes them would no longer get them",
            host=host.name,
            remedy=f"{_describe_metrics_settings(host, lost_urls[0])}; or, if nothing does, `metrics_address: "
            f"{host.loopback_address}`",
        )
    missing_sections = dict[str, object]()
    if missing_keys := _find_missing_etcd_keys(cluster, settings):
        missing_sections["etcd"] = missing_keys
    planned_sans = {san for member_host in cluster.hosts for san in host_sans(member_host, cluster.pki.extra_sans)}
    if missing_sans := [san for san in certificate_sans(server_chain[0]) if san not in planned_sans]:
        missing_sections["pki"] = {"extra_sans": missing_sans}
    if missing_sections:
        without_braces = format_yaml_value(missing_sections)[1:-1]
        message = "etcd has settings that the cluster file lacks"
        yield Refused(message, host=host.name, remedy=f"add them, with these values or others: {without_braces}")


def _find_missing_etcd_keys(cluster: Cluster, settings: Mapping[str, str]) -> dict[str, object]:
    """Return the keys below ``etcd`` that the cluster file does not set, with the different values of a member."""
    differences = dict[str, object]()
    for key, (name, etcd_default) in _TUNING_KEYS.items():
        value = settings.get(name) or etcd_default
        if value != str(getattr(cluster.etcd, key)):
            differences[key] = int(value) if value.isdecimal() else value
    mode = settings.get("ETCD_AUTO_COMPACTION_MODE") or "periodic"
    retention = settings.get("ETCD_AUTO_COMPACTION_RETENTION") or "0"
    if mode == "periodic" and retention.isdecimal():
        retention += "h"
    compaction = {"mode": mode, "retention": retention}
    if compaction != cluster.etcd.auto_compaction.model_dump():  # history that was compacted does not come back
        differences["auto_compaction"] = compaction
    missing_keys = {key: value for key, value in differences.items() if key not in cluster.etcd.model_fields_set}

    covered_names = {*_LOG_SETTINGS, *MANAGED_SETTINGS, *_UNSAFE_SETTINGS, *cluster.etcd.extra}
    extra_names = sorted(name for name in settings if name.startswith("ETCD_") and name not in covered_names)
    if extra_names:
        missing_keys["extra"] = {name: settings[name] for name in extra_names}
    return missing_keys


def _list_lost_client_urls(host: Host, settings: Mapping[str, str]) -> list[str]:
    """Return the URLs at which a member serves clients now, and would not with the cluster file."""
    listens_everywhere = ipaddress.ip_address(host.listen_address).is_unspecified
    planned_addresses = (host.listen_address, "127.0.0.1", "localhost")
    lost_urls = list[str]()
    for url in map(urlsplit, settings.get("ETCD_LISTEN_CLIENT_URLS", "").split(",")):
        is_address_kept = listens_everywhere or url.hostname in planned_addresses
        if url.port != host.client_port or not is_address_kept:
            lost_urls.append(url.geturl())
    return lost_urls


def _list_lost_metrics_urls(host: Host, settings: Mapping[str, str]) -> list[str]:
    """Return the URLs at which other machines get a member's metrics now, and would not with the cluster file."""
    if host.metrics_address == host.loopback_address:  # the operator has chosen that
        return []
    lost_urls, planned = list[str](), urlsplit(host.scrape_url)
    for url in map(urlsplit, filter(None, settings.get("ETCD_LISTEN_METRICS_URLS", "").split(","))):
        is_address_kept = host.metrics_address and url.hostname in (planned.hostname, *_ALL_ADDRESSES)
        is_kept = is_address_kept and (url.scheme, url.port) == (planned.scheme, planned.port)
        if not is_kept and not is_loopback_address(url.hostname or ""):
            lost_urls.append(url.geturl())
    return lost_urls


def _describe_metrics_settings(host: Host, text: str) -> str:
    url = urlsplit(text)
    address = url.hostname
    if address in _ALL_ADDRESSES:
        address = host.address if is_ip_address(host.address) else "IP_ADDRESS"
    settings = f"for this host, set `metrics_address: {format_yaml_value(address)}`"
    if url.port != host.metrics_port:
        settings += f" and `metrics_port: {url.port}`"
    if url.scheme != host.metrics_scheme:
        settings += f", and for the cluster `monitoring: {{metrics: {{scheme: {url.scheme}}}}}`"
    return settings
