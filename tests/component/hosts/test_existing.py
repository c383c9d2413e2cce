"""The shell functions for hosts where another tool has set up etcd."""

from dataclasses import replace
from pathlib import Path

import pytest

from tasks.base.config.cluster import Host
from tasks.errors import CommandFailed
from tasks.machines.hosts.gather import FactQuery, read_data_facts
from tasks.machines.ssh.shell import Shell
from tests.support.config import etcd_specs

OLD, NEW = "20261222093949", "20261222093950"


@pytest.fixture
def host(tmp_path: Path) -> Host:
    """A host with the data of two timelines; its state file names the newer one."""
    data, own_dir = tmp_path / "etcd", tmp_path / "ours"
    for name in (OLD, NEW):
        (data / name / "member/wal").mkdir(parents=True)
        (data / name / "member/wal/0.wal").write_text(name)
    own_dir.mkdir()
    (own_dir / "timeline.env").write_text(f"TIMELINE={NEW}\nHELD=\nETCD_DATA_DIR={data}/{NEW}\n")
    paths = replace(etcd_specs.make_paths(), data_dir=str(data), record_dir=str(own_dir))
    ssh = etcd_specs.LOCAL.model_copy(update={"sudo": "none"})
    return etcd_specs.make_host(existing="etcd.service", paths=paths, ssh=ssh)


@pytest.mark.parametrize("interrupted", ["", "not named", "moved", "named", "linked", "ended"])
def test_data_moves_into_its_timeline_however_often_that_is_interrupted(host: Host, interrupted: str) -> None:
    """Before the first restore, the data is in ``member`` itself, and its timeline only has a link to it."""
    data = Path(host.paths.data_dir)
    old, member = data / OLD / "member", data / "member"
    old.rename(member)
    if interrupted != "not named":
        old.symlink_to("../member")
    if interrupted in ("moved", "named", "linked", "ended"):
        member.rename(data / OLD / "data")
    if interrupted in ("named", "linked", "ended"):
        old.unlink()
        old.symlink_to("data")
    if interrupted in ("linked", "ended"):
        (data / ".member" if interrupted == "linked" else member).symlink_to(f"{NEW}/member")
    Shell(host).run("etcd_place")
    assert (member / "wal/0.wal").read_text() == NEW
    assert member.readlink() == Path(f"{NEW}/member")
    (log_file,) = [path for path in data.glob("2*/member/wal/0.wal") if path.read_text() == OLD]
    assert (log_file.parents[2].name == OLD) is (interrupted != "not named")
    assert not (data / ".member").is_symlink()


@pytest.mark.parametrize(("change", "reason"), [("HELD=yes", "held for a restore"), ("ETCD_DATA_DIR=/gone", "missing")])
def test_a_member_does_not_start_on_other_data(host: Host, change: str, reason: str) -> None:
    with Path(host.paths.state_file).open("a") as file:
        file.write(f"{change}\n")
    with pytest.raises(CommandFailed, match=reason):
        Shell(host).run("etcd_place")
    assert not (Path(host.paths.data_dir) / "member").exists()


@pytest.mark.parametrize(("mark", "in_use"), [("timeline.json", ""), ("prepared.json", NEW), ("start-empty", NEW)])
def test_data_that_was_put_in_place_by_hand_is_in_use_unless_a_switch_is_unfinished(
    host: Host, mark: str, in_use: str
) -> None:
    data = Path(host.paths.data_dir)
    (data / "member/wal").mkdir(parents=True)
    (data / "member/wal/0.wal").write_text("restored by hand")
    (data / NEW / mark).touch()
    facts = read_data_facts(Shell(host), FactQuery.for_host(host, user="root", stat=(), contents=()))
    assert facts.data_dir.path == str(data / in_use)
