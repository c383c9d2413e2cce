"""bootstrap-cluster's plan: what it does on bare hosts, that it converges after any interruption, what it refuses."""

import os
import subprocess
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flows.checks.drift import drift_findings
from tasks.errors import EtcdFlowsError, MultipleErrors, Refused
from tasks.machines.hosts.facts import DataDirFact
from tasks.machines.install.binaries import resolve_etcd_version
from tasks.machines.install.removal import RemoveMemberFiles
from tasks.machines.ssh.scripts import SCRIPT_FUNCTIONS
from tasks.machines.timelines.host_timelines import get_timeline_in_use
from tasks.operations.bootstrap.phases import plan_start_stopped_members
from tests.support.config import etcd_specs as specs
from tests.support.hosts.simulation import SimulatedHosts
from tests.support.members.bootstrap_plans import apply_bootstrap, new_hosts, plan_heartbeat_change

__all__ = ["new_hosts"]


def test_bare_hosts_get_user_release_certificates_and_settings_before_any_start(
    new_hosts: Callable[..., SimulatedHosts],
) -> None:
    plan = new_hosts().plan()
    assert [phase.name for phase in plan.phases] == [
        "prepare the hosts",
        "create the data directories",
        "assign the data directories to the members",
        "start the members",
        "wait until the members are ready",
    ]
    assert [step.name for step in plan.phases[0].steps_on("etcd-02")] == ["account", "release", "pki", "config"]
    assert all(phase.hosts == ("etcd-01", "etcd-02", "etcd-03") for phase in plan.phases)


def test_a_bootstrapped_cluster_has_an_empty_plan(new_hosts: Callable[..., SimulatedHosts]) -> None:
    hosts = new_hosts()
    assert not apply_bootstrap(hosts).empty
    assert hosts.plan().empty


def test_no_member_is_restarted_for_what_a_drop_in_sets(new_hosts: Callable[..., SimulatedHosts]) -> None:
    """`systemctl edit etcd`: a restart would not change it."""
    hosts = new_hosts()
    apply_bootstrap(hosts)
    facts = hosts.facts["etcd-02"]
    service = replace(facts.service, environ=(facts.service.environ or {}) | {"ETCD_MAX_TXN_OPS": "10000"})
    hosts.facts["etcd-02"] = replace(facts, service=service)
    assert "restart" in {step.name for step in hosts.plan().steps}
    hosts.facts["etcd-02"] = replace(facts, service=replace(service, unit_settings=("ETCD_MAX_TXN_OPS",)))
    assert hosts.plan().empty


def test_equal_facts_give_equal_plans_and_the_digest_sees_a_change(new_hosts: Callable[..., SimulatedHosts]) -> None:
    hosts = new_hosts()
    first = hosts.plan()
    hosts.runs = 0
    assert hosts.plan().digest == first.digest
    hosts.runs = 0
    hosts.cluster = replace(hosts.cluster, etcd=hosts.cluster.etcd.replace(heartbeat_ms=200))
    assert hosts.plan().digest != first.digest


@settings(max_examples=40)
@given(cuts=st.lists(st.integers(0, 18), min_size=1, max_size=3), order=st.randoms(use_true_random=False))
def test_a_bootstrap_converges_wherever_earlier_runs_were_killed(
    new_hosts: Callable[..., SimulatedHosts], cuts: list[int], order: object
) -> None:
    """Runs are killed after any number of steps, hosts of a phase advancing unevenly; the last run ends it."""
    hosts = new_hosts()
    for cut in cuts:
        remaining_steps = cut
        for phase in hosts.plan().phases:
            names = list(phase.hosts)
            order.shuffle(names)  # type: ignore[attr-defined]
            steps = [step for name in names for step in phase.steps_on(name)][:remaining_steps]
            for step in steps:
                hosts.apply_step(step)
            remaining_steps -= len(steps)
            if len(steps) < len(phase.steps):
                break
    apply_bootstrap(hosts)
    apply_bootstrap(hosts)  # removes data directories that interrupted runs have left
    assert hosts.plan().empty
    timelines = [get_timeline_in_use(facts) for facts in hosts.facts.values()]
    assert (
        len({timeline and (timeline.number, timeline.uuid, timeline.token, timeline.members) for timeline in timelines})
        == 1
    )
    assert len({facts.state for facts in hosts.facts.values()}) == 1


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"cluster": "prod-b"}, "set `name: prod-b` again: an existing cluster can't be renamed"),
        ({"member": "etcd-09"}, "is the member 'etcd-09'"),
    ],
)
def test_data_of_another_member_is_refused(
    new_hosts: Callable[..., SimulatedHosts], changes: dict[str, str], message: str
) -> None:
    hosts = new_hosts()
    apply_bootstrap(hosts)
    data = hosts.facts["etcd-02"].data_dir
    timeline = get_timeline_in_use(hosts.facts["etcd-02"])
    assert timeline
    other = replace(data.all[0], record=replace(timeline, **changes).to_bytes().decode())  # type: ignore[arg-type]
    hosts.facts["etcd-02"] = replace(hosts.facts["etcd-02"], data_dir=replace(data, all=(other,)))
    assert message in str(refusal_of(hosts))


