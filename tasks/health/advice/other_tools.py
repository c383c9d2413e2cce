"""The advice for members that another tool has set up, in steps that this tool can do. Pure.

:mod:`tasks.health.advice.diagnoses` has the conditions; :mod:`tasks.health.advice.kubeadm` has the commands of kubeadm.
"""

import shlex
from dataclasses import replace
from typing import Literal, NamedTuple

from tasks.base.config.cluster import Host, is_ip_address
from tasks.base.next_steps import NextStep, run_step
from tasks.base.overrides import Override
from tasks.base.untrusted_input import to_printable_text
from tasks.data.cluster.state import ClusterState
from tasks.health.advice.evidence import Evidence
from tasks.health.advice.kubeadm import describe_node_join, is_control_plane
from tasks.health.advice.model import Advice
from tasks.health.advice.steps import (
    bootstrap_step,
    describe_reasons,
    join_names,
    remedy_steps,
    remove_member_step,
    start_steps,
)
from tasks.machines.hosts.service_logs import UpgradeObstacle, find_upgrade_obstacle
from tasks.machines.install.static_pod_checks import other_manifest_errors
from tasks.machines.install.unmanaged import refused_setup_errors
from tasks.machines.pki.certificates import certificate_sans
from tasks.machines.pki.renewal import read_host_certificates
from tasks.machines.releases.etcd_versions import NEWEST_ETCD_VERSIONS, minor_version_of

_ETCDADM_PKI = "/etc/etcd/pki"
_KUBESPRAY_PKI = "/etc/ssl/etcd/ssl"
_KUBESPRAY_PLAYBOOK = "kubespray's cluster.yml"


def identify_tool(state: ClusterState) -> Literal["etcdadm", "kubespray", ""]:
    """Recognize the tool by where it puts the certificates of the running members; empty for any other one."""
    for facts in state.facts.values():
        certificate = (facts.service.environ or {}).get("ETCD_PEER_CERT_FILE", "")
        if certificate == f"{_ETCDADM_PKI}/peer.crt":
            return "etcdadm"
        if certificate.startswith(f"{_KUBESPRAY_PKI}/member-"):
            return "kubespray"
    return ""


def describe_certificate_renewal(state: ClusterState, host: Host) -> str:
    """Say how the other tool gives a member new certificates from the same CA."""
    if host.is_kubeadm_node:
        return f"On {host.name}, run `kubeadm certs renew all`"
    tool = identify_tool(state)
    if tool == "kubespray":
        return f"Run {_KUBESPRAY_PLAYBOOK} again, which issues new certificates for all members"
    if not tool or not _has_one_ip_address(host):
        return "Renew the certificates in the way in which they were issued, and restart etcd"
    # etcdadm has no command for it, but issues those that are missing (its issue 56). Plain `init` removes the data.
    commands = (
        f"command -v etcdadm && cd {_ETCDADM_PKI}",
        'mv server.* peer.* *-etcd-client.* "$(mktemp -d previous.XXXXXX)"',
        shlex.join(["etcdadm", "init", "phase", "certificates", *_list_etcdadm_options(state, host, host)]),
        f"systemctl restart --no-block {host.existing}",
    )
    return f"On {host.name}, run `{' && '.join(commands)}`"


def _has_one_ip_address(host: Host) -> bool:
    """Other members have not been set up by etcdadm alone."""
    return is_ip_address(host.address) and host.peer_address == host.address


def _list_etcdadm_options(state: ClusterState, host: Host, example: Host) -> list[str]:
    """Return the options for a member's certificates.

    They have the further names that the example has, such as a load balancer's.
    """
    chain = read_host_certificates(example, state.facts[example.name], "server") if example.name in state.facts else ()
    own_sans = (example.name, example.address, "127.0.0.1")
    extra_sans = [
        to_printable_text(san) for san in (certificate_sans(chain[0]) if chain else ()) if san not in own_sans
    ]
    options = ["--name", host.name, "--bind-address", host.address]
    return [*options, "--server-cert-extra-sans", ",".join(extra_sans)] if extra_sans else options


def list_rejoin_steps(state: ClusterState, name: str) -> tuple[NextStep, ...]:
    """Return the steps that give a host a new member of the serving cluster. No tool joins one that is still listed."""
    text = describe_node_join(state, name) if is_control_plane(state) else _describe_member_join(state, name)
    join = NextStep("join", text, members=(name,))
    entry = state.quorum.membership_by_host.get(name) if state.quorum else None
    if entry is None:
        return (join,)
    return remove_member_step(state.cluster, entry.member_id, "Remove its member, so that a new one can join"), join


def _describe_member_join(state: ClusterState, name: str) -> str:
    other_host, tool = state.cluster.host(state.serving_members[0]), identify_tool(state)
    if tool == "kubespray":
        # It takes the CA from the first host of its inventory, and gives all members a new one if that has none.
        return (
            f"Copy {_KUBESPRAY_PKI} from {other_host.name} to {name}, or kubespray may replace the CA of all members; "
            f"then run {_KUBESPRAY_PLAYBOOK} for all hosts of etcd, with the current address of {name} in its inventory"
        )
    host = state.cluster.host(name)
    if not tool or not _has_one_ip_address(host):
        return f"Set up etcd on {name} as on {other_host.name}, without data, and check again"
    version = state.statuses[other_host.name].version
    options = [*_list_etcdadm_options(state, host, other_host), "--version", version]
    join = shlex.join(["etcdadm", "join", other_host.client_url, *options])
    reset = "run `etcdadm reset --skip-remove-member`; then " if state.facts[name].service.known else ""
    return f"On {name}, {reset}copy ca.crt and ca.key from {_ETCDADM_PKI} on {other_host.name}, and run `{join}`"


