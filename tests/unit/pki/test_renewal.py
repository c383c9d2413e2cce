from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tasks.base.config.cluster import Cluster
from tasks.base.config.etcd import build_common_name
from tasks.base.config.hosts import ClientCertificate
from tasks.base.local.state_dir import lock_directory
from tasks.errors import MultipleErrors, PkiError, Refused
from tasks.machines.hosts.facts import FileFact
from tasks.machines.pki.authority import CertificateAuthority, create_ca, parse_ca
from tasks.machines.pki.certificates import (
    HOST_CERT_NAMES,
    certificate_sans,
    create_ca_certificate,
    host_sans,
    new_certificate_builder,
    sign_certificate,
)
from tasks.machines.pki.client import ensure_client_certificate
from tasks.machines.pki.host_specs import host_cert_specs
from tasks.machines.pki.plan import PkiPlan, plan_certificates
from tasks.machines.pki.removal import removable_pki_files
from tasks.machines.pki.renewal import (
    RENEW_AT_HALF_LIFETIME,
    host_cert_expiries,
    host_cert_path,
    host_key_path,
    is_due_for_renewal,
    member_cert_expiries,
    pki_write_marker_path,
)
from tasks.machines.pki.writing import (
    WriteCertificates,
    finish_pki_write_script,
    issue_and_write_certificates,
    pki_files_to_write,
)
from tests.support.pki.factory import NOW, InMemoryDisk, make_cluster, make_host, make_pki


class InMemoryHosts:
    """Three hosts in memory and the operator's state directory."""

    def __init__(self, state: Path) -> None:
        self.cluster = make_cluster(state)
        self.disks = {host.name: InMemoryDisk(host) for host in self.cluster.hosts}
        self.authority: CertificateAuthority | None = None

    def plan(self, cluster: Cluster | None = None, **time: float) -> PkiPlan:
        facts = {name: disk.facts() for name, disk in self.disks.items()}
        return plan_certificates(cluster or self.cluster, facts, self.authority, now=NOW + timedelta(**time))

    def converge(self, cluster: Cluster | None = None, **time: float) -> PkiPlan:
        plan = self.plan(cluster, **time)
        if self.authority is None:
            self.authority = AUTHORITY
        for step in plan.steps:
            self.disks[step.host].apply(as_write_action(step.action), self.authority, now=NOW + timedelta(**time))
        return plan


AUTHORITY: CertificateAuthority
OTHER: CertificateAuthority


@pytest.fixture(scope="module", autouse=True)
def _authorities(tmp_path_factory: pytest.TempPathFactory) -> None:
    global AUTHORITY, OTHER
    base = tmp_path_factory.mktemp("ca")
    AUTHORITY = create_ca(make_pki(base / "a"), "prod-a", NOW)
    OTHER = create_ca(make_pki(base / "b"), "prod-b", NOW)


@pytest.fixture
def bare_hosts(tmp_path: Path) -> InMemoryHosts:
    return InMemoryHosts(tmp_path)


@pytest.fixture
def ready_hosts(bare_hosts: InMemoryHosts) -> InMemoryHosts:
    bare_hosts.converge()
    return bare_hosts


def as_write_action(action: object) -> WriteCertificates:
    assert isinstance(action, WriteCertificates)
    return action


def issued_names(plan: PkiPlan) -> dict[str, list[str]]:
    return {step.host: [leaf.name for leaf in as_write_action(step.action).leaves] for step in plan.steps}


def refusal_text(bare_hosts: InMemoryHosts, cluster: Cluster | None = None) -> str:
    with pytest.raises((Refused, MultipleErrors)) as excinfo:
        bare_hosts.plan(cluster)
    assert excinfo.value.exit_code == 3
    assert "what to do" in str(excinfo.value)
    return str(excinfo.value)


