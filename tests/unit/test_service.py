"""What ``service install`` reads in a cluster file and in a unit, and how it edits them."""

import os
from contextlib import nullcontext
from pathlib import Path

import pytest

from deployments.service.file_values import ClusterText
from deployments.service.layout import find_foreign_link, is_hidden_from_unit
from deployments.service.system import Account
from deployments.service.transfer import Place, copy_missing_files, remove_copied_files
from deployments.service.unit import SERVE_UNIT, WORKER_UNIT, ServiceUnit, extract_own_settings
from tasks.base.config.values import PathContext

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
