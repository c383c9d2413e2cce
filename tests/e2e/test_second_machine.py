"""A colleague restores the README's cluster after the first machine is gone, with only what the guide says to keep.

The tests share the hosts and the bucket, and run in order.
"""

import re
import shutil
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import yaml

from tasks.base.config.release import RELEASES_VARIABLE
from tasks.machines.etcd.client import connect_etcd
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.support.cli.cluster_cli import etcdctl, lose_data
from tests.support.cli.docs_runner import DocsRunner, link_installed_program
from tests.support.s3.fixtures import running_s3
from tests.support.s3.server import S3Server

__all__ = ["running_s3"]

TESTER = "tests/e2e/test_second_machine.py"
STATE_DIR = ".local/state/etcd-flows/prod-a"
CLIENT_FILES = ("ca.crt", "client.crt", "client.key")
MAX_CHECKS = 2
MAX_CHECK_LINES = 23


@dataclass
class HostsAndBucket:
    """The hosts and the bucket.

    Args:
        safe: What is kept outside the data centre.
        application: The files of a client of the cluster.
    """

    lab: Lab
    hosts: list[LabHost]
    s3: S3Server
    bucket: str
    mirror: Path
    directory: Path
    safe: Path = field(init=False)
    application: Path = field(init=False)

    def __post_init__(self) -> None:
        self.safe, self.application = self.directory / "safe", self.directory / "application"
        self.safe.mkdir()
        self.application.mkdir()

    def set_up_machine(self, name: str) -> tuple[DocsRunner, Path]:
        """Return a reader of the guide and their home, which has SSH, the bucket's credentials and the kept files."""
        home = self.directory / name
        shutil.copytree(self.safe, home)
        (home / ".ssh").mkdir(mode=0o700)
        shutil.copy(self.lab.client_key, home / ".ssh/id_ed25519")
        environ = {
            "HOME": str(home),
            "LANG": "C.UTF-8",
            "PATH": f"{link_installed_program(home).parent}:/usr/local/bin:/usr/bin:/bin",
            "AWS_ACCESS_KEY_ID": self.s3.owner.access_key,
            "AWS_SECRET_ACCESS_KEY": self.s3.owner.secret_key,
            RELEASES_VARIABLE: str(self.mirror),  # the lab has no internet access
        }
        reader = DocsRunner("docs/offsite.md", TESTER, home, environ)
        for host in self.hosts:
            reader.replace(f"10.0.0.1{host.number}", host.address)
        reader.replace("etcd-flows init", "yes | etcd-flows init")
        reader.replace("etcd-backups", self.bucket)
        reader.replace("https://s3.example.com", self.s3.endpoint)
        return reader, home

    def reinstall_hosts(self) -> None:
        """Replace all hosts with bare ones."""
        self.hosts = self.lab.boot_fresh_hosts(3)
        for host in self.hosts:
            host.add_user("ubuntu")

    def follow_check(self, reader: DocsRunner) -> str:
        """Run check-cluster and the numbered steps, until a plan was applied; each command must succeed.

        Returns:
            The output of all commands.
        """
        output = ""
        for _ in range(MAX_CHECKS):
            check = reader.run_commands("! etcd-flows check-cluster prod-a")
            output += check
            assert re.search("^prod-a: (QUORUM LOST|THE CLUSTER .* DOWN)", check, re.MULTILINE), check
            report = check[check.index("\nprod-a: ") :]  # the progress before it has more lines if the run is slow
            assert len(report.splitlines()) <= MAX_CHECK_LINES, check
            *manual_steps, last_step = re.findall(r"^  \d\. (.*)", check, re.MULTILINE)
            for command in re.findall("`(.*?)`", " ".join(manual_steps)):
                if command.startswith("ssh-keygen -lf"):
                    assert all(host.exec(command).split()[1] in check for host in self.hosts), check
                else:
                    output += reader.run_commands(command)
            if last_step.endswith("--plan"):
                plan = reader.run_commands(last_step[last_step.index("etcd-flows ") :])
                return output + plan + reader.run_commands(plan.rpartition("to apply this plan: ")[2])
        pytest.fail(f"the steps lead to no restore: {output}")

    def read_greeting_as_application(self) -> bytes | None:
        """Read a key with the certificate that the first machine has issued."""
        ca, cert, key = (self.application / name for name in CLIENT_FILES)
        with connect_etcd(f"https://{self.hosts[2].address}:2379", ca, cert, key) as client:
            greeting = client.get(b"greeting")
        return greeting.value if greeting else None


