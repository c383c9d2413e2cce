"""``etcd-flows monitoring``: the files for your own Prometheus."""

import json
import os
import subprocess
from datetime import UTC, datetime
from pathlib import Path

import pytest
import yaml
from click.testing import Result
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tasks.base.config.etcd import PkiSettings
from tasks.base.config.load import load_cluster
from tasks.health.checks.certificates import client_certificate_findings
from tasks.machines.pki.authority import create_ca
from tasks.machines.pki.certificates import (
    certificate_common_name,
    certificate_to_pem,
    create_ca_certificate,
    parse_pem_certificates,
)
from tests.support.cli.outputs import assert_matches_schema, invoke
from tests.support.cli.subprocess_runner import CLI
from tests.support.config.cluster_files import MINIMAL

OVER_TLS = "clients: {}\nmonitoring: {metrics: {scheme: https}, runbooks: https://wiki.example.com/alerts}\n"


def run(tmp_path: Path, text: str, *words: str) -> Result:
    file = tmp_path / "cluster.yaml"
    file.write_text(text)
    return invoke(["monitoring", str(file), str(tmp_path / "out"), *words])


def test_three_files_are_written_that_refer_to_each_other(tmp_path: Path) -> None:
    result = run(tmp_path, MINIMAL + OVER_TLS)
    assert result.exit_code == 0, result.output
    out = tmp_path / "out"
    assert sorted(path.name for path in out.iterdir()) == [
        "alertmanager",
        "etcd-prod-a.rules.yml",
        "etcd-prod-a.scrape.yml",
        "etcd-prod-a.targets.yml",
        "grafana",
        "runbook",
    ]
    assert {path.stat().st_mode & 0o777 for path in out.rglob("*") if path.is_file()} == {0o644}
    (job,) = yaml.safe_load((out / "etcd-prod-a.scrape.yml").read_text())["scrape_configs"]
    assert job["scheme"] == "https"
    assert job["file_sd_configs"] == [{"files": ["etcd-prod-a.targets.yml"]}]
    assert job["tls_config"]["ca_file"] == "etcd-prod-a.tls/ca.crt"
    targets = yaml.safe_load((out / "etcd-prod-a.targets.yml").read_text())
    assert [target["targets"] for target in targets] == [[f"10.0.0.1{n}:2381"] for n in (1, 2, 3)]
    assert f"rule_files: [{out}/*.rules.yml]" in result.output
    assert f"client.key in {out}/etcd-prod-a.tls" in result.output
    assert "https://wiki.example.com/alerts#etcdnoleader" in (out / "etcd-prod-a.rules.yml").read_text()


def test_only_changed_files_of_this_cluster_are_written(tmp_path: Path) -> None:
    assert run(tmp_path, MINIMAL + "monitoring: {}\n").exit_code == 0
    other_file = tmp_path / "out" / "etcd-other.rules.yml"
    other_file.write_text("theirs")
    second_result = run(tmp_path, MINIMAL + "monitoring: {}\n", "--json")
    assert assert_matches_schema("monitoring", second_result.output)["changed"] == []
    larger_cluster_text = MINIMAL + "  - {name: etcd-04, address: 10.0.0.14}\nmonitoring: {}\n"
    assert assert_matches_schema("monitoring", run(tmp_path, larger_cluster_text, "--json").output)["changed"] == [
        "etcd-prod-a.rules.yml",
        "etcd-prod-a.targets.yml",
    ]
    assert other_file.read_text() == "theirs"


def test_the_patience_setting_changes_only_how_long_an_alert_waits(tmp_path: Path) -> None:
    def read(text: str) -> list[dict[str, str]]:
        assert run(tmp_path, MINIMAL + text).exit_code == 0
        groups = yaml.safe_load((tmp_path / "out" / "etcd-prod-a.rules.yml").read_text())["groups"]
        return [rule for group in groups for rule in group["rules"]]

    default_rules, changed_rules = read("monitoring: {}\n"), read("monitoring: {alerts: {patience: 0.025}}\n")
    waits = {(before["for"], after["for"]) for before, after in zip(default_rules, changed_rules, strict=True)}
    assert {("0m", "0ms"), ("1m", "1500ms"), ("2m", "3000ms"), ("1h", "90000ms")} <= waits
    assert [rule | {"for": ""} for rule in default_rules] == [rule | {"for": ""} for rule in changed_rules]


