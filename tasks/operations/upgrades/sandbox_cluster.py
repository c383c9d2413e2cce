"""A cluster of copies: members with their own ids, names and addresses, in a separate network namespace.

Nothing but etcd's data, and where it is, differs from the members: each copy runs with the settings that the product
renders for its version. Its certificates come from a CA that exists only for the copies.
"""

import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime

from tasks.base.config.cluster import Cluster, Host, bracket_ipv6, is_ip_address
from tasks.errors import CommandFailed, EtcdFlowsError
from tasks.machines.etcd.etcdctl import etcdctl_command_line, parse_hashkv
from tasks.machines.etcd.members import HashKV, MemberListEntry, hashkv_timeout, parse_member_list
from tasks.machines.etcd.startup import temporary_member_timeout
from tasks.machines.hosts.env_file import render_env_file
from tasks.machines.hosts.service_logs import find_failure_in_log
from tasks.machines.install.config import render_etcd_env
from tasks.machines.pki.authority import CertificateAuthority
from tasks.machines.pki.certificates import KEY_GENERATORS, certificate_to_pem, create_ca_certificate
from tasks.machines.pki.host_specs import host_cert_specs
from tasks.machines.pki.writing import WriteCertificates, issue_and_write_certificates
from tasks.machines.releases.etcd_versions import minor_version_of
from tasks.machines.ssh.scripts import FileWrite, load_script, shell_assignments
from tasks.machines.ssh.shell import ScriptOutput
from tasks.operations.upgrades.actions import rewrite_voters_script
from tasks.operations.upgrades.remote_scratch import SHARED_SCRATCH_PATH, RemoteScratchDir

_CREATE_NETWORK_SCRIPT = load_script(__file__, "create_network.sh")

#: Command line before a quoted script, to run it in the network.
ENTER_SANDBOX_COMMAND = """
ns=/proc/$(cat "$place/pid")/ns
set -- --mount="$ns/mnt" --net="$ns/net" --pid="$ns/pid_for_children"
[ "$(id -u)" -eq 0 ] || set -- --preserve-credentials --user="$ns/user" "$@"
nsenter "$@" sh -euc """

# These run in `home`, the directory of a copy.
_STOP = """
tries=0
until [ ! -e "$home/pid" ] || [ -e "$home/code" ]; do
  [ "$(( tries % 1200 ))" -ne 0 ] || kill ${killed:+-9} "$(cat "$home/pid")" 2>/dev/null || :
  tries=$(( tries + 1 )) killed=yes
  sleep 0.05
done
"""
_START = """
rm -f -- "$home/code"
run='set -a; . "$0/$1.env"; shift; "$@" >"$0/log" 2>&1 & echo "$!" >"$0/pid"; wait "$!"; echo "$?" >"$0/code"'
env -i PATH="$PATH" nohup sh -c "$run" "$home" "$version" $launcher "$programs/etcd" </dev/null >/dev/null 2>&1 &
"""
_SERVES = """
end=$(( $(date +%s) + patience ))
until answer=$($ctl --command-timeout=5s put etcd-flows/rehearsal "$version" 2>&1); do
  if [ -e "$home/code" ]; then echo "it exited with code $(cat "$home/code")"; tail -n 500 "$home/log"; exit 0; fi
  [ "$(date +%s)" -lt "$end" ] || { echo "no response within $patience s: $answer"; tail -n 500 "$home/log"; exit 0; }
  sleep 0.1
done
"""
# An upgrade is complete when the data has the new format; etcd 3.5 does not report it. Then a read, so that the member
# has caught up with the others.
_REPORT = """
tries=0
until [ "$line" = 3.5 ] || $ctl endpoint status -w json | grep -q "storageVersion...$line[.]"; do
  [ "$tries" -lt 120 ] || { echo "its data still has the previous version's format after a minute" >&2; exit 1; }
  tries=$(( tries + 1 ))
  sleep 0.5
done
$ctl get etcd-flows/rehearsal >/dev/null
$ctl endpoint hashkv --rev="$revision" -w json
echo ----
$ctl member list -w json
"""


