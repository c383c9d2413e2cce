"""Whether each running member would start again as it runs now (design.md#promises).

A process keeps what it has loaded, so a fault on its disk shows only at its next start: after a reboot, often on all
hosts at once, or in the middle of a restore. An error says that this start would fail; a warning, that nobody knows.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace

from tasks.base.config.cluster import Host
from tasks.base.findings import Finding
from tasks.base.messages import Command, Message, Wording
from tasks.base.output.progress import emit
from tasks.base.output.promises import CAN_BE_RESTORED, SURVIVES
from tasks.data.cluster.state import ClusterState
from tasks.errors import Refused
from tasks.health.model import Check
from tasks.health.observe import Observation, everything, healthy_state
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.hosts.next_start import NeededFile, NextStart, read_next_start
from tasks.machines.hosts.settings.client_choice import read_configured_certificate
from tasks.machines.parallel import run_on_hosts
from tasks.machines.pki.certificates import is_chain_trusted

#: Starts of the names of settings that count only without data, or for one start.
_UNUSED_SETTINGS = (
    "ETCD_INITIAL_CLUSTER",
    "ETCD_DISCOVERY",
    "ETCD_BOOTSTRAP_DEFRAG",
    "ETCD_EXPERIMENTAL_BOOTSTRAP_DEFRAG",
)
_PROBLEM_TEXTS = {"missing": "is missing", "empty": "is empty", "denied": "is closed to etcd's user"}


def restart_findings(state: ClusterState) -> list[Finding]:
    """Compare each member that serves with what its next start would find. Nothing is changed."""
    hosts = state.cluster.with_only_hosts(state.views).hosts
    next_starts, errors = run_on_hosts(hosts, lambda host: read_next_start.submit(host, state.facts[host.name]))
    findings = [Finding.from_error("warning", error, "not checked: ", host=name) for name, error in errors.items()]
    for name, next_start in next_starts.items():
        findings += compare_with_next_start(state.cluster.host(name), state.facts[name], next_start)
    return findings


def foreign_setup_errors(state: ClusterState) -> list[Refused]:
    """Return why running members of another tool would not start on restored data. No flow repairs their setup."""
    hosts = [
        host
        for host in state.cluster.with_only_hosts(state.views).hosts
        if not get_host_kind(host).permits_setup_changes
    ]
    next_starts, errors = run_on_hosts(hosts, lambda host: read_next_start.submit(host, state.facts[host.name]))
    for name, error in errors.items():
        emit("warning", Message("not checked whether etcd would start again: ", error.message), host=name)
    return [
        Refused(f"etcd would not start again: {problem}", host=name, remedy="put that right on the host first")
        for name, next_start in next_starts.items()
        for problem in (_list_setup_problems(state.cluster.host(name), next_start) if next_start else ())
    ]


def compare_with_next_start(host: Host, facts: HostFacts, next_start: NextStart | None) -> list[Finding]:
    """Return the findings about the next start of one running member. Pure.

    Args:
        next_start: None if its process was not found.
    """
    problems, doubts = list[str](), list(_list_doubts(facts, next_start))
    if facts.runs_on_deleted_data:
        problems.append("its database or its log was deleted or replaced, and is only in the running process")
    if next_start:
        problems += _list_setup_problems(host, next_start)
        problems += [f"the kubelet is {problem}" for problem in next_start.kubelet_problems]
        problems += [_describe_file(file) for file in next_start.files if file.problem and file.kind == "data"][:1]
        if (data_dir := next_start.settings.get("ETCD_DATA_DIR")) != next_start.used_settings.get("ETCD_DATA_DIR"):
            place = data_dir or "its working directory"
            problems.append(f"it would look for its data in {place}{_name_settings_files(next_start)}")
    if problems:
        text = f"it would not start again: {'; '.join(problems)}"
        return [Finding.error(text, _advise(host, "restart no member before you have put that right"), host=host.name)]
    if doubts:
        text = f"it would not start as it runs now: {'; '.join(doubts)}"
        remedy = "undo that; if it is intended, restart one member at a time, and check that it serves again"
        return [Finding.warning(text, _advise(host, remedy), host=host.name)]
    return [Finding.ok("it would start again as it runs now", host=host.name)]


def _advise(host: Host, remedy: str) -> Wording:
    if not get_host_kind(host).permits_setup_changes:
        return remedy
    plan = Command("bootstrap-cluster", "--plan")
    return Message(f"{remedy}; ", plan.in_backticks, " shows what etcd-flows can repair")


def _name_settings_files(next_start: NextStart) -> str:
    return f" (see {' and '.join(next_start.settings_files)})" if next_start.settings_files else ""


def _describe_file(file: NeededFile) -> str:
    return f"{file.path} {_PROBLEM_TEXTS[file.problem or '']}"


def _list_setup_problems(host: Host, next_start: NextStart) -> list[str]:
    problems = [next_start.problem] if next_start.problem else []
    problems += [f"{path} is missing" for path in next_start.missing_unit_files]
    problems += [f"{path} is no longer the directory that its pod has mounted" for path in next_start.replaced_volumes]
    if next_start.missing_user:
        problems.append(f"the user {next_start.missing_user} does not exist")
    problems += [_describe_file(file) for file in next_start.files if file.problem and file.kind != "data"]
    return [*problems, *_list_wrong_authorities(host, next_start)]


def _list_wrong_authorities(host: Host, next_start: NextStart) -> Iterator[str]:
    """The other members show their certificates to this one, which reads its CAs only when it starts.

    The clients may have a CA of their own.
    """
    settings = next_start.settings
    contents = {file.path: file.certificates for file in next_start.files if not file.problem}
    for prefix, client in (("ETCD_PEER", b""), ("ETCD", read_configured_certificate(host))):
        ca_path = settings.get(f"{prefix}_TRUSTED_CA_FILE", "")
        cert_path = settings.get(f"{prefix}_CLIENT_CERT_FILE") or settings.get(f"{prefix}_CERT_FILE", "")
        if ca_path not in contents or cert_path not in contents:
            continue
        if not any(is_chain_trusted(chain, contents[ca_path]) for chain in (contents[cert_path], client)):
            yield f"{ca_path} is not the CA of {cert_path}"


def _list_doubts(facts: HostFacts, next_start: NextStart | None) -> Iterator[str]:
    if facts.service.stale:
        yield "systemd has not read the changed files of its unit yet"
    if facts.service.exe_replaced:
        yield f"its program {facts.service.program} was replaced"
    if next_start is None:
        yield "its process was not found"
        return
    for path in next_start.changed_unit_files:
        yield f"{path} was changed after its start"
    different_items = next_start.settings.items() ^ next_start.used_settings.items()
    if names := sorted({name for name, _ in different_items if not name.startswith(_UNUSED_SETTINGS)}):
        yield f"it would have other values of {', '.join(names)}{_name_settings_files(next_start)}"


def _own_setup(observation: Observation) -> Iterable[tuple[ClusterState]]:
    return () if observation.cluster.is_externally_managed else healthy_state(observation)


def _foreign_setup(observation: Observation) -> Iterable[tuple[ClusterState]]:
    return healthy_state(observation) if observation.cluster.is_externally_managed else ()


def _findings_without_ssh(observation: Observation) -> Iterator[Finding]:
    if observation.state is None and observation.advice.is_healthy:
        yield Finding.skipped("without SSH, it is unknown whether the members would start again, and could be replaced")


_RESTART = Check(
    "restart",
    _own_setup,
    restart_findings,
    shows=SURVIVES,
    error_breaks=(SURVIVES,),
    warning_doubts=(SURVIVES,),
    needs_idle_hosts=True,
)
CHECKS = (
    _RESTART,
    # A restore repairs only our own setup.
    replace(
        _RESTART,
        id="restart/other-tool",
        reads=_foreign_setup,
        error_breaks=(SURVIVES, CAN_BE_RESTORED),
        predicts_refusal_of=("disaster-restore",),
    ),
    Check("restart/endpoints", everything, _findings_without_ssh),
)
