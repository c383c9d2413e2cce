"""A single member without systemd, whose database is damaged so that etcd opens it, and then crashes."""

import json
import shlex
from pathlib import Path

import pytest
import yaml

from deployments.cli.commands import demo
from tests.lab.releases import VERSIONS
from tests.support.cli.cluster_cli import join_advice
from tests.support.cli.fork_server import FORK_SERVER
from tests.support.etcd.loopback import CLI, NAMES, bare_loopback_hosts
from tests.support.snapshots.disk_faults import zero_branch_pages
from tests.support.snapshots.salvage_trials import overwrite_log

pytestmark = [pytest.mark.component, pytest.mark.extended]  # a cluster of its own


def test_a_member_that_crashes_on_its_database_is_restored_from_its_log(
    etcd_release_dir: Path,
) -> None:
    with bare_loopback_hosts(etcd_release_dir, VERSIONS[0], {}) as members:
        content = yaml.safe_load(members.file.read_text())
        content["etcd"]["start_timeout"] = 10
        members.file.write_text(yaml.safe_dump(content | {"hosts": content["hosts"][:1]}))
        members.run("bootstrap-cluster")
        for number in range(20):
            members.etcdctl(NAMES[0], f"put key/{number} {'x' * 1000}")
        members.run("snapshot-backup")
        members.etcdctl(NAMES[0], "put key/after-the-backup x")
        demo.stop_processes_under(members.root)
        (database,) = members.root.glob(f"{NAMES[0]}/**/[0-9]*/member/snap/db")
        zero_branch_pages(database)
        members.run("bootstrap-cluster", code=1)

        report = members.run("check-cluster", code=1)
        assert report["diagnosis"] == "no-usable-data", join_advice(report)
        assert "page" in report["details"][0].lower(), join_advice(report)
        _, flow, _, *words = shlex.split(report["command"].removesuffix(" --plan"))
        members.run(flow, *words, "--confirm", "demo")
        members.check_members()
        assert members.etcdctl(NAMES[0], "get key/ --prefix --keys-only").count("key/") == 21


def test_writes_after_the_backup_are_salvaged_as_offered_and_restored_only_by_name(etcd_release_dir: Path) -> None:
    with bare_loopback_hosts(etcd_release_dir, VERSIONS[0], {}) as members:
        content = yaml.safe_load(members.file.read_text())
        members.file.write_text(yaml.safe_dump(content | {"hosts": content["hosts"][:1]}))
        members.run("bootstrap-cluster")
        backup = members.run("snapshot-backup")["snapshot"]
        for number in range(20):
            members.etcdctl(NAMES[0], f"put key/{number} {'x' * 1000}")
        members.etcdctl(NAMES[0], "defrag")  # commits the last write
        demo.stop_processes_under(members.root)
        (database,) = members.root.glob(f"{NAMES[0]}/**/[0-9]*/member/snap/db")
        zero_branch_pages(database)
        overwrite_log(database.parents[2], 0, bytes(4096))  # a complete log would make the salvage needless
        content = yaml.safe_load(members.file.read_text())
        members.file.write_text(yaml.safe_dump(content | {"etcd": content["etcd"] | {"start_timeout": 15}}))
        members.run("bootstrap-cluster", code=1)

        report = members.run("check-cluster", code=1)
        assert "disaster-restore" in report["command"]
        (alternative,) = report["alternatives"]
        argv = [*CLI, *shlex.split(alternative["command"])[1:], "--json"]
        salvage = json.loads(FORK_SERVER.run(argv, members.root, members.environment()).stdout)
        assert (salvage["verdict"], salvage["keys"]) == ("inexact", 20), salvage

        snapshots = (*CLI, "snapshots")
        snapshot = members.run("import", salvage["snapshot"], program=snapshots)["snapshot"]
        listing = members.run("list", program=snapshots)
        assert [entry["kind"] for entry in listing["snapshots"] if entry["id"] == snapshot] == ["salvaged"]
        for selection in (("--snapshot", "latest"), ()):
            plan = json.dumps(members.run("disaster-restore", *selection, "--plan") | {"stderr": ""})
            assert (backup in plan, snapshot in plan, "SALVAGED" in plan) == (True, False, False), plan
        assert "SALVAGED" in json.dumps(members.run("disaster-restore", "--snapshot", snapshot, "--plan"))
        members.run("disaster-restore", "--snapshot", snapshot, "--confirm", "demo")
        members.check_members()
        stored = json.loads(members.etcdctl(NAMES[0], "get key/ --prefix --keys-only -w json"))
        assert (stored["count"], stored["header"]["revision"] > 1_000_000_000) == (20, True)