def advise_on_reset_nodes(evidence: Evidence) -> Advice | None:
    """Advise to join a host again that has neither etcd's setup nor data, once the others serve the newest."""
    state = evidence.state
    names = tuple(name for name in state.facts if _is_reset(state, name))
    is_setup_known = any(facts.service.known for facts in state.facts.values())  # or `existing` may be mistyped
    if not names or not (is_control_plane(state) or (state.cluster.is_externally_managed and is_setup_known)):
        return None
    if state.quorum is None or evidence.needs_choice_of_data:
        return _advise_to_repair_others_first(evidence, names)
    # No tool joins a member while another one is down, so those that are listed come first.
    listed_names = [name for name in names if name in state.quorum.membership_by_host]
    name = (listed_names or names)[0]
    headline = f"{name} was reset or reinstalled; the other members still serve clients."
    details = ("its member is still listed, so it can't join",) if listed_names else ()
    return Advice(headline, list_rejoin_steps(state, name), (name,), details=details)


def _is_reset(state: ClusterState, name: str) -> bool:
    """If the member list has another address, the cluster file may name the wrong machine, and the member may run."""
    facts, entry = state.facts[name], state.quorum.membership_by_host.get(name) if state.quorum else None
    if entry and state.cluster.host(name).peer_url not in entry.peer_urls:
        return False
    return not facts.service.known and not facts.data_dir.has_wal


def _advise_to_repair_others_first(evidence: Evidence, names: tuple[str, ...]) -> Advice:
    """No flow uses a host without etcd's setup, or gives up a host that responds."""
    state = evidence.state
    headline = f"{join_names(names)} was reset or reinstalled, and no cluster with the newest data is there to join."
    text = f"Switch {join_names(names)} off until the others serve that data"
    advice = Advice(headline, (NextStep("stop", text, members=names),), names)
    members_with_data = [name for name, facts in state.facts.items() if facts.data_dir.has_wal]
    if state.quorum is None and len(members_with_data) + len(state.unreachable_hosts) >= state.cluster.quorum:
        return advice
    restore = replace(state, lost_hosts=(*names, *state.unreachable_hosts)).restore_command()
    return advice.with_steps(run_step("Restore the newest data on the others", restore))


def advise_on_refused_setup(evidence: Evidence) -> Advice | None:
    """Advise to correct the settings of members that can't start with them, whatever data they get."""
    state = evidence.state
    errors = {
        name: error
        for name, facts in state.facts.items()
        for error in refused_setup_errors(state.cluster.host(name), facts)
    }
    if not errors:
        return None
    steps = [step for name, error in errors.items() for step in remedy_steps(error.remedy, [name])]
    headline = f"etcd can't start on {join_names(errors)} with the settings in {state.cluster.etcd.existing}."
    return Advice(headline, (*steps, *start_steps(evidence)), tuple(errors))


class _ObstacleTexts(NamedTuple):
    cause: str
    preparation: str  # what to do while etcd 3.5 runs again


_OBSTACLE_TEXTS: dict[UpgradeObstacle, _ObstacleTexts] = {
    "v2-keys": _ObstacleTexts(
        "has keys of the old v2 API",
        "delete those keys (with --enable-v2), until `etcdutl check v2store` passes",
    ),
    "former-learners": _ObstacleTexts(
        "lists members as learners, as etcd before 3.5.20 did even after their promotion",
        "restart each member with it, which corrects that list",
    ),
    "old-storage": _ObstacleTexts("is in the format of etcd 3.4", "restart each member with it, and write a key"),
}


def advise_on_refused_upgrade(evidence: Evidence) -> Advice | None:
    """Advise on members whose package has brought an etcd that refuses their data. They have not changed it."""
    state = evidence.state
    obstacles = {
        name: obstacle
        for name, facts in state.facts.items()
        if state.cluster.is_externally_managed and not facts.service.running
        if minor_version_of(facts.etcd_version or "") != "3.5"  # the error is from before it was installed again
        if (obstacle := find_upgrade_obstacle(facts.service.failure))
    }
    if not obstacles:
        return None
    names, obstacle = tuple(obstacles), next(iter(obstacles.values()))
    texts = _OBSTACLE_TEXTS[obstacle]
    text = (
        f"On {join_names(names)}, reinstall etcd {NEWEST_ETCD_VERSIONS['3.5']} with the tool that has upgraded it. "
        f"Before the next upgrade, {texts.preparation}"
    )
    headline = f"The new version of etcd does not start on {join_names(names)}, since the data {texts.cause}."
    advice = Advice(headline, (NextStep("fix", text, members=names), *start_steps(evidence)), names)
    if state.quorum or obstacle != "v2-keys":  # a member that joins would get them from the others
        return advice
    restore = state.restore_command("--accept", Override.FAILED_START)
    return advice.with_alternatives(run_step("To keep the new version, restore; that drops the v2 keys", restore))


def advise_on_other_manifests(evidence: Evidence) -> Advice | None:
    """Advise to move manifests away, on one host at a time: that restarts its member."""
    state = evidence.state
    for name, facts in state.facts.items():
        for error in other_manifest_errors(state.cluster.host(name), facts):
            headline = f"etcd serves, but {name} could not be stopped for a restore or a repair."
            details = describe_reasons({name: error.message})
            steps = (*remedy_steps(error.remedy, [name]), bootstrap_step(state.cluster, "Start them without delay"))
            return Advice(headline, steps, (name,), details=details)
    return None
