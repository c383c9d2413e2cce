"""What ``etcd-flows init`` writes about an etcd that another tool has set up."""

from contextlib import suppress

import pytest

from deployments.cli.cluster_file_text import render_cluster_file
from deployments.cli.discover import DiscoveredEtcd, parse_discovered_etcd
from deployments.cli.etcdctl_variables import read_endpoint_urls, render_certificate_section, render_login_section
from deployments.cli.ssh_config import SshConfigEntry, split_destination
from tasks.errors import InputError
from tests.support.cli.outputs import invoke
from tests.support.config.cluster_files import parse_cluster_text
from tests.support.hosts.setting_sources import format_process_sources

KUBEADM = """ETCD_ADVERTISE_CLIENT_URLS=https://10.0.0.21:2379
ETCD_DATA_DIR=/var/lib/etcd
ETCD_INITIAL_ADVERTISE_PEER_URLS=https://10.0.0.21:2380
ETCD_LISTEN_CLIENT_URLS=https://127.0.0.1:2379,https://10.0.0.21:2379
ETCD_LISTEN_METRICS_URLS=http://127.0.0.1:2381
ETCD_NAME=cp-1
"""
POD = "0::/kubepods.slice/kubepods-burstable.slice/kubepods-burstable-podd9a.slice/cri-containerd-4be8.scope"
MANIFEST = "/etc/kubernetes/manifests/etcd.yaml"
KUBESPRAY = """ETCD_DATA_DIR=/var/lib/etcd
ETCD_ADVERTISE_CLIENT_URLS=https://10.0.0.21:2379
ETCD_INITIAL_ADVERTISE_PEER_URLS=https://10.9.0.21:2380
ETCD_LISTEN_METRICS_URLS=http://10.0.0.21:2390
ETCD_NAME=etcd1
"""
BY_HAND = """ETCD_NAME=db
ETCD_DATA_DIR=/srv/etcd
ETCD_ADVERTISE_CLIENT_URLS=https://etcd.example.com:2379
ETCD_INITIAL_ADVERTISE_PEER_URLS=https://etcd.example.com:4002
"""


def describe_etcd(text: str) -> DiscoveredEtcd | None:
    """The lines are a control group, a manifest, and the variables of the process."""
    group, manifest, *variables = text.splitlines()
    return parse_discovered_etcd("\n".join([group, manifest, *format_process_sources(variables)]))


@pytest.mark.parametrize(
    ("discovery_output", "expected"),
    [
        (
            f"{POD}\n{MANIFEST}\n{KUBEADM}",
            ["{name: cp-1, address: 10.0.0.21}", f"existing: {MANIFEST} "],
        ),
        (f"0::/system.slice/b4a2f72c6f4ed074\n{MANIFEST}\n{KUBEADM}", [f"existing: {MANIFEST} "]),
        (
            f"0::/system.slice/etcd.service\n\n{KUBESPRAY}",
            [
                "{name: etcd1, address: 10.0.0.21, peer_address: 10.9.0.21, metrics_port: 2390}",
                "existing: etcd.service ",
            ],
        ),
        (
            f"0::/system.slice/db.service\n\n{BY_HAND}",
            [
                "{name: db, address: etcd.example.com, peer_port: 4002, data_dir: /srv/etcd, "
                "ssh: {address: 10.0.0.21}}",
                "existing: db.service ",
            ],
        ),
        (
            f"0::/system.slice/db.service\n\n{BY_HAND.replace('https:', 'http:')}",
            ["existing: db.service ", "  client_scheme: http\n", "  peer_scheme: http\n"],
        ),
        (f"{POD}\n\n{KUBEADM}", ["endpoints: ['https://10.0.0.21:2379']"]),
        (f"0::/system.slice/docker-4be8c1.scope\n\n{KUBEADM}", ["endpoints: ['https://10.0.0.21:2379']"]),
    ],
    ids=["kubeadm", "cgroupsPerQOS: false", "kubespray", "by hand", "without TLS", "rke2", "Docker"],
)
def test_the_generated_cluster_file_describes_the_running_etcd(discovery_output: str, expected: list[str]) -> None:
    discovered = describe_etcd(discovery_output)
    assert discovered
    text = render_cluster_file(
        "prod-a", {"cp-1": SshConfigEntry("10.0.0.21", "root")}, "/srv/backups", {"cp-1": discovered}, certificate=True
    )
    for line in [*expected, "client_certificate: {ca: prod-a-ca.crt, cert: prod-a-client.crt, key: prod-a-client.key}"]:
        assert line in text


@pytest.mark.parametrize(
    ("host", "member"),
    [("10.0.0.11", "etcd-01"), ("ubuntu@10.0.0.11:2222", "etcd-01"), ("ubuntu@db1.example.com", "db1")],
)
def test_members_are_named_without_the_user_and_port_of_the_login(host: str, member: str) -> None:
    text = render_cluster_file("prod-a", {host: SshConfigEntry("10.0.0.11", "ubuntu")}, "/srv/backups")
    assert [host.name for host in parse_cluster_text(text).cluster.hosts] == [member]


