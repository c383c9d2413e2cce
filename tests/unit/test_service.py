"""What ``service install`` reads in a cluster file and in a unit, how it edits them, and what it decides."""

import os
import socket
import subprocess
from contextlib import nullcontext
from pathlib import Path

import pytest
import yaml

from deployments.service import other_machines
from deployments.service.differences import find_changed_secrets, is_copy_outdated
from deployments.service.environment import set_variables
from deployments.service.file_values import ClusterText
from deployments.service.keys import AuthorizedKey, parse_service_lines, render_addition, render_removal
from deployments.service.layout import find_foreign_link, is_hidden_from_unit
from deployments.service.logins import Login, LoginFacts
from deployments.service.origin import Origin
from deployments.service.other_machines import OtherMachine, describe_this_machine, find_other_machines
from deployments.service.revocation import AccessRecord
from deployments.service.system import Account
from deployments.service.transfer import Place, copy_missing_files, remove_copied_files
from deployments.service.unit import SERVE_UNIT, WORKER_UNIT, ServiceUnit, extract_own_settings
from deployments.service.verification import choose_verifications
from tasks.base.config.cluster import Cluster
from tasks.base.config.load import parse_cluster
from tasks.base.config.values import PathContext
from tasks.errors import HostUnreachable
from tasks.machines.hosts.env_file import parse_env_file
from tests.support.ports import free_port
from tests.support.ssh.sshd import Sshd

CONTEXT = PathContext(Path("/home/ubuntu/etcd"), {"HOME": "/home/ubuntu", "SITE": "ams"})
FILE = """\
name: backups   # like the directory
hosts:
  - {name: a, address: 10.0.0.11, ssh: &login {user: ubuntu, key: &key ~/.ssh/ops}}
  - {name: b, address: 10.0.0.12, ssh: {<<: *login, port: 2222}}
  - name: c
    address: 10.0.0.13
    ssh: {key: *key, known_hosts: null}
etcd: {release: {source: ./mirror}}
snapshots:
  stores:
    - name: local
      directory: backups   # für $${NOT_A_VARIABLE}
    - name: site
      directory: >-
        /srv/${SITE}
  encryption: {identity: "file:age.key"}
"""


def list_paths(text: str) -> dict[str, str]:
    return {".".join(map(str, named.key)): str(named.path) for named in ClusterText(text, CONTEXT).list_paths()}


def test_only_the_paths_that_are_written_in_the_file_are_found() -> None:
    assert list_paths(FILE) == {
        **{f"hosts.{number}.ssh.key": "/home/ubuntu/.ssh/ops" for number in range(3)},
        "etcd.release.source": "/home/ubuntu/etcd/mirror",
        "snapshots.stores.0.directory": "/home/ubuntu/etcd/backups",
        "snapshots.stores.1.directory": "/srv/ams",
        "snapshots.encryption.identity": "/home/ubuntu/etcd/age.key",
    }
    assert ClusterText(FILE, CONTEXT).list_variables() == {"SITE"}


@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
def test_edits_keep_comments_and_anchors_and_can_be_undone(line_end: str) -> None:
    source = ClusterText(FILE.replace("\n", line_end), CONTEXT)
    edits = {named.key: "file:/new" if named.is_secret else "/new" for named in source.list_paths()}
    edited = source.replace_values(edits)
    assert list_paths(edited) == dict.fromkeys(list_paths(FILE), "/new")
    assert "name: backups   # like the directory" in edited
    assert "/new   # für" in edited
    originals = {key: source.get_yaml(key) or "" for key in edits}
    assert list_paths(ClusterText(edited, CONTEXT).replace_values(originals)) == list_paths(FILE)


def test_the_unit_sees_no_home_and_has_its_own_tmp() -> None:
    paths = ("/home/ubuntu/backups", "/root/key", "/var/tmp/x", "/homes/x", "/srv/backups", "/var/lib/x")
    assert [is_hidden_from_unit(Path(path)) for path in paths] == [True] * 3 + [False] * 3


def as_installed_by_hand(unit: ServiceUnit, directory: str) -> str:
    return unit.text.partition("\n")[2].replace("/opt/etcd-flows-service/current", directory)


@pytest.mark.parametrize("directory", ["/opt/etcd-flows", "/opt/etcd-flows-2"])
def test_a_takeover_keeps_only_what_the_operator_has_added_to_the_unit(directory: str) -> None:
    for unit in (SERVE_UNIT, WORKER_UNIT):
        assert extract_own_settings(as_installed_by_hand(unit, directory), unit) == ""
    edited = as_installed_by_hand(SERVE_UNIT, directory).replace(
        "flows serve\n", "flows serve \\\n--port 4300\nNice=5\n"
    )
    assert extract_own_settings(edited, SERVE_UNIT).splitlines() == [
        "[Service]",
        "ExecStart=",
        "ExecStart=/opt/etcd-flows-service/current/bin/etcd-flows serve  --port 4300",
        "Nice=5",
    ]


