"""Loading a valid cluster file: defaults, paths, environment variables and YAML features."""

import pickle
import subprocess
import sys
from pathlib import Path

import pytest

from tasks.base.config.load import ClusterFileError, find_cluster_file, load_cluster
from tasks.base.config.release import DEFAULT_ETCD_VERSION
from tasks.base.config.secrets import SecretRef
from tasks.base.config.values import format_size_setting
from tasks.errors import InputError
from tests.support.config.cluster_files import (
    EXAMPLES,
    MINIMAL,
    cluster_file_problems,
    cluster_text_with_hosts,
    load_cluster_text,
    parse_cluster_text,
)


def test_a_file_with_only_a_name_and_hosts_is_valid() -> None:
    loaded = parse_cluster_text(MINIMAL)
    assert loaded.warnings == ()
    assert loaded.cluster.initial_cluster == (
        "etcd-01=https://10.0.0.11:2380,etcd-02=https://10.0.0.12:2380,etcd-03=https://10.0.0.13:2380"
    )
    host = loaded.cluster.hosts[0]
    assert (host.listen_address, host.peer_listen_address, host.peer_address) == ("10.0.0.11",) * 3
    assert (host.ssh.address, host.ssh.user, host.ssh.port) == ("10.0.0.11", "root", 22)
    assert host.ssh.known_hosts == Path("/home/ops/.ssh/known_hosts")
    assert host.paths.env_file == "/etc/etcd/etcd.env"
    assert loaded.cluster.pki.state_dir == Path("/home/ops/.local/state/etcd-flows/prod-a")
    assert loaded.cluster.etcd.quota == 8 * 1024**3
    assert loaded.cluster.release.version == DEFAULT_ETCD_VERSION
    assert not loaded.cluster.release.version_set


@pytest.mark.parametrize("name", ["example.yaml", "full.yaml"])
def test_examples_load_without_a_warning(name: str) -> None:
    assert load_cluster(EXAMPLES / name).warnings == ()


def test_the_full_example_resolves_to_the_settings_it_describes() -> None:
    loaded = load_cluster(EXAMPLES / "full.yaml", {"HOME": "/home/ops"}).cluster
    first, second, third = loaded.hosts
    assert first.ssh.address == "192.0.2.11"
    assert first.ssh.user == "ubuntu"
    assert first.paths.data_dir == "/mnt/nvme/etcd"
    assert second.ssh.host_key is not None
    assert second.ssh.sudo_password == SecretRef("block", "secret/etcd-sudo")
    assert (third.listen_address, third.peer_listen_address) == ("0.0.0.0", "0.0.0.0")
    assert third.paths.data_dir == "/srv/member-3/var/lib/etcd"
    assert third.ssh.jump is not None
    assert third.ssh.jump.jump is not None
    assert third.ssh.jump.jump.user == "ops"
    assert loaded.pki.state_dir == EXAMPLES.parent / "state" / "full"
    assert loaded.etcd.extra == {"ETCD_MAX_REQUEST_BYTES": "10485760"}


@pytest.mark.parametrize(
    ("host", "listen", "peer_listen"),
    [
        ("name: a, address: 10.0.0.1", "10.0.0.1", "10.0.0.1"),
        ("name: a, address: 10.0.0.1, peer_address: 172.16.0.1", "10.0.0.1", "172.16.0.1"),
        ("name: a, address: a.example.com", "0.0.0.0", "0.0.0.0"),
        ("name: a, address: a.example.com, peer_address: 'fd00::1'", "::", "fd00::1"),
        ("name: a, address: a.example.com, peer_address: 10.0.0.1", "0.0.0.0", "10.0.0.1"),
        ("name: a, address: 192.0.2.1, listen_address: 10.0.0.1", "10.0.0.1", "10.0.0.1"),
        ("name: a, address: 'FD00:0::11'", "fd00::11", "fd00::11"),
    ],
)
def test_listen_addresses_follow_from_the_others(host: str, listen: str, peer_listen: str) -> None:
    resolved_host = load_cluster_text(cluster_text_with_hosts(host)).hosts[0]
    assert (resolved_host.listen_address, resolved_host.peer_listen_address) == (listen, peer_listen)


@pytest.mark.parametrize("name", ["a", "Etcd_01", "etcd-01.ams.example.com", "_x", "0-1", "A.b-C_d.9"])
def test_unusual_but_legal_member_names_are_accepted(name: str) -> None:
    assert load_cluster_text(cluster_text_with_hosts(f"name: '{name}', address: 10.0.0.1")).hosts[0].name == name


def test_ssh_is_merged_key_by_key() -> None:
    text = cluster_text_with_hosts(
        "name: a, address: 10.0.0.1, ssh: {port: 2222, user: }",
        rest="ssh: {user: ops, port: 22, key: keys/id, jump: {address: bastion}}\n",
    )
    ssh = load_cluster_text(text).hosts[0].ssh
    assert (ssh.user, ssh.port, ssh.key) == ("ops", 2222, Path("/srv/clusters/keys/id"))
    assert ssh.jump is not None
    assert (ssh.jump.address, ssh.jump.user, ssh.jump.port) == ("bastion", "ops", 22)


