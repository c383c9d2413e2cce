"""Runs one history: its events while a client writes, then the advice, then the judge; last, the backups rot."""

from functools import partial

from tasks.base.config.release import NEWEST_ETCD_VERSIONS
from tests.support.promises.collection import BrokenPromise, Collector
from tests.support.robustness.client import RecordingClient
from tests.support.robustness.faults import damage_all_snapshots
from tests.support.robustness.histories import EVENT_KINDS, Condition, Event, EventHistory, FaultKind, FlowKind
from tests.support.robustness.judge import OutsideChange
from tests.support.robustness.operator import REFUSED, Operator
from tests.support.robustness.recorder import Recorder
from tests.support.robustness.rules import Rule, Violation
from tests.support.robustness.site import Pause, Site


def replay_history(site: Site, history: EventHistory, seed: int) -> Violation | None:
    """Reset the site, and run a history on it. The site's log records what happens.

    Args:
        seed: Seeds the operator's random choices.

    Returns:
        The first rule that was broken; None if the history has passed.

    Raises:
        LabError: The lab has failed, not the product.
    """
    site.reset(is_large=Condition.LARGE in history.conditions)
    client = RecordingClient(site, compacts=Condition.COMPACTIONS in history.conditions)
    recorder = Recorder(site, client)
    operator = Operator(site, client, recorder, seed)
    late_event = history.late_fault
    try:
        with client:
            client.wait_for_writes()
            for event in history.events[:-1] if late_event else history.events:
                kind = EVENT_KINDS[event.name]
                if isinstance(kind, FaultKind):
                    _apply_fault(site, recorder, event)
                else:
                    _run_flow(site, operator, event, kind)
                client.wait_for_writes()
            site.note("ADVICE")
            if late_event:
                operator.expect_fault(Pause(late_event.point, partial(_apply_fault, site, recorder, late_event)))
            operator.follow_advice()
        recorder.check_cluster()
        if operator.has_all_promises:
            _collect_on_promises(site, recorder)
        _verify_damaged_backups(site, recorder, operator)
    except Violation as violation:
        return violation
    return None


def _collect_on_promises(site: Site, recorder: Recorder) -> None:
    """The collection wipes members, for which the product is not to blame."""
    site.note("COLLECTION")
    change = OutsideChange(tuple(host.name for host in site.hosts), is_traceless=True)
    try:
        recorder.apply_fault(change, Collector(site).collect)
    except BrokenPromise as error:
        raise Violation(Rule.HEALTHY, str(error)) from error


def _verify_damaged_backups(site: Site, recorder: Recorder, operator: Operator) -> None:
    """Few histories verify a backup after it was damaged, so each ends with that.

    One backup is verified before, so that the last run has both to open snapshots and to read one again.
    """
    command = ("verify-snapshots", str(site.product.file))
    operator.run((*command, "--snapshot", min(site.list_snapshots())))
    site.note("EVENT all snapshots are damaged")
    recorder.apply_fault(OutsideChange(), partial(damage_all_snapshots, site))
    operator.run(command)


def _apply_fault(site: Site, recorder: Recorder, event: Event) -> None:
    site.note(f"EVENT {event}")
    kind, hosts = EVENT_KINDS[event.name], [site.hosts[number - 1] for number in event.hosts]
    assert isinstance(kind, FaultKind)
    # Another tool starts an emptied member as it did the first time, so emptied members form the same cluster again.
    is_traceless = kind.is_traceless or (site.is_existing and event.name == "empty")
    host_names = tuple(host.name for host in hosts)
    fault = OutsideChange(host_names, is_traceless, kind.is_power_cut)
    recorder.apply_fault(fault, partial(kind.apply, site, hosts))


def _run_flow(site: Site, operator: Operator, event: Event, kind: FlowKind) -> None:
    """Run a flow as an event. It may be refused or fail, since it is chosen regardless of the cluster's state."""
    site.note(f"EVENT {event}")
    if not kind.words:
        for command in operator.check().commands[:1]:
            operator.run(command, event.point)
        return
    previous_file = site.product.file.read_text()
    if event.name == "upgrade":
        site.edit_cluster_file(lambda content: content["etcd"].update(version=[*NEWEST_ETCD_VERSIONS.values()][-1]))
    verb, *options = kind.words
    members = [site.hosts[number - 1].name for number in event.hosts]
    result = operator.run((verb, str(site.product.file), *members, *options), event.point)
    if result.code in REFUSED:
        site.product.file.write_text(previous_file)