def test_grafana_finds_the_dashboards_and_prometheus(tmp_path: Path) -> None:
    url = "http://10.0.0.21:9090"
    result = run(tmp_path, MINIMAL + "monitoring: {}\n", "--prometheus-url", url)
    assert result.exit_code == 0, result.output
    grafana = tmp_path / "out/grafana"
    (provider,) = yaml.safe_load((grafana / "provisioning/dashboards/etcd-flows.yaml").read_text())["providers"]
    uids_by_file = {
        path.name: json.loads(path.read_text())["uid"] for path in Path(provider["options"]["path"]).iterdir()
    }
    assert uids_by_file == {
        f"{uid}.json": uid for uid in ("etcd-backup", "etcd-cluster", "etcd-latency", "etcd-member")
    }
    (source,) = yaml.safe_load((grafana / "provisioning/datasources/etcd-flows.yaml").read_text())["datasources"]
    assert (source["type"], source["url"]) == ("prometheus", url)
    assert f"the files in {grafana}/provisioning" in result.output


def test_without_a_prometheus_url_the_data_source_is_left_to_grafana(tmp_path: Path) -> None:
    assert run(tmp_path, MINIMAL + "monitoring: {}\n").exit_code == 0
    assert not (tmp_path / "out/grafana/provisioning/datasources").exists()


@pytest.mark.parametrize("url", ["10.0.0.21:9090", "ftp://10.0.0.21", "http://", "http://ops:secret@10.0.0.21:9090"])
def test_an_invalid_url_or_one_with_a_password_is_refused(tmp_path: Path, url: str) -> None:
    result = run(tmp_path, MINIMAL + "monitoring: {}\n", "--prometheus-url", url)
    assert result.exit_code == 2
    assert "secret" not in result.output
    assert not (tmp_path / "out").exists()


def test_a_cluster_without_the_section_is_refused(tmp_path: Path) -> None:
    result = run(tmp_path, MINIMAL)
    assert result.exit_code == 2
    assert "no `monitoring` section" in result.output
    assert not (tmp_path / "out").exists()


def find_key_files(directory: Path) -> dict[str, int]:
    """Files with a private key below a folder, and their permissions."""
    files = [path for path in directory.rglob("*") if path.is_file() and "PRIVATE KEY" in path.read_text()]
    return {str(path.relative_to(directory)): path.stat().st_mode & 0o777 for path in files}


@pytest.mark.parametrize(
    ("target", "secret"),
    [
        ("prometheus", "etcd-prod-a.tls/client.key"),
        ("prometheus-operator", "etcd-prod-a.secret.yaml"),
    ],
)
def test_the_client_key_is_in_one_file_that_others_cannot_read(tmp_path: Path, target: str, secret: str) -> None:
    state = tmp_path / "state"
    create_ca(PkiSettings(state_dir=state), "prod-a", datetime.now(UTC))
    text = MINIMAL + OVER_TLS + f"pki: {{state_dir: {state}}}\n"
    result = run(tmp_path, text, "--for", target)
    assert result.exit_code == 0, result.output
    assert "PRIVATE KEY" not in result.output
    assert find_key_files(tmp_path / "out") == {secret: 0o600}
    (tmp_path / "out" / secret).chmod(0o644)
    second_result = run(tmp_path, text, "--for", target, "--json")
    assert assert_matches_schema("monitoring", second_result.output)["changed"] == [secret], "the certificate is kept"
    assert find_key_files(tmp_path / "out") == {secret: 0o600}


def write_client_certificate(directory: Path) -> str:
    """Write a new certificate that expires tomorrow, and its key; returns a cluster file that uses them."""
    key = ec.generate_private_key(ec.SECP256R1())
    certificate = create_ca_certificate(key, "client", 1, datetime.now(UTC))
    (directory / "client.crt").write_bytes(certificate_to_pem(certificate))
    (directory / "client.key").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    (directory / "client.key").chmod(0o600)
    files = "client_certificate: {ca: client.crt, cert: client.crt, key: client.key}"
    return f"name: prod-a\nendpoints: [https://10.0.0.11:2379]\n{files}\nmonitoring: {{}}\n"


def test_the_operator_is_told_to_export_again_after_replacing_a_client_certificate(tmp_path: Path) -> None:
    output = " ".join(run(tmp_path, write_client_certificate(tmp_path)).output.split())
    assert "run this command again whenever you replace" in output
    (finding,) = client_certificate_findings(load_cluster(str(tmp_path / "cluster.yaml")).cluster)
    assert "export them again" in str(finding.remedy)


