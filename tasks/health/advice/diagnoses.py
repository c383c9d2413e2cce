"""The one table of diagnoses. A cluster gets the advice of the first row that applies to it. Pure.

It reads like the triage page of a runbook: this machine, the hosts, the network, the processes, the members, the data.
So a cause comes before its symptoms, and nothing that replaces data is advised while an earlier row applies. A restore
is advised only where data was seen to be gone or damaged, where only a restore can change the member list, or to
finish one that was interrupted. It is offered, as an alternative, to an operator who gives up hosts
(design.md#diagnoses).

Each row has a stable name, its condition, its remedy, and the function that tests the condition and words the advice.
``docs/diagnoses.md`` is generated from the table, and ``tests/unit/advice/test_diagnoses.py`` has a state for each row.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace

from tasks.health.advice import (
    access,
    clocks,
    data,
    host_keys,
    hosts,
    kubeadm,
    membership,
    network,
    other_tools,
    processes,
    restore,
)
from tasks.health.advice.completion import complete_advice
from tasks.health.advice.evidence import Evidence
from tasks.health.advice.model import HEALTHY, Advice


@dataclass(frozen=True)
class Diagnosis:
    """A row of the table.

    Args:
        name: Its name for ``--json``, events and the documentation; it does not change.
        condition: What has to be observed, in Markdown.
        remedy: What is advised, in Markdown. It names each flow that the advice may run.
        advise: Returns the advice, or None unless the condition is met.
    """

    name: str
    condition: str
    remedy: str
    advise: Callable[[Evidence], Advice | None]


_THIS_MACHINE = (
    Diagnosis(
        "locked",
        "Something is wrong, and another run is changing the hosts.",
        "Wait until it has ended.",
        access.advise_on_lock,
    ),
    Diagnosis(
        "programs-missing",
        "A member's host lacks a program that etcd-flows calls there.",
        "Install it.",
        access.advise_on_missing_programs,
    ),
    Diagnosis(
        "login-failed",
        "etcd requires a user and a password, and rejects ours.",
        "Correct `client_login` in the cluster file.",
        access.advise_on_failed_login,
    ),
    Diagnosis(
        "auth-refused",
        "Enough members run for a quorum, but etcd's authentication refuses even the request for their status.",
        "Create our users in etcd.",
        access.advise_on_refused_status,
    ),
    Diagnosis(
        "members-not-asked",
        "etcdctl can't be run on a host; or, without SSH, all members refuse our requests.",
        "Correct what the error names. Nothing is concluded about such a member.",
        access.advise_on_unasked_members,
    ),
    Diagnosis(
        "no-response",
        "No host responds; or, without SSH, no member.",
        "Check the network of this machine first, and then the hosts.",
        access.advise_on_no_response,
    ),
)

_HOSTS = (
    Diagnosis(
        "clock-wrong",
        "The clocks of a host and of this machine differ so much that a member's certificate is valid by only one.",
        "Correct the clock that is wrong; then start stopped members with `bootstrap-cluster`.",
        clocks.advise_on_wrong_clocks,
    ),
    Diagnosis(
        "started-by-hand",
        "An etcd outside of our unit has a member's data open.",
        "Stop that process, and start the unit with `bootstrap-cluster`.",
        hosts.advise_on_etcd_started_by_hand,
    ),
    Diagnosis(
        "database-locked",
        "A program other than etcd has locked a member's database, so that etcd can't open it.",
        "Wait until it has ended, or stop it; then start stopped members with `bootstrap-cluster`.",
        hosts.advise_on_locked_databases,
    ),
    Diagnosis(
        "data-dir-changed",
        "The cluster file has another `data_dir` than the one that has a member's data.",
        "Set it back.",
        hosts.advise_on_changed_data_dir,
    ),
    Diagnosis(
        "node-reset",
        "A host of another tool has neither etcd's manifest or unit, nor data.",
        "Remove its member with `etcdctl`; then join it with kubeadm, etcdadm or kubespray. Unless the others serve "
        "the newest data, first switch it off, and repair them, if necessary with `disaster-restore`.",
        other_tools.advise_on_reset_nodes,
    ),
    Diagnosis(
        "host-key-untrusted",
        "A host presents an SSH key that is unknown here, or is not the one in the cluster file, as after it was "
        "reinstalled.",
        "Compare the fingerprint on its console, run the printed command, and then `check-cluster`.",
        host_keys.advise_on_untrusted_host_keys,
    ),
    Diagnosis(
        "host-blocked",
        "A host refuses our login, is too slow to be checked, can't run our script, belongs to another cluster "
        "or tool, has `--force-new-cluster` in its settings, or is in the middle of an adoption.",
        "Correct what the error names; finish an adoption with `adopt-cluster`, or undo it with `destroy-cluster`.",
        hosts.advise_on_blocked_hosts,
    ),
    Diagnosis(
        "disk-not-mounted",
        "A host has no data, and a disk that `/etc/fstab` has for it is not mounted.",
        "Mount it, and run `bootstrap-cluster`.",
        hosts.advise_on_unmounted_disks,
    ),
    Diagnosis(
        "disk-unwritable",
        "A member does not serve, and its disk is read-only or full.",
        "Make it writable, and run `bootstrap-cluster`.",
        hosts.advise_on_unwritable_disks,
    ),
    Diagnosis(
        "address-missing",
        "A member does not serve, and its host lacks the address that it has to listen on; or another tool has "
        "started it on another client port.",
        "Give the host that address, or the cluster file the new one, and run `bootstrap-cluster`. "
        "Another tool's member is removed with `etcdctl`, and joins again at the new address. "
        "For a port, correct etcd's setting or the cluster file.",
        hosts.advise_on_missing_addresses,
    ),
    Diagnosis(
        "setup-refused",
        "Another tool's member does not start: etcd refuses a setting, such as a flag that its version has removed, or "
        "the kubelet can't read the manifest.",
        "Correct that, and run `bootstrap-cluster`.",
        other_tools.advise_on_refused_setup,
    ),
    Diagnosis(
        "upgrade-refused",
        "Another tool has installed etcd 3.6 or newer, which refuses the data: it has keys of the v2 API, lists "
        "promoted members as learners, or is from etcd 3.4.",
        "Reinstall etcd 3.5, and run `bootstrap-cluster`. `disaster-restore` also works for v2 keys: it drops them.",
        other_tools.advise_on_refused_upgrade,
    ),
    Diagnosis(
        "port-taken",
        "A member does not serve, and another process listens on one of its ports.",
        "Stop that process, and run `bootstrap-cluster`.",
        hosts.advise_on_taken_ports,
    ),
    Diagnosis(
        "files-of-another-user",
        "A member has ended, its files belong to another user, and no flow would change that.",
        "Run the printed `chown`, and `bootstrap-cluster`.",
        hosts.advise_on_file_owners,
    ),
    Diagnosis(
        "process-frozen",
        "A member does not answer, and a signal or a debugger has stopped its process.",
        "Let it continue.",
        processes.advise_on_frozen_processes,
    ),
    Diagnosis(
        "disk-stalled",
        "A member does not answer, and waits for one request to its disk for seconds.",
        "Repair the disk, or thaw its filesystem.",
        processes.advise_on_stalled_disks,
    ),
    Diagnosis(
        "connections-exhausted",
        "A member does not answer, and has as many connections or open files as its limit allows.",
        "Restart the client that has the most, or raise the limit. Backups use the loopback port meanwhile.",
        processes.advise_on_exhausted_connections,
    ),
)

_NETWORK = (
    Diagnosis(
        "member-copied",
        "A member has a copy of another member's data directory, and runs, or the others have a quorum and agree.",
        "Stop it, and rebuild it with `replace-member` or `add-member`.",
        membership.advise_on_copied_members,
    ),
    Diagnosis(
        "two-clusters",
        "Members serve clients as separate clusters. They must not be connected while both run.",
        "Choose a side: rebuild the other one with `replace-member` or `add-member`, or restore the data of one member "
        "with `disaster-restore`.",
        membership.advise_on_two_clusters,
    ),
    Diagnosis(
        "certificates-invalid",
        "There is no quorum, and too many members run with certificates that have expired, or are for other hosts.",
        "`renew-certificates`; `rotate-ca` if the CA has expired; or the commands of the other tool. With "
        "kubeadm, `bootstrap-cluster` then restarts the control plane.",
        network.advise_on_invalid_certificates,
    ),
    Diagnosis(
        "peers-unreachable",
        "A member does not serve, and a host does not reach the peer port of another one, or only with small packets; "
        "or a member that has to join would connect from an address that is not in its certificate.",
        "Repair the network; then start stopped members with `bootstrap-cluster`.",
        network.advise_on_blocked_connections,
    ),
    Diagnosis(
        "newer-data-elsewhere",
        "Some members serve, but a host or a backup has newer data; or they serve without hosts that have data, as "
        "after emptied nodes have formed a cluster of their own.",
        "Choose: restore that data with `disaster-restore`; or keep what is served, with `add-member`, "
        "`replace-member` or `snapshot-backup`.",
        membership.advise_on_newer_data,
    ),
    Diagnosis(
        "addresses-changed",
        "There is no quorum, and all members have other addresses in the cluster file than in the member list.",
        "`disaster-restore`, from the members' own data.",
        restore.advise_on_changed_addresses,
    ),
    Diagnosis(
        "voters-not-in-file",
        "The member list has voters that the cluster file lacks.",
        "Add them to the file, or remove them with `remove-member`; with `etcdctl` if they have never started, "
        "or if another tool manages the cluster.",
        membership.advise_on_unlisted_voters,
    ),
    Diagnosis(
        "voter-never-started",
        "A voter was added by hand and has never started, and the members that can run are no quorum without it.",
        "Start it, if its address is right. Otherwise `disaster-restore`, from the members' own data.",
        restore.advise_on_blocking_voters,
    ),
)

_PROCESSES = (
    Diagnosis(
        "never-served",
        "A bootstrap has created the cluster, but a member has never become ready.",
        "Correct what its log shows, and run `bootstrap-cluster` again.",
        processes.advise_on_first_start,
    ),
    Diagnosis(
        "restore-interrupted",
        "A restore has switched some members to its data; or it has held some, and the others still have a quorum.",
        "`bootstrap-cluster` starts them on the data that is current.",
        processes.advise_on_interrupted_restore,
    ),
    Diagnosis(
        "state-file-missing",
        "A member serves, but lacks the state file that it needs for its next start.",
        "`bootstrap-cluster`.",
        processes.advise_on_missing_state_files,
    ),
    Diagnosis(
        "not-installed",
        "The hosts have the current data, but none has etcd installed.",
        "`bootstrap-cluster`.",
        processes.advise_on_missing_installation,
    ),
    Diagnosis(
        "programs-too-old",
        "Each member that has the current data ends with `invalid downgrade`, or since the version of its data "
        "`is not supported`.",
        "Set the next minor version in the cluster file, or the patch release that it requires, and run "
        "`bootstrap-cluster`.",
        processes.advise_on_old_programs,
    ),
    Diagnosis(
        "setup-differs",
        "A member exits or does not answer, and its user, programs, settings or certificates differ from the file.",
        "`bootstrap-cluster`, after you have dealt with files that it would not replace.",
        processes.advise_on_drift,
    ),
    Diagnosis(
        "member-stopped",
        "A member has the current data, in which no damage was seen, and was stopped or killed.",
        "`bootstrap-cluster`. If you have run that member with `--force-new-cluster` while the others still have a "
        "quorum, use `replace-member` instead: it would tell them that they were removed, and they would exit.",
        processes.advise_on_stopped_members,
    ),
    Diagnosis(
        "member-exits",
        "A member ends whenever it is started, and neither its files nor its errors show damaged data. If there would "
        "be no quorum even with it, the rows about the other members apply instead.",
        "The cause is unknown: its last error is shown, with what was looked at. Correct it, and run "
        "`bootstrap-cluster`. If the others serve, you can choose `replace-member`.",
        processes.advise_on_exiting_members,
    ),
    Diagnosis(
        "voter-missing",
        "The leader's raft lacks a member of the member list, and all others serve.",
        "`replace-member`.",
        membership.advise_on_missing_voter,
    ),
    Diagnosis(
        "client-port-blocked",
        "A member serves on its loopback address, but not on the one for clients.",
        "Correct the firewall of its host, or its certificate.",
        processes.advise_on_blocked_client_ports,
    ),
    Diagnosis(
        "peers-refuse",
        "A member does not answer, and a real TLS handshake between it and a peer fails.",
        "Correct the clocks, the peer certificates, or the address from which its host connects.",
        network.advise_on_refused_handshakes,
    ),
    Diagnosis(
        "member-busy",
        "Enough members run for a quorum; one has just been started, defragments, copies the leader's database, or "
        "still has connections that an earlier fault of the network has stalled.",
        "`bootstrap-cluster` waits for it. After a fault of the network, or if another member needs a repair, "
        "wait, and check again.",
        processes.advise_on_busy_members,
    ),
    Diagnosis(
        "log-behind-database",
        "The only member runs, leads, and has applied its whole log, but its first write times out. etcd does that if "
        "its log has lost entries that its database has.",
        "`disaster-restore`, from its database or a newer backup.",
        restore.advise_on_log_behind_database,
    ),
    Diagnosis(
        "member-silent",
        "Enough members run for a quorum, one does not answer, and no row above explains it.",
        "The cause is unknown: its last error is shown, with what was looked at. If the others serve, you can choose "
        "`replace-member`.",
        processes.advise_on_silent_members,
    ),
    Diagnosis(
        "no-leader",
        "Without SSH: the members that respond have no leader.",
        "Store their data with `snapshot-backup`, and start the others.",
        processes.advise_on_missing_leader,
    ),
)

_MEMBERS = (
    Diagnosis(
        "member-corrupt",
        "etcd has raised a CORRUPT alarm, and a majority agrees against one member, whichever the alarm names.",
        "`replace-member`.",
        membership.advise_on_corrupt_members,
    ),
    Diagnosis(
        "corrupt-without-majority",
        "etcd has raised a CORRUPT alarm, no majority of the members agrees, and none has to be rebuilt.",
        "Find the member with the right data, and restore that with `disaster-restore`.",
        data.advise_on_corrupt_alarm,
    ),
    Diagnosis(
        "alarm-left-over",
        "etcd has raised a CORRUPT alarm, but all members agree now, as after one was repaired by hand.",
        "Clear the alarm with `etcdctl`, after you have removed a learner that was not compared; and compact, if the "
        "members differed at their last compaction. If it returns, `replace-member`.",
        data.advise_on_left_over_alarm,
    ),
    Diagnosis(
        "database-full",
        "etcd has raised a NOSPACE alarm, and no member has to be rebuilt.",
        "`maintain-cluster`, which compacts the history, and stores it first if there is a store. To keep it in etcd, "
        "or if the current keys fill the database, raise the quota, and run `bootstrap-cluster`.",
        data.advise_on_full_database,
    ),
    Diagnosis(
        "data-differs",
        "The hashes of the members that serve differ.",
        "`replace-member` for one that differs from a majority, after `etcdctl` has removed a learner; or keep the "
        "data of one side with `disaster-restore`.",
        data.advise_on_different_data,
    ),
    Diagnosis(
        "cut-off-from-here",
        "Hosts do not respond, but a member has a quorum that needs them.",
        "Restore the connection from this machine.",
        hosts.advise_on_hosts_cut_off_from_here,
    ),
    Diagnosis(
        "majority-unreachable",
        "Hosts do not respond, and there is no quorum without them.",
        "Bring them back. Only if you give them up, `disaster-restore` without them.",
        hosts.advise_on_unreachable_majority,
    ),
    Diagnosis(
        "host-unreachable",
        "A host does not respond, the others have a quorum, and none of them has to be rebuilt.",
        "Bring it back; or put a new machine in its place, and run `replace-member` or `add-member`. With kubeadm, "
        "remove its member with `etcdctl`, and join a new node.",
        hosts.advise_on_unreachable_minority,
    ),
    Diagnosis(
        "member-unreachable",
        "Without SSH: a member does not respond, and the others have a leader.",
        "Bring it back.",
        processes.advise_on_unreachable_members,
    ),
    Diagnosis(
        "clients-stopped",
        "A restore has not run its last hooks, and only a majority of the members has its data.",
        "`bootstrap-cluster` runs them.",
        restore.advise_on_stopped_clients,
    ),
    Diagnosis(
        "learner-not-in-file",
        "A member has to join, but the one learner that etcd allows is not in the cluster file.",
        "Remove the learner with `etcdctl`.",
        membership.advise_on_unknown_learner,
    ),
    Diagnosis(
        "member-not-listed",
        "The members have a quorum, and do not list a host of the cluster file.",
        "`add-member`.",
        membership.advise_on_unlisted_host,
    ),
    Diagnosis(
        "member-without-data",
        "The others have a quorum, and a member's data is gone, outdated, of another cluster, or seen to be damaged; "
        "or it has missed more upgrades than it can make up for in one step; or it is still a learner.",
        "`replace-member`; first `snapshot-backup` if several members run on deleted files.",
        membership.advise_on_member_without_data,
    ),
)

_DATA = (
    Diagnosis(
        "control-plane-unfinished",
        "The restore of a kubeadm control plane on new hosts was interrupted.",
        "`bootstrap-cluster` resumes it.",
        restore.advise_on_unfinished_control_plane,
    ),
    Diagnosis(
        "members-held",
        "A restore has stopped the members, and was interrupted before any served its data.",
        "`disaster-restore` again.",
        restore.advise_on_held_members,
    ),
    Diagnosis(
        "majority-without-data",
        "All hosts respond. Some members have their data, but that of too many is gone or seen to be damaged.",
        "`disaster-restore`, which takes the newest data of members and backups.",
        restore.advise_on_lost_majority,
    ),
    Diagnosis(
        "no-usable-data",
        "All hosts respond, and all data on them is seen to be damaged, or is from before the last restore.",
        "`disaster-restore`; it accepts a database without a checksum if only the logs are gone or damaged. "
        "As the last resort, `salvage` a database that is newer than the newest backup.",
        restore.advise_on_unusable_data,
    ),
    Diagnosis(
        "hosts-new",
        "No host has ever been a member, and there are no backups.",
        "`bootstrap-cluster`.",
        restore.advise_on_new_hosts,
    ),
    Diagnosis(
        "no-data",
        "All hosts respond, and none has data.",
        "`disaster-restore`; on new machines, `bootstrap-cluster` from a snapshot. If no store can be read, bring one "
        "back, and run `check-cluster` again; `snapshots list` shows why backups can't be used.",
        restore.advise_on_empty_hosts,
    ),
    Diagnosis(
        "restore-unfinished",
        "All members serve, but a restore has not run its last hooks, or has not stored the data that it replaced.",
        "`bootstrap-cluster`.",
        restore.advise_on_unfinished_restore,
    ),
    Diagnosis(
        "data-missing",
        "All members serve, but a backup or a data directory has writes that they lack.",
        "Restore those with `disaster-restore` (without SSH: `snapshots fetch`), or confirm the cluster's data with "
        "`snapshot-backup`.",
        data.advise_on_missing_data,
    ),
    Diagnosis(
        "voter-left-over",
        "The leader's raft still has a member that was removed.",
        "Restart all members with etcd 3.7: `maintain-cluster`, or `upgrade-cluster`. To keep 3.6, `disaster-restore`.",
        membership.advise_on_removed_voter,
    ),
    Diagnosis(
        "member-misnamed",
        "The member list has one member under the name of another one, which has run on a copy of its data.",
        "Restart the members with `maintain-cluster`.",
        membership.advise_on_misnamed_members,
    ),
    Diagnosis(
        "manifest-copied",
        "All members serve, but a kubelet also reads a copy of a manifest, or has one under another name.",
        "Move it, on one host at a time: that stops the pod. `bootstrap-cluster` starts it.",
        other_tools.advise_on_other_manifests,
    ),
    Diagnosis(
        "kubernetes-certificates-expired",
        "etcd is healthy, but a certificate of kubeadm's control plane, or of its kubelet, has expired.",
        "Renew them with kubeadm, and restart the control plane with `bootstrap-cluster`.",
        kubeadm.advise_on_expired_certificates,
    ),
    Diagnosis(
        "api-server-down",
        "etcd is healthy, but an API server of kubeadm does not work.",
        "Correct what its log shows, and restart it with `bootstrap-cluster`.",
        kubeadm.advise_on_api_servers,
    ),
    Diagnosis(
        "controllers-not-restarted",
        "A controller manager or a scheduler of kubeadm was started before its certificate was renewed.",
        "Restart the control plane with `bootstrap-cluster`.",
        kubeadm.advise_on_outdated_controllers,
    ),
    Diagnosis(
        "member-error",
        "Any other error about the members: their list, their leader, the size of their database, or our access.",
        "The remedy of that finding.",
        data.advise_on_health_errors,
    ),
    Diagnosis(
        "unknown",
        "The members are no healthy cluster, and no row above applies.",
        "Check again, and read their logs.",
        data.advise_on_unknown_state,
    ),
    Diagnosis(HEALTHY, "No row above applies.", "Nothing.", data.describe_healthy_cluster),
)

#: The rows by their subject, in the order in which they are tried.
DIAGNOSES_BY_SUBJECT = {
    "This machine": _THIS_MACHINE,
    "The hosts": _HOSTS,
    "The network and the member list": _NETWORK,
    "The processes": _PROCESSES,
    "The members": _MEMBERS,
    "The data": _DATA,
}
DIAGNOSES = tuple(diagnosis for diagnoses in DIAGNOSES_BY_SUBJECT.values() for diagnosis in diagnoses)


def diagnose(evidence: Evidence) -> Advice:
    """Return the advice of the first row that applies, with what clients see, and with what its commands need."""
    for diagnosis in DIAGNOSES:
        if advice := diagnosis.advise(evidence):
            advice = replace(advice, diagnosis=diagnosis.name)
            return advice if advice.is_healthy or evidence.lock_owner else complete_advice(evidence, advice)
    raise AssertionError("the last row always applies")