@pytest.fixture(scope="module")
def site(
    lab: Lab, running_s3: S3Server, etcd_release_dir: Path, tmp_path_factory: pytest.TempPathFactory
) -> HostsAndBucket:
    if shutil.which("age-keygen") is None:
        pytest.skip("NOT RUN: age-keygen is not installed; as root, `make test-tools` installs it")
    site = HostsAndBucket(
        lab, [], running_s3, running_s3.make_bucket(), etcd_release_dir, tmp_path_factory.mktemp("site")
    )
    site.reinstall_hosts()
    return site


def update_snapshot_settings(file: Path, settings: dict[str, object]) -> None:
    content = yaml.safe_load(file.read_text())
    content["snapshots"] |= settings
    file.write_text(yaml.safe_dump(content))


def test_what_init_says_to_keep_restores_data_and_ca_after_a_total_loss(site: HostsAndBucket) -> None:
    first, home = site.set_up_machine("operator")
    bucket = site.s3.make_bucket()
    first.environ["AWS_ENDPOINT_URL"] = site.s3.endpoint
    readme = DocsRunner("README.md", TESTER, home, first.environ)
    (init,), bootstrap, _, backup, _ = (block.commands for block in readme.chapter("The four flows"))
    init = init.replace("~/backups", f"s3://{bucket}")
    assert "with --key-copied" in first.run_commands(f"! {init}")
    advice = first.run_commands(f"{init} --key-copied")
    first.run_commands(bootstrap[-1])
    etcdctl(site.hosts[0], "put greeting CANARY-7731")
    first.run_commands("\n".join(backup))
    assert "prod-a: healthy" in first.run_commands("etcd-flows check-cluster prod-a")
    client = site.s3.client()
    for item in client.list_objects_v2(Bucket=bucket)["Contents"]:
        content = client.get_object(Bucket=bucket, Key=item["Key"])["Body"].read()
        assert content.startswith(b"age-encryption") or item["Key"].endswith(".json")
        assert b"CANARY" not in content
        assert b"PRIVATE KEY" not in content

    for name in CLIENT_FILES:
        shutil.copy(home / STATE_DIR / name, site.application)
    second, second_home = site.set_up_machine("successor")
    for name in re.findall(r"copy of (prod-a[\w.-]*\w)", advice):
        shutil.copy(home / name, second_home)
    shutil.rmtree(home)
    site.reinstall_hosts()
    assert "recovered the CA from the bundle" in site.follow_check(second)
    assert site.read_greeting_as_application() == b"CANARY-7731"


