"""No plain data reaches a bucket unless the user asks for that, and no key is on only one machine unnoticed."""

import os
import pty
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
import yaml

from tasks.base.config.release import RELEASES_VARIABLE
from tests.lab.releases import VERSIONS
from tests.lab.system import wait_until
from tests.support.cli.fork_server import FORK_SERVER
from tests.support.etcd.loopback import CLI, NAMES, ROOT, run_loopback_cluster
from tests.support.existing_clusters.kubeadm import KubeadmEtcd, run_kubeadm_etcd
from tests.support.s3.server import S3Server
from tests.support.snapshots.encryption import IDENTITY, OTHER_IDENTITY, RECIPIENT

pytestmark = [pytest.mark.component, pytest.mark.timeout(600)]

SECRET = "CANARY-7731"
OTHER_RECIPIENT = str(OTHER_IDENTITY.to_public())


@dataclass
class Machine:
    """An operator's machine, with access to a cluster and a bucket."""

    home: Path
    environ: dict[str, str]
    s3: S3Server
    bucket: str

    @property
    def file(self) -> Path:
        return self.home / "prod-a.yaml"

    def run(self, *words: str, code: int = 0) -> str:
        environ = self.environ | {"HOME": str(self.home), "PREFECT_HOME": str(self.home / ".prefect")}
        result = FORK_SERVER.run([*CLI, *words], self.home, environ)
        assert result.returncode == code, result.stdout + result.stderr
        return result.stdout + result.stderr

    @contextmanager
    def record_changes(self) -> Iterator[None]:
        environ = self.environ | {"HOME": str(self.home)}
        with subprocess.Popen([*CLI, "continuous-backup", "prod-a"], cwd=self.home, env=environ) as recorder:
            try:
                yield
            finally:
                recorder.kill()

    def check(self) -> str:
        return self.run("check-cluster", "prod-a", code=1)  # the members' certificates expire tomorrow

    def init(self, *options: str, code: int = 0) -> str:
        return self.run("init", "prod-a", "--backups", f"s3://{self.bucket}", *options, code=code)

    def edit(self, **snapshots: Any) -> None:
        """Change keys of the section ``snapshots``; None is their default."""
        document = yaml.safe_load(self.file.read_text())
        document["snapshots"] |= snapshots
        self.file.write_text(yaml.safe_dump(document))

    @property
    def settings(self) -> dict[str, Any]:
        return dict(yaml.safe_load(self.file.read_text())["snapshots"])

    def list_keys(self, folder: str) -> list[str]:
        listing = self.s3.client().list_objects_v2(Bucket=self.bucket, Prefix=f"prod-a/{folder}")
        return [item["Key"] for item in listing.get("Contents", [])]


def s3_variables(server: S3Server) -> dict[str, str]:
    return {"AWS_ACCESS_KEY_ID": server.owner.access_key, "AWS_SECRET_ACCESS_KEY": server.owner.secret_key}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[KubeadmEtcd]:
    with run_kubeadm_etcd(tmp_path_factory.mktemp("kubeadm"), VERSIONS[0]) as running_cluster:
        running_cluster.etcdctl("put", "/registry/secrets/shop/db", SECRET)
        yield running_cluster


@pytest.fixture
def machine(cluster: KubeadmEtcd, s3_server: S3Server, tmp_path: Path, etcd_release_dir: Path) -> Machine:
    environ = s3_variables(s3_server) | {
        "PATH": os.environ["PATH"],
        "PYTHONPATH": str(ROOT),
        RELEASES_VARIABLE: str(etcd_release_dir),
        "AWS_ENDPOINT_URL": s3_server.endpoint,
        "ETCDCTL_ENDPOINTS": cluster.endpoints[0],
        "ETCDCTL_CACERT": str(cluster.certificates / "ca.crt"),
        "ETCDCTL_CERT": str(cluster.certificates / "healthcheck-client.crt"),
        "ETCDCTL_KEY": str(cluster.certificates / "healthcheck-client.key"),
    }
    (tmp_path / "first/backups").mkdir(parents=True)
    return Machine(tmp_path / "first", environ, s3_server, s3_server.make_bucket())


