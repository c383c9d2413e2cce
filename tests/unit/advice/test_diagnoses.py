"""Each row of the table of diagnoses is reached by a state, and says which commands its advice runs."""

import re
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, cast

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from paramiko import AuthenticationException

from tasks.base.config.ssh_public_key import SshPublicKey
from tasks.base.copy_id import CopyId
from tasks.base.findings import Finding
from tasks.base.next_steps import NextStep
from tasks.data.cluster.member_probe import Handshake, MemberProbe, ProcessProbe
from tasks.data.cluster.state import ClusterState, build_cluster_state
from tasks.data.copies.data_copy import DataCopy
from tasks.data.copies.missing_data import MissingData
from tasks.data.kubernetes.api_server import ApiServerStatus
from tasks.data.kubernetes.certificates import NodeCertificates
from tasks.errors import AccessDenied, EtcdFlowsError, HostUnreachable, StoreElsewhere, StoreError
from tasks.health.advice.diagnoses import DIAGNOSES, diagnose
from tasks.health.advice.evidence import DataDifference, DataSide, Evidence, Membership, NewestBackup
from tasks.health.advice.live import require_healthy_cluster
from tasks.machines.etcd.errors import EtcdctlUnusable, LoginFailed
from tasks.machines.etcd.health import MemberMetrics
from tasks.machines.etcd.members import HashKV, ManifestMember, MemberListEntry
from tasks.machines.etcd.quota import format_still_full_remedy
from tasks.machines.hosts.facts import EtcdIds
from tasks.machines.hosts.static_pods import KUBEADM_MANIFEST_PATH, StaticPod
from tasks.machines.install.host_steps import DataDirChanged, moved_data_dir_errors
from tasks.machines.install.static_pod_checks import static_pod_errors
from tasks.machines.install.unmanaged import DatabaseLocked, StartedByHand
from tasks.machines.pki.certificates import create_ca_certificate
from tasks.machines.pki.renewal import host_cert_path
from tasks.machines.preflight.probe import ListeningSocket
from tasks.machines.ssh.errors import SshTarget, classify_ssh_error
from tasks.machines.ssh.host_keys import HostKeyTrust, UntrustedHostKey
from tests.support.members.advice import advise_with_blockers
from tests.support.members.member_facts import CLUSTER, HOSTS, Condition, make_cluster_state, make_state_with_versions
from tests.support.restore.restores import make_cluster

BACKUP = NewestBackup("20261222T000000Z-6f3a9c1e", 120, verified_at=180, data_position=(1, 1))
THIRD = HOSTS[2]
OLD_PROCESS = ProcessProbe(age_seconds=3600, open_files=30, max_open_files=400)
HEALTHY_STATE = make_cluster_state("runs", "runs", "runs")
ENTRIES = HEALTHY_STATE.views["etcd-01"].members
DRIFT = Finding("warning", "drift", "to do: write etcd.env")
STRANGER = MemberListEntry("beef", "", ("https://192.0.2.99:2380",), (), learner=False)


def make_state(conditions: str, **options: Any) -> ClusterState:
    """Return the state of hosts in these conditions, which are separated by commas."""
    return make_cluster_state(*cast(list[Condition], conditions.split(", ")), **options)


def observe(conditions: str, **evidence: Any) -> Evidence:
    return Evidence(make_state(conditions), **evidence)


def with_state(conditions: str, **changes: Any) -> Evidence:
    return Evidence(replace(make_state(conditions), **changes))


def compare_during_alarm(conditions: str, blamed: str, data: str) -> Evidence:
    """Return the evidence during a CORRUPT alarm.

    Args:
        blamed: Name of the member that the alarm names; empty if it names none.
        data: One letter for each member, equal for equal data; ``-`` if it was not compared.
    """
    member_id = next((int(entry.member_id, 16) for entry in ENTRIES if entry.name == blamed), 0)
    state = make_state(conditions, alarms=[f"memberID:{member_id} alarm:CORRUPT"])
    hashes = {host.name: HashKV(9, -1, ord(letter)) for host, letter in zip(HOSTS, data, strict=True) if letter != "-"}
    return Evidence(build_cluster_state(CLUSTER, state.facts, state.host_errors, state.views, alarm_hashes=hashes))


def probe_third(condition: str, **probe: Any) -> Evidence:
    """Two members serve; the third is in that condition, and a closer look has shown this."""
    return observe(f"runs, runs, {condition}", probes={THIRD.name: MemberProbe(**probe)})


def probe_single_member(**metrics: Any) -> Evidence:
    """The only member runs, its first write times out, and it has these metrics."""
    error = "failed to publish local member to cluster through raft: etcdserver: request timed out"
    probe = MemberProbe(process=OLD_PROCESS, metrics=MemberMetrics(None, 0, 0, 0, **metrics), last_error=error)
    return Evidence(make_state("stalled", cluster=make_cluster(1)), probes={"etcd-01": probe})


def block_third(error: EtcdFlowsError) -> Evidence:
    return with_state("runs, runs, stopped", blocking_errors={THIRD.name: error})


def change_data_dirs(conditions: str, *changes: dict[str, Any]) -> Evidence:
    state = make_state(conditions)
    facts = {
        name: replace(facts, data_dir=replace(facts.data_dir, **change))
        for (name, facts), change in zip(state.facts.items(), changes, strict=True)
    }
    return Evidence(build_cluster_state(CLUSTER, facts, views=state.views))


