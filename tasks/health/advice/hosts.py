"""The advice for causes on the hosts. Pure; :mod:`tasks.health.advice.diagnoses` has the conditions."""

import ipaddress
import shlex
from collections.abc import Collection, Mapping
from dataclasses import replace
from urllib.parse import urlsplit

from tasks.base.config.cluster import Host
from tasks.base.config.commands import build_member_command
from tasks.base.messages import Message, Wording
from tasks.base.next_steps import NextStep, run_step
from tasks.base.output.units import plural
from tasks.base.overrides import Override
from tasks.data.cluster import faults
from tasks.data.cluster.fencing import describe_fencing
from tasks.data.cluster.state import ClusterState
from tasks.errors import CommandFailed, EtcdFlowsError, describe_host_errors
from tasks.health.advice.evidence import Evidence
from tasks.health.advice.kubeadm import is_control_plane
from tasks.health.advice.model import Advice
from tasks.health.advice.other_tools import list_rejoin_steps
from tasks.health.advice.steps import (
    bootstrap_step,
    bring_back_steps,
    describe_newest_backup,
    describe_reasons,
    join_names,
    list_hosts_to_keep_apart,
    list_store_options,
    remedy_steps,
    start_steps,
)
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.hosts.service_logs import find_unassignable_address
from tasks.machines.install.host_steps import DataDirChanged
from tasks.machines.install.unmanaged import DatabaseLocked, StartedByHand
from tasks.machines.preflight.network import find_missing_addresses, find_taken_ports
from tasks.machines.timelines import rules


def advise_on_etcd_started_by_hand(evidence: Evidence) -> Advice | None:
    """Advise to stop each etcd that has a member's data open outside of our unit, and then to start the unit."""
    errors = _select_errors(evidence, StartedByHand)
    if not errors:
        return None
    details = describe_reasons({name: error.message for name, error in errors.items()})
    advice = Advice(f"etcd was started by hand on {join_names(errors)}.", members=tuple(errors), details=details)
    return advice.with_steps(*(step for error in errors.values() for step in error.steps))


def advise_on_locked_databases(evidence: Evidence) -> Advice | None:
    """Advise to end the programs that have locked databases. They may be writing, so waiting comes first."""
    errors = _select_errors(evidence, DatabaseLocked)
    if not errors:
        return None
    steps = list[NextStep]()
    for name, error in errors.items():
        text = f"On {name}, wait until that program has ended; if nobody needs it, stop it (`kill {error.pid}`)"
        steps.append(NextStep("stop", text, members=(name,)))
    if any(name not in evidence.state.serving_members for name in errors):
        steps.append(bootstrap_step(evidence.cluster, "Start etcd"))
    details = describe_reasons({name: error.message for name, error in errors.items()})
    headline = f"Another program has locked etcd's database on {join_names(errors)}."
    return Advice(headline, tuple(steps), tuple(errors), details=details)


def advise_on_changed_data_dir(evidence: Evidence) -> Advice | None:
    """Advise to name the directory that has the data in the cluster file again."""
    return _advise_on_errors(evidence.state, _select_errors(evidence, DataDirChanged))


def advise_on_blocked_hosts(evidence: Evidence) -> Advice | None:
    """Advise on all other hosts that no flow may change, with the remedies of their errors."""
    advice = _advise_on_errors(evidence.state, evidence.state.blocking_errors)
    if advice and (names := tuple(_select_errors(evidence, CommandFailed))):
        text = f"If {join_names(names)} is beyond repair, switch it off, and check again"
        return advice.with_alternatives(NextStep("stop", text, members=names))
    return advice


def _select_errors[ErrorT: EtcdFlowsError](evidence: Evidence, error_class: type[ErrorT]) -> dict[str, ErrorT]:
    return {name: error for name, error in evidence.state.blocking_errors.items() if isinstance(error, error_class)}


def _advise_on_errors(state: ClusterState, errors: Mapping[str, EtcdFlowsError]) -> Advice | None:
    if not errors:
        return None
    problems = describe_reasons(describe_host_errors(errors))
    advice = Advice(Message(problems[0], "."), members=tuple(errors), details=problems[1:])
    names_by_remedy = dict[Wording, list[str]]()
    for name, error in errors.items():
        if error.remedy and not error.steps:
            names_by_remedy.setdefault(error.remedy, []).append(name)
    steps = list[NextStep]()
    for remedy, names in names_by_remedy.items():
        steps += remedy_steps(Message(f"for {join_names(names)}: ", remedy) if len(problems) > 1 else remedy, names)
    advice = advice.with_steps(*steps).with_remedies(*names_by_remedy)
    if state.quorum:  # a remedy may restart a member, which the others have to make up for
        advice = advice.with_steps(*bring_back_steps(state), *_list_steps_before_manifest_change(state, errors))
    if error_with_steps := _select_error_with_steps(state, errors):
        return advice.with_steps(*error_with_steps.steps).with_alternatives(*error_with_steps.alternatives)
    return advice


