"""The plan that was shown is the plan that is applied."""

from flows.runtime.apply import needs_consent
from tasks.machines.install.removal import RemoveMemberFiles, StopMember
from tasks.machines.plans.model import Plan, Step, make_plan
from tasks.machines.plans.phases import HostPhase

STOP = {name: Step(name, "stop", "stop etcd", StopMember(), destructive=True) for name in ("etcd-01", "etcd-02")}


def removal_step(data: str | None) -> Step:
    return Step("etcd-01", "remove", "remove files", RemoveMemberFiles((), (), data), destructive=True)


def plan(*steps: Step) -> Plan:
    """Each step in a phase of its own."""
    return make_plan("destroy-cluster", "prod-a", [HostPhase("change-host", step.key, (step,)) for step in steps])


def test_a_changed_plan_needs_consent_only_if_its_destructive_steps_differ() -> None:
    two_stops = plan(STOP["etcd-01"], STOP["etcd-02"])
    assert not needs_consent(two_stops, two_stops)
    assert not needs_consent(two_stops, plan(STOP["etcd-02"], STOP["etcd-01"])), "the leader has moved: another order"
    assert needs_consent(plan(STOP["etcd-01"]), two_stops)
    assert needs_consent(two_stops, plan(STOP["etcd-01"]))
    assert needs_consent(plan(removal_step(None)), plan(removal_step("/var/lib/etcd"))), (
        "the same step deletes data now"
    )
    assert not needs_consent(two_stops, plan()), "another run has done it all"
    added_step = Step("etcd-03", "start", "start etcd", StopMember())
    assert not needs_consent(plan(), plan(added_step)), "it only adds"