def test_bare_hosts_get_all_certificates_and_a_second_run_changes_nothing(bare_hosts: InMemoryHosts) -> None:
    plan = bare_hosts.converge()
    assert plan.authority.create
    assert issued_names(plan) == {name: list(HOST_CERT_NAMES) for name in bare_hosts.disks}
    assert plan.steps[0].summary.startswith("issue all certificates")
    second_plan = bare_hosts.plan()
    assert (second_plan.authority.create, second_plan.authority.adopt, second_plan.steps) == (False, None, ())
    modes = {
        path.rpartition("/")[2]: (file.mode, f"{file.owner}:{file.group}")
        for path, file in bare_hosts.disks["etcd-01"].files.items()
    }
    assert modes["server.key"] == modes["peer.key"] == (0o640, "root:etcd")
    assert modes["etcdctl-etcd-client.key"] == modes["metrics-etcd-client.key"] == (0o600, "root:root")
    assert modes["ca.crt"] == modes["server.crt"] == (0o644, "root:root")
    assert "ca.key" not in modes


@pytest.mark.parametrize(
    ("offset", "wrong"),
    [(-200.0, ""), (-600.0, "10 min ahead of etcd-02"), (900.0, ""), (600 * 86400.0, "600 d behind etcd-02")],
)
def test_no_certificates_are_issued_with_dates_that_are_wrong_on_a_host(
    bare_hosts: InMemoryHosts, offset: float, wrong: str
) -> None:
    facts = {name: disk.facts() for name, disk in bare_hosts.disks.items()}
    facts["etcd-02"] = replace(facts["etcd-02"], clock_offset=offset)
    if not wrong:
        assert plan_certificates(bare_hosts.cluster, facts, None, now=NOW).steps
        return
    with pytest.raises(Refused, match=wrong):
        plan_certificates(bare_hosts.cluster, facts, None, now=NOW)
    bare_hosts.converge()
    facts = {name: replace(disk.facts(), clock_offset=offset) for name, disk in bare_hosts.disks.items()}
    assert not plan_certificates(bare_hosts.cluster, facts, bare_hosts.authority, now=NOW).steps, (
        "nothing is issued, nothing refused"
    )


def test_the_ca_key_is_copied_to_the_hosts_only_if_configured(bare_hosts: InMemoryHosts) -> None:
    cluster = make_cluster(bare_hosts.cluster.pki.state_dir, ca_key="hosts")
    bare_hosts.converge(cluster)
    assert bare_hosts.disks["etcd-02"].files["/etc/etcd/pki/ca.key"].mode == 0o600
    assert bare_hosts.plan(cluster).steps == ()
    assert "private key is on etcd-01, etcd-02, etcd-03" in bare_hosts.plan().notes[0]


def test_names_and_organizations_are_etcdadms(bare_hosts: InMemoryHosts) -> None:
    subjects = {
        leaf.name: (leaf.common_name, leaf.organization)
        for leaf in host_cert_specs(bare_hosts.cluster.hosts[0], bare_hosts.cluster)
    }
    assert subjects == {
        "server": ("etcd-01", None),
        "peer": ("etcd-01", None),
        "etcdctl-etcd-client": ("etcd-01-etcdctl", "system:masters"),
        "apiserver-etcd-client": ("etcd-01-kube-apiserver-etcd-client", "system:masters"),
        "metrics-etcd-client": ("etcd-01-metrics", None),
    }


def test_sans_are_canonical_unique_and_without_wildcard_addresses() -> None:
    host = make_host(
        "Etcd_1",
        "2001:DB8::1",
        peer_address="p.example.org.",
        listen_address="0.0.0.0",
        peer_listen_address="fe80::1%eth0",
    )
    expected = ("etcd_1", "2001:db8::1", "p.example.org", "fe80::1", "127.0.0.1", "::1", "localhost", "10.9.8.7")
    assert host_sans(host, ("10.9.8.7", "::1")) == expected


@given(st.text("ab-.", min_size=1, max_size=200), st.sampled_from(["", "-kube-apiserver-etcd-client"]))
def test_common_name_fits_and_keeps_its_end(name: str, suffix: str) -> None:
    common_name = build_common_name(name, suffix)
    assert len(common_name) <= 64
    assert common_name.endswith(suffix)
    assert (common_name == name + suffix) == (len(name + suffix) <= 64)


