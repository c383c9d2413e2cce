"""What ``service install`` reads in a cluster file and in a unit, how it edits them, and what it decides."""

import os
import subprocess
from contextlib import nullcontext
from pathlib import Path

import pytest
import yaml

from deployments.service import revocation
from deployments.service.differences import find_changed_secrets, is_copy_outdated
from deployments.service.environment import set_variables
from deployments.service.file_values import ClusterText
from deployments.service.keys import parse_service_lines, render_addition, render_removal
from deployments.service.layout import find_foreign_link, is_hidden_from_unit
from deployments.service.logins import Login, LoginFacts
from deployments.service.origin import Origin
from deployments.service.revocation import OtherMachine, find_other_machines, select_lost_machines
from deployments.service.system import Account
from deployments.service.transfer import Place, copy_missing_files, remove_copied_files
from deployments.service.unit import SERVE_UNIT, WORKER_UNIT, ServiceUnit, extract_own_settings
from deployments.service.verification import choose_verifications
from tasks.base.config.cluster import Cluster
from tasks.base.config.load import parse_cluster
from tasks.base.config.values import PathContext
from tasks.machines.hosts.env_file import parse_env_file
from tests.support.ports import free_port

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


def test_only_the_services_keys_are_added_and_removed(tmp_path: Path) -> None:
    file, personal = tmp_path / ".ssh/authorized_keys", f'from="192.0.2.9" {THIRD_KEY} etcd-flows@by-hand'
    file.parent.mkdir()
    file.write_text(personal)
    environ = {"HOME": str(tmp_path), "SSH_CLIENT": "192.0.2.7 50000 22", "PATH": os.defpath}
    subprocess.run(["sh", "-euc", 2 * render_addition([OWN_KEY, OTHER_KEY])], env=environ, check=True)
    lines = parse_service_lines(file.read_text())
    assert [(line.public, line.address) for line in lines] == [(OWN_KEY, "192.0.2.7"), (OTHER_KEY, "192.0.2.7")]
    subprocess.run(["sh", "-euc", 2 * render_removal([OWN_KEY, OTHER_KEY])], env=environ, check=True)
    assert file.read_text() == f"{personal}\n"


def test_a_machine_that_may_be_in_use_is_not_taken_for_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(revocation, "_SSH_PORT", free_port())  # a refusal is a sign of life, too
    cluster = read_cluster()
    lines = (
        f"{OWN_KEY} etcd-flows@this from 192.0.2.7",
        f"{OTHER_KEY} etcd-flows@behind-our-gateway from 192.0.2.7",
        f"{THIRD_KEY} etcd-flows@running from 127.0.0.1",
    )
    facts = [LoginFacts(Login(cluster.hosts[0]), "\n".join(lines), "192.0.2.7")]
    unknown, running = machines = find_other_machines(facts, cluster, [OWN_KEY])
    assert machines == [
        OtherMachine("behind-our-gateway", {OTHER_KEY}, set()),
        OtherMachine("running", {THIRD_KEY}, {"127.0.0.1"}),
    ]
    assert [select_lost_machines(others) for others in (machines, [running], [unknown])] == [[], [], [unknown]]
