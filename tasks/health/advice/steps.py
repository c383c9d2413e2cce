"""The steps that several diagnoses have in common. Pure."""

from collections.abc import Iterable, Mapping, Sequence

from tasks.base.config.cluster import Cluster
from tasks.base.config.commands import build_member_command
from tasks.base.copy_id import CopyId
from tasks.base.messages import Command, Message, Wording
from tasks.base.next_steps import NextStep, run_step
from tasks.base.overrides import Override
from tasks.data.cluster.member_ids import find_unstarted_founders
from tasks.data.cluster.quorum import Quorum
from tasks.data.cluster.state import ClusterState
from tasks.errors import EtcdFlowsError, StoreElsewhere, UnusableNewerData, join_remedies
from tasks.health.advice.evidence import Evidence, NewestBackup
from tasks.health.advice.model import Advice

CHOOSE_DATA_STEP = NextStep("choose", "Choose the data to keep")
JOIN_FLOWS = ("add-member", "replace-member")


def join_names(names: Iterable[str]) -> str:
    """Return the names of members, for a sentence."""
    return ", ".join(names)


def describe_reasons(reasons: Mapping[str, Wording]) -> tuple[Wording, ...]:
    """Return one line for each different reason, after the names of the members that it applies to."""
    names_by_reason = dict[Wording, list[str]]()
    for name, reason in reasons.items():
        names_by_reason.setdefault(reason.rstrip("."), []).append(name)
    return tuple(Message(f"{join_names(names)}: ", reason) for reason, names in names_by_reason.items())


def remedy_steps(remedy: Wording | None, names: Iterable[str] = ()) -> tuple[NextStep, ...]:
    """Return the remedy of an error or a finding as a manual step for these members; none if there is no remedy."""
    return (NextStep("fix", remedy, members=tuple(names)),) if remedy else ()


def bootstrap_step(cluster: Cluster, text: str) -> NextStep:
    """Return a step that runs bootstrap-cluster, which repairs hosts and starts their members."""
    return run_step(text, Command("bootstrap-cluster", cluster=cluster))


def recheck_step(cluster: Cluster) -> NextStep:
    """Return the step after a correction that lets this machine see more."""
    return run_step("Check again", Command("check-cluster", cluster=cluster))


def start_steps(evidence: Evidence) -> tuple[NextStep, ...]:
    """Return the step that follows a manual repair; none unless a member can be started on its data."""
    return (bootstrap_step(evidence.cluster, "Start etcd"),) if evidence.members_to_start else ()


def rebuild_step(cluster: Cluster, name: str, text: str) -> NextStep:
    """Return the step that replaces a member with a new one, which copies the data of the others."""
    return run_step(text, build_member_command(cluster, "replace-member", name))


def join_command(state: ClusterState, name: str, *options: str) -> Command:
    """Return the command that gives a host a new member of the serving cluster, whether that lists it or not."""
    is_listed = state.quorum is not None and name in state.quorum.membership_by_host
    return build_member_command(state.cluster, "replace-member" if is_listed else "add-member", name, *options)


def remove_member_step(cluster: Cluster, member_id: str, text: str) -> NextStep:
    """Return the step that removes an entry from the member list, given by its hexadecimal id."""
    return run_step(text, Command("etcdctl", "--", "member", "remove", member_id, cluster=cluster))


def describe_unconfirmed_blame(quorum: Quorum) -> tuple[str, ...]:
    """Explain why the advice is not to rebuild the members that a CORRUPT alarm names; one line for each."""
    names = [name for name in quorum.blamed_members if name not in quorum.corrupt_members]
    return tuple(f"etcd's alarm names {name}, but no majority of the members disagrees with it" for name in names)


def member_restore_step(state: ClusterState, name: str) -> NextStep:
    """Return the step that keeps the data of one member. During a CORRUPT alarm, that data has the alarm, too."""
    options = ("--from-data-dir", CopyId.of_directory(name, state.facts[name].data_dir.path))
    overrides = ("--accept", Override.CORRUPT) if state.quorum and state.quorum.has_any_corrupt_alarm else ()
    return run_step(
        f"To keep the data of {name}, restore it on all members", state.restore_command(*options, *overrides)
    )


def list_hosts_to_keep_apart(state: ClusterState) -> list[str]:
    """Return the unreachable hosts whose members may be left behind by a majority that has started empty."""
    return [name for name in find_unstarted_founders(state.cluster, state.quorum) if name in state.unreachable_hosts]


def bring_back_steps(state: ClusterState) -> tuple[NextStep, ...]:
    """Return the step that brings the unreachable hosts back before a command; none if all respond."""
    if not state.unreachable_hosts:
        return ()
    text = f"Bring {join_names(state.unreachable_hosts)} back, if possible, and check again"
    if names := list_hosts_to_keep_apart(state):
        text += (
            f". Stop etcd on {join_names(names)} before it can reach the other members: these may have started empty, "
            "and etcd would merge the old data with theirs"
        )
    return (NextStep("bring-back", text, members=state.unreachable_hosts),)


def describe_newest_backup(backup: NewestBackup | None) -> tuple[Wording, ...]:
    """Return the details about what a restore could start from; none if there is no backup."""
    if backup is None or not backup.name:
        return ()
    return (f"newest backup: {backup.text}", *(error.message for error in backup.unreadable))


def list_store_options(backup: NewestBackup | None) -> tuple[str, ...]:
    """Return the options that restore without the stores that are not on this machine, if nothing else is unread."""
    errors = backup.unreadable if backup else ()
    if not backup or not backup.name or not errors or not all(isinstance(error, StoreElsewhere) for error in errors):
        return ()
    if len(backup.stores) == 1:
        return "--store", backup.stores[0]
    return "--accept", Override.OLDER_DATA  # so that a damaged copy can be fetched from another store


def require_store(advice: Advice, errors: Sequence[EtcdFlowsError], purpose: str = "") -> Advice:
    """Return the advice, with the errors of stores as details, and a step with their remedies.

    Args:
        purpose: Why the store is needed; it follows the word "since".
    """
    task = f"Bring the store back, since {purpose}" if purpose else "Bring the store back"
    if all(isinstance(error, UnusableNewerData) for error in errors):
        task = "Make the newer data in the store usable, if you can"
    # A store that can be reached from here is the better chance, and the next check leads to it.
    quoted_errors = [error for error in errors if not isinstance(error, StoreElsewhere)] or errors
    remedies = join_remedies(quoted_errors)
    step = NextStep("store", Message(f"{task}: ", remedies) if remedies else task)
    advice = advice.with_remedies(remedies, *(error.remedy for error in quoted_errors))
    return advice.with_details(*(error.message for error in errors)).with_steps(step)
