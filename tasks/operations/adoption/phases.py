"""The phases of adopt-cluster (design.md#adoption); :mod:`flows.adopt_cluster` has their order. Pure."""

from dataclasses import dataclass, replace

from tasks.base.config.cluster import Cluster, Host
from tasks.errors import CommandFailed
from tasks.machines.etcd.errors import auth_remedy_or
from tasks.machines.etcd.etcdctl import etcdctl_function
from tasks.machines.etcd.members import last_error_line
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.install import host_steps
from tasks.machines.install.actions import StartMember, WriteConfig
from tasks.machines.install.binaries import InstallRelease
from tasks.machines.install.config import render_config_files
from tasks.machines.pki.certificates import HOST_CERT_NAMES
from tasks.machines.pki.renewal import host_cert_path, host_key_path
from tasks.machines.plans.model import Phase, PlainAction, RunContext, Step
from tasks.machines.plans.phases import HostPhase, host_phase
from tasks.machines.ssh.shell import Shell
from tasks.operations.adoption.previous_setup import (
    DisablePreviousUnit,
    SavePreviousSetup,
    plan_on_previous_setup,
    plan_restore_previous_setup,
    plan_save_previous_setup,
    plan_start_previous_unit,
    unit_drop_in_dirs,
)
from tasks.operations.adoption.progress import Adoption
from tasks.operations.shared_steps.member_list import MOVE_LEADERSHIP_SUMMARY, MoveLeadership
from tasks.operations.shared_steps.rolling import wrap_in_restart_hooks

#: The setting with which a member accepts only the certificates of members on its peer port.
_ALLOWED_PEER_SETTING = "ETCD_PEER_CERT_ALLOWED_HOSTNAME"


def save_previous_setup(adoption: Adoption) -> Phase:
    """Plan to copy unit, settings and certificates on each host, before anything there is changed."""
    steps = [
        plan_save_previous_setup(host, adoption.setups[host.name], _list_replaceable_pki_files(adoption.cluster, host))
        for host in adoption.untouched_hosts
    ]
    return host_phase("save-setup", "keep the previous setup", steps)


def _list_replaceable_pki_files(cluster: Cluster, host: Host) -> tuple[str, ...]:
    """Return the paths of certificates and keys that may be replaced. The CA's key is only copied if it is one."""
    certificate_names = ["ca", *HOST_CERT_NAMES]
    key_names = [*HOST_CERT_NAMES, "ca"] if cluster.pki.ca_key == "hosts" else [*HOST_CERT_NAMES]
    certificate_paths = [host_cert_path(host, name) for name in certificate_names]
    key_paths = [host_key_path(host, name) for name in key_names]
    return (*certificate_paths, *key_paths)


def record_data_dirs(adoption: Adoption) -> list[Phase]:
    """Plan to record the cluster's first timeline and to write the state files, while the previous units run."""
    phases = list[Phase]()
    for phase in adoption.data_dir_phases:
        steps = tuple(plan_on_previous_setup(adoption.setups[step.host], step) for step in phase.steps)
        phases.append(replace(phase, steps=steps))
    return phases


def prepare_hosts(adoption: Adoption) -> Phase:
    """Plan to create the user, and to install programs and certificates. The members keep running."""
    cluster, version, steps = adoption.cluster, adoption.cluster.release.version, list[Step | None]()
    for host in (*adoption.interrupted_hosts, *adoption.hosts_to_switch):
        facts = adoption.state.managed_facts[host.name]
        summary = f"install etcd {version} in {host.paths.install_dir}"
        steps.append(host_steps.plan_system_user(cluster, host, facts))
        steps.append(Step(host.name, "release", summary, InstallRelease(version, facts.arch)))
    return host_phase("install-etcd", "prepare the hosts", [*steps, *adoption.pki.steps])


def switch_interrupted_members(adoption: Adoption) -> Phase:
    """Plan to start the members that an interrupted run has left down, in parallel, with the new unit."""
    steps = [step for host in adoption.interrupted_hosts for step in _plan_unit_switch(adoption, host)]
    return host_phase("switch-member", "finish an interrupted change", steps)


