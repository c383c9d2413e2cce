"""A plan that passes is a run that can start: each key, file, variable and program is taken away in turn.

And no data is deleted on the strength of a snapshot that can't be opened. The tests share one cluster.
"""

import shutil
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.lab.lab import Lab
from tests.support.cli.cluster_cli import CLI, CliResult, RunningCluster, assert_healthy, data_dir, etcdctl, main_pid
from tests.support.cli.fixtures import MakeProduct
from tests.support.s3.fixtures import running_s3
from tests.support.s3.server import S3Server
from tests.support.snapshots.encryption import IDENTITY, OTHER_IDENTITY, RECIPIENT

__all__ = ["running_s3"]

CONFIRM = ("--confirm", "prod-a")
#: The file is there without a store or an age key, so only the safety snapshot needs these.
RESTORE = ("disaster-restore", "--file", "snapshot.db", "--again", *CONFIRM)
BACKUP = ("snapshot-backup",)
RENEWAL = ("renew-certificates", "--all")
DESTRUCTION = ("destroy-cluster", "--delete-data", *CONFIRM)


@pytest.fixture(scope="module")
def cluster(lab: Lab, make_product: MakeProduct, running_s3: S3Server) -> RunningCluster:
    product, hosts = make_product(), lab.boot_fresh_hosts(1)
    product.environ |= {
        "AWS_ACCESS_KEY_ID": running_s3.owner.access_key,
        "AWS_SECRET_ACCESS_KEY": running_s3.owner.secret_key,
        "AWS_EC2_METADATA_DISABLED": "true",
        "CA_PASSPHRASE": "a passphrase",
        "HOOK_TOKEN": "a token",
    }
    (product.directory / "age.key").write_text(IDENTITY)
    (product.directory / "age.key").chmod(0o600)
    store = {"name": "offsite", "s3": {"bucket": running_s3.make_bucket(), "endpoint": running_s3.endpoint}}
    hook = {"name": "tell", "command": "true", "secrets": {"TOKEN": "env:HOOK_TOKEN"}}
    content = product.write_cluster_file(
        hosts,
        snapshots={
            "stores": [store],
            "encryption": {"recipients": [RECIPIENT], "identity": "file:age.key", "copied_keys": [RECIPIENT]},
        },
        restore={"after_verification": [hook]},
    )
    content["pki"]["passphrase"] = "env:CA_PASSPHRASE"
    product.write(content)
    product.bootstrap()
    public_key = run_command(RunningCluster(product, hosts), "snapshots", "key", str(product.file)).stdout.strip()
    content["snapshots"]["signing"] = {"trusted_keys": [public_key]}
    product.write(content)
    etcdctl(hosts[0], "put greeting hello")
    product.run_ok(*BACKUP)
    run_command(RunningCluster(product, hosts), "snapshots", "fetch", str(product.file), "latest", "snapshot.db")
    return RunningCluster(product, hosts)


def run_command(cluster: RunningCluster, *words: str) -> CliResult:
    result = CliResult.from_process(cluster.product.start(*CLI, *words))
    assert result.code == 0, result.output
    return result


@contextmanager
def without_variables(*names: str, cluster: RunningCluster) -> Iterator[None]:
    values = {name: cluster.product.environ.pop(name) for name in names}
    try:
        yield
    finally:
        cluster.product.environ |= values


@contextmanager
def with_file_replaced(name: str, content: str | None, *, cluster: RunningCluster) -> Iterator[None]:
    """Replace a file or a directory in the operator's home with a private file; None removes it."""
    path, kept = cluster.product.directory / name, cluster.product.directory / "kept"
    path.rename(kept)
    if content is not None:
        path.write_text(content)
        path.chmod(0o600)
    try:
        yield
    finally:
        if path.is_dir():
            shutil.rmtree(path)
        path.unlink(missing_ok=True)
        kept.rename(path)


@contextmanager
def with_setting(path: str, value: Any, *, cluster: RunningCluster) -> Iterator[None]:
    text = cluster.product.file.read_text()
    content = section = yaml.safe_load(text)
    *section_names, key = path.split(".")
    for name in section_names:
        section = section[name]
    section[key] = value
    cluster.product.write(content)
    try:
        yield
    finally:
        cluster.product.file.write_text(text)


@contextmanager
def without_program(name: str, *, cluster: RunningCluster) -> Iterator[None]:
    cluster.hosts[0].exec(f"mv /usr/bin/{name} /root/")
    try:
        yield
    finally:
        cluster.hosts[0].exec(f"mv /root/{name} /usr/bin/")


@dataclass(frozen=True)
class Absence:
    """Something that is taken away, the flows that need it, and what their refusals and check-cluster name."""

    take_away: Callable[..., AbstractContextManager[None]]
    flows: tuple[tuple[str, ...], ...]
    named: str


