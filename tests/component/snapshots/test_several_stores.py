"""The commands on a real cluster whose stores are a directory, Azure, and an S3 server that does not work."""

import os
import subprocess
from pathlib import Path

import pytest
import yaml

from tests.lab.releases import VERSIONS
from tests.support.etcd.loopback import NAMES, run_loopback_cluster
from tests.support.s3.proxy import FaultProxy
from tests.support.stores.azurite import ACCOUNT, Azurite

pytestmark = [pytest.mark.component, pytest.mark.extended, pytest.mark.timeout(600)]  # test_stores.py has each store


def test_a_cluster_is_backed_up_to_azure_and_restored_from_it_next_to_a_broken_store(
    etcd_release_dir: Path, azurite: Azurite, s3_proxy: FaultProxy, tmp_path: Path
) -> None:
    page = "<IsTruncated>true</IsTruncated><NextContinuationToken>again</NextContinuationToken>"
    s3_proxy.add(method="GET", status=200, body=f"<ListBucketResult>{page}</ListBucketResult>")
    s3_proxy.add(status=403, code="AccessDenied")
    age_key = tmp_path / "age.key"
    subprocess.run(["age-keygen", "-o", age_key], check=True, capture_output=True)
    recipient = subprocess.run(["age-keygen", "-y", age_key], check=True, capture_output=True, text=True).stdout.strip()
    container = azurite.make_container()
    azure = {"account": ACCOUNT, "container": container, "endpoint": azurite.endpoint, "ca": str(azurite.ca)}
    environ = {"AZURE_KEY": azurite.account_key, "AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": os.urandom(8).hex()}
    with run_loopback_cluster(etcd_release_dir, VERSIONS[0], environ) as members:
        settings = yaml.safe_load(members.file.read_text())
        settings["snapshots"]["encryption"] = {"recipients": [recipient], "identity": f"file:{age_key}"}
        settings["snapshots"]["stores"] += [
            {"name": "broken", "s3": {"bucket": "backups", "endpoint": s3_proxy.endpoint}},
            {"name": "azure", "azure": azure | {"account_key": "env:AZURE_KEY"}, "retention": {"last": 3}},
        ]
        members.file.write_text(yaml.safe_dump(settings))
        members.etcdctl(NAMES[0], "put data restored")

        backup = members.run("snapshot-backup", code=1)
        assert backup["stores"].keys() == {"local", "azure"}
        assert len(s3_proxy.requests) < 30
        findings = [finding["text"] for finding in members.run("doctor", code=1)["findings"]]
        assert any(text.startswith("azure: tried with test objects: backups, restores, retention") for text in findings)
        assert any("listing does not end" in text for text in findings)

        members.etcdctl(NAMES[0], "put data newer")
        members.run("disaster-restore", "--store", "azure", "--snapshot", backup["snapshot"], "--confirm", "demo")
        assert members.etcdctl(NAMES[2], "get data --print-value-only").strip() == "restored"