def test_paths_are_absolute_and_secrets_stay_references() -> None:
    text = MINIMAL + (
        "ssh: {password: 'file:../pw', sudo_password: env:SUDO, known_hosts: ~/kh}\n"
        "pki: {passphrase: block:secret/ca}\netcd: {release: {source: ./mirror}}\n"
    )
    cluster = load_cluster_text(text)
    assert cluster.hosts[0].ssh.password == SecretRef("file", "/srv/pw")
    assert cluster.hosts[0].ssh.sudo_password == SecretRef("env", "SUDO")
    assert cluster.hosts[0].ssh.known_hosts == Path("/home/ops/kh")
    assert cluster.pki.passphrase == SecretRef("block", "secret/ca")
    assert cluster.release.source == "/srv/clusters/mirror"


@pytest.mark.parametrize(
    ("section", "variable", "source"),
    [
        ("", "", "official"),
        ("", "https://mirror/", "https://mirror"),
        ("etcd: {release: {cache: /c}}", "~/releases", "/home/ops/releases"),
        ("etcd: {release: {source: official}}", "/releases", "official"),
    ],
)
def test_releases_come_from_the_source_of_the_site_unless_the_file_sets_one(
    section: str, variable: str, source: str
) -> None:
    assert load_cluster_text(MINIMAL + section, {"ETCD_FLOWS_RELEASES": variable}).release.source == source


def test_an_invalid_source_of_the_site_is_reported_with_its_variable_and_without_its_password() -> None:
    (problem,) = cluster_file_problems(MINIMAL, {"ETCD_FLOWS_RELEASES": "https://user:hunter2@mirror"})
    assert "ETCD_FLOWS_RELEASES" in str(problem)
    assert "hunter2" not in str(problem)


def test_xdg_state_home_counts_if_absolute() -> None:
    assert load_cluster_text(MINIMAL, {"XDG_STATE_HOME": "/s"}).pki.state_dir == Path("/s/etcd-flows/prod-a")
    assert load_cluster_text(MINIMAL, {"XDG_STATE_HOME": "s"}).pki.state_dir == Path(
        "/home/ops/.local/state/etcd-flows/prod-a"
    )


def test_environment_variables_become_text_numbers_and_booleans_quoted_or_not() -> None:
    text = cluster_text_with_hosts(
        'name: "${N}", address: "10.0.0.${LAST:-11}", client_port: "${PORT}", labels: {rack: "$${x}"}',
        rest="ssh:\n  port: ${PORT}\n  agent: ${AGENT:-no}\n  user: ${EMPTY:-ops}\n  key: id\n",
    )
    host = load_cluster_text(text, {"N": "123", "PORT": "2222", "EMPTY": ""}).hosts[0]
    assert (host.name, host.address, host.client_port, host.ssh.port) == ("123", "10.0.0.11", 2222, 2222)
    assert (host.ssh.agent, host.ssh.user) == (False, "ops")
    assert host.labels == (("rack", "${x}"),)


def test_labels_and_settings_are_taken_as_written() -> None:
    text = cluster_text_with_hosts(
        "name: a, address: 10.0.0.1, labels: {rack: 012, site: no, rev: 1.10}",
        rest="etcd: {version: v3.5.33, extra: {ETCD_ENABLE_PPROF: true, ETCD_MAX_SNAPSHOTS: 5}}\n",
    )
    cluster = load_cluster_text(text)
    assert cluster.hosts[0].labels == (("rack", "012"), ("rev", "1.10"), ("site", "no"))
    assert cluster.etcd.extra == {"ETCD_ENABLE_PPROF": "true", "ETCD_MAX_SNAPSHOTS": "5"}
    assert cluster.release.version == "3.5.33"


def test_anchors_and_merge_keys_share_settings_between_hosts() -> None:
    text = cluster_text_with_hosts(
        "name: a, address: 10.0.0.1, ssh: &own {port: 2222, user: ops}",
        "name: b, address: 10.0.0.2, ssh: {<<: *own, user: root}",
        "name: c, address: 10.0.0.3, ssh: *own",
    )
    assert [(host.ssh.user, host.ssh.port) for host in load_cluster_text(text).hosts] == [
        ("ops", 2222),
        ("root", 2222),
        ("ops", 2222),
    ]


def test_string_tags_and_redefined_anchors_are_accepted() -> None:
    text = cluster_text_with_hosts(
        "name: !!str 012, address: 10.0.0.1, ssh: &own {user: ops}",
        "name: ! 12, address: 10.0.0.2, ssh: *own",
        "name: c, address: 10.0.0.3, ssh: &own {user: root}",
        "name: d, address: 10.0.0.4, ssh: *own",
    )
    logins = [(host.name, host.ssh.user) for host in load_cluster_text(text).hosts]
    assert logins == [("012", "ops"), ("12", "ops"), ("c", "root"), ("d", "root")]