def test_a_member_without_data_is_refused_with_the_command_that_rebuilds_it(
    new_hosts: Callable[..., SimulatedHosts],
) -> None:
    """Its directory was deleted, or the machine is new; those that have their data are started without it."""
    hosts = new_hosts()
    apply_bootstrap(hosts)
    hosts.set_responding("etcd-01", "etcd-02", leader="etcd-01")
    facts = hosts.facts["etcd-03"]
    for damaged_facts in (
        replace(facts, data_dir=replace(facts.data_dir, kind="absent", all=())),
        new_hosts().facts["etcd-03"],
    ):
        hosts.facts["etcd-03"] = damaged_facts
        assert refusal_of(hosts).remedy == "Rebuild etcd-03: etcd-flows replace-member prod-a etcd-03 --confirm prod-a"
    hosts.stop(hosts.cluster.hosts[1])
    hosts.set_responding(leader="")
    assert [step.key for step in plan_start_stopped_members(hosts.inspect()).steps] == ["etcd-02/start", "etcd-02/gate"]


def test_a_damaged_or_lost_state_file_is_written_again(new_hosts: Callable[..., SimulatedHosts]) -> None:
    """The system was reinstalled, and the disk with the data was kept."""
    hosts = new_hosts()
    apply_bootstrap(hosts)
    state_file = hosts.facts["etcd-02"].state
    for state in ("", "TIMELINE=$(reboot)\n"):
        hosts.stop(hosts.cluster.hosts[1])
        hosts.facts["etcd-02"] = replace(hosts.facts["etcd-02"], state=state)
        assert "etcd-02/state" in [step.key for step in apply_bootstrap(hosts).steps]
        assert hosts.facts["etcd-02"].state == state_file
        assert hosts.plan().empty


def test_changed_settings_go_member_by_member_the_leader_last(new_hosts: Callable[..., SimulatedHosts]) -> None:
    hosts = new_hosts()
    hosts.set_responding("etcd-01", "etcd-02", "etcd-03", leader="etcd-01")
    plan = plan_heartbeat_change(hosts)
    assert [phase.hosts for phase in plan.phases] == [
        ("etcd-01", "etcd-02", "etcd-03"),  # all healthy?
        ("etcd-02",),
        ("etcd-03",),
        ("etcd-01",),
    ]
    assert {step.name for step in plan.phases[0].steps} == {"gate"}
    assert [step.name for step in plan.phases[1].steps] == ["leadership", "config", "restart", "gate"]
    assert "- ETCD_HEARTBEAT_INTERVAL=100" in plan.phases[1].steps[1].changes
    apply_bootstrap(hosts)
    assert hosts.plan().empty


def test_unresponsive_members_are_changed_first_and_never_rolled_back(
    new_hosts: Callable[..., SimulatedHosts],
) -> None:
    hosts = new_hosts()
    hosts.set_responding("etcd-01", "etcd-03", leader="etcd-01")
    plan = plan_heartbeat_change(hosts)
    assert [phase.hosts for phase in plan.phases] == [
        ("etcd-02",),
        ("etcd-01", "etcd-03"),
        ("etcd-03",),
        ("etcd-01",),
    ]
    assert [bool(phase.undo) for phase in plan.phases] == [False, False, True, True]


def test_a_rollback_restores_the_settings_that_the_member_ran_with(new_hosts: Callable[..., SimulatedHosts]) -> None:
    hosts = new_hosts()
    hosts.set_responding("etcd-01", "etcd-02", "etcd-03", leader="etcd-01")
    plan = plan_heartbeat_change(hosts)
    hosts.apply_step(plan.phases[1].steps[0])  # interrupted between writing and restarting
    replanned = hosts.plan().phases[1]
    assert [step.name for step in replanned.undo] == ["undo", "restart", "gate"]
    for step in replanned.undo:
        hosts.apply_step(step)
    running_environ = hosts.facts["etcd-02"].service.environ
    assert running_environ
    assert running_environ["ETCD_HEARTBEAT_INTERVAL"] == "100"