def change_member_list(conditions: str, entries: tuple[MemberListEntry, ...]) -> Evidence:
    state = make_state(conditions)
    views = {name: replace(view, members=entries) for name, view in state.views.items()}
    return Evidence(build_cluster_state(CLUSTER, state.facts, views=views, listed=() if views else entries))


def ask_client_ports(leader_id: str) -> Evidence:
    """Two members respond with this leader."""
    views = {
        name: replace(view, status=replace(view.status, leader_id=leader_id))
        for name, view in make_state("runs, runs, off").views.items()
    }
    return Evidence.from_client_ports(CLUSTER, views, {THIRD.name: HostUnreachable("no response")})


def observe_without_certificates(monkeypatch: pytest.MonkeyPatch) -> Evidence:
    yesterday = datetime.now(UTC) - timedelta(days=1)
    monkeypatch.setattr("tasks.health.advice.network.host_cert_expiries", lambda *_: {"peer": yesterday})
    return observe("stalled, stalled, stalled")


def observe_clocks(conditions: str, *days_ahead: float, certificate_age_days: int = 0) -> Evidence:
    """The hosts' clocks are ahead of this machine's, and their peer certificates are valid for a year."""
    state, issued = make_state(conditions), datetime.now(UTC) - timedelta(days=certificate_age_days)
    certificate = create_ca_certificate(ec.generate_private_key(ec.SECP256R1()), "prod-a", 365, issued)
    facts = dict(state.facts)
    for host, days in zip(HOSTS, days_ahead, strict=True):
        path = host_cert_path(host, "peer")
        file = replace(facts[host.name].file(path), content=certificate.public_bytes(Encoding.PEM))
        files = {**facts[host.name].files, path: file}
        facts[host.name] = replace(facts[host.name], clock_offset=days * 86400, files=files)
    return Evidence(replace(state, facts=facts))


def on_control_plane(state: ClusterState) -> ClusterState:
    """Return the state with an API server on the first host."""
    pod = StaticPod("/etc/kubernetes/manifests/kube-apiserver.yaml", False, "kube-apiserver", {}, {}, "")
    return replace(state, facts={**state.facts, "etcd-01": replace(state.facts["etcd-01"], static_pods=(pod,))})


def observe_control_plane(conditions: str) -> Evidence:
    return Evidence(on_control_plane(make_state(conditions)))


def observe_other_tool(conditions: str, existing: str, name: str, **changes: Any) -> Evidence:
    """Another tool runs the members, and these facts of one host differ; `failure` and `environ` are its service's."""
    state, kind = make_state(conditions), "static-pod" if existing == KUBEADM_MANIFEST_PATH else "systemd"
    hosts = tuple(replace(host, existing=existing, service=cast(Any, kind)) for host in HOSTS)
    cluster = replace(CLUSTER, hosts=hosts, etcd=CLUSTER.etcd.model_copy(update={"existing": existing}))
    service_changes = {key: changes.pop(key) for key in ("failure", "environ") if key in changes}
    facts = replace(state.facts[name], service=replace(state.facts[name].service, **service_changes), **changes)
    return Evidence(replace(state, cluster=cluster, facts={**state.facts, name: facts}))


def observe_copied_manifest(conditions: str, data_dir: str = "/var/lib/etcd") -> Evidence:
    """The manifest of etcd-02 mounts ``data_dir``, and its copy mounts the directory of the cluster file."""
    copy = StaticPod(f"{KUBEADM_MANIFEST_PATH}.bak", False, "etcd", {"data-dir": "/a"}, {"/a": "/var/lib/etcd"}, "")
    pods = (replace(copy, path=KUBEADM_MANIFEST_PATH, mounts={"/a": data_dir}), copy)
    evidence = observe_other_tool(conditions, KUBEADM_MANIFEST_PATH, "etcd-02", static_pods=pods)
    host, facts = evidence.cluster.host("etcd-02"), evidence.state.facts["etcd-02"]
    blocking_errors = dict(zip([host.name], static_pod_errors(host, facts), strict=False))
    return Evidence(replace(evidence.state, blocking_errors=blocking_errors))


def observe_certificates(expiries: dict[str, datetime], *outdated_programs: str) -> Evidence:
    certificates = {THIRD.name: NodeCertificates(expiries, outdated_programs)}
    return observe("runs, runs, runs", kubernetes_certificates=certificates)