@settings(max_examples=60, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.data())
def test_after_an_interruption_only_unfinished_pairs_are_issued(
    ready_hosts: InMemoryHosts, data: st.DataObject
) -> None:
    """Some pairs are gone; their renewal is interrupted; the next run issues exactly what is left."""
    disk = InMemoryDisk(ready_hosts.disks["etcd-01"].host, dict(ready_hosts.disks["etcd-01"].files))
    damaged = data.draw(st.sets(st.sampled_from(HOST_CERT_NAMES), min_size=1))
    for name in damaged:
        del disk.files[host_cert_path(disk.host, name)], disk.files[host_key_path(disk.host, name)]
    facts = {name: other.facts() for name, other in ready_hosts.disks.items()}

    def plan() -> PkiPlan:
        return plan_certificates(ready_hosts.cluster, {**facts, disk.host.name: disk.facts()}, AUTHORITY, now=NOW)

    (step,) = plan().steps
    assert [leaf.name for leaf in as_write_action(step.action).leaves] == [
        name for name in HOST_CERT_NAMES if name in damaged
    ]
    writes = 1 + 2 * len(damaged)
    operations = data.draw(st.integers(0, writes))
    disk.apply(as_write_action(step.action), AUTHORITY, operations=operations)
    intact_names = [name for name in HOST_CERT_NAMES if name in damaged][: max(0, operations - 1 - len(damaged))]
    (left,) = plan().steps
    unfinished = [name for name in HOST_CERT_NAMES if name in damaged and name not in intact_names]
    assert [leaf.name for leaf in as_write_action(left.action).leaves] == unfinished
    if operations == writes:
        assert left.summary == "remove the marker of an earlier run"
    disk.apply(as_write_action(left.action), AUTHORITY)
    assert plan().steps == ()


@settings(max_examples=30, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.data())
def test_a_new_key_with_an_old_certificate_is_issued_again(ready_hosts: InMemoryHosts, data: st.DataObject) -> None:
    disk = InMemoryDisk(ready_hosts.disks["etcd-01"].host, dict(ready_hosts.disks["etcd-01"].files))
    more_sans = make_cluster(ready_hosts.cluster.pki.state_dir, extra_sans=("vip.example.org",))
    facts = {name: other.facts() for name, other in ready_hosts.disks.items()}

    def step_of(cluster: Cluster) -> WriteCertificates | None:
        plan = plan_certificates(cluster, {**facts, disk.host.name: disk.facts()}, AUTHORITY, now=NOW)
        return next((as_write_action(step.action) for step in plan.steps if step.host == "etcd-01"), None)

    action = step_of(more_sans)
    assert action is not None
    assert [leaf.name for leaf in action.leaves] == ["server", "peer"]
    operations = data.draw(st.integers(1, 5))  # marker, two keys, two certificates
    disk.apply(action, AUTHORITY, operations=operations)
    left = step_of(data.draw(st.sampled_from([more_sans, ready_hosts.cluster])))
    assert left is not None
    assert [leaf.name for leaf in left.leaves] == ["server", "peer"][max(0, operations - 3) :]


def test_missing_sans_are_shown_in_the_plan_and_added(ready_hosts: InMemoryHosts) -> None:
    plan = ready_hosts.plan(make_cluster(ready_hosts.cluster.pki.state_dir, extra_sans=("10.9.9.9",)))
    assert issued_names(plan) == {name: ["server", "peer"] for name in ready_hosts.disks}
    assert "+ SAN 10.9.9.9" in plan.steps[0].changes
    assert plan.steps[0].why == "server, peer: names or addresses are missing"
    fewer_sans = make_cluster(
        ready_hosts.cluster.pki.state_dir, [replace(ready_hosts.cluster.hosts[0], peer_address="10.1.0.1")]
    )
    ready_hosts.disks = {"etcd-01": ready_hosts.disks["etcd-01"]}
    ready_hosts.converge(fewer_sans)
    certificate = x509.load_pem_x509_certificate(
        ready_hosts.disks["etcd-01"].files["/etc/etcd/pki/peer.crt"].content or b""
    )
    assert {"10.0.0.11", "10.1.0.1"} <= set(certificate_sans(certificate))


