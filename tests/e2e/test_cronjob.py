"""The guide to CronJobs, followed on a node of the real kubeadm."""

import hashlib
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from tests.lab import kubernetes, releases
from tests.lab.conda import CondaUnavailable
from tests.lab.lab import Lab
from tests.lab.system import run, run_outside_lab, wait_until
from tests.support.cli.cluster_cli import ClusterCli
from tests.support.cli.docs_runner import ROOT, DocsRunner, link_installed_program
from tests.support.kubernetes.image import IMAGE, import_project_image
from tests.support.kubernetes.releases import require_release
from tests.support.skips import NOT_RUN
from tests.support.stores.s3_servers import OWNER, install_s3_servers, run_rclone

# It takes minutes to set up Kubernetes.
pytestmark = [pytest.mark.extended, pytest.mark.timeout(900)]

#: This machine, for lab hosts and their pods.
GATEWAY = "198.18.0.1"


@pytest.fixture
def s3_endpoint(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    try:
        programs = run_outside_lab(install_s3_servers)
    except CondaUnavailable as error:
        pytest.skip(f"{NOT_RUN}{error}")
    home = tmp_path_factory.mktemp("s3")
    with run_rclone(programs, home, address="0.0.0.0") as server:
        (home / "data/etcd-backups").mkdir()
        yield f"http://{GATEWAY}:{server.port}"


@pytest.fixture
def mirror_url(lab: Lab, etcd_release_dir: Path) -> Iterator[str]:
    with releases.serve_directory(etcd_release_dir, address=GATEWAY) as url:
        yield url


def test_jobs_with_a_new_home_directory_each_back_up_and_run_a_drill(
    lab: Lab, product: ClusterCli, s3_endpoint: str, mirror_url: str, etcd_release_dir: Path, tmp_path: Path
) -> None:
    release = require_release("1.34.3", "3.6")
    (node,) = lab.boot_fresh_hosts(1, [kubernetes.NODE_IMAGE])
    kubernetes.create_control_plane([node], release)
    import_project_image(node, tmp_path)
    run("ip", "route", "replace", f"10.244.{node.number}.0/24", "via", node.address)

    directory, programs = product.directory / "files", link_installed_program(product.directory).parent
    directory.mkdir()
    (programs / "kubectl").symlink_to(release.programs["kubectl"])
    for name in ("ca.crt", "healthcheck-client.crt", "healthcheck-client.key"):
        shutil.copy(node.root / "etc/kubernetes/pki/etcd" / name, directory)
    for name, secret in (("access-key", OWNER.access_key), ("secret-key", OWNER.secret_key)):
        (directory / name).touch(0o600)
        (directory / name).write_text(f"{secret}\n")
    manifest = (ROOT / "docs/units/kubernetes-cronjobs.yaml").read_text()
    manifest = manifest.replace("registry.example.com/etcd-flows@sha256:DIGEST", IMAGE)
    (product.directory / "kubernetes-cronjobs.yaml").write_text(manifest)
    environ = product.environment(KUBECONFIG=str(node.root / "etc/kubernetes/admin.conf"))
    environ["PATH"] = f"{programs}:{environ['PATH']}"
    reader = DocsRunner("docs/cronjob.md", "tests/e2e/test_cronjob.py", directory, environ)
    reader.replace_from_output("age1...", r"Public key: (age1\w+)")
    reader.replace("https://10.0.0.21:2379, https://10.0.0.22:2379, https://10.0.0.23", f"https://{node.address}")
    reader.replace("https://s3.example.com", s3_endpoint)
    tarball = etcd_release_dir / f"v{release.etcd}" / releases.tarball_name(release.etcd)
    pin = f"{release.etcd}: '{hashlib.sha256(tarball.read_bytes()).hexdigest()}'"
    reader.replace("sha256: {3.6.5: CHECKSUM}", f"sha256: {{{pin}}}\n    source: {mirror_url}")

    def run_job(name: str, cron_job: str) -> tuple[bool, str]:
        """Run a job, and return whether it has succeeded, and its log."""
        reader.run_commands(f"kubectl -n etcd-flows create job {name} --from=cronjob/{cron_job}")
        query = f"kubectl -n etcd-flows get job {name} -o jsonpath={{.status.succeeded}}{{.status.failed}}"
        wait_until(f"the job {name} has ended", lambda: bool(reader.run_commands(query)), 240, max_interval=2)
        status = yaml.safe_load(reader.run_commands(f"kubectl -n etcd-flows get job {name} -o yaml"))["status"]
        return "succeeded" in status, reader.run_commands(f"kubectl -n etcd-flows logs job/{name}")

    reader.run_chapter("1.")
    reader.run_chapter("2.")
    reader.run_commands("kubectl label namespace etcd-flows pod-security.kubernetes.io/enforce=restricted")
    assert "warning" not in reader.run_chapter("3.")
    assert reader.skipped_commands() == []
    has_succeeded, log = run_job("second", "etcd-backup")
    assert has_succeeded, log
    has_succeeded, log = run_job("drill", "etcd-drill")
    assert has_succeeded, log
    assert "was restored successfully" in log
    assert "warning" not in log
    listing = yaml.safe_load(reader.run_commands("etcd-flows snapshots list cluster.yaml --json 2>/dev/null"))
    assert [snapshot["stores"][0]["level"] for snapshot in listing["snapshots"]] == ["restored", "stored"]