def test_a_second_machine_restores_wiped_members(site: HostsAndBucket) -> None:
    site.reinstall_hosts()
    first, home = site.set_up_machine("first")
    readme = DocsRunner("README.md", TESTER, home, first.environ)
    init, bootstrap, *_ = (block.commands for block in readme.chapter("The four flows"))
    first.run_commands(init[0] + " --no-encryption")
    first.run_commands(bootstrap[-1])
    etcdctl(site.hosts[0], "put greeting hello")
    stores, backup = first.chapter("Back up to S3")
    # The shell has given init the path of this user's home, which a colleague's machine lacks.
    settings = yaml.safe_load(first.substitute(stores.text).replace("~/", f"{home}/"))["snapshots"]
    update_snapshot_settings(home / "prod-a.yaml", settings)
    assert "add this line" not in first.run_commands(backup.commands[0]), "init has listed this machine"
    check = first.run_commands("etcd-flows check-cluster prod-a")
    assert "prod-a: healthy" in check
    assert f"keep a copy of {home / STATE_DIR}" in check, "long before the CA is needed"

    shutil.copy(home / "prod-a.yaml", site.safe)
    for name in CLIENT_FILES:
        shutil.copy(home / STATE_DIR / name, site.application)
    shutil.copytree(home / STATE_DIR, site.directory / "copy-of-ca", ignore=shutil.ignore_patterns("*signing*", "clu*"))
    shutil.rmtree(home)
    for host in site.hosts:
        lose_data(host)

    second, _ = site.set_up_machine("second")
    output = site.follow_check(second)
    assert "host key" not in output, "the cluster file has them"
    assert "the CA's key is neither in" in output
    assert "whether local had further writes" in output
    assert "clients could write" in output
    assert "was restored successfully" in second.run_chapter("Restore from another machine")
    assert second.skipped_commands() == []
    assert site.read_greeting_as_application() == b"hello"

    # What the second machine has stored counts on a third one only once its key is listed.
    third, _ = site.set_up_machine("third")
    (public_key,) = set(re.findall(r"trusted_keys: - (\S+)", output))
    refusal = third.run_commands("! etcd-flows disaster-restore prod-a --store offsite --snapshot latest --plan")
    assert f"signed by {public_key[:30]}, which is not trusted here" in refusal
    file = site.safe / "prod-a.yaml"
    file.write_text(file.read_text().replace("trusted_keys:\n", f"trusted_keys:\n    - {public_key}\n"))
    shutil.copy(file, site.directory / "third")
    third.run_commands("etcd-flows disaster-restore prod-a --store offsite --snapshot latest --plan")


def test_with_a_copy_of_the_ca_a_new_machine_restores_onto_reinstalled_hosts(site: HostsAndBucket) -> None:
    site.reinstall_hosts()
    colleague, home = site.set_up_machine("colleague")
    for name in ("ca.crt", "ca.key"):
        shutil.copy(site.directory / "copy-of-ca" / name, home)
    assert "lost       whatever was written after" in site.follow_check(colleague)
    assert site.read_greeting_as_application() == b"hello"
    shutil.copy(home / "prod-a.yaml", site.safe)  # with the new host keys


def test_with_encryption_a_new_machine_restores_onto_reinstalled_hosts_with_the_same_ca(site: HostsAndBucket) -> None:
    second, home = site.set_up_machine("second-again")
    shutil.copytree(site.directory / "second" / STATE_DIR, home / STATE_DIR)
    shutil.copy(site.directory / "copy-of-ca/ca.key", home / STATE_DIR)
    (site.directory / "first/backups").mkdir(parents=True)
    (recipient,) = re.findall(r"age1\w+", second.run_commands("age-keygen -o age.key"))
    encryption = {"recipients": [recipient], "identity": "file:age.key"}
    update_snapshot_settings(home / "prod-a.yaml", {"encryption": encryption})
    second.run_commands("etcd-flows snapshot-backup prod-a")
    etcdctl(site.hosts[0], "put greeting encrypted")
    second.run_commands("etcd-flows snapshot-backup prod-a")
    with closing(site.s3.store(site.bucket)) as store:
        older_bundle, newest_bundle = store.list("bundles/")
        store.put(newest_bundle.key, b"damaged")

    for name in ("prod-a.yaml", "age.key"):
        shutil.copy(home / name, site.safe)
    for name in ("first", "second", "second-again", "third", "colleague", "copy-of-ca"):
        shutil.rmtree(site.directory / name)
    site.reinstall_hosts()

    last, _ = site.set_up_machine("last")
    output = site.follow_check(last)
    assert f"recovered the CA from the bundle of snapshot {Path(older_bundle.key).stem}" in output
    assert f"the bundle of {Path(newest_bundle.key).stem} in offsite can't be used" in output
    assert site.read_greeting_as_application() == b"encrypted"
