"""Reads how etcd runs on a host that another tool has set up, for the cluster file that ``init`` writes."""

from dataclasses import dataclass, replace
from urllib.parse import urlsplit

from tasks.base.config.cluster import Host, bracket_ipv6
from tasks.base.untrusted_input import build_validated, defuse_foreign_text, translate_parse_errors
from tasks.errors import InputError
from tasks.machines.etcd.members import select_dialable_urls
from tasks.machines.hosts.fact_lines import FactLines
from tasks.machines.hosts.facts import EtcdEnvironment
from tasks.machines.hosts.gather import read_static_pods
from tasks.machines.hosts.settings.sources import parse_member_settings
from tasks.machines.hosts.static_pods import KUBEADM_MANIFEST_PATH, find_pod_by_manifest
from tasks.machines.hosts.systemd_units import is_service_name
from tasks.machines.ssh.scripts import load_script
from tasks.machines.ssh.shell import open_shell

_FIND_ETCD_SCRIPT = load_script(__file__, "discover.sh")

# Prints the control group, kubeadm's manifest if there is one, and the sources of the settings.
_DISCOVER_SCRIPT = """
if [ "$etcd_pid" != 0 ] && ! grep -qs 'Written by etcd-flows' /etc/systemd/system/etcd.service; then
  tail -n 1 "/proc/$etcd_pid/cgroup"
  ls -- "$etcd_runs" 2>/dev/null || echo
  printf %s "$etcd_sources"
fi
"""

# Prints client certificate and key that other tools leave next to the members' own: kubeadm, etcdadm, rke2, kubespray.
_CLIENT_CERTIFICATE_SCRIPT = """
ca=$(etcd_file ETCD_TRUSTED_CA_FILE /nowhere/ca.crt)
pki=${ca%/*}
for cert in "$pki"/healthcheck-client.crt "$pki"/etcdctl-etcd-client.crt "$pki"/client.crt "$pki"/admin-*.pem; do
  case $cert in *-key.pem) continue ;; *.pem) key=${cert%.pem}-key.pem ;; *) key=${cert%.crt}.key ;; esac
  [ -f "$cert" ] && [ -f "$key" ] || continue
  for file in "$ca" "$cert" "$key"; do read_as_member "$file"; printf '\\n==\\n'; done
  break
done
"""

# Prints k3s or rke2 if the host has its files, or runs it: its data may be anywhere.
_FIND_RANCHER_SCRIPT = """
for name in k3s rke2; do
  if [ -d "/var/lib/rancher/$name" ] || [ -d "/etc/rancher/$name" ] ||
    grep -qsxE "$name(-server|-agent)?" /proc/[0-9]*/comm; then
    echo "$name"
  fi
done
"""


@dataclass(frozen=True)
class DiscoveredEtcd:
    """An etcd process.

    Args:
        control_group: Its control group, which names the unit or the container.
        manifest: Path of kubeadm's manifest; empty if the host has none.
        settings: Its settings, by the names of their variables.
    """

    control_group: str
    manifest: str
    settings: EtcdEnvironment

    @property
    def name(self) -> str:
        """Name of the member."""
        return self.settings.get("ETCD_NAME", "default")

    @property
    def client_url(self) -> str:
        """The first advertised client URL."""
        return self.settings.get("ETCD_ADVERTISE_CLIENT_URLS", "http://localhost:2379").partition(",")[0]

    @property
    def peer_url(self) -> str:
        """The first advertised peer URL."""
        return self.settings.get("ETCD_INITIAL_ADVERTISE_PEER_URLS", "http://localhost:2380").partition(",")[0]

    @property
    def manager(self) -> str:
        """Its value for ``etcd.existing``: a unit or kubeadm's manifest; empty if neither kubeadm's manifest nor a unit
        runs it.
        """
        unit = self.control_group.rpartition("/")[2]
        contained = "kubepods" in self.control_group or "docker" in self.control_group
        return unit if is_service_name(unit) and not contained else self.manifest

    @property
    def is_manageable(self) -> bool:
        """Whether its host can be managed; otherwise it is only reached through its client port."""
        return bool(self.manager)

    @property
    def plain_http_settings(self) -> list[str]:
        """The keys below ``etcd`` that have to be ``http`` for it."""
        urls = {"client_scheme": self.client_url, "peer_scheme": self.peer_url}
        return [key for key, url in urls.items() if url.startswith("http:")]

    @property
    def host_entry(self) -> dict[str, object]:
        """Its entry below ``hosts``; without the keys that have their default."""
        client = urlsplit(self.client_url)
        peer = urlsplit(self.peer_url)
        metrics = urlsplit(self.settings.get("ETCD_LISTEN_METRICS_URLS", "").partition(",")[0])
        values_and_defaults = {
            "name": (self.name, None),
            "address": (client.hostname, None),
            "peer_address": (peer.hostname, client.hostname),
            "client_port": (client.port, 2379),
            "peer_port": (peer.port, 2380),
            "metrics_port": (metrics.port, 2381),
            "data_dir": (self.settings.get("ETCD_DATA_DIR", f"{self.name}.etcd"), "/var/lib/etcd"),
        }
        return {key: value for key, (value, default) in values_and_defaults.items() if value not in (None, default)}