def test_certificates_are_renewed_in_their_last_week_and_only_by_a_valid_ca(ready_hosts: InMemoryHosts) -> None:
    assert ready_hosts.plan(days=357).steps == ()
    assert "expires on" in ready_hosts.plan(days=359).steps[0].why
    assert "expired on" in ready_hosts.plan(days=366).steps[0].why
    with pytest.raises(
        PkiError, match=r"the CA is not valid before .* but the clock of this machine shows 2026-08-01 11"
    ):
        ready_hosts.plan(hours=-1)
    with pytest.raises(PkiError, match=r"the CA expired on .*"):
        ready_hosts.plan(days=3650)
    ready_hosts.converge(days=366)
    assert "not valid yet" in ready_hosts.plan(days=365).steps[0].why


@pytest.mark.parametrize(
    ("days", "new_days", "later", "due"),
    [
        (365, 365, 180, False),
        (365, 365, 185, True),
        (20, 365, 0, True),
        (365, 20, 180, False),
        (9999, 365, 3600, False),
    ],
)
def test_renewal_is_due_at_half_of_the_longer_lifetime(
    bare_hosts: InMemoryHosts, days: int, new_days: int, later: int, due: bool
) -> None:
    """The lifetime of a new certificate counts, too; nothing is due if the CA expires at the same time."""
    leaf = replace(host_cert_specs(bare_hosts.cluster.hosts[0], bare_hosts.cluster)[0], days=days)
    certificate = x509.load_pem_x509_certificate(AUTHORITY.issue(leaf, NOW).cert_pem)
    assert (
        is_due_for_renewal(certificate, new_days, AUTHORITY.cert, NOW + timedelta(days=later), RENEW_AT_HALF_LIFETIME)
        == due
    )


@pytest.mark.parametrize("days", [1, 3, 7, 20])
def test_short_lived_certificates_do_not_renew_forever(bare_hosts: InMemoryHosts, days: int) -> None:
    cluster = make_cluster(bare_hosts.cluster.pki.state_dir, leaf_days=days)
    bare_hosts.converge(cluster)
    assert bare_hosts.plan(cluster).steps == ()
    assert bare_hosts.plan(cluster, days=days * 0.9).steps != ()


def test_a_lost_key_is_issued_again_but_a_lost_certificate_is_refused(ready_hosts: InMemoryHosts) -> None:
    disk = ready_hosts.disks["etcd-01"]
    key = disk.files.pop("/etc/etcd/pki/peer.key")
    assert issued_names(ready_hosts.plan()) == {"etcd-01": ["peer"]}
    assert ready_hosts.plan().steps[0].why == "peer: the private key is missing"
    disk.files["/etc/etcd/pki/peer.key"] = key
    del disk.files["/etc/etcd/pki/peer.crt"], ready_hosts.disks["etcd-02"].files["/etc/etcd/pki/peer.key"]
    assert refusal_text(ready_hosts).count("private key without its certificate") == 1


@pytest.mark.parametrize("marker", [b"", b"server " + b"0" * 64 + b"\n"])
@pytest.mark.parametrize("key", [True, False])
def test_foreign_certificate_is_never_replaced(ready_hosts: InMemoryHosts, key: bool, marker: bytes) -> None:
    disk = ready_hosts.disks["etcd-02"]
    foreign_certificate = OTHER.issue(host_cert_specs(disk.host, ready_hosts.cluster)[0], NOW)
    disk.put("/etc/etcd/pki/server.crt", foreign_certificate.cert_pem)
    disk.put(pki_write_marker_path(disk.host), marker)
    if not key:
        del disk.files["/etc/etcd/pki/server.key"]
    text = refusal_text(ready_hosts)
    assert text.startswith("etcd-02: /etc/etcd/pki/server.crt: CN=etcd-02")
    assert "O=prod-b" in text