def _list_steps_before_manifest_change(state: ClusterState, names: Collection[str]) -> tuple[NextStep, ...]:
    """The kubelet stops a member whose manifests change, so the other members have to serve first."""
    absent_names = tuple(name for name in state.facts if name not in {*state.serving_members, *names})
    is_needed = any(state.cluster.host(name).is_kubeadm_node for name in names if name in state.serving_members)
    if not absent_names or not is_needed:
        return ()
    text = f"First get etcd on {join_names(absent_names)} to serve, or a change of manifests may stop the cluster"
    return (NextStep("bring-back", text, members=absent_names),)


def _select_error_with_steps(state: ClusterState, errors: Mapping[str, EtcdFlowsError]) -> EtcdFlowsError | None:
    """Their commands are for the whole cluster. A host without data decides: it keeps the others from continuing."""
    names = [name for name, error in errors.items() if error.steps]
    names.sort(key=lambda name: name in state.facts and state.facts[name].data_dir.has_wal)
    return errors[names[0]] if names else None


def advise_on_unmounted_disks(evidence: Evidence) -> Advice | None:
    """Advise to mount data disks."""
    unmounted = evidence.state.unmounted
    if not unmounted:
        return None
    names, mount_points = tuple(unmounted), ", ".join(dict.fromkeys(unmounted.values()))
    text = "Mount it: its data may be the newest. If the disk is broken, mount a new, empty one there"
    steps = (NextStep("mount", text, members=names), bootstrap_step(evidence.cluster, "Start etcd"))
    return Advice(f"DATA DISK NOT MOUNTED on {join_names(names)} ({mount_points}).", steps, names)


def advise_on_unwritable_disks(evidence: Evidence) -> Advice | None:
    """Advise on data disks that are read-only or full."""
    disk_faults = faults.find_disk_faults(evidence.state)
    if not disk_faults:
        return None
    steps = []
    if read_only := tuple(name for name, fault in disk_faults.items() if fault == "read-only"):
        text = (
            f"On {join_names(read_only)}, check the disk (`dmesg` shows why), and mount it read-write, "
            "or mount a new, empty one there"
        )
        steps.append(NextStep("disk", text, members=read_only))
    if full := tuple(name for name, fault in disk_faults.items() if fault == "full"):
        steps.append(NextStep("space", f"Free up disk space on {join_names(full)}", members=full))
    problems = {
        name: f"the filesystem of {evidence.cluster.host(name).paths.data_dir} is {fault}"
        for name, fault in disk_faults.items()
    }
    return Advice(
        f"etcd can't write to its disk on {join_names(disk_faults)}.",
        (*steps, *start_steps(evidence)),
        tuple(disk_faults),
        details=describe_reasons(problems),
    )


def advise_on_missing_addresses(evidence: Evidence) -> Advice | None:
    """Advise on hosts that lack the address that their member has to listen on."""
    address_by_name = {name: address for name in evidence.probes if (address := _find_missing_address(evidence, name))}
    if not address_by_name:
        return _advise_on_wrong_ports(evidence)
    details = []
    for name in address_by_name:
        addresses = sorted(filter(_is_routable, evidence.probes[name].addresses or ()))
        details.append(f"{name} has {', '.join(addresses[:6]) or 'no address'}")
    hosts = "; ".join(f"{name} lacks its address {address}" for name, address in address_by_name.items())
    advice = Advice(f"{hosts}.", members=tuple(address_by_name), details=tuple(details))
    returns = list[NextStep]()
    for name, address in address_by_name.items():
        host = evidence.cluster.host(name)
        text = f"Give {name} the address {address} again; if it has a new one for good, put that into the cluster file"
        if _has_moved(evidence, host, address):  # only its tool can issue certificates for the new address
            fencing = f"Make sure that no other machine, such as the original of a clone, runs {name} at {address}"
            text = f"Give {name} the address {address} again, also in the cluster file"
            advice = advice.with_alternatives(NextStep("fix", text, members=(name,)))
            return advice.with_steps(
                NextStep("stop", fencing, members=(name,)), *list_rejoin_steps(evidence.state, name)
            )
        if address not in find_missing_addresses(host, evidence.probes[name].addresses or ()):
            text = f"Give {name} the address {address} again, or correct it in the settings of {host.existing}"
        returns.append(NextStep("fix", text, members=(name,)))
    return advice.with_steps(*returns, *start_steps(evidence))