@pytest.mark.parametrize("is_link", [False, True])
def test_a_move_never_removes_the_only_copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_link: bool) -> None:
    monkeypatch.setattr(Account, "acting", lambda _account: nullcontext())  # that needs root
    source, target = Place(tmp_path / "user"), Place(tmp_path / "service")
    if is_link:
        target.path.mkdir()
        source.path.symlink_to(target.path)
    else:
        source.path.mkdir()
    (source.path / "ca.key").write_text("key")
    copy_missing_files(source, target)
    remove_copied_files(source, target)
    assert (target.path / "ca.key").read_text() == "key"
    assert source.path.exists() == is_link


def test_a_link_of_another_user_is_found_anywhere_on_the_way(tmp_path: Path) -> None:
    link, loop, owner = tmp_path.resolve() / "link", tmp_path / "loop", os.geteuid() or 1000
    link.symlink_to(".")
    os.lchown(link, owner, -1)
    loop.symlink_to("loop")
    assert find_foreign_link(link / "a/b", owner + 1) == link
    assert find_foreign_link(tmp_path / "a/b", owner + 1) is None
    assert find_foreign_link(link / "loop/b", owner) is None


CLUSTER_FILE = """\
name: prod-a
hosts: [{name: a, address: 192.0.2.1}, {name: b, address: 192.0.2.2}]
clients: {patroni: {prefixes: [/service/], password: "env:PATRONI"}}
receivers: [{name: oncall, webhook: {secret_url: "env:HOOK"}}]
snapshots: {encryption: none, stores: [{name: offsite, s3: {bucket: backups}}]}
# password: env:ONLY_IN_A_COMMENT
"""
OWN_KEY, OTHER_KEY, THIRD_KEY = (f"ssh-ed25519 {letter * 60}+/{letter * 6}" for letter in "ABC")


def read_cluster(text: str = CLUSTER_FILE) -> Cluster:
    return parse_cluster(text.encode(), Path("/srv/prod-a.yaml"), CONTEXT.environ).cluster


def test_only_the_clusters_secrets_that_the_shell_has_are_compared() -> None:
    shell = {"PATRONI": "new", "AWS_ACCESS_KEY_ID": "first", "ONLY_IN_A_COMMENT": "x", "AWS_SECRET_ACCESS_KEY": "same"}
    service = {"PATRONI": "old", "HOOK": "not exported", "AWS_SECRET_ACCESS_KEY": "same"}
    assert find_changed_secrets(read_cluster(), shell, service) == {"AWS_ACCESS_KEY_ID": "first", "PATRONI": "new"}


def test_a_copy_that_was_renewed_by_hand_is_not_replaced_by_an_older_original(tmp_path: Path) -> None:
    older, newer = tmp_path / "older", tmp_path / "newer"
    older.write_text("one key")
    newer.write_text("two keys")
    os.utime(older, (0, 0))
    assert is_copy_outdated(copy=older, original=newer)
    assert not is_copy_outdated(copy=newer, original=older)
    assert not is_copy_outdated(copy=older, original=tmp_path / "not in this checkout")


@pytest.mark.parametrize("old_line", ["A=old", " A = 'old'", 'A="two\nB=lines"'])
def test_a_replaced_variable_leaves_the_others_as_they_are(old_line: str) -> None:
    text = set_variables(f"# a comment\nB=b\n{old_line}\nC=c", {"A": 'n "e" w', "D": "d"})
    assert parse_env_file(text) == {"A": 'n "e" w', "B": "b", "C": "c", "D": "d"}
    assert text.startswith("# a comment\n")
    assert "old" not in text


def test_an_earlier_version_and_an_edit_of_the_services_file_are_recognized() -> None:
    origin = Origin(uid=1000, file=Path("prod-a.yaml"))
    assert not origin.has_own_changes(b"2'"), "earlier releases have recorded no versions"
    origin = origin.with_version(b"1", b"1'").with_version(b"2", b"2'")
    assert [origin.classify(content) for content in (b"1", b"2", b"3")] == ["earlier", "applied", "new"]
    assert [origin.has_own_changes(content) for content in (b"2'", b"edited")] == [False, True]
    assert origin.with_version(b"1", b"1'").classify(b"1") == "applied"
    assert origin.with_version(b"kept", None).has_own_changes(b"from a backup")


@pytest.mark.parametrize(
    ("old", "new", "variable", "expected"),
    [
        ("", "", "PATRONI", set()),
        ("192.0.2.2}", "192.0.2.2}, {name: c, address: 192.0.2.3}", "", set()),
        ("", "", "HOOK", {"message"}),
        ("oncall", "team", "", {"message"}),
        ("", "", "AWS_SECRET_ACCESS_KEY", {"backup"}),
        ("bucket: backups", "bucket: others", "", {"backup"}),
    ],
)
def test_only_what_has_changed_is_tried_out(old: str, new: str, variable: str, expected: set[str]) -> None:
    after = read_cluster(CLUSTER_FILE.replace(old, new))
    assert choose_verifications(read_cluster(), after, variable.split()) == {"registration", *expected}
    assert not choose_verifications(after, read_cluster(CLUSTER_FILE.replace(old, new)), ())