LONG_AGO = datetime(2020, 1, 1, tzinfo=UTC)
SERVED = DataCopy(CopyId("etcd-01:/var/lib/etcd"), "member", "c", 1, 5, 0.0, cluster_revision=5, host="etcd-01")
ROOT_OWNS_FILES = {"owner": "etcd", "file_owners": ("etcd", "root")}
MOVED_ENTRIES = tuple(replace(entry, peer_urls=(f"https://192.0.2.{n}:2380",)) for n, entry in enumerate(ENTRIES))
HEAD = DataCopy(CopyId("20261222T000000Z-6f3a9c1e"), "backup", "c", 1, 9, 0.0)
EXAMPLES: dict[str, Evidence | Callable[[pytest.MonkeyPatch], Evidence]] = {
    "locked": observe("held, held, held", lock_owner="disaster-restore"),
    "programs-missing": with_state(
        "runs, runs, runs", facts={THIRD.name: replace(HEALTHY_STATE.facts[THIRD.name], missing_tools=("sed",))}
    ),
    "login-failed": with_state("stalled, stalled, off", member_errors={"etcd-01": LoginFailed("no", remedy="fix")}),
    "auth-refused": with_state("stalled, stalled, off", member_errors={"etcd-01": AccessDenied("no such user")}),
    "members-not-asked": block_third(EtcdctlUnusable("it is not root's", remedy="install one")),
    "no-response": observe("off, off, off"),
    "clock-wrong": observe_clocks("runs, runs, runs", 0, 0, 400),
    "started-by-hand": block_third(StartedByHand("in tmux").with_steps([NextStep("stop", "Stop it")])),
    "database-locked": block_third(DatabaseLocked("bbolt has locked it")),
    "data-dir-changed": block_third(DataDirChanged("it is elsewhere", remedy="set it again")),
    "node-reset": observe_control_plane("runs, runs, new"),
    "host-key-untrusted": block_third(
        UntrustedHostKey(
            HostKeyTrust(THIRD.name, THIRD.address, 22, None, Path("known_hosts"), accept_new=False),
            SshPublicKey("ssh-ed25519", b"key"),
            (),
        )
    ),
    "host-blocked": observe("runs, runs, foreign"),
    "disk-not-mounted": observe("runs, runs, unmounted"),
    "disk-unwritable": observe("runs, runs, read-only"),
    "address-missing": probe_third("exits", addresses=frozenset({"127.0.0.1", "192.0.2.7"})),
    "setup-refused": observe_other_tool(
        "runs, runs, exits", "etcd.service", THIRD.name, failure="flag provided but not defined: -a"
    ),
    "upgrade-refused": observe_other_tool(
        "runs, runs, exits", "etcd.service", THIRD.name, failure="detected disallowed custom content in v2store"
    ),
    "port-taken": probe_third("exits", sockets=(ListeningSocket(THIRD.address, 2380, 77, "nginx"),)),
    "files-of-another-user": change_data_dirs("runs, runs, exits", {}, {}, ROOT_OWNS_FILES),
    "process-frozen": probe_third("stalled", process=replace(OLD_PROCESS, is_frozen=True)),
    "disk-stalled": probe_third("stalled", process=replace(OLD_PROCESS, is_blocked=True)),
    "connections-exhausted": probe_third("stalled", process=replace(OLD_PROCESS, connections_by_client={"a": 250})),
    "member-copied": change_data_dirs(
        "runs, runs, stalled", *({"ids": EtcdIds(id_, "c")} for id_ in ("a0", "a1", "a1"))
    ),
    "two-clusters": observe("runs, runs, alone"),
    "certificates-invalid": observe_without_certificates,
    "peers-unreachable": observe(
        "stalled, stalled, emptied", blocked_connections=(Finding("error", "", "does not reach", "etcd-01", "allow"),)
    ),
    "newer-data-elsewhere": observe("runs, runs, emptied", missing_data=MissingData((HEAD,), SERVED)),
    "addresses-changed": change_member_list("stalled, stalled, stalled", MOVED_ENTRIES),
    "voters-not-in-file": change_member_list("runs, runs, runs", (*ENTRIES, STRANGER)),
    "voter-never-started": change_member_list("stalled, stalled, emptied", (*ENTRIES, STRANGER)),
    "never-served": observe("never started, never started, never started"),
    "restore-interrupted": observe("runs, prepared, prepared"),
    "state-file-missing": with_state(
        "runs, runs, runs",
        observed=HEALTHY_STATE.observed._replace(hosts=tuple(h._replace(runs=0) for h in HEALTHY_STATE.observed.hosts)),
    ),
    "not-installed": observe("reinstalled, reinstalled, reinstalled"),
    "programs-too-old": Evidence(make_state_with_versions("too-old 3.6.17, too-old 3.6.17, too-old 3.6.17")),
    "setup-differs": with_state("runs, runs, exits", drift={THIRD.name: [DRIFT]}),
    "member-stopped": observe("runs, stopped, emptied"),
    "member-exits": probe_third("exits"),
    "voter-missing": observe("runs, runs, stalled", wrong_voters=Membership(ENTRIES, frozenset({"a0", "a1"}))),
    "client-port-blocked": probe_third("stalled", process=OLD_PROCESS, loopback_port="serves", client_port="none"),
    "peers-refuse": observe("runs, runs, stalled", handshakes=(Handshake("etcd-03", "etcd-01", "refused", "bad"),)),
    "member-busy": probe_third("stalled", process=replace(OLD_PROCESS, age_seconds=4)),
    "log-behind-database": probe_single_member(has_leader=True),
    "member-silent": probe_third("stalled", process=OLD_PROCESS),
    "no-leader": ask_client_ports("0"),
    "member-corrupt": observe("runs, runs, corrupt"),
    "corrupt-without-majority": Evidence(make_state("runs, runs, runs", alarms=["alarm:CORRUPT"])),
    "alarm-left-over": compare_during_alarm("runs, runs, runs", THIRD.name, "aaa"),
    "database-full": Evidence(make_state("runs, runs, runs", alarms=[f"memberID:{0xA0} alarm:NOSPACE"])),
    "data-differs": observe("runs, runs, runs", data_difference=DataDifference(Finding("error", "", "", THIRD.name))),
    "cut-off-from-here": Evidence(
        build_cluster_state(
            CLUSTER, {"etcd-01": HEALTHY_STATE.facts["etcd-01"]}, views={"etcd-01": HEALTHY_STATE.views["etcd-01"]}
        )
    ),
    "majority-unreachable": observe("runs, off, off"),
    "host-unreachable": observe("runs, runs, off"),
    "member-unreachable": ask_client_ports("a0"),
    "clients-stopped": observe("runs, runs, emptied", pending_hooks=("start the clients",), are_hooks_due=True),
    "learner-not-in-file": change_member_list("runs, runs, emptied", (*ENTRIES, replace(STRANGER, learner=True))),
    "member-not-listed": observe("runs, runs, removed"),
    "member-without-data": observe("runs, runs, damaged"),
    "control-plane-unfinished": observe("runs, runs, runs", unfinished_nodes=("etcd-01",)),
    "members-held": observe("held, held, held"),
    "majority-without-data": observe("runs, damaged, emptied"),
    "no-usable-data": observe("damaged, damaged, emptied"),
    "hosts-new": observe("new, new, new"),
    "no-data": observe("emptied, emptied, new", backup=BACKUP),
    "restore-unfinished": observe("runs, runs, runs", pending_hooks=("start the clients",)),
    "data-missing": observe("runs, runs, runs", missing_data=MissingData((HEAD,))),
    "voter-left-over": observe(
        "runs, runs, runs", wrong_voters=Membership(ENTRIES, frozenset({"a0", "a1", "a2", "f"}))
    ),
    "member-misnamed": change_member_list("runs, runs, runs", (replace(ENTRIES[0], name=THIRD.name), *ENTRIES[1:])),
    "manifest-copied": observe_copied_manifest("runs, runs, runs"),
    "kubernetes-certificates-expired": observe_certificates({"scheduler.conf": LONG_AGO}),
    "api-server-down": observe("runs, runs, runs", api_servers={"etcd-01": ApiServerStatus("failing")}),
    "controllers-not-restarted": observe_certificates({}, "kube-scheduler"),
    "member-error": observe("runs, runs, runs", health_errors=(Finding("error", "database", "full", None, "raise"),)),
    "unknown": with_state("runs, runs, runs", quorum=None),
    "healthy": observe("runs, runs, runs"),
}


