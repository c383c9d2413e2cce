"""Renders the ``etcdctl`` wrapper for root, and ``etcdctl.env``."""

import shlex

from tasks.base.config.cluster import Cluster, Host, bracket_ipv6
from tasks.base.proxy import PROXY_VARIABLES
from tasks.machines.hosts.kinds.own_setup import MANAGED_FILE_HEADER
from tasks.machines.releases.etcd_versions import version_features
from tasks.machines.ssh.scripts import load_script, shell_assignments


def _client_files(host: Host) -> tuple[str, str, str]:
    pki = host.paths.pki_dir
    return f"{pki}/ca.crt", f"{pki}/etcdctl-etcd-client.crt", f"{pki}/etcdctl-etcd-client.key"


def render_etcdctl_env(cluster: Cluster, host: Host) -> str:
    """``etcdctl.env`` as etcdadm writes it, for scripts that source it; etcd-flows itself does not use it."""
    ca, cert, key = _client_files(host)
    rows = [("CACERT", ca), ("CERT", cert), ("KEY", key), ("DIAL_TIMEOUT", "3s")]
    if version_features(cluster.release.version).etcdctl_api:
        rows.insert(0, ("API", "3"))
    return f"# {MANAGED_FILE_HEADER}\n" + "".join(
        f"export ETCDCTL_{name}={shlex.quote(value)}\n" for name, value in rows
    )


_ETCDCTL_WRAPPER_SCRIPT = load_script(__file__, "etcdctl_wrapper.sh")


def render_etcdctl_wrapper(cluster: Cluster, host: Host) -> str:
    """Root's ``etcdctl``: adds this member's endpoint and client certificate unless the caller sets others.

    Exported variables would break scripts that pass flags, since etcdctl refuses a setting that is given both as a flag
    and as a variable.
    """
    ca, cert, key = _client_files(host)
    endpoint = f"https://{bracket_ipv6(host.loopback_address)}:{host.client_port}"
    values = shell_assignments(real=f"{host.paths.install_dir}/etcdctl", endpoint=endpoint, ca=ca, cert=cert, key=key)
    return f"""#!/bin/sh
# {MANAGED_FILE_HEADER}
# etcdctl of member {host.name} of cluster {cluster.name}: the caller's flags and ETCDCTL_* variables take precedence.
unset {" ".join(PROXY_VARIABLES)}
{values}{_ETCDCTL_WRAPPER_SCRIPT}"""