def test_an_adopted_cluster_does_not_export_the_certificate_of_its_admin(tmp_path: Path) -> None:
    create_ca(PkiSettings(state_dir=tmp_path / "state"), "prod-a", datetime.now(UTC))
    write_client_certificate(tmp_path)
    files = "client_certificate: {ca: client.crt, cert: client.crt, key: client.key}"
    result = run(tmp_path, f"{MINIMAL}{OVER_TLS}{files}\npki: {{state_dir: {tmp_path / 'state'}}}\n")
    assert result.exit_code == 0, result.output
    (exported,) = parse_pem_certificates((tmp_path / "out/etcd-prod-a.tls/client.crt").read_bytes())
    assert certificate_common_name(exported) == "prometheus"


def test_the_certificate_is_kept_if_its_key_cannot_be_read(tmp_path: Path) -> None:
    assert run(tmp_path, write_client_certificate(tmp_path)).exit_code == 0
    tls_dir = tmp_path / "out/etcd-prod-a.tls"
    previous_certificate = (tls_dir / "client.crt").read_text()
    (tls_dir / "client.key").chmod(0)
    write_client_certificate(tmp_path)
    launcher = ["setpriv", "--bounding-set=-dac_override,-dac_read_search"] if os.geteuid() == 0 else []
    command = [*launcher, *CLI, "monitoring", str(tmp_path / "cluster.yaml"), str(tmp_path / "out"), "--json"]
    (error,) = json.loads(subprocess.run(command, capture_output=True, text=True).stdout)["errors"]
    assert (tls_dir / "client.crt").read_text() == previous_certificate
    assert error["message"] == f"{tls_dir}/client.key can't be read: Permission denied"


def test_a_failed_export_names_the_files_that_it_has_written(tmp_path: Path) -> None:
    out = tmp_path / "out"
    out.mkdir()
    (out / ".etcd-prod-a.targets.yml.tmp").mkdir()
    (error,) = json.loads(run(tmp_path, MINIMAL + "monitoring: {}\n", "--json").stdout)["errors"]
    assert set(error["state"].partition(": ")[2].split(", ")) == {path.name for path in out.glob("*.yml")}


def read_tree(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.mark.parametrize(
    "name",
    [
        "alertmanager",
        "alertmanager/inhibit_rules.yml",
        "etcd-prod-a.rules.yml",
        "etcd-prod-a.tls/client.key",
        "grafana/dashboards/etcd-cluster.json",
        "runbook/alerts.html",
    ],
)
def test_a_file_of_the_operator_is_not_replaced(tmp_path: Path, name: str) -> None:
    path = tmp_path / "out" / name
    path.parent.mkdir(parents=True)
    path.write_text("mine: true\n# Written by etcd-flows, and pasted here\n")
    before = read_tree(tmp_path / "out")
    result = run(tmp_path, write_client_certificate(tmp_path))
    assert (result.exit_code, read_tree(tmp_path / "out")) == (2, before)
    assert str(path) in result.output


@pytest.mark.parametrize("target", ["prometheus", "prometheus-operator"])
def test_all_files_of_an_earlier_export_are_replaced(tmp_path: Path, target: str) -> None:
    words = ("--for", target, "--prometheus-url", "http://10.0.0.21:9090", "--json")
    assert run(tmp_path, write_client_certificate(tmp_path), *words).exit_code == 0
    for path, content in read_tree(tmp_path / "out").items():
        path.write_bytes(content + b"\n")
    report = json.loads(run(tmp_path, write_client_certificate(tmp_path), *words).stdout)
    assert sorted(report["changed"]) == report["files"]


def test_a_certificate_that_the_operator_has_added_to_an_export_is_kept(tmp_path: Path) -> None:
    text = MINIMAL + OVER_TLS + f"pki: {{state_dir: {tmp_path / 'state'}}}\n"
    assert run(tmp_path, text).exit_code == 0
    tls_dir = tmp_path / "out/etcd-prod-a.tls"
    tls_dir.mkdir()
    write_client_certificate(tls_dir)
    before = read_tree(tls_dir)
    create_ca(PkiSettings(state_dir=tmp_path / "state"), "prod-a", datetime.now(UTC))
    assert (run(tmp_path, text).exit_code, read_tree(tls_dir)) == (2, before)