def test_init_finishes_for_a_bucket_only_after_the_key_was_copied(machine: Machine) -> None:
    assert "with --key-copied" in machine.init("--key-copied", code=3), "the key did not exist before"
    key = machine.home / "prod-a-age.key"
    content = key.read_text()
    assert key.stat().st_mode & 0o777 == 0o600
    machine.init(code=3)
    assert not machine.file.exists()
    machine.init("--key-copied")
    assert key.read_text() == content
    machine.run("snapshot-backup", "prod-a")
    (data_key,) = machine.list_keys("data/")
    assert machine.s3.client().get_object(Bucket=machine.bucket, Key=data_key)["Body"].read(14) == b"age-encryption"
    assert "✓ can be restored" in machine.check()


@pytest.mark.parametrize(("answer", "code"), [("y", 0), ("", 3)])
def test_on_a_terminal_init_asks_for_the_copy(machine: Machine, answer: str, code: int) -> None:
    keyboard, terminal = pty.openpty()
    with os.fdopen(keyboard, "w") as keys, os.fdopen(terminal) as stdin:
        print(answer, file=keys, flush=True)
        argv, environ = [*CLI, "init", "prod-a", "--backups", "s3://backups"], {"HOME": str(machine.home)}
        process = subprocess.run(argv, cwd=machine.home, env=machine.environ | environ, stdin=stdin, check=False)
    assert process.returncode == code
    assert machine.file.exists() == (code == 0)
    assert code or machine.settings["encryption"]["copied_keys"]


def test_a_listed_recipient_is_no_evidence_but_a_drill_on_a_second_machine_is(machine: Machine) -> None:
    machine.init("--recipient", OTHER_RECIPIENT)
    assert OTHER_RECIPIENT in machine.settings["encryption"]["recipients"]
    machine.run("snapshot-backup", "prod-a")
    machine.run("restore-drill", "prod-a")
    check = machine.check()
    assert "✗ can be restored" in check
    assert "is not known to exist elsewhere" in check

    second = replace(machine, home=machine.home.with_name("second"))
    second.home.mkdir()
    shutil.copy(machine.file, second.home)
    (second.home / "prod-a-age.key").write_text(str(OTHER_IDENTITY))
    (second.home / "prod-a-age.key").chmod(0o600)
    signing_key = next(word for word in second.run("snapshots", "key", "prod-a").split() if "ed25519:" in word)
    for one_machine in (machine, second):
        one_machine.edit(signing={"trusted_keys": [*machine.settings["signing"]["trusted_keys"], signing_key]})
    second.run("restore-drill", "prod-a")
    assert "✓ can be restored" in machine.check()


def test_without_a_choice_only_the_directory_gets_data_and_retention_pauses_in_the_bucket(machine: Machine) -> None:
    machine.init("--no-encryption")
    assert machine.settings["encryption"] == "none"
    machine.edit(stores=[{"name": "local", "directory": "backups"}, *machine.settings["stores"]], verify="opened")
    for _ in range(2):
        machine.run("snapshot-backup", "prod-a")
    data_keys, marks = machine.list_keys("data/"), machine.list_keys("marks/")
    assert len(data_keys) == 2

    retention = {"last": 1, "min_verified": 1, "hourly": 0, "daily": 0, "weekly": 0, "monthly": 0}
    machine.edit(encryption=None, retention=retention)
    assert "`encryption: none`" in machine.run("validate", "prod-a", code=2)
    assert "`encryption: none`" in machine.run("snapshot-backup", "prod-a", code=1)
    assert len(list((machine.home / "backups/prod-a/data").iterdir())) == 1
    assert "offsite gets no new backups" in machine.check()
    machine.environ["ETCD_FLOWS_CLUSTERS"] = str(machine.home)
    with socket.create_server(("127.0.0.1", 0)) as taken:  # serve reports it before it starts anything
        assert "offsite gets no new backups" in machine.run("serve", "--port", str(taken.getsockname()[1]), code=2)
    with machine.record_changes():
        wait_until("changes are stored", lambda: any(machine.home.glob("backups/prod-a/changes/*/*.zst")), 60)
    assert machine.list_keys("changes/") == []
    machine.run("snapshots", "copy", "prod-a", "--from", "local", "--to", "offsite", code=1)
    assert "offsite: retention is paused" in machine.run("prune-snapshots", "prod-a")
    machine.run("restore-drill", "prod-a", "--store", "offsite")
    assert machine.list_keys("data/") == data_keys
    assert len(machine.list_keys("marks/")) > len(marks)

    (machine.home / "age.key").write_text(IDENTITY)
    (machine.home / "age.key").chmod(0o600)
    machine.edit(encryption={"identity": "file:age.key"})  # as the errors say
    assert "without encryption" in machine.run("snapshots", "copy", "prod-a", "--from", "local", "--to", "offsite")
    assert machine.list_keys("data/") == data_keys
    machine.run("snapshot-backup", "prod-a")
    assert machine.list_keys("data/")[-1].endswith(".age")


