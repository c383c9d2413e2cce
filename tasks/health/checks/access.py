"""Whether this machine can reach what flows need: hosts, members, and etcd's release."""

from tasks.base.config.cluster import Cluster, Host, MemberEndpoint, find_secret_references
from tasks.base.config.release import ReleaseSpec
from tasks.base.findings import Finding
from tasks.base.messages import Message
from tasks.errors import ReleaseError, TransientHostError
from tasks.health.model import doctor_check
from tasks.machines.etcd.connect import connect_endpoint
from tasks.machines.releases.etcd_tools import list_cached_releases, locate_etcd_release
from tasks.machines.ssh.shell import Shell

#: For a check that needs a secret in a block.
BLOCK_NOT_CHECKED = "not checked: only runs of flows can read secrets in Prefect's blocks"


def needs_block(settings: object) -> bool:
    """Whether this part of the cluster file refers to a secret in one of Prefect's blocks."""
    return any(ref.kind == "block" for _, ref in find_secret_references(settings))


def list_ssh_hosts(cluster: Cluster) -> list[Host]:
    """All machines that the flows log in to: members, monitoring host, hosts for drills and hooks. Each name once."""
    hooks = (*cluster.restore.before_stop, *cluster.restore.after_verification)
    sections = (cluster.monitoring_host, cluster.drill_host, *hooks)
    hosts: dict[str, Host] = {}
    for host in (*cluster.hosts, *(section.host for section in sections if section)):
        hosts.setdefault(host.name, host)
    return [host for host in hosts.values() if host.connection == "ssh"]


def ssh_login_findings(host: Host) -> list[Finding]:
    """Log in, and run a command as root.

    Raises:
        HostError, InputError: The login or sudo failed.
    """
    if needs_block(host.ssh):
        text = BLOCK_NOT_CHECKED
    else:
        try:
            Shell(host).run("true", what="a test command")
        except TransientHostError as error:  # flows continue without it
            return [Finding.from_error("warning", error)]
        text = f"logged in as {host.ssh.user}"
    return [Finding.ok(text)]


def endpoint_access_findings(endpoint: MemberEndpoint) -> list[Finding]:
    """Ask a member for its status, with the credentials of the cluster file.

    Raises:
        EtcdFlowsError: It does not respond, or a file can't be read.
    """
    if needs_block(endpoint):
        return [Finding.ok(BLOCK_NOT_CHECKED)]
    with connect_endpoint(endpoint) as client:
        return [Finding.ok(f"etcd {client.status().version} responds")]


def release_access_findings(release: ReleaseSpec) -> list[Finding]:
    """Whether etcd's release is cached or available. Only the beginning of a tarball is downloaded.

    Raises:
        ReleaseError: The release is not available.
    """
    try:
        location = locate_etcd_release(release)
    except ReleaseError as error:
        if release.version_set or not list_cached_releases(release, "*"):
            raise
        text = Message(error.message, " (only new clusters need this release; existing ones keep their version)")
        return [Finding.warning(text, error.remedy or "")]
    return [Finding.ok(f"etcd {release.version}: {location}")]


CHECKS = (
    doctor_check(
        "logins", lambda observation: [(host,) for host in list_ssh_hosts(observation.cluster)], ssh_login_findings
    ),
    doctor_check(
        "members", lambda observation: [(member,) for member in observation.cluster.endpoints], endpoint_access_findings
    ),
    doctor_check("release", lambda observation: [(observation.cluster.release,)], release_access_findings),
)
