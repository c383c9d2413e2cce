"""The plan of a restore. Pure.

Everything that can be done while the old members run is done before that: the data is complete on every host before the
first member is stopped. All members are stopped and held before the first one starts on the new data; they start one at
a time. :func:`tasks.timelines.rules.next_restore_step` decides the order, and the first switch is the commit.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from tasks.cluster.state import ClusterState
from tasks.config.cluster import Host
from tasks.config.commands import format_command
from tasks.errors import CommandFailed, Refused
from tasks.etcd.actions import StartMember
from tasks.etcd.bootstrap import plan_readiness_check
from tasks.etcd.data_dirs import WriteStateFile, build_state_file, plan_stop_and_hold
from tasks.etcd.liveness import plan_liveness_check
from tasks.etcd.members import last_error_line
from tasks.members.bootstrap import ClusterIdentity, current_or_adopted_timeline, plan_first_timeline
from tasks.output.units import format_size, plural
from tasks.plans.model import Phase, PlainAction, Plan, RunContext, Step, make_plan
from tasks.plans.phases import HostPhase
from tasks.restore import hooks
from tasks.restore.model import RestoredData
from tasks.restore.unpack import PushSnapshot, UnpackSnapshot, pushed_snapshot_path
from tasks.restore.verification import VerifyRestoredMember
from tasks.ssh.scripts import shell_assignments
from tasks.ssh.shell import Shell
from tasks.ssh.validation import translate_parse_errors
from tasks.timelines import rules
from tasks.timelines.host_timelines import get_state_file
from tasks.timelines.record import StateFile

FLOW = "disaster-restore"


def plan_restore(
    found: ClusterState,
    restoration: RestoredData,
    file: Path,
    *,
    named: bool,
    prepare: Iterable[Step] = (),
    notes: Iterable[str] = (),
    flow: str = FLOW,
) -> Plan:
    """All steps until the cluster serves the restored data.

    Args:
        file: What every host gets, on the worker.
        named: Whether the operator has named the source: then newer data on the members does not matter.
        prepare: Steps that prepare the hosts (programs, certificates, settings).
    """
    cluster, facts = found.cluster, found.facts
    source = (restoration.source.timeline, restoration.source.revision)
    free = not any(one.held for one in found.observed.hosts)
    run = rules.RestoreAttempt(restoration.timeline_number, source, named=named, free=free)
    now = rules.state_at_restore_start(
        found.observed, run, all_members=len(restoration.member_names) == len(cluster.hosts)
    )
    steps, _ = rules.sequence(now._replace(store=(source,)), lambda seen: rules.next_restore_step(seen, run))
    hosts = [cluster.host(step.host.name) for step in steps if step.what in ("commit", "switch")]
    adopted, states = previous_states(found, restoration)
    holds = [plan_stop_and_hold(host, facts[host.name], states[host.name]) for host in hosts if host.name in states]
    phases = [
        HostPhase("install-etcd", "prepare the hosts", tuple(prepare)),
        *adopted,
        HostPhase(
            "copy-data", "copy the data to all hosts, next to the data in use", tuple(_bring(hosts, restoration, file))
        ),
        *([] if restoration.creates_cluster else [hooks.plan_before_stop_hooks(cluster)]),
        HostPhase("stop-member", "stop and hold all members", tuple(holds)),
        HostPhase(
            "check-revision",
            "check that no member has newer data",
            () if named else tuple(_compare(found, hosts, source)),
        ),
        *_starts(found, hosts, restoration, states),
        HostPhase("verify-data", "verify the restored data", tuple(_verify(host, restoration) for host in hosts)),
        *([] if restoration.creates_cluster else [hooks.plan_post_verification_hooks(cluster)]),
    ]
    return make_plan(flow, cluster.name, phases, notes)


def previous_states(found: ClusterState, restoration: RestoredData) -> tuple[list[Phase], dict[str, StateFile]]:
    """The state file of each host before the switch, with the phases that write those that are missing."""
    adopted, states = plan_first_timeline(
        found,
        current_or_adopted_timeline(
            found, ClusterIdentity(restoration.timeline_number - 1, restoration.timeline.uuid, "")
        ),
    )
    return adopted, states | {name: state for name, seen in found.facts.items() if (state := get_state_file(seen))}


def _bring(hosts: Iterable[Host], restoration: RestoredData, file: Path) -> Iterator[Step]:
    raised = f", revisions raised by {restoration.revision_bump}" if restoration.revision_bump else ""
    why = "clients must never see the same revision with different data" if raised else ""
    for host in hosts:
        summary = (
            f"copy {restoration.source.name} ({format_size(restoration.bytes)}) to "
            f"{pushed_snapshot_path(host, restoration)}"
        )
        yield Step(host.name, "push", summary, PushSnapshot(file, restoration))
        summary = f"unpack it into {restoration.data_dir(host)}{raised}"
        yield Step(host.name, "unpack", summary, UnpackSnapshot(restoration), why=why)


@dataclass(frozen=True)
class CompareRevision(PlainAction):
    """Make sure that a stopped member has no newer data than what is restored.

    Args:
        database: Path of its database.
        revision: The newest revision of the restored data.
    """

    database: str
    revision: int

    def fingerprint(self) -> str:
        """See :class:`tasks.plans.model.Action`."""
        return "compare"

    def apply(self, shell: Shell, host: Host, materials: RunContext) -> None:
        """Read the revision with etcdutl.

        Raises:
            Refused: The member has accepted writes until it was stopped.
        """
        values = shell_assignments(etcdutl=f"{host.paths.install_dir}/etcdutl", database=self.database)
        out = shell.run(f'{values}"$etcdutl" snapshot status "$database" -w json\n', timeout=600, check=False)
        if not out.ok:
            message = f"the revision of {self.database} can't be read: {last_error_line(out.stderr)}"
            raise CommandFailed(message, host=host.name, remedy="run it again")
        with translate_parse_errors(host.name):
            now = int(json.loads(out.text)["revision"])
        if now > self.revision:
            raise Refused(
                f"the member accepted writes until it was stopped: it has revision {now}, but {self.revision} would be "
                "restored",
                host=host.name,
                remedy=f"the members may work again; run: {format_command('check-cluster')}",
            )


def _compare(found: ClusterState, hosts: Iterable[Host], source: rules.DataVersion) -> Iterator[Step]:
    for host in hosts:
        member, facts = found.member(host.name), found.facts[host.name]
        if member.etcd and member.etcd == source[0]:
            action = CompareRevision(f"{facts.data_dir.path}/member/snap/db", source[1])
            yield Step(host.name, "compare", "compare its newest revision with the restored data", action)


def _starts(
    found: ClusterState, hosts: Sequence[Host], restoration: RestoredData, states: dict[str, StateFile]
) -> Iterator[Phase]:
    """One phase per member, which ends with its gate."""
    for number, host in enumerate(hosts, 1):
        facts, new = found.facts[host.name], restoration.data_dir(host)
        held = states.get(host.name)
        before = StateFile(**(vars(held) | {"held": True})).to_bytes().decode() if held else facts.state
        state = build_state_file(host, facts, restoration.timeline.for_member(host.name))
        kept = f"; {held.data_dir if held else facts.data_dir.path} is kept" if facts.data_dir.kind == "etcd" else ""
        gate = plan_readiness_check(found.cluster, host, full_passes=False)
        steps = (
            Step(host.name, "switch", f"point etcd to {new}{kept}", WriteStateFile(state, before)),
            Step(host.name, "start", "start etcd", StartMember(restart=False)),
            gate if number >= restoration.majority else plan_liveness_check(found.cluster, host),
        )
        yield HostPhase("start-member", f"start {host.name} ({number} of {len(hosts)})", steps)


def _verify(host: Host, restoration: RestoredData) -> Step:
    counted = f", {plural(restoration.keys, 'key')}" if restoration.keys is not None else ""
    summary = f"read and write; equal hashes at revision {restoration.first_revision}{counted}; no alarms"
    return Step(host.name, "verify", summary, VerifyRestoredMember(restoration.first_revision, restoration.keys))