@pytest.mark.parametrize(
    ("destination", "parts"),
    [
        ("db", ("", "db", "")),
        ("ssh://ops@corp@db:2222", ("ops@corp", "db", "2222")),
        ("fd00::1", ("", "fd00::1", "")),
        ("ops@[fd00::1]:2222", ("ops", "fd00::1", "2222")),
    ],
)
def test_a_destination_is_split_as_ssh_does(destination: str, parts: tuple[str, str, str]) -> None:
    assert split_destination(destination) == parts


def test_an_etcd_on_localhost_is_described_only_on_its_own_machine() -> None:
    discovered = describe_etcd("0::/system.slice/etcd.service\n\nETCD_NAME=db")
    assert discovered
    existing = {"db": discovered}
    assert "address: localhost" in render_cluster_file("a", {"db": SshConfigEntry("localhost", "root")}, "/b", existing)
    with pytest.raises(InputError, match="advertises http://localhost:2379"):
        render_cluster_file("a", {"db": SshConfigEntry("10.0.0.21", "root")}, "/b", existing)


def test_without_an_etcd_there_is_nothing_to_describe() -> None:
    assert parse_discovered_etcd("") is None


@pytest.mark.parametrize(
    "discovery_output",
    [
        f"{POD}\n{MANIFEST}\n{KUBEADM}ETCD_DATA_DIR=/var/lib/etcd/${{TOKEN:-x}}",
        f"{POD}\n{MANIFEST}\n{KUBEADM}ETCD_NAME=${{TOKEN}}",
        f"{POD}\n/etc/${{TOKEN}}/etcd.yaml\n{KUBEADM}",
        f"0::/system.slice/${{TOKEN}}.service\n\n{KUBEADM}",
        f"{POD}\n\n{KUBEADM}ETCD_ADVERTISE_CLIENT_URLS='https://${{TOKEN}}.example.com:2379'",
    ],
    ids=["data directory", "name", "manifest", "unit", "endpoint"],
)
def test_a_host_gets_nothing_of_our_environment_into_the_cluster_file(discovery_output: str) -> None:
    with suppress(ValueError, InputError):  # to refuse it is fine
        discovered = describe_etcd(discovery_output)
        assert discovered
        logins = {"cp-1": SshConfigEntry("10.0.0.21", "root")}
        text = render_cluster_file("prod-a", logins, "/srv/backups", {"cp-1": discovered}, certificate=True)
        assert "hunter2" not in repr(parse_cluster_text(text, {"TOKEN": "hunter2"}).cluster)


@pytest.mark.parametrize(
    ("variables", "expected_urls"),
    [
        ({}, ["http://127.0.0.1:2379"]),
        ({"ENDPOINTS": "a:2379,https://b:2379/"}, ["http://a:2379", "https://b:2379"]),
        ({"ENDPOINTS": "a:2379", "CACERT": "ca.crt"}, ["https://a:2379"]),
        ({"ENDPOINTS": "a:2379", "INSECURE_TRANSPORT": "false"}, ["https://a:2379"]),
    ],
)
def test_endpoints_get_the_scheme_that_etcdctl_would_use(variables: dict[str, str], expected_urls: list[str]) -> None:
    assert read_endpoint_urls({f"ETCDCTL_{name}": value for name, value in variables.items()}) == expected_urls


@pytest.mark.parametrize(
    ("name", "value"),
    [("ENDPOINTS", "unix:///run/etcd.sock"), ("DISCOVERY_SRV", "example.com"), ("INSECURE_SKIP_TLS_VERIFY", "true")],
)
def test_a_variable_that_a_cluster_file_cannot_express_is_named(name: str, value: str) -> None:
    with pytest.raises(InputError, match=f"ETCDCTL_{name}"):
        read_endpoint_urls({f"ETCDCTL_{name}": value})


def test_without_a_ca_the_trust_store_of_the_machine_is_used(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", __file__)
    assert render_certificate_section({}, ["https://a:2379"]) == [f"client_certificate: {{ca: {__file__}}}"]


@pytest.mark.parametrize(
    ("variables", "reference"),
    [
        ({"ETCDCTL_USER": "root", "ETCDCTL_PASSWORD": "hunter2"}, "env:ETCDCTL_PASSWORD"),
        ({"ETCDCTL_USER": "root:hunter2"}, "env:ETCDCTL_USER"),
    ],
)
def test_the_password_becomes_a_reference(variables: dict[str, str], reference: str) -> None:
    assert render_login_section(variables) == [f"client_login: {{user: root, password: {reference}}}"]


def test_an_invalid_name_is_refused_before_any_question_and_names_no_file() -> None:
    result = invoke(["init", "Prod_B", "10.0.0.11"])
    assert result.exit_code == 2
    assert "'Prod_B' can't be the name of a cluster" in result.output
    assert "Prod_B.yaml" not in result.output
