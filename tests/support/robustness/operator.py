"""A simulated operator who runs the advised commands, repairs the faults that they name, and chooses at random."""

import random
import re
import shlex
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from tests.support.cli.checks import has_no_error
from tests.support.cli.cluster_cli import CliResult, join_advice, list_alternatives
from tests.support.robustness.client import RecordingClient
from tests.support.robustness.faults import UNREACHABLE
from tests.support.robustness.health import has_skipped_backups, is_not_compared
from tests.support.robustness.judge import OutsideChange
from tests.support.robustness.recorder import Recorder, format_point, is_error
from tests.support.robustness.rules import Rule, Violation
from tests.support.robustness.site import Pause, Repair, Site, Words
from tests.support.robustness.statements import find_source

MAX_COMMANDS = 5
#: How long to wait for an election, or for systemd to restart a member, if there is no advice.
_PATIENCE_SECONDS = 20
#: How much longer to wait if that is the advice: for as long as it says that a lock can outlast its run.
_LOCK_SECONDS = 120
#: Members keep their connections during a partition, and TCP waits ever longer before it sends again (TCP_RTO_MAX).
_RETRANSMISSION_SECONDS = 120
#: Exit codes of a command that has changed nothing, because of its input or a safety check.
REFUSED = (2, 3)
#: A command in a sentence ends at a punctuation mark.
_COMMAND = re.compile(r"etcd-flows ([a-z -]+ /\S+\.yaml(?: [^`;,()\n]*?)?)(?=[`;,)\n]|\.?$|\. | \()")
#: The overrides that the operator accepts; none of them discards all data.
_CONSENT = re.compile(r"--accept (?!empty-cluster)[a-z-]+")


def find_commands(text: str) -> list[Words]:
    """Return the commands in a message, without the program's name, and without ``--plan``."""
    commands = [shlex.split(command) for command in _COMMAND.findall(text) if "empty-cluster" not in command]
    commands = [words for words in commands if words[0] != "salvage"]  # a person has to judge its report
    return [*dict.fromkeys(tuple(word for word in words if word != "--plan") for words in commands)]


@dataclass(frozen=True)
class ManualStep:
    """An advised step that has no command, and that is not the repair of a lasting fault."""

    description: str
    apply: Callable[[], object]


@dataclass(frozen=True)
class ReportedAdvice:
    """The advice of ``check-cluster --json``.

    Args:
        text: The errors to act on; only those that the advice has no command for.
        commands: The advised commands, of which the operator runs one.
        requests: The name of the diagnosis, and the kinds of its steps and alternatives.
        patience: For how many seconds the operator checks again if there is nothing to do.
        manual_step: What is to be done by hand before anything else.
        diagnosis: The name of the diagnosis that the commands are advised for.
        stop_before_repairs: The names of the members that have to be stopped before anything is repaired.
    """

    is_healthy: bool
    text: str
    commands: list[Words]
    requests: frozenset[str] = frozenset()
    patience: int = _PATIENCE_SECONDS
    manual_step: ManualStep | None = None
    diagnosis: str = ""
    stop_before_repairs: tuple[str, ...] = ()