def _has_moved(evidence: Evidence, host: Host, lost_address: str) -> bool:
    """Whether another tool's member has to join the serving cluster again, at the address in the cluster file."""
    quorum = evidence.state.quorum
    if not host.existing or quorum is None or evidence.needs_choice_of_data or lost_address == host.peer_address:
        return False
    entry = quorum.membership_of(host)
    return entry is None or lost_address in (urlsplit(url).hostname for url in entry.peer_urls)


def _advise_on_wrong_ports(evidence: Evidence) -> Advice | None:
    """Advise on another tool's members that listen on the wrong port; bootstrap-cluster repairs ours."""
    state, reasons = evidence.state, dict[str, str]()
    for host in state.cluster.with_only_hosts(evidence.silent_members).hosts:
        if host.name not in state.drift and (
            reason := faults.describe_wrong_ports(host, state.facts[host.name], "client")
        ):
            reasons[host.name] = reason
    if not reasons:
        return None
    names = tuple(reasons)
    text = "Correct that setting, and restart etcd there; if the port is meant to change, put it into the cluster file"
    headline = f"etcd on {join_names(names)} listens on another port than the cluster file has."
    return Advice(headline, (NextStep("fix", text, members=names),), names, details=describe_reasons(reasons))


def _is_routable(text: str) -> bool:
    address = ipaddress.ip_address(text)
    return not (address.is_loopback or address.is_link_local)


def _find_missing_address(evidence: Evidence, name: str) -> str:
    host, host_addresses = evidence.cluster.host(name), evidence.probes[name].addresses
    if host_addresses is None:
        return ""
    if get_host_kind(host).permits_setup_changes:
        return next(iter(find_missing_addresses(host, host_addresses)), "")
    # Another tool's member listens where its own settings say, not the cluster file; its error names the address.
    address = find_unassignable_address(evidence.state.facts[name].service.failure)
    return "" if address in host_addresses else address


def advise_on_taken_ports(evidence: Evidence) -> Advice | None:
    """Advise to stop the processes that listen on the ports of members."""
    details, steps = list[str](), list[NextStep]()
    for name, probe in evidence.probes.items():
        facts = evidence.state.facts[name]
        sockets = find_taken_ports(evidence.cluster.host(name), facts, probe.sockets) if facts.service.known else []
        for holder in dict.fromkeys(socket.holder for socket in sockets):
            ports = ", ".join(dict.fromkeys(str(socket.port) for socket in sockets if socket.holder == holder))
            details.append(f"{name}: {holder} listens on {ports}")
            text = f"On {name}, stop {holder} if nobody needs it, or move it to another port"
            steps.append(NextStep("stop", text, members=(name,)))
    if not steps:
        return None
    names = tuple(dict.fromkeys(name for step in steps for name in step.members))
    steps += start_steps(evidence)
    headline = f"Another process has taken a port of etcd on {join_names(names)}."
    return Advice(headline, tuple(steps), names, details=tuple(details))


def advise_on_file_owners(evidence: Evidence) -> Advice | None:
    """Advise on members that do not start on files of another user, where bootstrap-cluster changes no owner."""
    state = evidence.state
    names = {*faults.find_ended_members(state)} - state.drift.keys()
    owners = {name: users for name, users in faults.find_files_of_other_users(state).items() if name in names}
    if not owners:
        return None
    steps = []
    for name in owners:
        path = state.facts[name].data_dir.path
        chown = shlex.join(["chown", "-R", "-h", f"--reference={path}", path])
        steps.append(NextStep("fix", f"On {name}, give the data back to its user: `{chown}`", members=(name,)))
    users = ", ".join(sorted({user for users in owners.values() for user in users}))
    headline = f"etcd does not start on {join_names(owners)}: its files belong to {users}."
    return Advice(headline, (*steps, bootstrap_step(state.cluster, "Start etcd")), tuple(owners))