@pytest.mark.parametrize(
    "keys",
    ["\n    - a   # first\n    - 'b'  # second", "\r\n  - a\r\n  - b", " [a, b]  # two", " [\n    a,\n    b,\n  ]"],
)
def test_an_item_is_appended_to_a_list_of_any_style(keys: str) -> None:
    text = ClusterText(f"signing:\n  keys:{keys}\nnext: 1\n", CONTEXT).append_item(("signing", "keys"), "k:c+=", "new")
    assert yaml.safe_load(text) == {"signing": {"keys": ["a", "b", "k:c+="]}, "next": 1}
    assert ("'b'  # second" in text) == ("second" in keys)


def run_on_authorized_keys(home: Path, content: str, script: str) -> str:
    file = home / ".ssh/authorized_keys"
    file.parent.mkdir(exist_ok=True)
    file.write_text(content)
    subprocess.run(["sh", "-euc", 2 * script], env={"HOME": str(home), "PATH": os.defpath}, check=True)
    return file.read_text()


def test_only_the_services_keys_are_added_and_removed(tmp_path: Path) -> None:
    personal, host_key = f'from="192.0.2.9" {THIRD_KEY} etcd-flows@by-hand', f"SHA256:{43 * 'a'}"
    addition = render_addition([OWN_KEY, OTHER_KEY], f" from 192.0.2.7 {host_key}")
    content = run_on_authorized_keys(tmp_path, personal, addition)
    assert [(line.public, line.address, line.host_key) for line in parse_service_lines(content)] == [
        (key, "192.0.2.7", host_key) for key in (OWN_KEY, OTHER_KEY)
    ]
    assert run_on_authorized_keys(tmp_path, content, render_removal([OWN_KEY, OTHER_KEY])) == f"{personal}\n"


def test_a_line_on_one_host_removes_no_other_keys_from_the_rest(tmp_path: Path) -> None:
    others = f"{OTHER_KEY} alice@laptop\n{THIRD_KEY} etcd-flows@ops-2\n"
    lines = [f"{key} etcd-flows@{name}" for key in (OTHER_KEY, OTHER_KEY[:55], THIRD_KEY) for name in ("ops", "ops.2")]
    removal = render_removal(line.identity for line in parse_service_lines("\n".join(lines)))
    assert run_on_authorized_keys(tmp_path, f"{others}{lines[0]} from 192.0.2.7\n{lines[1]}\n", removal) == others


def test_a_jump_host_adds_the_address_of_a_machine_but_no_machine() -> None:
    on_member = f"{OWN_KEY} etcd-flows@this\n{OTHER_KEY} etcd-flows@lost"
    on_jump_host = f"{OTHER_KEY} etcd-flows@lost from 192.0.2.8\n{THIRD_KEY} etcd-flows@other-team from 192.0.2.9"
    (machine,) = find_other_machines([on_member], [on_jump_host], [OWN_KEY])
    assert (machine.name, {line.address for line in machine.lines}) == ("lost", {"", "192.0.2.8"})


def explain_loss(address: str, host_key: str) -> str:
    return OtherMachine("ops", [AuthorizedKey(OTHER_KEY, "ops", address, host_key)]).explain_loss()


def test_a_machine_is_lost_if_another_one_has_its_address(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sshd = Sshd(tmp_path, key_types=("ed25519",)).start()
    try:
        monkeypatch.setattr(other_machines, "_SSH_PORT", sshd.port)
        host_key = subprocess.check_output(["ssh-keygen", "-lf", tmp_path / "host_ed25519"], text=True).split()[1]
        assert "another host key" in explain_loss(sshd.address, f"SHA256:{43 * 'a'}")
        assert [explain_loss(sshd.address, key) for key in (host_key, "")] == ["", ""]
        assert describe_this_machine(sshd.address) == "", "everyone who comes through a tunnel has that address"
    finally:
        sshd.stop()


def test_a_machine_is_lost_if_it_is_silent_but_not_if_it_refuses(monkeypatch: pytest.MonkeyPatch) -> None:
    port = free_port()
    monkeypatch.setattr(other_machines, "_SSH_PORT", port)
    monkeypatch.setattr(other_machines, "_CONNECT_SECONDS", 0.5)
    assert [explain_loss(address, f"SHA256:{43 * 'a'}") for address in ("127.0.0.1", "")] == ["", ""]
    with socket.create_server(("127.0.0.1", port), backlog=0), socket.create_connection(("127.0.0.1", port)):
        assert "nothing responds" in explain_loss("127.0.0.1", ""), "the backlog is full, so it times out"


def test_a_lost_machines_keys_are_remembered_only_while_a_host_is_down() -> None:
    record, hosts = AccessRecord(), read_cluster().hosts
    record.set_hosts("prod-a", hosts)
    up = [LoginFacts(Login(host)) for host in hosts]
    down = [up[0], up[1]._replace(error=HostUnreachable("no response"))]
    assert record.retire_keys("prod-a", [OTHER_KEY], down) == [OTHER_KEY]
    assert record.retire_keys("prod-b", [], up) == []
    assert [record.retire_keys("prod-a", [], up) for _ in range(2)] == [[OTHER_KEY], []]