@pytest.mark.parametrize(
    ("name", "fact", "message"),
    [
        ("server.crt", FileFact("", "link", 0o777), "symbolic link"),
        ("server.key", FileFact("", "dir", 0o700), "a directory"),
        ("peer.crt", FileFact("", "file", 0o600, "root", "root", 9), "could not be read"),
        ("ca.crt", FileFact("", "file", 0o644, "root", "root", 3, None, b"abc"), "no readable PEM"),
    ],
)
def test_unreadable_and_irregular_files_are_refused(
    ready_hosts: InMemoryHosts, name: str, fact: FileFact, message: str
) -> None:
    path = f"/etc/etcd/pki/{name}"
    ready_hosts.disks["etcd-01"].files[path] = replace(fact, path=path)
    assert message in refusal_text(ready_hosts)


def test_all_conflicts_are_reported_together(ready_hosts: InMemoryHosts) -> None:
    for name in ("etcd-01", "etcd-03"):
        del ready_hosts.disks[name].files["/etc/etcd/pki/peer.crt"]
    text = refusal_text(ready_hosts)
    assert "etcd-01: " in text
    assert "etcd-03: " in text


def test_a_host_with_another_ca_is_refused_unless_it_also_trusts_ours(ready_hosts: InMemoryHosts) -> None:
    ready_hosts.disks["etcd-01"].put("/etc/etcd/pki/ca.crt", OTHER.cert_pem)
    assert "the operator's CA is CN=etcd,O=prod-a" in refusal_text(ready_hosts)
    ready_hosts.authority = None
    assert "do not agree on a CA" in refusal_text(ready_hosts)
    ready_hosts.authority = AUTHORITY
    ready_hosts.disks["etcd-01"].put("/etc/etcd/pki/ca.crt", OTHER.cert_pem + AUTHORITY.cert_pem)
    assert ready_hosts.plan().steps == ()  # a bundle that holds ours will do
    disk = ready_hosts.disks["etcd-01"]
    disk.put("/etc/etcd/pki/server.crt", OTHER.issue(host_cert_specs(disk.host, ready_hosts.cluster)[0], NOW).cert_pem)
    assert ready_hosts.plan().steps == (), "another machine is replacing the CA: a restore from here still works"
    facts = {name: disk.facts() for name, disk in ready_hosts.disks.items()}
    with pytest.raises(Refused, match=r"copy that machine.s state directory"):
        plan_certificates(ready_hosts.cluster, facts, AUTHORITY, now=NOW, renew_at=RENEW_AT_HALF_LIFETIME)


def test_hosts_ca_is_adopted_without_its_key(ready_hosts: InMemoryHosts) -> None:
    ready_hosts.authority = None
    plan = ready_hosts.plan()
    assert (plan.authority.create, plan.authority.adopt, plan.steps) == (False, AUTHORITY.cert_pem, ())
    assert "no certificate can be renewed" in plan.notes[0]
    ready_hosts.authority = parse_ca(AUTHORITY.cert_pem, "x")
    assert ready_hosts.plan().steps == ()
    ready_hosts.disks["etcd-03"].files.clear()
    ca_without_key = parse_ca(AUTHORITY.cert_pem, "x")
    for ready_hosts.authority in (None, ca_without_key):
        text = refusal_text(ready_hosts)
        assert f"the private key of the CA is required, but not in {ready_hosts.cluster.pki.state_dir}" in text
        assert "If the key is lost, replace the CA: etcd-flows rotate-ca" in text
    ready_hosts.disks["etcd-02"].put("/etc/etcd/pki/ca.key", b"never seen", 0o600)
    assert "copy ca.crt and ca.key from etcd-02:/etc/etcd/pki" in refusal_text(ready_hosts)
    ready_hosts.authority = replace(ca_without_key, has_key_file=True)  # planning does not ask for the passphrase
    assert issued_names(ready_hosts.plan()) == {"etcd-03": list(HOST_CERT_NAMES)}
    ready_hosts.disks = {name: InMemoryDisk(disk.host) for name, disk in ready_hosts.disks.items()}
    ready_hosts.authority = ca_without_key
    assert "If the key is lost, delete ca.crt there" in refusal_text(ready_hosts), "no host trusts the old CA any more"