def parse_discovered_etcd(output: str) -> DiscoveredEtcd | None:
    """Parse the output of the script; None if there is no etcd."""
    if not output.strip():
        return None
    group, manifest, *sources = output.splitlines()
    settings = parse_member_settings(FactLines("\n".join(sources).encode())).running
    arguments = settings.invocation.arguments if settings else ()
    if settings is None or (arguments and arguments[0].text in ("gateway", "grpc-proxy")):
        return None
    if settings.problem:
        raise InputError(
            f"the settings of the running etcd can't be read: {defuse_foreign_text(settings.problem)}",
            remedy="correct that on its host, since etcd would not start again; then run this again",
        )
    return build_validated(DiscoveredEtcd, control_group=group, manifest=manifest, settings=settings.values)


def _assume_static_pod(host: Host) -> Host:
    """The kind is not known yet. ``discover.sh`` needs the shell functions of this one, and extends them to all."""
    return replace(host, existing=KUBEADM_MANIFEST_PATH, service="static-pod")


def _with_dialable_client_url(etcd: DiscoveredEtcd, host: Host) -> DiscoveredEtcd:
    """A member that advertises 0.0.0.0 is reached where its peers reach it, or where we reach its host."""
    if select_dialable_urls([etcd.client_url], ()):
        return etcd
    addresses = (urlsplit(etcd.peer_url).hostname or "", host.address)
    local_url = f"{urlsplit(etcd.client_url).scheme}://localhost:{urlsplit(etcd.client_url).port}"
    url, *_ = *select_dialable_urls([etcd.client_url], addresses), local_url
    return replace(etcd, settings=etcd.settings | {"ETCD_ADVERTISE_CLIENT_URLS": url})


def discover_etcd(host: Host) -> DiscoveredEtcd | None:
    """The etcd that serves a host's client port; None if there is none, or if etcd-flows has set it up.

    Raises:
        HostError: The host can't be reached, or refuses the login.
    """
    with open_shell(_assume_static_pod(host)) as shell:
        output = shell.run(_FIND_ETCD_SCRIPT + _DISCOVER_SCRIPT, what="looking for etcd").text
        with translate_parse_errors(host.name):
            etcd = parse_discovered_etcd(output)
        etcd = etcd and _with_dialable_client_url(etcd, host)
        if etcd is None or etcd.manager != KUBEADM_MANIFEST_PATH:
            return etcd
        pod = find_pod_by_manifest(read_static_pods(shell), etcd.manifest)
    # The pod may see its data under another path, as after most manual restores.
    data_dir = pod and pod.host_path(etcd.settings.get("ETCD_DATA_DIR", ""))
    return replace(etcd, settings=etcd.settings | {"ETCD_DATA_DIR": data_dir}) if data_dir else etcd


def check_host_is_free_for_new_cluster(host: Host, destination: str) -> None:
    """Refuse a host of k3s or rke2, where finding no etcd means nothing: k3s runs it inside its own process.

    Raises:
        InputError: It is one.
        HostError: The host can't be reached, or refuses the login.
    """
    with open_shell(host) as shell:
        names = shell.run(_FIND_RANCHER_SCRIPT, what="looking for k3s and rke2").text.split()
    for name in ("rke2", "k3s"):
        if name in names:
            files = f"/var/lib/rancher/{name}/server/tls/etcd"
            raise InputError(
                f"{destination} is a node of {name}, which manages its own etcd; no file for a new cluster is written",
                remedy=f"copy server-ca.crt, client.crt and client.key from {files} on a server, and run this without "
                f"hosts, with ETCDCTL_ENDPOINTS=https://{bracket_ipv6(host.address)}:2379 ETCDCTL_CACERT=server-ca.crt "
                "ETCDCTL_CERT=client.crt ETCDCTL_KEY=client.key; for a separate etcd on this host, write the cluster "
                "file yourself",
            )


def fetch_existing_client_cert(host: Host) -> tuple[str, ...]:
    """CA, certificate and key (PEM) of a client, which the other tool has left on the host.

    Empty if there is none that etcd's user may read: that user chooses where we look.
    """
    with open_shell(_assume_static_pod(host)) as shell:
        output = shell.run(
            _FIND_ETCD_SCRIPT + _CLIENT_CERTIFICATE_SCRIPT, check=False, what="reading its client certificate"
        ).text
    pems = tuple(f"{part.strip()}\n" for part in f"{output}\n".split("\n==\n") if "BEGIN" in part)
    return pems if len(pems) == 3 else ()
