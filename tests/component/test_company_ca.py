"""A cluster whose CA is an intermediate that openssl has made, as docs/company-ca.md describes it."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tasks.base.config.release import DEFAULT_ETCD_VERSION
from tasks.data.cluster.fencing import find_responding_urls
from tasks.machines.etcd.connect import connect_endpoint, list_member_endpoints
from tests.support.cli.docs_runner import DocsRunner
from tests.support.etcd.loopback import LoopbackCluster, bare_loopback_hosts

# Extended: it restarts each member twice. tests/unit/certificates/test_rotation.py has the stages.
pytestmark = [pytest.mark.extended, pytest.mark.component, pytest.mark.timeout(600)]

_CREATE_ROOT = (
    "openssl req -x509 -newkey rsa:2048 -nodes -subj '/O=Example/CN=Example Root' -days 3650 "
    "-keyout company.key -out company.crt"
)


@pytest.fixture
def members(etcd_release_dir: Path) -> Iterator[LoopbackCluster]:
    """The file of a cluster that is not built yet."""
    with bare_loopback_hosts(etcd_release_dir, DEFAULT_ETCD_VERSION, {}) as loopback_cluster:
        yield loopback_cluster


def assert_chain_ends_at_the_company(members: LoopbackCluster, reader: DocsRunner) -> None:
    """Assert that the members' certificates come from the newest intermediate, and that our clients accept them."""
    cluster = members.cluster
    for host in cluster.hosts:
        certificates = f"{host.paths.pki_dir}/server.crt {host.paths.pki_dir}/peer.crt"
        reader.run_commands(f"openssl verify -CAfile company.crt -untrusted intermediate.crt {certificates}")
        assert Path(host.paths.pki_dir, "ca.crt").read_text() == (members.root / "intermediate.crt").read_text()
    for endpoint in list_member_endpoints(cluster):
        with connect_endpoint(endpoint) as client:
            assert client.status().member_id
    urls = tuple(host.client_url for host in cluster.hosts)
    assert find_responding_urls(urls, cluster.pki.state_dir / "ca.crt") == urls
    assert [finding for finding in members.check_members()["findings"] if finding["level"] == "error"] == []


def test_bootstrap_renewal_and_rotation_work_with_an_intermediate_ca(members: LoopbackCluster) -> None:
    state_dir = members.cluster.pki.state_dir
    reader = DocsRunner("docs/company-ca.md", "tests/component/test_company_ca.py", members.root, members.environment())
    reader.replace("~/.local/state/etcd-flows/prod-a", str(state_dir))
    reader.run_commands(_CREATE_ROOT)
    reader.run_chapter("Create the intermediate")
    reader.run_chapter("A new cluster")
    members.run("bootstrap-cluster")
    assert members.run("renew-certificates", "--all")["applied"]
    assert_chain_ends_at_the_company(members, reader)

    notes = members.run("rotate-ca", "--stage", "trust", "--plan")["plan"]["notes"]
    assert any("CN=Example Root,O=Example, but the new one is self-signed" in note for note in notes), notes
    reader.run_chapter("Create the intermediate")
    reader.run_chapter("Replace the intermediate")
    shutil.copy(members.root / "company.key", state_dir / "ca-next.key")
    (refusal,) = members.run("rotate-ca", "--stage", "trust", "--confirm", "demo", code=1)["errors"]
    assert "ca-next.key is not the key of" in refusal["message"]
    reader.run_chapter("Replace the intermediate")
    for stage in ("trust", "issue", "retire"):
        members.run("rotate-ca", "--stage", stage, "--confirm", "demo")
    assert_chain_ends_at_the_company(members, reader)
    assert reader.skipped_commands() == []