def create_sandbox_network(scratch: RemoteScratchDir, cluster: Cluster) -> dict[str, str]:
    """Create a network that has only the members' addresses, and ends with the scratch directory.

    Returns:
        The IP address of each address in the cluster file; each DNS name gets a separate loopback address.

    Raises:
        CommandFailed: The machine does not allow it, or lacks `ip`.
    """
    member_addresses = dict.fromkeys(address for host in cluster.hosts for address in (host.address, host.peer_address))
    addresses = {
        name: name if is_ip_address(name) else f"127.77.0.{number}" for number, name in enumerate(member_addresses, 1)
    }
    names = "".join(f"{ip} {name}\n" for name, ip in addresses.items() if name != ip)
    script = f"{shell_assignments(names=names)}set -- {shlex.join(addresses.values())}\n{_CREATE_NETWORK_SCRIPT}"
    scratch.run(script, "creating a network for the copies")
    return addresses


class SandboxMemberFailed(EtcdFlowsError):
    """A copy does not start or respond; the message says which one, and why."""


@dataclass(frozen=True)
class SandboxState:
    """What an upgrade must not change."""

    revision: int
    hashes: Mapping[str, HashKV]  # the hashes of the data at that revision, by member
    members: frozenset[MemberListEntry]

    def describe_differences(self, before: SandboxState) -> str:
        """What is not as before, or differs between the members; empty if nothing does."""
        expected = next(iter(before.hashes.values()))
        differences = [f"{name} has other data" for name, data_hash in self.hashes.items() if data_hash != expected]
        for member in self.members ^ before.members:
            role, when = "learner" if member.learner else "member", "now" if member in self.members else "no longer"
            differences.append(f"{member.name or member.member_id} is {when} a {role}")
        return ", ".join(sorted(differences))