class Operator:
    """Follows the advice during one history.

    Args:
        recorder: Runs the commands and the repairs.
        seed: Seeds the random choices.

    Attributes:
        has_all_promises: Whether the last check has called none of them broken or unknown.
    """

    def __init__(self, site: Site, client: RecordingClient, recorder: Recorder, seed: int) -> None:
        self._site = site
        self._client = client
        self._recorder = recorder
        self._chance = random.Random(seed)
        self._typed_count = 0
        self._failed_commands: list[Words] = []  # since the last one that has succeeded, or the last repair
        self._late_fault: Pause | None = None  # until it has occurred
        self._connected_at = 0.0  # by when the members notice that the network was repaired; monotonic seconds
        self._manual_step_count = 0
        self._followed_advice = set[tuple[str, Words]]()  # since the last fault or repair: diagnosis and command
        self.has_all_promises = False

    def expect_fault(self, late_fault: Pause) -> None:
        """Let a fault occur at its point of the first advised command that gets that far; otherwise at the end."""
        self._late_fault = late_fault

    def follow_advice(self) -> None:
        """Follow the advice of check-cluster until it reports a healthy cluster.

        Raises:
            Violation: The advice does not end, a command is refused, or the judge rejects what a command has done.
        """
        self._follow_until_healthy()
        if self._late_fault:
            self._apply_late_fault()
            self._follow_until_healthy()

    def _apply_late_fault(self) -> None:
        """It makes a new situation, so the earlier commands no longer count."""
        assert self._late_fault is not None
        self._late_fault.action()
        self._late_fault, self._typed_count, self._failed_commands = None, 0, []
        self._followed_advice.clear()

    def _follow_until_healthy(self) -> None:
        refused_command: Words = ()
        refused_diagnosis = ""
        idle_since = time.monotonic()
        while not (advice := self.check()).is_healthy:
            # A refusal is acceptable if the cluster, and so the advice, has changed since the check.
            # The command can stay the same: if etcd raises CORRUPT meanwhile, replace-member only has another plan.
            is_new_alarm = advice.diagnosis == "member-corrupt" and advice.diagnosis != refused_diagnosis
            if refused_command in advice.commands and not is_new_alarm:
                raise Violation(Rule.NO_REFUSAL, shlex.join(refused_command))
            refused_command = ()
            commands = self._repair_or_give_up(advice)
            if commands is None:
                self._client.wait_for_writes()
            elif commands:
                untried_commands = [words for words in commands if words not in self._failed_commands]
                command, pending_fault = self._chance.choice(untried_commands or commands), self._late_fault
                if (advice.diagnosis, command) in self._followed_advice:
                    raise Violation(Rule.ADVICE_ENDS, f"{shlex.join(command)} is advised again")
                self._followed_advice.add((advice.diagnosis, command))
                if not self._run_with_choices(command) and self._late_fault is pending_fault:
                    refused_command, refused_diagnosis = command, advice.diagnosis
            elif time.monotonic() < max(idle_since + advice.patience, self._connected_at):
                time.sleep(3)
                continue
            else:
                raise Violation(
                    Rule.ADVICE_ENDS, f"there is nothing to do about: {sorted(advice.requests)} {advice.text}"
                )
            idle_since = time.monotonic()

    def check(self) -> ReportedAdvice:
        """Run check-cluster, and then with ``--deep`` if it reports no problem, but has not compared all data.

        That is the remedy for data that was not compared. It also stands for the daily run, which compares hashes
        with the newest backup, and finds differences of large databases in the revisions since the last compaction.
        """
        command = ("check-cluster", str(self._site.product.file))
        result = self.run(command)
        if has_no_error(result.json) and (
            self._site.is_large or is_not_compared(result.json) or has_skipped_backups(result.json)
        ):
            result = self.run((*command, "--deep"))
        if has_no_error(result.json) and is_not_compared(result.json):
            return ReportedAdvice(False, "the members' data is not compared, even with --deep", [])
        return self._read_advice(result)

    def _read_advice(self, result: CliResult) -> ReportedAdvice:
        if is_error(result):
            text = _join_errors(result)
            return ReportedAdvice(False, text, find_commands(text))
        report = result.json
        self.has_all_promises = all(promise["state"] in ("kept", "not made") for promise in report["promises"])
        self._site.note(f"  {report['diagnosis']}: {' | '.join(join_advice(report).splitlines())}")
        if report["diagnosis"] == "locked":
            time.sleep(10)
            return ReportedAdvice(False, "", [], patience=_PATIENCE_SECONDS + _LOCK_SECONDS)
        text = ""
        if not report["command"]:
            if manual_step := self._find_manual_step(report):
                return ReportedAdvice(False, "", [], manual_step=manual_step)
            errors = [finding for finding in report["findings"] if finding["level"] == "error"]
            text = "".join(f"{finding['text']}: {finding['remedy']}\n" for finding in errors)
            self._site.note(f"  {' | '.join(text.splitlines())}")
        # A missing store is only a warning, but only its backups show whether the cluster has all data.
        warnings = "\n".join(finding["text"] for finding in report["findings"] if finding["check"] == "backups")
        if has_no_error(report) and self._find_repairs(warnings):
            return ReportedAdvice(False, warnings, [])
        # Other findings have their command only in their remedy.
        commands = find_commands("\n".join([report["command"], *list_alternatives(report)])) or find_commands(text)
        requests = {report["diagnosis"], *(step["kind"] for step in (*report["steps"], *report["alternatives"]))}
        commands = [words for words in commands if words[0] != "check-cluster"]
        stops = [step for step in report["steps"] if step["kind"] == "stop" and "keep it stopped" in step["text"]]
        return ReportedAdvice(
            has_no_error(report),
            text,
            commands,
            frozenset(requests),
            diagnosis=report["diagnosis"],
            stop_before_repairs=tuple(name for step in stops for name in step["members"]),
        )

    def _find_manual_step(self, report: dict[str, Any]) -> ManualStep | None:
        """Return what a report without a command asks the operator to do with the members' processes."""
        site = self._site
        if report["diagnosis"] == "member-copied":
            names = report["steps"][0]["members"]
            hosts = [host for host in site.hosts if host.name in names]
            return ManualStep(f"stop etcd on {', '.join(names)}", partial(site.stop_members, hosts))
        # For our own clusters, the advice has to have a command.
        if report["diagnosis"] == "member-misnamed" and site.is_existing and report["steps"][0]["kind"] == "fix":
            return ManualStep("restart the members one by one", site.restart_serving_members)
        return None

    def _repair_or_give_up(self, advice: ReportedAdvice) -> list[Words] | None:
        """Apply the manual repairs in the advice, and return None; if there are none, return its commands."""
        if advice.manual_step:
            self._take_manual_step(advice.manual_step)
            return None
        repairs = self._find_repairs(advice.text, advice.requests)
        if not repairs:
            return advice.commands
        if names := advice.stop_before_repairs:
            hosts = [host for host in self._site.hosts if host.name in names]
            self._take_manual_step(
                ManualStep(f"stop etcd on {', '.join(names)}", partial(self._site.stop_members, hosts))
            )
        hosts_are_lost = any(repair.cue == UNREACHABLE for repair in repairs) and self._chance.random() < 1 / 3
        if hosts_are_lost and (commands := [words for words in advice.commands if "--dead" in words]):
            self._apply([repair for repair in repairs if repair.cue != UNREACHABLE])
            return commands
        # After `--dead`, the advice is to keep those machines wiped, and to add new ones.
        were_given_up = "new-machine" in advice.requests and "bring-back" not in advice.requests
        if were_given_up or (hosts_are_lost and "new-machine" in advice.requests):
            self._replace_unreachable_hosts()
        self._apply(repairs)
        return advice.commands if were_given_up else None

    def _find_repairs(self, text: str, requests: frozenset[str] = frozenset()) -> list[Repair]:
        return [
            repair
            for repair in self._site.repairs
            if requests.intersection(repair.asked_by) or (repair.cue and re.search(repair.cue, text, re.IGNORECASE))
        ]

    def _apply(self, repairs: list[Repair]) -> None:
        for repair in repairs:
            self._site.note(f"by hand: {repair.description}")
            self._recorder.apply_fault(OutsideChange(), repair.apply)
            self._site.repairs.remove(repair)
            if "connect" in repair.asked_by:
                self._connected_at = time.monotonic() + _RETRANSMISSION_SECONDS
            self._failed_commands = []
            self._followed_advice.clear()

    def _take_manual_step(self, step: ManualStep) -> None:
        self._manual_step_count += 1
        if self._manual_step_count > MAX_COMMANDS:
            raise Violation(Rule.ADVICE_ENDS, f"the next step by hand would be: {step.description}")
        self._site.note(f"by hand: {step.description}")
        self._recorder.apply_fault(OutsideChange(), step.apply)

    def _replace_unreachable_hosts(self) -> None:
        for host in self._site.hosts:
            if not host.running or host.name in self._site.unplugged:
                self._site.note(f"by hand: a new machine for {host.name}")
                # As after the fault `empty`: the members of another tool form the same cluster again, without data.
                change = OutsideChange((host.name,), is_traceless=self._site.is_existing)
                self._recorder.apply_fault(change, partial(self._site.replace_machine, host))

    def _run_with_choices(self, command: Words) -> bool:
        """Run an advised command, and choose among its options. Return False if it was refused without any."""
        self._typed_count += 1
        if self._typed_count > MAX_COMMANDS:
            raise Violation(Rule.ADVICE_ENDS, f"the next would be {shlex.join(command)}")
        attempts = [command]
        if "old-members-off" in command:
            self._replace_unreachable_hosts()
        result = self._run_advised(command)
        while result.code in REFUSED:
            answers = [words for words in _list_answers(attempts[-1], _join_errors(result)) if words not in attempts]
            if not answers:
                return False
            attempts.append(self._chance.choice(answers))
            if "old-members-off" in attempts[-1]:
                self._replace_unreachable_hosts()
            result = self._run_advised(attempts[-1])
        # A plan that finds its backup damaged fails, and names other data.
        if result.code and (answers := _list_other_sources(attempts[-1], _join_errors(result))):
            result = self._run_advised(self._chance.choice(answers))
        self._failed_commands = [*self._failed_commands, command] if result.code else []
        if is_error(result):
            self._apply(self._find_repairs(_join_errors(result)))
        return True

    def _run_advised(self, command: Words) -> CliResult:
        if self._late_fault and self._late_fault.point == "0":
            self._apply_late_fault()
        if self._late_fault is None:
            return self.run(command)
        return self.run(command, pause=Pause(format_point(self._late_fault.point), self._apply_late_fault))

    def run(self, command: Words, killed_at: str = "", pause: Pause | None = None) -> CliResult:
        """Run a command, and note its errors in the log; see :meth:`Recorder.run`."""
        site = self._site
        site.note(shlex.join(command))
        result = self._recorder.run(command, killed_at, pause)
        if is_error(result):
            site.note(f"  exit {result.code}: {' | '.join(_join_errors(result).splitlines())}")
        elif result.code and command[0] != "check-cluster":
            site.note(f"  exit {result.code}")
        return result


def _list_answers(command: Words, refusal: str) -> list[Words]:
    """Return the commands that a refusal offers: the same flow with a source or with an override."""
    answers = [words for words in find_commands(refusal) if words[0] == command[0] and set(words) - set(command)]
    return answers or [
        (*command, *consent.split()) for consent in _CONSENT.findall(refusal) if consent not in shlex.join(command)
    ]


def _list_other_sources(command: Words, error: str) -> list[Words]:
    """Return the restores of named data that the error of a restore offers."""
    restores = [words for words in find_commands(error) if words[0] == command[0] == "disaster-restore"]
    return [words for words in restores if find_source(words) and find_source(words) != find_source(command)]


def _join_errors(result: CliResult) -> str:
    if not is_error(result):
        return result.output
    fields = ("host", "message", "remedy", "command")
    return "\n".join(error[field] for error in result.errors for field in fields if error[field])
