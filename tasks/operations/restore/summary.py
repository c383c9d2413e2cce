"""What a restore costs, in time and keys: the lines that open its plan, its approval and its report. Pure."""

from tasks.base.output.blocks import LabelledLines
from tasks.base.output.units import format_age, format_time, plural
from tasks.data.cluster.state import ClusterState
from tasks.data.copies import LossModel
from tasks.machines.plans.model import PlanSummary
from tasks.operations.restore.model import Restore
from tasks.operations.restore.notes import list_restore_details
from tasks.operations.restore.previous_data import compute_planned_loss

#: Seconds: of younger data, the plan shows only the time.
_MIN_SHOWN_AGE_SECONDS = 60


def summarize_restore(restore: Restore) -> PlanSummary:
    """Say how the cluster is now, what it gets, which writes are undone or lost, and what clients will notice."""
    source, request = restore.data.source, restore.request
    lines = [("now", _describe_current_state(restore)), ("restored", _describe_planned_data(restore))]
    if not request.clone:
        lines += LossModel.from_loss(compute_planned_loss(restore)).lines
    lines.append(("outage", _describe_outage(restore)))
    if restore.replaces_ca:
        lines.append(("clients", "ALL need new certificates, since a new CA is created; see the note"))
    if outdated := restore.cluster.file_status.describe():
        lines.append(("settings", f"{outdated}. Hosts that have settings keep them, and no ended access returns"))
    verb = "Create" if request.creates_cluster else "Restore"
    headline = f"{verb} {restore.cluster.name} from {source.name}"
    return PlanSummary(headline, LabelledLines(tuple(lines)), tuple(list_restore_details(restore)))


def describe_restored_data(restore: Restore, age: str = "") -> str:
    """Say from when the restored data is, and how many keys it has.

    Args:
        age: Words that follow the time.
    """
    source = restore.data.source
    text = "a file dated" if source.name.kind == "file" else "the state of"
    text += f" {format_time(source.original.taken_at)}{age}"
    if source.name.kind == "snapshot" and source.applied_logs:
        text += ", with the later writes in a member's log"
    if source.cluster not in ("", restore.cluster.name):
        text += f", from the cluster {source.cluster}"
    return f"{text}; {_format_key_count(restore.data.keys)}"


def _describe_planned_data(restore: Restore) -> str:
    # "Ago" would be wrong: Prefect stores the plan, and it may be approved an hour later.
    seconds = restore.planned_at - restore.data.source.original.taken_at
    age = f", {format_age(seconds)} earlier" if seconds >= _MIN_SHOWN_AGE_SECONDS else ""
    return describe_restored_data(restore, age)


def _format_key_count(keys: int | None) -> str:
    return "keys not counted" if keys is None else plural(keys, "key")


def _describe_current_state(restore: Restore) -> str:
    state = restore.state
    if restore.request.creates_cluster:
        return "no cluster runs on these hosts"
    if state.quorum is None:
        return _describe_missing_quorum(state)
    healthy_names = [name for name in state.quorum.healthy if name not in state.damaged]
    members = f"{len(healthy_names)}/{len(state.cluster.hosts)} members"
    if state.quorum.alarms:
        alarms = " and ".join(sorted({kind for kind, _ in state.quorum.alarms}))
        condition = f"refusing writes (alarm {alarms})"
    elif len(healthy_names) < len(state.cluster.hosts):
        condition = f"degraded ({members}), serving clients"
    else:
        condition = f"serving clients ({members})"  # whether with the right data is unknown here
    return f"{condition}; {_format_key_count(restore.current_keys)}"


def _describe_missing_quorum(state: ClusterState) -> str:
    """The cluster is called down only if too many members are known to be stopped."""
    member_count = len(state.cluster.hosts)
    stopped_count = sum(not host_facts.service.running for host_facts in state.facts.values())
    if member_count - stopped_count >= state.cluster.quorum:
        return "no member reports a quorum"
    return f"DOWN ({stopped_count}/{member_count} members stopped)"


def _describe_outage(restore: Restore) -> str:
    count, member_names = len(restore.cluster.hosts), restore.data.member_names
    if restore.request.creates_cluster:
        text = "no member is stopped; the new ones are started one by one"
    elif not any(host_facts.service.running for host_facts in restore.state.facts.values()):
        text = f"until a majority runs; starts {plural(count, 'member')}, one by one"
    elif restore.state.quorum is None:
        text = "until a majority runs; stops all members, starts them one by one"
    elif count == 1:
        text = "the member is stopped, then started again"
    else:
        text = f"all {count} members are stopped, then started one by one"
    if removed_names := [host.name for host in restore.state.cluster.hosts if host.name not in member_names]:
        text += f"; the restored cluster does not have {', '.join(removed_names)}"
    return text