class SandboxCluster:
    """The copies. Each one's data is below the scratch directory, in `data` in a directory with the member's name.

    Args:
        cluster: The cluster with the copies to run, in the order of their first start: only the first one may lead.
        addresses: See :func:`create_sandbox_network`.
        enter: :data:`ENTER_SANDBOX_COMMAND` to run them in that network.
    """

    def __init__(
        self,
        scratch: RemoteScratchDir,
        cluster: Cluster,
        versions: Sequence[str],
        addresses: Mapping[str, str],
        enter: str = "sh -euc ",
    ) -> None:
        self._scratch = scratch
        self._enter = enter
        now = datetime.now(UTC)
        self.hosts = tuple(
            replace(
                host, service="supervisor", paths=replace(host.paths, pki_dir=f"{SHARED_SCRATCH_PATH}/{host.name}/pki")
            )
            for host in cluster.hosts
        )
        key = KEY_GENERATORS["ec-p256"]()
        certificate = create_ca_certificate(key, cluster.name, 1, now)
        authority = CertificateAuthority(certificate, certificate_to_pem(certificate), key, (certificate,))
        for host in self.hosts:
            home = f"{scratch.directory}/{host.name}"
            # Within a machine, a connection comes from the address that it goes to, and etcd compares that.
            leaves = host_cert_specs(host, cluster, tuple(addresses.values()))[:3]
            issue = WriteCertificates(host.name, f"{home}/pki", None, leaves, True, False, (), False)
            issue_and_write_certificates(scratch.shell, issue, authority, now=now)
            overrides = {
                "ETCD_DATA_DIR": f"{SHARED_SCRATCH_PATH}/{host.name}/data",
                "ETCD_INITIAL_CLUSTER": cluster.initial_cluster,
                "ETCD_INITIAL_CLUSTER_STATE": "existing",
                "ETCD_LISTEN_CLIENT_URLS": f"https://{bracket_ipv6(addresses[host.address])}:{host.client_port}",
                "ETCD_LISTEN_PEER_URLS": f"https://{bracket_ipv6(addresses[host.peer_address])}:{host.peer_port}",
                "ETCD_LISTEN_METRICS_URLS": "",
                "ETCD_AUTO_COMPACTION_RETENTION": "0",  # hashes can't be compared after different compactions
                "ETCD_UNSAFE_NO_FSYNC": "true",
            }
            settings = {
                version: render_etcd_env(cluster.with_version(version), host) + render_env_file(overrides.items())
                for version in versions
            }
            scratch.shell.write_files(
                [FileWrite(f"{home}/{version}.env", text.encode(), 0o600) for version, text in settings.items()]
            )
        for version in versions:
            scratch.install_etcd(cluster.with_version(version).release, version)
        scratch.share_with_etcd(f"{host.name}/data" for host in self.hosts)

    def start(self, version: str) -> None:
        """Start the first copy and just enough others for a quorum, and wait until they have one.

        Raises:
            SandboxMemberFailed: They reach no quorum.
        """
        first, *others = self.hosts[: len(self.hosts) // 2 + 1]
        for host in others:
            self._run(host, version, _START, "starting a copy")
        self.restart(first, version)

    def restart(self, host: Host, version: str) -> float:
        """Stop a copy if it runs, start it with another version, and wait until it serves reads and writes.

        Returns:
            The duration in seconds.

        Raises:
            SandboxMemberFailed: It exited, or did not respond in time.
        """
        output = self._run(host, version, f"{_STOP}{_START}{_SERVES}", "restarting a copy")
        if output.text:
            what, _, log = output.text.partition("\n")
            raise SandboxMemberFailed(
                f"{host.name} does not work with etcd {version}: {find_failure_in_log(log) or what}"
            )
        return output.seconds

    def read_state(self, version: str, revision: int = 0) -> SandboxState:
        """Wait until the upgrade to a version is complete, then read the member list and the hash of each copy's data.

        Args:
            revision: The revision of the hashes; 0 for the newest.

        Raises:
            SandboxMemberFailed: A copy does not respond, or does not complete the upgrade.
        """
        hashes, members = dict[str, HashKV](), frozenset[MemberListEntry]()
        for host in self.hosts:
            variables = shell_assignments(revision=str(revision), line=minor_version_of(version))
            try:
                hash_json, members_json = self._run(
                    host, version, variables + _REPORT, "comparing the data"
                ).text.split("----\n")
            except CommandFailed as error:
                raise SandboxMemberFailed(f"{host.name} does not work with etcd {version}").caused_by(error) from error
            hashes[host.name] = parse_hashkv(host.name, hash_json, revision)
            revision = hashes[host.name].revision
            members = frozenset(
                replace(member, client_urls=()) for member in parse_member_list(host.name, members_json)
            )
        return SandboxState(revision, hashes, members)

    def rewrite_voters(self, version: str, members: Iterable[MemberListEntry]) -> None:
        """What an upgrade does before etcd 3.6, see :func:`tasks.operations.upgrades.actions.rewrite_voters_script`."""
        self._run(self.hosts[0], version, rewrite_voters_script("$ctl", members), "updating the member list")

    def _run(self, host: Host, version: str, script: str, what: str) -> ScriptOutput:
        directory, data_bytes = self._scratch.directory, self._scratch.data_bytes
        launcher, programs = self._scratch.launcher, f"{SHARED_SCRATCH_PATH}/{version}"
        sandbox_host = replace(host, paths=replace(host.paths, install_dir=programs))
        etcdctl = etcdctl_command_line(sandbox_host, timeout=hashkv_timeout(data_bytes))
        script = script.replace("$ctl ", f'env -i PATH="$PATH" {launcher} {etcdctl} ')
        variables = shell_assignments(
            home=f"{directory}/{host.name}",
            version=version,
            launcher=launcher,
            programs=programs,
            patience=f"{temporary_member_timeout(data_bytes):.0f}",
        )
        script = f"{self._enter}{shlex.quote(variables + script)}\n"
        return self._scratch.run(script, f"{what} of {host.name}", seconds=temporary_member_timeout(data_bytes) + 120)