def test_a_certificate_of_an_intermediate_ca_is_kept(ready_hosts: InMemoryHosts) -> None:
    """As Vault issues them: the intermediate CA's certificate follows the leaf's in the file."""
    host, begin, end = ready_hosts.cluster.hosts[0], OTHER.cert.not_valid_before_utc, OTHER.cert.not_valid_after_utc
    assert OTHER.key
    assert AUTHORITY.key
    builder = new_certificate_builder(OTHER.cert.subject, AUTHORITY.cert.subject, OTHER.key, begin, end)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    intermediate = sign_certificate(builder, AUTHORITY.key).public_bytes(Encoding.PEM)
    leaf = OTHER.issue(host_cert_specs(host, ready_hosts.cluster)[0], NOW).cert_pem
    ready_hosts.disks[host.name].put(host_cert_path(host, "server"), leaf + intermediate)
    assert ready_hosts.plan().steps == ()
    ready_hosts.disks[host.name].put(host_cert_path(host, "server"), leaf)
    assert "add that CA's certificate to the end" in refusal_text(ready_hosts)


def test_certificates_whose_ca_cannot_be_found_are_refused(ready_hosts: InMemoryHosts) -> None:
    ready_hosts.authority = None
    for disk in ready_hosts.disks.values():
        del disk.files["/etc/etcd/pki/ca.crt"]
    assert "whose certificate was not found here or on a host" in refusal_text(ready_hosts)


def test_a_leaf_certificate_is_not_adopted_as_the_ca(bare_hosts: InMemoryHosts) -> None:
    for disk in bare_hosts.disks.values():
        disk.put(
            "/etc/etcd/pki/ca.crt", AUTHORITY.issue(host_cert_specs(disk.host, bare_hosts.cluster)[0], NOW).cert_pem
        )
    assert "do not agree" in refusal_text(bare_hosts)
    bare_hosts.cluster = make_cluster(bare_hosts.cluster.pki.state_dir, bare_hosts.cluster.hosts[:1])
    assert "not a CA certificate" in refusal_text(bare_hosts)


@pytest.mark.parametrize(
    ("name", "change", "line"),
    [
        ("server.key", {"mode": 0o644}, "~ /etc/etcd/pki/server.key: 0644 root:etcd -> 0640 root:etcd"),
        ("server.key", {"group": "users"}, "~ /etc/etcd/pki/server.key: 0640 root:users -> 0640 root:etcd"),
        ("etcdctl-etcd-client.key", {"mode": 0o604}, "0604 root:root -> 0600 root:root"),
        ("peer.crt", {"owner": "eve"}, "0644 eve:root -> 0644 root:root"),
        ("", {"mode": 0o700}, "~ /etc/etcd/pki: 0700 -> 0755"),
        ("", {"mode": 0o777}, "~ /etc/etcd/pki: 0777 -> 0755"),
    ],
)
def test_wrong_owners_and_modes_are_corrected(
    ready_hosts: InMemoryHosts, name: str, change: dict[str, object], line: str
) -> None:
    disk = ready_hosts.disks["etcd-01"]
    path = f"/etc/etcd/pki/{name}".rstrip("/")
    disk.files[path] = replace(disk.files[path], **change)  # type: ignore[arg-type]
    (step,) = ready_hosts.converge().steps
    assert line in step.changes[0]
    assert step.why == ""
    assert not as_write_action(step.action).needs_ca_key
    assert ready_hosts.plan().steps == ()