def test_a_changed_unit_is_a_reason_to_restart(new_hosts: Callable[..., SimulatedHosts]) -> None:
    hosts = new_hosts()
    apply_bootstrap(hosts)
    hosts.cluster = replace(hosts.cluster, etcd=hosts.cluster.etcd.replace(memory_low="1G"))
    restart = next(step for step in hosts.plan().steps if step.name == "restart")
    assert (restart.why, *restart.changes) == ("unit: - MemoryLow=200M", "unit: + MemoryLow=1G")


def test_a_change_that_was_written_but_not_restarted_is_noticed(new_hosts: Callable[..., SimulatedHosts]) -> None:
    hosts = new_hosts()
    apply_bootstrap(hosts)
    hosts.cluster = replace(hosts.cluster, etcd=hosts.cluster.etcd.replace(heartbeat_ms=200))
    hosts.apply_step(next(step for step in hosts.plan().steps if step.name == "config"))
    replanned = [step for step in hosts.plan().steps if step.host == "etcd-01" and step.name != "gate"]
    assert [step.name for step in replanned] == ["leadership", "restart"]
    assert "ETCD_HEARTBEAT_INTERVAL: 100 -> 200" in replanned[1].why


def test_a_stopped_member_is_started(new_hosts: Callable[..., SimulatedHosts]) -> None:
    hosts = new_hosts()
    apply_bootstrap(hosts)
    facts = hosts.facts["etcd-02"]
    hosts.facts["etcd-02"] = replace(
        facts, service=replace(facts.service, active="inactive", main_pid=0, environ=None, exe_replaced=None)
    )
    assert [step.key for step in hosts.plan().steps] == ["etcd-02/start", "etcd-02/gate"]


def refusal_of(hosts: SimulatedHosts) -> EtcdFlowsError:
    with pytest.raises((Refused, MultipleErrors)) as excinfo:
        hosts.plan()
    assert excinfo.value.exit_code == 3
    return excinfo.value


def test_foreign_data_is_refused(new_hosts: Callable[..., SimulatedHosts]) -> None:
    hosts = new_hosts()
    for name, kind, entries in (("etcd-01", "foreign", ("important.db",)), ("etcd-03", "etcd", ("member",))):
        data = DataDirFact(kind, entries, "root", 0o700, False, 1)  # type: ignore[arg-type]
        hosts.facts[name] = replace(hosts.facts[name], data_dir=data)
    error = refusal_of(hosts)
    assert isinstance(error, MultipleErrors)
    assert [host_error.host for host_error in error.errors] == ["etcd-01", "etcd-03"]
    assert "important.db" in str(error)


def test_before_any_data_exists_a_corrected_file_may_be_used(new_hosts: Callable[..., SimulatedHosts]) -> None:
    hosts = new_hosts()
    for step in hosts.plan().phases[0].steps:
        hosts.apply_step(step)
    moved_host = replace(hosts.cluster.hosts[1], peer_address="10.0.1.12", peer_listen_address="10.0.1.12")
    hosts.cluster = replace(hosts.cluster, hosts=(hosts.cluster.hosts[0], moved_host, hosts.cluster.hosts[2]))
    apply_bootstrap(hosts)
    assert hosts.plan().empty


def test_the_new_guard_of_the_unit_restarts_no_member(new_hosts: Callable[..., SimulatedHosts]) -> None:
    """Units that were written before there was a guard."""
    hosts = new_hosts()
    apply_bootstrap(hosts)
    for host in hosts.cluster.hosts:
        unit = hosts.facts[host.name].file(host.paths.unit_file).content or b""
        old = b"".join(line for line in unit.splitlines(True) if not line.startswith((b"ExecStartP",)))
        hosts.put(host, host.paths.unit_file, old, 0o644)
    assert {step.name for step in hosts.plan().steps} == {"config", "reload", "gate"}
    apply_bootstrap(hosts)
    assert hosts.plan().empty


def test_data_of_another_version_is_not_installed_over(new_hosts: Callable[..., SimulatedHosts]) -> None:
    hosts = new_hosts()
    apply_bootstrap(hosts)
    hosts.facts["etcd-01"] = replace(hosts.facts["etcd-01"], etcd_version="3.5.35")
    error = refusal_of(hosts)
    assert error.host == "etcd-01"
    assert "3.5.35" in str(error)