def test_a_retired_key_is_used_again_only_after_a_decision(machine: Machine) -> None:
    (machine.home / "prod-a-age.key").write_text(f"{IDENTITY}\n{OTHER_IDENTITY}\n")
    (machine.home / "prod-a-age.key").chmod(0o600)
    assert "has several keys" in machine.init("--key-copied", code=2)
    machine.init("--key-copied", "--recipient", RECIPIENT)
    machine.run("snapshot-backup", "prod-a")
    outdated_file = machine.file.read_text()

    machine.edit(encryption={"identity": "file:prod-a-age.key"})
    for command, code in (("validate", 2), ("snapshot-backup", 1)):
        assert "has several keys" in machine.run(command, "prod-a", code=code)
    machine.edit(encryption={"identity": "file:prod-a-age.key", "recipients": [OTHER_RECIPIENT]})
    machine.run("snapshot-backup", "prod-a")

    machine.file.write_text(outdated_file)
    assert "--accept retired-key" in machine.run("snapshot-backup", "prod-a", code=1)
    assert f"would encrypt for {RECIPIENT}" in machine.check()
    assert len(machine.list_keys("data/")) == 2
    machine.run("snapshot-backup", "prod-a", "--accept", "retired-key")
    machine.run("snapshot-backup", "prod-a")


def test_restores_and_repairs_do_not_wait_for_a_choice_of_encryption(
    s3_server: S3Server, etcd_release_dir: Path
) -> None:
    bucket = s3_server.make_bucket()
    with run_loopback_cluster(etcd_release_dir, VERSIONS[0], s3_variables(s3_server)) as members:
        document = yaml.safe_load(members.file.read_text())
        document["snapshots"]["stores"] = [
            {"name": "offsite", "s3": {"bucket": bucket, "endpoint": s3_server.endpoint}}
        ]
        members.file.write_text(
            yaml.safe_dump(document | {"snapshots": document["snapshots"] | {"encryption": "none"}})
        )
        members.etcdctl(NAMES[0], "put greeting hello")
        members.run("snapshot-backup")
        members.etcdctl(NAMES[0], "put greeting changed")
        members.file.write_text(yaml.safe_dump(document))

        report = members.run("disaster-restore", "--snapshot", "latest", "--confirm", members.name)
        assert "the previous data is not stored" in report["stderr"]
        assert members.etcdctl(NAMES[2], "get greeting --print-value-only").strip() == "hello"
        members.run("replace-member", NAMES[1], "--confirm", members.name)
        members.check_members()
        assert "`encryption: none`" in str(members.run("continuous-backup", "--minutes", "1", code=2))
        members.run("prune-data-dirs", "--keep", "0", "--confirm", members.name, code=3)
        assert len(s3_server.client().list_objects_v2(Bucket=bucket, Prefix="demo/data/")["Contents"]) == 1