def test_owners_do_not_matter_where_we_are_not_root(ready_hosts: InMemoryHosts) -> None:
    disk = ready_hosts.disks["etcd-01"]
    disk.host = replace(disk.host, connection="local", ssh=disk.host.ssh.replace(sudo="none"))
    disk.login = "me"
    cluster = make_cluster(ready_hosts.cluster.pki.state_dir, [disk.host])
    disk.files = {path: replace(fact, owner="me", group="me") for path, fact in disk.files.items()}
    ready_hosts.disks = {"etcd-01": disk}
    assert ready_hosts.plan(cluster).steps == ()
    disk.files["/etc/etcd/pki/peer.key"] = replace(disk.files["/etc/etcd/pki/peer.key"], mode=0o666)
    (step,) = ready_hosts.plan(cluster).steps
    assert "chown" not in finish_pki_write_script(as_write_action(step.action))


def test_files_are_written_marker_then_keys_then_certificates(bare_hosts: InMemoryHosts) -> None:
    action = as_write_action(
        bare_hosts.plan(make_cluster(bare_hosts.cluster.pki.state_dir, ca_key="hosts")).steps[0].action
    )
    files_to_write = pki_files_to_write(
        action, AUTHORITY, [(leaf, AUTHORITY.issue(leaf, NOW)) for leaf in action.leaves]
    )
    names = [file.path.rpartition("/")[2] for file in files_to_write]
    keys, certs = [f"{name}.key" for name in HOST_CERT_NAMES], [f"{name}.crt" for name in HOST_CERT_NAMES]
    assert names == [".writing", "ca.key", "ca.crt", *keys, *certs]
    assert "PRIVATE" not in repr(files_to_write)
    assert all(b"PRIVATE" not in file.content for file in files_to_write if file.mode & 0o004)
    assert "PRIVATE" not in action.fingerprint()


def test_a_plan_for_another_ca_is_not_applied(ready_hosts: InMemoryHosts) -> None:
    ready_hosts.disks["etcd-01"].files.pop("/etc/etcd/pki/peer.key")
    action = as_write_action(ready_hosts.plan().steps[0].action)
    with pytest.raises(PkiError, match="the CA has changed since the plan was created"):
        issue_and_write_certificates(None, action, OTHER, now=NOW)  # type: ignore[arg-type]


def test_different_sans_give_different_fingerprints(ready_hosts: InMemoryHosts) -> None:
    more_sans = make_cluster(ready_hosts.cluster.pki.state_dir, extra_sans=("a.b",))
    other = make_cluster(ready_hosts.cluster.pki.state_dir, extra_sans=("a.c",))
    first, same_action, different = (
        as_write_action(ready_hosts.plan(cluster).steps[0].action).fingerprint()
        for cluster in (more_sans, more_sans, other)
    )
    assert first == same_action
    assert first != different


def test_expiries_leave_out_absent_files_and_are_none_for_unreadable_ones(ready_hosts: InMemoryHosts) -> None:
    disk = ready_hosts.disks["etcd-01"]
    disk.put("/etc/etcd/pki/peer.crt", b"broken")
    del disk.files["/etc/etcd/pki/metrics-etcd-client.crt"]
    expiries = host_cert_expiries(disk.host, disk.facts())
    assert list(expiries) == ["ca", "server", "peer", "etcdctl-etcd-client", "apiserver-etcd-client"]
    assert expiries["server"] == NOW + timedelta(days=365)
    assert expiries["peer"] is None


def test_a_members_expiries_include_the_client_certificate_of_the_cluster_file(
    ready_hosts: InMemoryHosts, tmp_path: Path
) -> None:
    path = tmp_path / "client.crt"
    certificate = create_ca_certificate(ec.generate_private_key(ec.SECP256R1()), "client", 3, NOW)
    path.write_bytes(certificate.public_bytes(Encoding.PEM))
    cluster = replace(ready_hosts.cluster, client_certificate=ClientCertificate(ca=path, cert=path, key=path))
    expiries = member_cert_expiries(cluster, ready_hosts.disks["etcd-01"].facts())
    assert expiries["client"] == NOW + timedelta(days=3)