def test_each_row_has_a_name_of_its_own_and_an_example() -> None:
    assert [diagnosis.name for diagnosis in DIAGNOSES] == list(EXAMPLES)


@pytest.mark.parametrize("name", EXAMPLES)
def test_a_state_gets_its_row_and_only_the_flows_that_the_row_names(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    example = EXAMPLES[name]
    advice = diagnose(example(monkeypatch) if callable(example) else example)
    assert advice.diagnosis == name, advice.text
    (remedy,) = (diagnosis.remedy for diagnosis in DIAGNOSES if diagnosis.name == name)
    named_commands = set(re.findall("`(.*?)`", remedy))
    assert advice.flows <= named_commands
    assert bool(advice.steps) != advice.is_healthy


@pytest.mark.parametrize(
    "conditions",
    [
        "stalled, stalled, stalled",
        "stalled, stalled, emptied",
        "stalled, stalled, damaged",
        "exits, exits, exits",
        "exits, restarting, emptied",
        "runs, exits, emptied",
    ],
)
def test_no_restore_is_offered_while_a_majority_has_data_in_which_no_damage_was_seen(conditions: str) -> None:
    advice = diagnose(observe(conditions, backup=BACKUP))
    assert advice.flows <= {"bootstrap-cluster"}
    assert "review" in advice.step_kinds


@pytest.mark.parametrize("conditions", ["exits, exits, emptied", "runs, exits, off", "stalled, stalled, emptied"])
def test_a_setup_that_differs_is_repaired_although_another_member_needs_more(conditions: str) -> None:
    evidence = with_state(conditions, drift={"etcd-02": [DRIFT]})
    assert diagnose(evidence).diagnosis == "setup-differs"


@pytest.mark.parametrize(
    ("conditions", "blamed", "data", "diagnosis", "damaged"),
    [
        ("runs, runs, runs", "etcd-03", "aab", "member-corrupt", ["etcd-03"]),
        ("runs, runs, runs", "etcd-02", "baa", "member-corrupt", ["etcd-01"]),
        ("runs, runs, runs", "", "baa", "member-corrupt", ["etcd-01"]),
        ("runs, runs, runs", "etcd-02", "---", "member-corrupt", ["etcd-02"]),
        ("runs, runs, stopped", "etcd-03", "aa-", "member-corrupt", ["etcd-03"]),
        ("runs, runs, runs", "etcd-02", "abc", "corrupt-without-majority", []),
        ("runs, runs, off", "etcd-02", "aa-", "host-unreachable", []),
        ("runs, runs, stopped", "etcd-02", "aa-", "member-without-data", ["etcd-03"]),
        ("runs, runs, removed", "etcd-02", "aa-", "member-not-listed", []),
        ("runs, runs, runs", "", "aaa", "alarm-left-over", []),
    ],
)
def test_a_corrupt_alarm_is_believed_only_about_members_that_were_not_compared(
    conditions: str, blamed: str, data: str, diagnosis: str, damaged: list[str]
) -> None:
    evidence = compare_during_alarm(conditions, blamed, data)
    assert (diagnose(evidence).diagnosis, list(evidence.damaged_members)) == (diagnosis, damaged)


@pytest.mark.parametrize(
    ("days_ahead", "certificate_age_days", "headline"),
    [
        ((0, 400, 0), 0, "WRONG CLOCK: the time on etcd-02 is 400 d ahead of this machine."),
        ((0, -3, 0), 0, "WRONG CLOCK: the time on etcd-02 is 3 d behind this machine."),
        ((-730, -730.00001, -729.99999), 730, "WRONG CLOCK: the time on this machine is 730 d ahead of all hosts."),
        ((730, 730, 730), -730, "WRONG CLOCK: the time on this machine is 730 d behind all hosts."),
        ((0, 3, 0), 0, "healthy (3/3 members)"),
        ((0, 3, 0), 400, "healthy (3/3 members)"),  # expired by all clocks, which is another matter
    ],
)
def test_a_clock_is_the_cause_if_it_decides_whether_a_certificate_is_valid(
    days_ahead: tuple[float, ...], certificate_age_days: int, headline: str
) -> None:
    evidence = observe_clocks("runs, runs, runs", *days_ahead, certificate_age_days=certificate_age_days)
    assert diagnose(evidence).headline == headline


def test_a_higher_quota_is_advised_if_there_is_no_history_to_compact() -> None:
    state = make_state("runs, runs, runs", alarms=[f"memberID:{0xA0} alarm:NOSPACE"])
    assert diagnose(Evidence(state, is_full_without_history=True)).flow == "bootstrap-cluster"


@pytest.mark.parametrize(
    ("last", "has_history", "expected", "offers_quota"),
    [
        ("runs", True, "they are LOST", True),
        ("off", True, "they are LOST", False),
        ("off", False, "set etcd.quota to", False),
    ],
)
def test_the_advice_for_a_full_database_without_a_store_names_what_helps_and_what_it_costs(
    last: str, has_history: bool, expected: str, offers_quota: bool
) -> None:
    state = make_state(f"runs, runs, {last}", alarms=[f"memberID:{0xA0} alarm:NOSPACE"])
    advice = diagnose(Evidence(state, is_full_without_history=not has_history))
    assert expected in advice.steps[0].text
    assert (advice.flow == "maintain-cluster") == has_history
    assert any("double etcd.quota" in step.text for step in advice.alternatives) == offers_quota


def test_another_tool_gets_a_quota_in_bytes_and_only_after_all_members_are_back() -> None:
    cluster = observe_other_tool("runs, runs, off", KUBEADM_MANIFEST_PATH, "etcd-01").cluster
    remedy = format_still_full_remedy(cluster, 2 << 30, [THIRD.name])
    assert "first bring etcd-03 back, and then raise --quota-backend-bytes to 4294967296 " in remedy


def test_each_restore_that_is_offered_during_a_corrupt_alarm_accepts_it() -> None:
    sides = (DataSide(("etcd-01",), 9, 0), DataSide(("etcd-02",), 9, 0))
    evidence = compare_during_alarm("runs, runs, stopped", THIRD.name, "ab-")
    advice = diagnose(replace(evidence, data_difference=DataDifference(Finding("error", "data", "they differ"), sides)))
    assert ["--accept corrupt" in str(step.command) for step in advice.alternatives] == [True, True]


@pytest.mark.parametrize(
    ("conditions", "kinds"), [("runs, runs, stalled", ["run"]), ("stalled, stalled, emptied", ["wait"])]
)
def test_no_bootstrap_waits_for_an_election_if_it_would_be_refused(conditions: str, kinds: list[str]) -> None:
    probes = dict.fromkeys(("etcd-01", "etcd-03"), MemberProbe(process=replace(OLD_PROCESS, age_seconds=4)))
    assert [step.kind for step in diagnose(observe(conditions, probes=probes)).steps] == kinds


def test_a_corrupt_alarm_is_not_cleared_if_a_later_comparison_has_found_a_difference() -> None:
    difference = DataDifference(Finding("error", "", "", THIRD.name))
    evidence = replace(compare_during_alarm("runs, runs, runs", "", "aaa"), data_difference=difference)
    assert diagnose(evidence).diagnosis == "data-differs"


@pytest.mark.parametrize(("differs", "diagnosis"), [(False, "member-copied"), (True, "data-differs")])
def test_a_stopped_copy_is_rebuilt_only_when_the_others_agree(*, differs: bool, diagnosis: str) -> None:
    """replace-member refuses while they have different data."""
    evidence = change_data_dirs("runs, runs, stopped", *({"ids": EtcdIds(id_, "c")} for id_ in ("a0", "a1", "a1")))
    difference = DataDifference(Finding("error", "", "", "etcd-01")) if differs else None
    assert diagnose(replace(evidence, data_difference=difference)).diagnosis == diagnosis


def test_a_corrupt_alarm_is_not_healthy_because_of_a_learner_that_is_not_in_the_file() -> None:
    state = compare_during_alarm("runs, runs, runs", "", "aaa").state
    assert state.quorum
    quorum = replace(state.quorum, members=(*ENTRIES, replace(STRANGER, learner=True)))
    assert diagnose(Evidence(replace(state, quorum=quorum))).diagnosis == "alarm-left-over"


@pytest.mark.parametrize("damage", [{"database_header": b"garbage"}, {"is_log_header_damaged": True}])
def test_damage_in_the_files_is_seen_without_a_start(damage: dict[str, Any]) -> None:
    assert diagnose(change_data_dirs("runs, runs, stopped", {}, {}, damage)).diagnosis == "member-without-data"


@pytest.mark.parametrize("metrics", [{"has_leader": False}, {"has_leader": True, "is_applying": True}])
def test_a_single_member_that_lacks_votes_or_replays_its_log_is_not_restored(metrics: dict[str, bool]) -> None:
    assert diagnose(probe_single_member(**metrics)).diagnosis == "member-silent"


@pytest.mark.parametrize(
    ("failure", "damage", "has_log", "options"),
    [
        ("discovery failed: walpb: crc mismatch", {}, True, "--accept no-checksum "),
        ("", {"is_log_header_damaged": True}, True, "--accept no-checksum "),
        ("", {}, False, "--accept no-checksum "),
        ("invalid database", {}, True, ""),
        ("discovery failed: walpb: crc mismatch", {"database_header": b"garbage"}, True, ""),
    ],
)
def test_a_database_without_a_checksum_is_accepted_only_if_its_log_alone_is_unusable(
    failure: str, damage: dict[str, Any], has_log: bool, options: str
) -> None:
    state = make_state("damaged", cluster=make_cluster(1))
    facts = state.facts["etcd-01"]
    data_dir = replace(facts.data_dir, all=(replace(facts.data_dir.all[0], log=has_log),), **damage)
    service = replace(facts.service, failure=failure, rejects_data=bool(failure))
    state = build_cluster_state(state.cluster, {"etcd-01": replace(facts, data_dir=data_dir, service=service)})
    advice = diagnose(Evidence(state, backup=BACKUP))
    assert str(advice.command) == f"etcd-flows disaster-restore prod-a {options}--plan"


def test_a_member_is_rebuilt_if_its_state_file_names_another_directory_than_that_with_its_data() -> None:
    advice = diagnose(change_data_dirs("runs, runs, stopped", {}, {}, {"path": "/var/lib/etcd/other"}))
    assert [step.command.name for step in advice.steps if step.command] == ["replace-member"]
    assert "its state file names" in str(advice.details)


def test_a_changed_data_dir_is_advised_the_value_that_it_had() -> None:
    host = replace(THIRD, paths=replace(THIRD.paths, data_dir="/srv/etcd"))
    (error,) = moved_data_dir_errors(host, HEALTHY_STATE.facts[THIRD.name])
    assert str(error.remedy).startswith(f"set data_dir: {THIRD.paths.data_dir} again")


def test_the_restart_that_corrects_a_name_is_not_refused_for_that_name() -> None:
    assert require_healthy_cluster(cast(Evidence, EXAMPLES["member-misnamed"]).state)


def test_an_unknown_cause_is_reported_with_the_last_error_and_with_what_was_not_looked_at() -> None:
    advice = diagnose(probe_third("stalled", process=OLD_PROCESS, loopback_port="none", last_error="it is odd"))
    last_error, observations = map(str, advice.details)
    assert last_error == "etcd-03: its last error: it is odd"
    assert ("loopback port: no answer" in observations, "metrics: not read" in observations) == (True, True)


def test_members_that_serve_on_the_loopback_port_have_lost_no_quorum() -> None:
    probe = MemberProbe(process=OLD_PROCESS, loopback_port="serves", client_port="none")
    evidence = observe("stalled, stalled, stalled", probes={host.name: probe for host in HOSTS})
    assert "QUORUM LOST" not in diagnose(evidence).headline


SURVIVOR = replace(SERVED, name=CopyId("etcd-03:/var/lib/etcd"), revision=12, cluster_revision=None, host=THIRD.name)
KEEP_SERVED = "--accept current-data --confirm prod-a"


@pytest.mark.parametrize(
    ("conditions", "heads", "restored", "keeping"),
    [
        ("alone, emptied, stalled", (HEAD, SURVIVOR), SURVIVOR.name, f"add-member prod-a etcd-02 {KEEP_SERVED}"),
        # The empty cluster has passed the survivor's revision.
        ("alone, emptied, stalled", (), f"{THIRD.name}:", f"add-member prod-a etcd-02 {KEEP_SERVED}"),
        ("runs, runs, stalled", (SURVIVOR,), SURVIVOR.name, f"replace-member prod-a etcd-03 {KEEP_SERVED}"),
        ("runs, runs, emptied", (HEAD,), HEAD.name, "snapshot-backup prod-a --accept current-data"),
    ],
)
def test_no_member_joins_a_cluster_that_may_lack_newer_data_before_a_person_has_chosen(
    conditions: str, heads: tuple[DataCopy, ...], restored: str, keeping: str
) -> None:
    advice = diagnose(observe(conditions, missing_data=MissingData(heads, SERVED) if heads else None, backup=BACKUP))
    first, *_, last = (str(step.command) for step in advice.alternatives)
    assert (advice.diagnosis, advice.step_kinds) == ("newer-data-elsewhere", {"choose"})
    assert (restored in first, last) == (True, f"etcd-flows {keeping}")


@pytest.mark.parametrize(
    ("heads", "compared_members", "first_source", "unknown_members"),
    [
        ((HEAD,), ("etcd-01", "etcd-02"), "etcd-03:", ["etcd-03"]),
        ((HEAD,), ("etcd-01", "etcd-02", "etcd-03"), HEAD.name, []),
        ((SURVIVOR,), ("etcd-01", "etcd-03"), SURVIVOR.name, ["etcd-02"]),
        ((HEAD, replace(SURVIVOR, revision=7)), ("etcd-01", "etcd-03"), "etcd-02:", ["etcd-02"]),
    ],
)
def test_a_survivor_whose_revision_is_unknown_is_named_and_offered_before_a_backup(
    heads: tuple[DataCopy, ...], compared_members: tuple[str, ...], first_source: str, unknown_members: list[str]
) -> None:
    advice = diagnose(observe("alone, stalled, stalled", missing_data=MissingData(heads, SERVED, compared_members)))
    assert first_source in str(advice.alternatives[0].command)
    assert re.findall(r"not compared: (\S+)", " ".join(map(str, advice.details))) == unknown_members


def test_a_damaged_survivor_is_not_offered_before_a_backup() -> None:
    advice = diagnose(observe("alone, emptied, damaged", missing_data=MissingData((HEAD,), SERVED, ("etcd-01",))))
    assert HEAD.name in str(advice.alternatives[0].command)


def test_writes_of_a_cluster_with_a_lower_revision_do_not_delay_a_repair() -> None:
    missing_data = MissingData((replace(HEAD, revision=SERVED.revision - 1),), SERVED)
    assert diagnose(observe("runs, runs, emptied", missing_data=missing_data)).flow == "replace-member"


@pytest.mark.parametrize(
    ("revision", "flows"),
    [
        (SERVED.revision + 1, ["disaster-restore", "snapshot-backup"]),
        (SERVED.revision - 1, ["snapshot-backup", "disaster-restore"]),
    ],
)
def test_the_first_choice_keeps_the_data_with_the_higher_revision(revision: int, flows: list[str]) -> None:
    missing_data = MissingData((replace(HEAD, revision=revision),), SERVED)
    advice = diagnose(observe("runs, runs, runs", missing_data=missing_data))
    assert [step.command.name for step in advice.alternatives] == flows


@pytest.mark.parametrize(
    ("conditions", "stake"),
    [
        ("runs, runs, runs", ""),
        ("runs, runs, emptied", "2 of 3 members are seen to serve; one more failure may stop the cluster"),
        ("runs, runs, alone", ""),
        ("emptied, emptied, emptied", "no client is served; whatever was written after the newest backup is lost"),
        ("runs, emptied, emptied", "clients can't write until a majority of the members serves again"),
    ],
)
def test_the_advice_says_what_the_quorum_means_for_clients(conditions: str, stake: str) -> None:
    assert diagnose(observe(conditions, backup=BACKUP)).stake == stake


def test_members_with_equal_ids_that_each_lead_themselves_are_separate_clusters() -> None:
    state = make_state("alone, alone, alone")
    view = state.views["etcd-01"]
    views = {name: replace(view, status=replace(view.status, name=name)) for name in state.views}
    advice = diagnose(Evidence(build_cluster_state(CLUSTER, state.facts, views=views)))
    assert str(advice.headline).startswith("3 CLUSTERS")
    assert advice.flows == {"disaster-restore"}


@pytest.mark.parametrize(("is_listed", "kinds"), [(True, ["run", "join"]), (False, ["join"])])
def test_a_reset_node_joins_after_its_member_was_removed(is_listed: bool, kinds: list[str]) -> None:
    evidence = observe_control_plane("runs, runs, new")
    if not is_listed:
        evidence = Evidence(replace(evidence.state, quorum=make_state("runs, runs, removed").quorum))
    assert [step.kind for step in diagnose(evidence).steps] == kinds


@pytest.mark.parametrize(
    ("files", "commands"),
    [
        (["admin.conf"], ["certs renew all"]),
        (["kubelet.conf"], ["kubeconfig kubelet"]),
        (["admin.conf", "kubelet.conf"], ["certs renew all", "kubeconfig kubelet"]),
    ],
)
def test_the_kubelet_gets_its_own_renewal(files: list[str], commands: list[str]) -> None:
    advice = diagnose(observe_certificates(dict.fromkeys(files, LONG_AGO)))
    assert re.findall("certs renew all|kubeconfig kubelet", str(advice.text)) == commands


@pytest.mark.parametrize(
    ("conditions", "command"),
    [
        ("alone, stalled, new", "etcd-flows disaster-restore prod-a --dead etcd-03 --plan"),
        ("stalled, new, new", "etcd-flows disaster-restore prod-a --dead etcd-02 --dead etcd-03 --plan"),
        ("stalled, stopped, new", ""),
    ],
)
def test_a_reset_node_does_not_join_before_the_others_serve_the_newest_data(conditions: str, command: str) -> None:
    advice = diagnose(observe_control_plane(conditions))
    assert (advice.diagnosis, advice.steps[0].kind, str(advice.command)) == ("node-reset", "stop", command)


def test_the_member_of_a_lost_node_is_removed_and_not_replaced() -> None:
    advice = diagnose(observe_control_plane("runs, runs, off"))
    assert (advice.diagnosis, advice.flows) == ("host-unreachable", {"etcdctl"})


@pytest.mark.parametrize(
    ("conditions", "is_moved"),
    [
        ("runs, runs, off", False),
        ("runs, runs, stopped", False),
        ("runs, runs, emptied", False),
        ("runs, stopped, runs", True),
        ("emptied, runs, emptied", True),
    ],
)
@pytest.mark.parametrize("data_dir", ["/var/lib/etcd", "/var/lib/restored"], ids=["the same data", "other data"])
def test_a_copy_of_a_manifest_is_not_moved_while_the_quorum_needs_its_member(
    conditions: str, is_moved: bool, data_dir: str
) -> None:
    advice = advise_with_blockers(replace(observe_copied_manifest(conditions, data_dir), backup=BACKUP))
    assert ("etcd.yaml.bak" in advice.text) == is_moved, advice.text
    assert ("whose data was written last" in advice.text) == (is_moved and data_dir != "/var/lib/etcd")


@pytest.mark.parametrize(
    ("certificate", "join"),
    [
        ("/etc/etcd/pki/peer.crt", f"--name etcd-03 --bind-address {THIRD.address} --version"),
        ("/etc/ssl/etcd/ssl/member-a.pem", "Copy /etc/ssl/etcd/ssl from etcd-01 to etcd-03"),
        ("/srv/peer.pem", "Set up etcd on etcd-03 as on etcd-01"),
    ],
)
def test_the_member_of_a_reinstalled_host_is_removed_before_its_tool_joins_it(certificate: str, join: str) -> None:
    settings = {"ETCD_PEER_CERT_FILE": certificate}
    removal, joining = diagnose(
        observe_other_tool("runs, runs, new", "etcd.service", "etcd-01", environ=settings)
    ).steps
    assert "member remove" in str(removal.command)
    assert join in joining.text


@pytest.mark.parametrize(
    ("conditions", "has_moved", "is_removed"),
    [("runs, runs, exits", True, True), ("runs, off, exits", True, False), ("runs, runs, exits", False, False)],
    ids=["a new address", "without a quorum", "another listener"],
)
def test_a_member_of_another_tool_joins_again_only_if_it_has_moved_and_the_others_serve(
    conditions: str, has_moved: bool, is_removed: bool
) -> None:
    old_address, new_address = (THIRD.address, "192.0.2.99") if has_moved else ("192.0.2.99", THIRD.address)
    failure = f"discovery failed: listen tcp {old_address}:2380: bind: cannot assign requested address"
    state = observe_other_tool(conditions, "etcd.service", THIRD.name, failure=failure).state
    addresses: Any = dict.fromkeys(("address", "peer_address", "listen_address", "peer_listen_address"), new_address)
    cluster = replace(state.cluster, hosts=(*state.cluster.hosts[:2], replace(state.cluster.hosts[2], **addresses)))
    probes = {THIRD.name: MemberProbe(addresses=frozenset({new_address}))}
    advice = diagnose(Evidence(replace(state, cluster=cluster), probes=probes))
    assert f"etcd-03 lacks its address {old_address}" in advice.headline
    assert ("etcdctl" in advice.flows) == is_removed


@pytest.mark.parametrize(
    ("closed_count", "backup", "is_down"), [(3, BACKUP, True), (2, BACKUP, True), (1, BACKUP, False), (3, None, False)]
)
def test_without_a_login_the_cluster_is_down_if_most_members_refuse_connections(
    closed_count: int, backup: NewestBackup | None, is_down: bool
) -> None:
    errors = {
        host.name: classify_ssh_error(AuthenticationException(), SshTarget(host.name, host.address, "ops"))
        for host in HOSTS
    }
    state = build_cluster_state(CLUSTER, {}, errors)
    advice = diagnose(Evidence(state, closed_members=tuple(errors)[:closed_count], backup=backup))
    assert str(advice.headline).startswith("THE CLUSTER SEEMS TO BE DOWN") == is_down
    assert str(advice.text).count("login as ops was refused") == 1


LOST_STORE = StoreElsewhere("local", Path("/backups"))


@pytest.mark.parametrize(
    ("conditions", "errors", "command"),
    [
        ("emptied, emptied, emptied", [LOST_STORE], "disaster-restore prod-a --store offsite --plan"),
        ("runs, emptied, emptied", [LOST_STORE], "disaster-restore prod-a --store offsite --plan"),
        ("new, new, new", [LOST_STORE], "bootstrap-cluster prod-a --from-snapshot latest --store offsite --plan"),
        ("new, new, new", [LOST_STORE, StoreError("azure does not respond")], "check-cluster prod-a"),
    ],
)
def test_a_store_on_another_machine_is_left_out_once_all_others_can_be_read(
    conditions: str, errors: list[StoreError], command: str
) -> None:
    advice = diagnose(observe(conditions, backup=replace(BACKUP, stores=("offsite",), unreadable=tuple(errors))))
    assert str(advice.command) == f"etcd-flows {command}"


@pytest.mark.parametrize("conditions", ["runs, off, off", "new, new, new"])
def test_old_members_are_declared_off_only_after_the_step_that_removes_them(conditions: str) -> None:
    old_member = ManifestMember(id="beef", name="old", peer_urls=STRANGER.peer_urls, client_urls=(), learner=False)
    text = str(diagnose(observe(conditions, backup=replace(BACKUP, members=(old_member,)))).text)
    assert text.index("from the network for good") < text.index("--accept old-members-off")
