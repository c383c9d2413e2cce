"""Text from a host stays data when our advice is pasted into a shell, or into the cluster file."""

import shlex
from dataclasses import replace

import pytest
import yaml

from tasks.base.config.yaml_reader import format_yaml_value
from tasks.base.findings import Finding
from tasks.base.output.blocks import Table, Text
from tasks.base.output.markdown import format_markdown
from tasks.base.output.plain import format_plain
from tasks.errors import HostError
from tasks.machines.hosts.facts import DataDirFact, DataDirProcess, FileFact, ServiceFact
from tasks.machines.install.unmanaged import data_dir_in_use_errors, unmanageable_data_errors
from tasks.machines.preflight.probe import ListeningSocket
from tests.support.config.cluster_files import MINIMAL, load_cluster_text
from tests.support.preflight.host_facts import DISK, PreflightScenario, passing_facts

CLUSTER = load_cluster_text(MINIMAL)
HOST = CLUSTER.hosts[0]
FILES = {path: FileFact(path, "absent") for path in (HOST.paths.unit_file, HOST.paths.env_file)}
DATA = DataDirFact("etcd", (), "etcd", 0o700, False, 1 << 40)


@pytest.mark.parametrize(
    ("unit", "is_named"),
    [
        ("etcd2.service", True),
        ("etcd\\x2d2.service", True),
        ("etcd2;touch x;.service", False),
        ("-Hexample.com.service", False),
        ("*.service", False),
    ],
)
def test_advice_disables_only_a_single_unit(unit: str, is_named: bool) -> None:
    process = DataDirProcess(7, "/usr/bin/etcd", f"/system.slice/{unit}", "/var/lib/etcd")
    (refusal,) = data_dir_in_use_errors(
        HOST, passing_facts(HOST, files=FILES, data_dir=replace(DATA, users=(process,)))
    )
    scenario = PreflightScenario(CLUSTER)
    scenario.set_probe(HOST.name, sockets=(ListeningSocket("0.0.0.0", 2379, 7, "other", unit),))
    (finding,) = scenario.problems()
    for remedy in (refusal.remedy or "", finding.remedy):
        assert shlex.split(str(remedy).partition("systemctl disable --now")[2]) == ([unit] if is_named else [])


def test_a_mount_point_is_one_word_of_a_command() -> None:
    scenario, disk = PreflightScenario(CLUSTER), replace(DISK, mount="/a;touch x", options=frozenset({"ro"}))
    scenario.set_probe(HOST.name, paths=dict.fromkeys(scenario.probes[HOST.name].paths, disk))
    assert "`mount -o remount,rw '/a;touch x'`" in scenario.problems()[0].remedy


def test_a_setting_in_advice_does_not_refer_to_our_environment() -> None:
    service = ServiceFact(True, environ={"ETCD_DATA_DIR": "/data/${TOKEN}"})
    (refusal,) = unmanageable_data_errors(CLUSTER, HOST, passing_facts(HOST, files=FILES, service=service))
    assert "data_dir: '/data/$${TOKEN}'" in (refusal.remedy or "")


@pytest.mark.parametrize("value", ["${TOKEN}", "$${TOKEN}", "${", "a, b: c}", "x # y", "'\"", "012", "true"])
def test_a_formatted_value_is_read_back_from_a_cluster_file(value: str) -> None:
    extra = {"ETCD_CORS": value}
    assert (
        load_cluster_text(f"{MINIMAL}etcd: {{extra: {format_yaml_value(extra)}}}", {"TOKEN": "hunter2"}).etcd.extra
        == extra
    )


def test_a_formatted_value_has_a_single_line() -> None:
    text = format_yaml_value("a\nb: c")
    assert "\n" not in text
    assert yaml.safe_load(text) == "a\nb: c"


def test_errors_and_findings_have_single_lines() -> None:
    text = "failed\n  then run: reboot\r"
    error, finding = HostError(text, state=text, remedy=text), Finding("error", "member", text, remedy=text)
    texts = {error.message, error.state, error.remedy, finding.text, finding.remedy}
    assert texts == {"failed |   then run: reboot\ufffd"}


def test_no_format_prints_control_characters() -> None:
    blocks = (Text("\x1b[2J"), Table.of(["\x1b[2J"], [["\u202e"]]))
    assert not {"\x1b", "\u202e"} & {*format_plain(blocks), *format_markdown(blocks)}