def test_the_operator_certificate_is_reissued_only_if_expiring_or_mismatched(tmp_path: Path) -> None:
    settings_ = make_pki(tmp_path / "s")
    authority = create_ca(settings_, "prod-a", NOW)
    files = ensure_client_certificate(settings_, authority, NOW)
    first = files.cert.read_bytes()
    assert {path.stat().st_mode & 0o777 for path in (files.cert, files.key)} == {0o600}
    ensure_client_certificate(settings_, replace(authority, key=None), NOW + timedelta(days=330))
    assert files.cert.read_bytes() == first
    ensure_client_certificate(settings_, authority, NOW + timedelta(days=336))
    second = files.cert.read_bytes()
    assert second != first
    files.cert.write_bytes(first)  # as if killed between the two files
    ensure_client_certificate(settings_, authority, NOW)
    assert files.cert.read_bytes() not in (first, second)
    files.cert.write_bytes(OTHER.issue(host_cert_specs(make_host(), make_cluster(tmp_path))[2], NOW).cert_pem)
    with pytest.raises(Refused, match="was not signed by"):
        ensure_client_certificate(settings_, authority, NOW)
    files.cert.unlink()
    with pytest.raises(PkiError, match="not in the state directory"):
        ensure_client_certificate(settings_, replace(authority, key=None), NOW)


@pytest.mark.timeout(30)
def test_a_valid_operator_certificate_is_used_while_another_process_has_the_lock(tmp_path: Path) -> None:
    pki = make_pki(tmp_path / "s")
    authority = create_ca(pki, "prod-a", NOW)
    files = ensure_client_certificate(pki, authority, NOW)
    with lock_directory(pki.state_dir):
        assert ensure_client_certificate(pki, authority, NOW) == files


def test_only_certificates_that_the_hosts_ca_signed_are_removable(ready_hosts: InMemoryHosts) -> None:
    disk = ready_hosts.disks["etcd-01"]
    all_paths = [f"/etc/etcd/pki/{name}{end}" for name in HOST_CERT_NAMES for end in (".key", ".crt")]
    removable = removable_pki_files(ready_hosts.cluster, disk.host, disk.facts())
    assert list(removable) == [*all_paths, "/etc/etcd/pki/ca.crt"]  # ca.crt last: it identifies the other files
    disk.put("/etc/etcd/pki/server.crt", OTHER.issue(host_cert_specs(disk.host, ready_hosts.cluster)[0], NOW).cert_pem)
    del disk.files["/etc/etcd/pki/peer.crt"]
    disk.put(pki_write_marker_path(disk.host), b"")
    kept_paths = {
        "/etc/etcd/pki/server.crt",
        "/etc/etcd/pki/server.key",
        "/etc/etcd/pki/peer.crt",
        "/etc/etcd/pki/peer.key",
    }
    left = [path for path in all_paths if path not in kept_paths]
    removable = removable_pki_files(ready_hosts.cluster, disk.host, disk.facts())
    assert list(removable) == [*left, pki_write_marker_path(disk.host), "/etc/etcd/pki/ca.crt"]
    disk.files.clear()
    assert removable_pki_files(ready_hosts.cluster, disk.host, disk.facts()) == ()


def test_the_only_copy_of_the_ca_key_is_never_removable(bare_hosts: InMemoryHosts, tmp_path: Path) -> None:
    cluster = make_cluster(tmp_path / "s", ca_key="hosts")
    bare_hosts.converge(cluster)
    disk = bare_hosts.disks["etcd-01"]
    path = "/etc/etcd/pki/ca.key"
    assert not {path, "/etc/etcd/pki/ca.crt"} & set(removable_pki_files(cluster, disk.host, disk.facts()))
    create_ca(cluster.pki, cluster.name, NOW)
    assert path not in removable_pki_files(cluster, disk.host, disk.facts())  # the operator's is of another CA
    (tmp_path / "s" / "ca.crt").write_bytes(AUTHORITY.cert_pem)
    (tmp_path / "s" / "ca.key").write_bytes(AUTHORITY.key_pem())
    assert removable_pki_files(cluster, disk.host, disk.facts())[-2:] == (path, "/etc/etcd/pki/ca.crt")