def test_a_new_default_version_changes_nothing_where_the_file_sets_none(
    new_hosts: Callable[..., SimulatedHosts],
) -> None:
    hosts = new_hosts()
    hosts.cluster = replace(hosts.cluster, release=replace(hosts.cluster.release, version_set=False))
    apply_bootstrap(hosts)
    newer = replace(hosts.cluster.release, version="3.7.4")
    hosts.cluster = resolve_etcd_version(replace(hosts.cluster, release=newer), hosts.facts)
    assert hosts.plan().empty
    hosts.facts["etcd-01"] = replace(hosts.facts["etcd-01"], etcd_version="3.6.20")
    hosts.cluster = resolve_etcd_version(hosts.cluster, hosts.facts)
    plan = hosts.plan()
    assert {step.name for step in plan.steps} <= {"config", "gate"}, "no member is restarted or given other programs"
    assert "etcd-02 keeps etcd 3.6.16, etcd-03 keeps etcd 3.6.16" in plan.notes[0]


def test_the_state_directory_is_not_needed_when_nothing_is_issued(new_hosts: Callable[..., SimulatedHosts]) -> None:
    hosts = new_hosts()
    apply_bootstrap(hosts)
    hosts.authority = None
    hosts.cluster = replace(hosts.cluster, pki=hosts.cluster.pki.replace(state_dir=Path("/nowhere")))
    assert hosts.plan().empty


def test_a_file_that_was_not_observed_is_not_taken_as_absent(new_hosts: Callable[..., SimulatedHosts]) -> None:
    hosts = new_hosts()
    host = hosts.cluster.hosts[0]
    del hosts.facts[host.name].files[host.paths.env_file]
    with pytest.raises(KeyError):
        hosts.plan()


def test_an_interrupted_deletion_can_be_repeated(tmp_path: Path) -> None:
    """The host still records which cluster the data belongs to, and that it is etcd's."""
    identity, data = tmp_path / "identity.json", tmp_path / "data"
    (data / "member").mkdir(parents=True)
    (data / "restored-0a1b2c3d").mkdir()
    identity.touch()
    failing_rm = tmp_path / "rm"
    failing_rm.write_text('#!/bin/sh\n[ "$1" = -rf ] || exec /bin/rm "$@"\necho "Input/output error" >&2; exit 1\n')
    failing_rm.chmod(0o755)
    scripts: list[str] = []
    shell: Any = SimpleNamespace(run=lambda script, **_: scripts.append(script))
    host = specs.make_host("etcd-01", "10.0.0.11", service="supervisor", paths=specs.make_paths(str(tmp_path)))
    RemoveMemberFiles((str(identity),), (), str(data)).apply(shell, host, None)  # type: ignore[arg-type]
    for path, remaining_steps in ((f"{tmp_path}:{os.environ['PATH']}", True), (os.environ["PATH"], False)):
        code = subprocess.run(["sh", "-euc", SCRIPT_FUNCTIONS + scripts[0]], env={"PATH": path}, check=False).returncode
        assert (code != 0, identity.exists(), (data / "member").exists()) == (
            remaining_steps,
            remaining_steps,
            remaining_steps,
        )


def test_drift_of_several_hosts_is_reported_host_by_host(new_hosts: Callable[..., SimulatedHosts]) -> None:
    hosts = new_hosts()
    hosts.cluster = replace(hosts.cluster, pki=hosts.cluster.pki.replace(state_dir=Path("/nowhere")))
    names = [host.name for host in hosts.cluster.hosts[:2]]
    for name in names:
        facts = hosts.facts[name]
        foreign_data_dir = replace(facts.data_dir, kind="foreign", entries=("holiday.jpg",))
        hosts.facts[name] = replace(facts, data_dir=foreign_data_dir)
    findings = drift_findings(hosts.inspect())
    assert [(finding.host, finding.level) for finding in findings] == [(name, "error") for name in names]
    assert all("holiday.jpg" in finding.text and "data_dir" in finding.remedy for finding in findings)


def test_another_version_in_the_file_is_no_drift(new_hosts: Callable[..., SimulatedHosts]) -> None:
    """check-cluster advises an upgrade then, and must not also advise to remove the version from the file."""
    hosts = new_hosts()
    apply_bootstrap(hosts)
    other_pki = hosts.cluster.pki.replace(state_dir=Path("/nowhere"))
    hosts.cluster = replace(hosts.cluster.with_version("3.7.4"), pki=other_pki)
    assert [finding.level for finding in drift_findings(hosts.inspect())] == ["ok"]