def advise_on_hosts_cut_off_from_here(evidence: Evidence) -> Advice | None:
    """Advise on hosts that do not respond, although the quorum of the others shows that their members run."""
    names = evidence.state.unreachable_hosts
    if evidence.state.quorum or not any(host.reach == "cut" for host in evidence.timelines.hosts):
        return None
    headline = f"{join_names(names)} unreachable from here, but the cluster has a quorum and serves clients."
    step = NextStep("bring-back", "Restore the connection. Do not restore the cluster", members=names)
    return Advice(headline, (step,), names)


def advise_on_unreachable_majority(evidence: Evidence) -> Advice | None:
    """Advise on hosts that do not respond, without which there is no quorum."""
    state, names = evidence.state, evidence.state.unreachable_hosts
    if not names or state.quorum:
        return None
    step = NextStep("bring-back", f"Bring {join_names(names)} back: the newest data may be there", members=names)
    headline = f"{len(names)} of {plural(len(state.cluster.hosts), 'host')} unreachable"
    if empty_names := [name for name, facts in state.facts.items() if not facts.data_dir.has_data]:
        headline += f", and no data on {join_names(empty_names)}"
    advice = Advice(f"{headline}.", (step,), names)
    stopped_names = [name for name, facts in state.facts.items() if not facts.service.running]
    if idle_names := [name for name in stopped_names if name not in empty_names]:
        advice = advice.with_details(f"etcd does not run on {join_names(idle_names)} either")
    with_any_backup = evidence.timelines._replace(store=((1, 1),), store_up=True)  # the restore looks for one
    if not rules.can_skip_unreachable_hosts(with_any_backup):
        return advice
    advice = advice.with_details(*describe_newest_backup(evidence.backup))
    options = list_store_options(evidence.backup)
    if not rules.has_split_brain_risk(state.observed):
        text = f"Only if that is impossible, restore the cluster without {join_names(names)}"
        return advice.with_alternatives(run_step(text, state.restore_command(*options)))
    text = f"Only if that is impossible: {describe_fencing(join_names(names))}. Then restore the cluster"
    command = state.restore_command(*options, "--accept", Override.OLD_MEMBERS_OFF)
    return advice.with_alternatives(NextStep("stop", text, command, names))


def advise_on_unreachable_minority(evidence: Evidence) -> Advice | None:
    """Advise on hosts that do not respond, while the others have a quorum."""
    state, cluster, names = evidence.state, evidence.cluster, evidence.state.unreachable_hosts
    if not names or state.quorum is None or evidence.member_to_rebuild:
        return None
    if not any(faults.was_listed(state, name) for name in names):
        text = f"Put a new machine in the place of {names[0]}, and add it"
        addition = NextStep("new-machine", text, build_member_command(cluster, "add-member", names[0]), names[:1])
        if is_control_plane(state):
            (addition,) = list_rejoin_steps(state, names[0])
        fencing = NextStep("fix", "Keep machines that were members before off the network, or wipe them", members=names)
        headline = (
            f"{join_names(names)} unreachable; the cluster was created or restored without them, and serves clients."
        )
        return Advice(headline, (fencing, addition), names)
    if len(left_out := faults.find_hosts_left_out(state)) > len(cluster.hosts) // 2:
        return _advise_on_unreachable_side(state, left_out)
    others = "" if evidence.alarms else "; the other members still serve clients"
    step = NextStep("bring-back", f"Bring {join_names(names)} back", members=names)
    steps = bring_back_steps(state) if list_hosts_to_keep_apart(state) else (step,)
    advice = Advice(f"{join_names(names)} unreachable{others}.", steps, names)
    if is_control_plane(state):
        first_step = list_rejoin_steps(state, names[0])[0]
        if_lost = Message(f"If {names[0]} is permanently lost: ", first_step.text)
        return advice.with_alternatives(replace(first_step, text=if_lost))
    text = (
        f"If {names[0]} is permanently lost, put a new machine in its place, update its entry in the cluster file, "
        "and rebuild the member"
    )
    command = build_member_command(cluster, "replace-member", names[0])
    return advice.with_alternatives(NextStep("new-machine", text, command, names[:1]))


def _advise_on_unreachable_side(state: ClusterState, names: tuple[str, ...]) -> Advice:
    """``--force-new-cluster`` removes all others from the member list. If they are a majority, both sides serve."""
    headline = f"TWO CLUSTERS: {join_names(state.serving_members)} serves alone, as after --force-new-cluster."
    warning = f"{join_names(names)}, which it does not list, may have accepted writes of their own"
    text = f"Bring {join_names(names)} back, but stop their etcd before they can reach the others, and check again"
    return Advice(headline, (NextStep("bring-back", text, members=names),), names, details=(warning,))
