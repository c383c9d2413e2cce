"""Whether each member could be replaced if it failed now."""

from collections.abc import Iterator

from flows.checks.refusals import list_refusals, plan_member_join
from tasks.base.config.cluster import Host
from tasks.base.findings import Finding
from tasks.base.output.promises import SURVIVES
from tasks.data.cluster.state import ClusterState
from tasks.health.model import Check
from tasks.health.observe import Observation, healthy_state
from tasks.health.promises import MIN_MEMBERS_TO_SURVIVE


def _replaceable_hosts(observation: Observation) -> Iterator[tuple[Observation, ClusterState, Host]]:
    for (state,) in healthy_state(observation):
        if len(state.cluster.hosts) >= MIN_MEMBERS_TO_SURVIVE:
            yield from ((observation, state, host) for host in state.cluster.hosts)


def replacement_findings(observation: Observation, state: ClusterState, host: Host) -> list[Finding]:
    """Plan replace-member for a member as if it had lost its data, and return the refusals. No host is asked."""
    errors = list_refusals(observation, lambda: plan_member_join("replace-member", state, host))
    findings = [Finding.from_error("error", error, "replace-member would be refused: ", error.host) for error in errors]
    return findings or [Finding.ok("it could be replaced")]


CHECKS = (
    Check(
        "replacement",
        _replaceable_hosts,
        replacement_findings,
        error_breaks=(SURVIVES,),
        warning_doubts=(SURVIVES,),
        predicts_refusal_of=("replace-member",),
        needs_idle_hosts=True,
    ),
)