def test_members_with_their_own_prefix_may_share_one_machine() -> None:
    text = cluster_text_with_hosts(
        *(
            f"name: m{i}, address: 127.0.0.{i}, connection: local, service: supervisor, prefix: /srv/m{i}"
            for i in (1, 2, 3)
        )
    )
    loaded = parse_cluster_text(text)
    assert loaded.warnings == ()
    assert loaded.cluster.hosts[2].metrics_url == "http://127.0.0.3:2381"


@pytest.mark.parametrize(
    ("text", "size"), [("1GiB", 1024**3), ("512 MiB", 512 * 1024**2), ("10GB", 10**10), ("2147483648", 2**31)]
)
def test_sizes_with_units_are_parsed_into_bytes(text: str, size: int) -> None:
    assert load_cluster_text(f"{MINIMAL}etcd: {{quota: {text}}}\n").etcd.quota == size


@pytest.mark.parametrize(("count", "text"), [(2**34, "16GiB"), (2**34 + 1, "17GiB"), (1.5 * 2**20, "2MiB")])
def test_sizes_in_remedies_are_rounded_up_and_accepted_by_the_loader(count: float, text: str) -> None:
    assert format_size_setting(count) == text
    assert load_cluster_text(f"{MINIMAL}etcd: {{quota: {text}}}\n").etcd.quota >= count


def test_a_cluster_name_finds_its_file_unless_it_is_ambiguous(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    default_dir, extra_dir = tmp_path / "deployments" / "clusters", tmp_path / "there"
    default_dir.mkdir(parents=True)
    extra_dir.mkdir()
    (default_dir / "prod-a.yaml").write_text(MINIMAL)
    (extra_dir / "prod-b.yml").write_text(MINIMAL)
    environ = {"ETCD_FLOWS_CLUSTERS": str(extra_dir), "HOME": "/home/ops"}
    (tmp_path / "prod-c.yaml").write_text(MINIMAL)
    assert find_cluster_file("prod-c", environ) == Path("prod-c.yaml")
    assert find_cluster_file("prod-a", environ) == Path("deployments/clusters/prod-a.yaml")
    assert load_cluster("prod-b", environ).cluster.source == extra_dir / "prod-b.yml"
    for misspelled, suggestion in (("prod-bb", "prod-b"), ("prod-cc", "prod-c")):
        with pytest.raises(ClusterFileError, match=f"did you mean {suggestion}"):
            load_cluster(misspelled, environ)
    (extra_dir / "prod-a.yml").symlink_to("/gone/prod-a.yml")
    assert find_cluster_file("prod-a", environ) == Path("deployments/clusters/prod-a.yaml")
    (extra_dir / "prod-a.yml").unlink()
    (extra_dir / "prod-a.yml").write_text(MINIMAL)
    with pytest.raises(ClusterFileError, match="several files"):
        load_cluster("prod-a", environ)
    with pytest.raises(ClusterFileError, match="no cluster file of that name"):
        load_cluster("", environ)


def test_a_path_that_is_not_a_readable_text_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "dir.yaml").mkdir()
    (tmp_path / "big.yaml").write_bytes(b"#" * (1 << 20) + b"\n")
    (tmp_path / "latin.yaml").write_bytes(MINIMAL.encode() + b"# \xe9\n")
    subprocess.run(["mkfifo", str(tmp_path / "pipe.yaml")], check=True)
    for name, message in {
        "dir.yaml": "directory",
        "big.yaml": "larger than 1024 KiB",
        "latin.yaml": r"latin.yaml:6: error: not UTF-8",
        "pipe.yaml": "not a regular file",
        "none.yaml": "No such file",
        "a\0b.yaml": "not a path",
        "x" * 300 + ".yaml": "cannot be read",
    }.items():
        with pytest.raises(ClusterFileError, match=message):
            load_cluster(tmp_path / name)


def test_the_error_is_an_input_error_and_survives_pickling() -> None:
    with pytest.raises(ClusterFileError) as excinfo:
        parse_cluster_text("name: x\n")
    copy = pickle.loads(pickle.dumps(excinfo.value))  # noqa: S301 - our own bytes
    assert isinstance(copy, ClusterFileError)
    assert isinstance(copy, InputError)
    assert copy.problems == excinfo.value.problems
    assert copy.exit_code == 2
    assert str(copy) == str(excinfo.value)


def test_a_byte_order_mark_and_windows_line_ends_do_no_harm() -> None:
    text = "\ufeff" + MINIMAL.replace("\n", "\r\n")
    assert len(parse_cluster_text(text).cluster.hosts) == 3
    problems = cluster_file_problems(text + "nonsense: 1\r\n")
    assert [(problem.line, problem.column) for problem in problems] == [(6, 1)]


def test_loading_imports_nothing_heavy() -> None:
    code = (
        "import sys, tasks.base.config.load; "
        "print([m for m in ('prefect', 'fabric', 'paramiko', 'cryptography', 'etcd3') if m in sys.modules])"
    )
    output = subprocess.run([sys.executable, "-c", code], check=True, capture_output=True, text=True).stdout
    assert output.strip() == "[]"
