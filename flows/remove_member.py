"""remove-member: remove one member from the cluster while the others keep serving.

Manual equivalent: check that the others have a quorum without it, `etcdctl move-leader`, `etcdctl member remove`, stop
and uninstall etcd on its host, and correct the cluster file.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated

import yaml

from flows.declarations.clusters import RemoveMember
from flows.reports.common import PlannedJson, PlannedResult
from flows.runtime.approval import check_confirmation
from flows.runtime.cluster_flow import cluster_flow
from flows.steps.runner import Change, Draft, apply_change
from tasks.cluster.facts import gather_facts, warn_unreachable_hosts
from tasks.cluster.inspect import advise_from_live_state, inspect_members
from tasks.config.cluster import Cluster, Host
from tasks.config.yaml_reader import YamlLoader
from tasks.errors import raise_if_errors
from tasks.hosts.facts import HostFacts
from tasks.members.checks import find_host, foreign_host_reason, membership_change_errors, quorum_loss_errors
from tasks.members.plan import plan_member_removal
from tasks.output.progress import emit
from tasks.plans.executor import run_phase
from tasks.plans.model import RunContext
from tasks.plans.render import publish_plan


@cluster_flow(RemoveMember)
def remove_member(cluster: Cluster, options: RemoveMember) -> RemovalResult:
    spec = cluster
    host = find_host(spec, options.member)
    if not options.plan_only:
        check_confirmation(spec, options.confirm)
    emit("phase", "check hosts and members")
    spec, found, errors = gather_facts(spec)
    warn_unreachable_hosts(errors)
    owner = foreign_host_reason(spec, host, found)
    facts = {name: seen for name, seen in found.items() if not (owner and name == host.name)}
    reachable = spec.with_only_hosts(facts)

    def draft(facts: Mapping[str, HostFacts]) -> Draft:
        around = inspect_members(spec, facts, errors)
        if around.quorum is None:
            raise advise_from_live_state(around).to_error(f"{host.name} was not removed; nothing was changed")
        seen = around.quorum
        raise_if_errors((*membership_change_errors(spec, host, seen), *quorum_loss_errors(spec, host, seen)))
        return Draft(plan_member_removal(spec, host, facts.get(host.name), seen, owner=owner))

    shown = draft(facts)
    publish_plan(shown.plan)
    applied = not options.plan_only and not shown.plan.empty
    if applied:
        apply_change(Change(reachable, shown, draft, _apply))
    return RemovalResult(shown.plan, applied, host.name, format_removal_next_step(spec, host))


def _apply(draft: Draft, materials: RunContext) -> Draft:
    for phase in draft.plan.phases:
        run_phase(phase, materials)
    return draft


def format_removal_next_step(cluster: Cluster, host: Host) -> str:
    """Which lines to delete from the cluster file, and the command to run then."""
    file = cluster.source
    where = f"{file}{_lines(file.read_text(), host.name)}" if file else "the cluster file"
    return f"delete {host.name} from {where}, then run: {cluster.command('bootstrap-cluster')}"


def _lines(text: str, name: str) -> str:
    """Line numbers of the host in the cluster file, as text; empty if it is not found, for example behind an alias."""
    root = yaml.compose(text, Loader=YamlLoader)
    entries = root.value if isinstance(root, yaml.MappingNode) else []
    for node in next((value.value for key, value in entries if key.value == "hosts"), ()):
        if isinstance(node, yaml.MappingNode) and any((k.value, v.value) == ("name", name) for k, v in node.value):
            first = node.start_mark.line + 1
            last = first + text[node.start_mark.index : node.end_mark.index].rstrip().count("\n")
            return f" (line {first})" if first == last else f" (lines {first} to {last})"
    return ""


class RemovalJson(PlannedJson):
    """Output of remove-member."""

    member: str
    next: Annotated[str, "What to change in the cluster file afterwards."]


@dataclass(frozen=True)
class RemovalResult(PlannedResult):
    """Result of remove-member."""

    shape = RemovalJson
    member: str = ""
    next: str = ""

    def as_text(self) -> str:
        """Human-readable text."""
        head = self.summary(f"{self.member} was removed")
        return f"{head}\nnow {self.next}" if self.applied or self.plan.empty else head
