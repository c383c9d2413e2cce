import pytest

from tasks.errors import InputError
from tasks.machines.hosts.env_file import parse_env_file
from tasks.machines.install.config import render_config_files, render_etcd_env, unsupported_setting_errors
from tests.support.config import etcd_specs as specs

ETCDADM_ORDER = [
    "ETCD_NAME",
    "ETCD_INITIAL_ADVERTISE_PEER_URLS",
    "ETCD_LISTEN_PEER_URLS",
    "ETCD_CLIENT_CERT_AUTH",
    "ETCD_PEER_CERT_FILE",
    "ETCD_PEER_KEY_FILE",
    "ETCD_PEER_TRUSTED_CA_FILE",
    "ETCD_ADVERTISE_CLIENT_URLS",
    "ETCD_LISTEN_CLIENT_URLS",
    "ETCD_PEER_CLIENT_CERT_AUTH",
    "ETCD_CERT_FILE",
    "ETCD_KEY_FILE",
    "ETCD_TRUSTED_CA_FILE",
    "ETCD_STRICT_RECONFIG_CHECK",
]


def render_env(version: str = "3.6.16", member: object = None, **changes: object) -> dict[str, str]:
    host = member or specs.make_host()
    return parse_env_file(render_etcd_env(specs.make_cluster(host, version=version, **changes), host))  # type: ignore[arg-type]


def test_etcdadms_settings_come_first_in_its_order() -> None:
    cluster = specs.make_cluster()
    names = list(parse_env_file(render_etcd_env(cluster, cluster.hosts[0])))
    assert names[: len(ETCDADM_ORDER)] == ETCDADM_ORDER


def test_a_member_gets_its_own_name_and_urls() -> None:
    cluster = specs.make_cluster()
    settings = parse_env_file(render_etcd_env(cluster, cluster.hosts[1]))
    assert settings["ETCD_NAME"] == "etcd-02"
    assert settings["ETCD_LISTEN_CLIENT_URLS"] == "https://10.0.0.12:2379,https://127.0.0.1:2379"
    assert settings["ETCD_LISTEN_PEER_URLS"] == "https://10.0.0.12:2380"
    assert settings["ETCD_LISTEN_METRICS_URLS"] == "http://127.0.0.1:2381"
    assert settings["ETCD_CLIENT_CERT_AUTH"] == settings["ETCD_PEER_CLIENT_CERT_AUTH"] == "true"
    assert "ETCD_SNAPSHOT_COUNT" not in settings
    assert "GOMAXPROCS" not in settings


def test_clients_and_peers_can_use_separate_networks() -> None:
    member = specs.make_host(peer_address="10.9.0.11", peer_listen_address="10.9.0.11", listen_address="0.0.0.0")
    settings = render_env(member=member)
    assert settings["ETCD_LISTEN_CLIENT_URLS"] == "https://0.0.0.0:2379"
    assert settings["ETCD_LISTEN_PEER_URLS"] == "https://10.9.0.11:2380"
    assert settings["ETCD_INITIAL_ADVERTISE_PEER_URLS"] == "https://10.9.0.11:2380"
    assert settings["ETCD_ADVERTISE_CLIENT_URLS"] == "https://10.0.0.11:2379"


def test_ipv6_is_bracketed() -> None:
    settings = render_env(member=specs.make_host(address="fd00::11"))
    assert settings["ETCD_LISTEN_CLIENT_URLS"] == "https://[fd00::11]:2379,https://127.0.0.1:2379"
    assert settings["ETCD_INITIAL_ADVERTISE_PEER_URLS"] == "https://[fd00::11]:2380"
    assert (
        render_env(member=specs.make_host(address="fd00::1", listen_address="::"))["ETCD_LISTEN_CLIENT_URLS"]
        == "https://[::]:2379"
    )


def test_a_loopback_member_listens_once() -> None:
    settings = render_env(member=specs.make_host(address="127.0.0.3"))
    assert settings["ETCD_LISTEN_CLIENT_URLS"] == "https://127.0.0.3:2379"
    assert settings["ETCD_LISTEN_METRICS_URLS"] == "http://127.0.0.3:2381"