@dataclass(frozen=True)
class ReadAsOperator(PlainAction):
    """Read a key through a member with the client certificate that etcd-flows has issued, whichever unit runs it."""

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Read the key, which needs a quorum.

        Raises:
            CommandFailed: The member refuses the certificate, or has no quorum.
        """
        output = shell.run(f"{etcdctl_function(host, timeout=15)}run_etcdctl get / >/dev/null\n", check=False)
        if not output.ok:
            raise CommandFailed(
                f"could not read through {host.client_url}: {last_error_line(output.stderr)}",
                host=host.name,
                state="this run has stopped no member that was running",
                remedy=auth_remedy_or(output.stderr, "see the member's log, correct the cause, and run this again"),
            )


def verify_members_healthy(adoption: Adoption) -> Phase:
    """Plan to read a key through each member with the new client certificate, before a healthy one is stopped."""
    summary = "read with the new client certificate"
    steps = [Step(host.name, "read", summary, ReadAsOperator()) for host in adoption.cluster.hosts]
    return host_phase("check-member", "verify that all members are healthy", steps)


def adopt_member(adoption: Adoption, host: Host) -> Phase:
    """Plan to move one running member to the new unit. If it does not become healthy, it gets its previous one back."""
    cluster, setup = adoption.cluster, adoption.setups[host.name]
    steps = wrap_in_restart_hooks(cluster, host, (_plan_leadership_move(host), *_plan_unit_switch(adoption, host)))
    undo = (
        plan_restore_previous_setup(host, setup),
        *plan_start_previous_unit(cluster, host, setup),
        *wrap_in_restart_hooks(cluster, host, (), after=True),
    )
    return HostPhase("adopt-member", f"adopt {host.name}", steps, undo=undo)


def _plan_leadership_move(host: Host) -> Step:
    return Step(host.name, "leadership", MOVE_LEADERSHIP_SUMMARY, MoveLeadership())


def _plan_unit_switch(adoption: Adoption, host: Host) -> tuple[Step, ...]:
    """Return the steps that stop the previous unit, and start the member with that of etcd-flows."""
    cluster, setup, user = adoption.cluster, adoption.setups[host.name], adoption.cluster.etcd.user
    facts = adoption.state.running.facts[host.name]
    drop_ins = facts.service.drop_ins
    changes = tuple(f"- {path}" for path in drop_ins if path.startswith(unit_drop_in_dirs(host, setup.unit)))
    summary = f"stop and disable {setup.unit}"
    stop = Step(host.name, "stop", summary, DisablePreviousUnit(setup.unit), changes=changes, destructive=True)
    config_files = render_config_files(_without_peer_restriction(cluster), host, facts)
    write_config = WriteConfig(get_host_kind(host).config_dirs, config_files)
    start = StartMember(restart=False, data_dir=host.paths.data_dir, new_owner=f"{user}:{user}")
    return (
        plan_on_previous_setup(setup, stop),
        Step(host.name, "config", "write settings, unit and etcdctl wrapper", write_config),
        Step(host.name, "start", f"give the data to the user {user}, and start etcd", start),
        host_steps.plan_readiness_check(cluster, host, after_restart=True),
    )


def _without_peer_restriction(cluster: Cluster) -> Cluster:
    """Return the cluster with settings that accept the previous certificates of peers, which lack the peers' name."""
    if not cluster.etcd.allowed_peer_names:
        return cluster
    extra = cluster.etcd.extra | {_ALLOWED_PEER_SETTING: ""}
    return replace(cluster, etcd=cluster.etcd.model_copy(update={"extra": extra}))


def restrict_peers(adoption: Adoption, host: Host) -> Phase:
    """Plan to restart a member so that it refuses the certificates of clients on its peer port (design.md#one-ca).

    That is possible once all members have the certificates of etcd-flows.
    """
    cluster, steps = adoption.cluster, tuple[Step, ...]()
    is_switched_by_this_run = host in (*adoption.interrupted_hosts, *adoption.hosts_to_switch)
    facts = adoption.state.running.facts[host.name]
    running_settings = facts.service.environ or {}
    is_unrestricted = is_switched_by_this_run or not running_settings.get(_ALLOWED_PEER_SETTING)
    if cluster.etcd.allowed_peer_names and is_unrestricted:
        write_config = WriteConfig((), render_config_files(cluster, host, facts))
        restart_steps = (
            _plan_leadership_move(host),
            Step(host.name, "restrict", f"set {_ALLOWED_PEER_SETTING}", write_config),
            Step(host.name, "restart", "restart etcd", StartMember(restart=True), destructive=True),
            host_steps.plan_readiness_check(cluster, host, after_restart=True),
        )
        steps = wrap_in_restart_hooks(cluster, host, restart_steps)
    return host_phase("restrict-peers", f"let {host.name} accept only members as peers", steps)


def record_adoption(adoption: Adoption) -> Phase:
    """Plan to record on each host that the adoption is finished; until then, other flows refuse to change it."""
    steps = list[Step]()
    for host in adoption.unfinished_hosts:
        finished_setup = replace(adoption.setups[host.name], state="adopted")
        steps.append(Step(host.name, "finish", "record the adoption", SavePreviousSetup(finished_setup)))
    return host_phase("record-adoption", "finish the adoption", steps)