ABSENCES = {
    "the store's credentials": Absence(
        partial(without_variables, "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"), (RESTORE, BACKUP), "AWS_ACCESS_KEY_ID"
    ),
    "the store's directory": Absence(
        partial(with_setting, "snapshots.stores", [{"name": "nfs", "directory": "/mnt/not/mounted"}]),
        (RESTORE, BACKUP),
        "/mnt/not",
    ),
    "the age key": Absence(partial(with_file_replaced, "age.key", None), (DESTRUCTION,), "age.key"),
    "the setting for the age key": Absence(
        partial(with_setting, "snapshots.encryption.identity", None), (DESTRUCTION,), "identity is not set"
    ),
    "the right age key": Absence(
        partial(with_file_replaced, "age.key", str(OTHER_IDENTITY)),
        (RESTORE, BACKUP, DESTRUCTION),
        "is not in snapshots.encryption.recipients",
    ),
    "a valid signing key": Absence(
        partial(with_file_replaced, "state/snapshot-signing.key", "damaged"), (RESTORE, BACKUP), "snapshot-signing.key"
    ),
    "the CA's passphrase": Absence(partial(without_variables, "CA_PASSPHRASE"), (RENEWAL,), "CA_PASSPHRASE"),
    "a hook's secret": Absence(partial(without_variables, "HOOK_TOKEN"), (RESTORE,), "HOOK_TOKEN"),
    "etcd's release": Absence(
        partial(with_setting, "etcd.release", {"source": "/mnt/no-mirror", "cache": "empty-cache"}),
        (RESTORE,),
        "no-mirror",
    ),
    "setpriv": Absence(partial(without_program, "setpriv"), (RESTORE, RENEWAL), "util-linux"),
    "flock": Absence(partial(without_program, "flock"), (RESTORE, RENEWAL), "util-linux"),
}


def test_with_everything_the_cluster_is_healthy(cluster: RunningCluster) -> None:
    assert (
        "prod-a: healthy (1/1 member), and can be restored"
        in cluster.product.run_ok("check-cluster", as_json=False).output
    )


@pytest.mark.parametrize("name", ABSENCES)
def test_plan_run_and_check_name_what_is_missing(cluster: RunningCluster, name: str) -> None:
    absence, process = ABSENCES[name], main_pid(cluster.hosts[0])
    with absence.take_away(cluster=cluster):
        for words in absence.flows:
            plan, run = cluster.product.run(*words, "--plan"), cluster.product.run(*words)
            assert plan.code == run.code != 0, plan.output + run.output
            assert plan.errors == run.errors
            assert absence.named in plan.stdout
        check = cluster.product.run("check-cluster", as_json=False).output
    assert "prod-a: healthy" not in check
    assert absence.named in check
    assert main_pid(cluster.hosts[0]) == process


def test_a_restore_needs_no_state_directory(cluster: RunningCluster) -> None:
    with with_file_replaced("state", None, cluster=cluster), without_variables("CA_PASSPHRASE", cluster=cluster):
        cluster.product.run_ok(*RESTORE, "--plan")
        assert "add this line" in cluster.product.run_ok(*RESTORE).output
    assert_healthy(cluster.hosts)


def test_old_data_is_deleted_only_after_its_snapshot_was_opened(cluster: RunningCluster) -> None:
    product, pruning = cluster.product, ("prune-data-dirs", "--keep", "0", *CONFIRM)
    product.run_ok(*BACKUP, "--accept", "current-data")
    product.run_ok("verify-snapshots")
    with with_setting("snapshots.encryption.identity", None, cluster=cluster):
        assert "nobody has opened a backup since" in product.run_ok(*BACKUP).stdout
        assert product.run(*pruning).code == 3
    assert len(cluster.hosts[0].exec("find /var/lib/etcd -name member").split()) == 2
    assert "was opened, and is valid" in product.run_ok(*pruning, as_json=False).output
    assert len(cluster.hosts[0].exec("find /var/lib/etcd -name member").split()) == 1


def test_a_stopped_cluster_keeps_its_data_if_its_last_snapshot_is_for_a_stranger(cluster: RunningCluster) -> None:
    product, directory = cluster.product, Path(data_dir(cluster.hosts[0]))
    with with_setting("snapshots.encryption", {"recipients": [str(OTHER_IDENTITY.to_public())]}, cluster=cluster):
        product.run_ok("destroy-cluster", *CONFIRM)
    refusal = product.run(*DESTRUCTION)
    assert refusal.code == 3, refusal.output
    assert "no data is deleted before its snapshot was opened" in refusal.stdout
    cluster.hosts[0].exec(f"test -d {directory}/member")
    with with_file_replaced("age.key", f"{IDENTITY}\n{OTHER_IDENTITY}\n", cluster=cluster):
        product.run_ok(*DESTRUCTION)
    cluster.hosts[0].exec(f"test ! -d {directory}")
