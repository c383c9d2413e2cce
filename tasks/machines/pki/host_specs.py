"""The certificates that a host gets."""

from tasks.base.config.cluster import Cluster, Host
from tasks.base.config.etcd import (
    API_SERVER_CN_SUFFIX,
    ETCDCTL_CN_SUFFIX,
    METRICS_CN_SUFFIX,
    build_common_name,
)
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.pki.certificates import ADMIN_ORGANIZATION, CertificateSpec, host_sans


def host_cert_specs(host: Host, cluster: Cluster, previous: tuple[str, ...] = ()) -> tuple[CertificateSpec, ...]:
    """The certificates of one host, in the order of :data:`HOST_CERT_NAMES`.

    Args:
        previous: Addresses that the running member uses now. A rollback to its previous settings needs them.
    """
    pki = cluster.pki
    mode, group = get_host_kind(host).get_key_permissions(cluster)
    sans = host_sans(host, (*pki.extra_sans, *previous))

    def member_spec(name: str, sans: tuple[str, ...]) -> CertificateSpec:
        return CertificateSpec(
            name,
            build_common_name(host.name),
            None,
            ("server", "client"),
            sans,
            pki.key_type,
            pki.leaf_days,
            mode,
            group,
        )

    def client_spec(name: str, suffix: str, organization: str | None) -> CertificateSpec:
        return CertificateSpec(
            name, build_common_name(host.name, suffix), organization, ("client",), (), pki.key_type, pki.leaf_days
        )

    return (
        member_spec("server", sans),
        member_spec("peer", (*sans, *cluster.etcd.allowed_peer_names)),
        client_spec("etcdctl-etcd-client", ETCDCTL_CN_SUFFIX, ADMIN_ORGANIZATION),
        client_spec("apiserver-etcd-client", API_SERVER_CN_SUFFIX, ADMIN_ORGANIZATION),
        client_spec("metrics-etcd-client", METRICS_CN_SUFFIX, None),
    )