def test_old_versions_get_no_unsupported_settings() -> None:
    old = render_env("3.5.1")
    assert "ETCD_TLS_MIN_VERSION" not in old
    assert "ETCD_EXPERIMENTAL_COMPACT_HASH_CHECK_ENABLED" not in old
    assert not any(name.startswith("ETCD_EXPERIMENTAL") for name in render_env("3.7.3"))
    assert "ETCD_FEATURE_GATES" not in render_env("3.6.16", corruption_checks=False)


def test_extra_settings_come_last() -> None:
    settings = render_env(extra={"ETCD_MAX_REQUEST_BYTES": "3000000"})
    assert list(settings.items())[-1] == ("ETCD_MAX_REQUEST_BYTES", "3000000")


@pytest.mark.parametrize(
    ("version", "name", "sentence"),
    [
        ("3.7.3", "ETCD_EXPERIMENTAL_CORRUPT_CHECK_TIME", "removed in etcd 3.7"),
        ("3.6.16", "ETCD_ENABLE_V2", "removed in etcd 3.6"),
    ],
)
def test_settings_that_would_stop_etcd_are_reported(version: str, name: str, sentence: str) -> None:
    problems = unsupported_setting_errors(specs.make_cluster(version=version, extra={name: "x", "ETCD_CORS": "*"}))
    assert len(problems) == 1
    assert sentence in problems[0]


def test_tls13_is_refused_before_3_5_8() -> None:
    assert unsupported_setting_errors(specs.make_cluster(version="3.5.7", tls_min_version="TLS1.3"))
    assert not unsupported_setting_errors(specs.make_cluster(version="3.5.8", tls_min_version="TLS1.3"))


def test_config_files_have_the_expected_owners_and_modes() -> None:
    cluster = specs.make_cluster()
    files = {file.path: file for file in render_config_files(cluster, cluster.hosts[0])}
    assert {path: (f"{file.mode:04o}", file.owner, file.group) for path, file in files.items()} == {
        "/etc/etcd/etcd.env": ("0640", "root", "etcd"),
        "/etc/etcd/etcdctl.env": ("0600", "root", "root"),
        "/usr/local/bin/etcdctl": ("0755", "root", "root"),
        "/etc/systemd/system/etcd.service": ("0644", "root", "root"),
    }


def test_supervised_members_get_no_unit_and_no_owner() -> None:
    member = specs.make_host(service="supervisor", paths=specs.make_paths("/tmp/demo"))
    files = {file.path: file for file in render_config_files(specs.make_cluster(member), member)}
    assert set(files) == {
        "/tmp/demo/etc/etcd/etcd.env",
        "/tmp/demo/etc/etcd/etcdctl.env",
        "/tmp/demo/usr/local/bin/etcdctl",
        "/tmp/demo/etc/supervisord.conf",
    }
    assert {(file.owner, file.group) for file in files.values()} == {("", "")}


def test_the_wrapper_never_overwrites_the_program() -> None:
    from dataclasses import replace

    member = specs.make_host(paths=replace(specs.make_paths(), install_dir="/usr/local/bin"))
    with pytest.raises(InputError, match="overwrite"):
        render_config_files(specs.make_cluster(member), member)


def test_the_same_cluster_file_renders_the_same_bytes() -> None:
    cluster = specs.make_cluster()
    first, second = (render_config_files(cluster, host) for host in cluster.hosts[:1] * 2)
    assert first == second


def test_metrics_are_served_on_loopback_and_the_configured_address() -> None:
    member = specs.make_host(metrics_address="10.9.0.11", metrics_scheme="https")
    settings = render_env(member=member, metrics="extensive")
    assert settings["ETCD_LISTEN_METRICS_URLS"] == "http://127.0.0.1:2381,https://10.9.0.11:2381"
    assert settings["ETCD_METRICS"] == "extensive"
    loopback = specs.make_host(address="127.0.0.3", metrics_address="127.0.0.3")
    assert render_env(member=loopback)["ETCD_LISTEN_METRICS_URLS"] == "http://127.0.0.3:2381"
    assert "ETCD_METRICS" not in render_env()
