import json
from dataclasses import replace

import pytest

from tasks.base.config.cluster import Cluster
from tasks.errors import Refused
from tasks.machines.hosts.facts import DataDir, DataDirFact, FileFact, HostFacts, ServiceFact
from tasks.machines.install.binaries import (
    InstallRelease,
    etcd_binary_paths,
    install_fact_paths,
    install_receipt_path,
    plan_install_etcd,
    resolve_etcd_version,
    with_installed_version,
    with_member_version,
)
from tasks.machines.plans.model import Step
from tasks.machines.timelines.record import TimelineSource, new_timeline
from tests.support.config import etcd_specs as specs
from tests.support.members.member_facts import make_too_old_error
from tests.support.members.versions import NEWEST_3_7

HOST = specs.make_host()


def make_facts(
    installed: str | None = "3.6.16", data: str = "empty", receipt: object = None, missing: tuple[str, ...] = ()
) -> HostFacts:
    files = {
        path: FileFact(path, "absent" if path in missing else "file", 0o755, "root", "root", 1, "aa")
        for path in etcd_binary_paths(HOST)
    }
    receipt_path = install_receipt_path(HOST)
    content = receipt if isinstance(receipt, bytes) else json.dumps(receipt).encode()
    files[receipt_path] = (
        FileFact(receipt_path, "file", content=content) if receipt is not None else FileFact(receipt_path, "absent")
    )
    return HostFacts(
        host=HOST.name,
        hostname="h",
        arch="arm64",
        machine="aarch64",
        os_id="debian",
        os_version="12",
        kernel="6",
        systemd=252,
        login_user="root",
        cpus=2,
        memory_bytes=1,
        clock_offset=0.0,
        clock_error=0.0,
        missing_tools=(),
        etcd_version=installed,
        etcd_user=True,
        service=ServiceFact(True),
        data_dir=DataDirFact(data, (), "etcd", 0o700, False, 1),  # type: ignore[arg-type]
        files=files,
    )


def data_dir_of_version(version: str) -> DataDirFact:
    """Data whose record has this version."""
    record = (
        new_timeline(specs.make_cluster(HOST, version=version), 1, "u", "t", TimelineSource("empty"))
        .to_bytes()
        .decode()
    )
    data_dirs = (DataDir("/data", log=True, record=record),)
    return DataDirFact("etcd", ("member",), "etcd", 0o700, False, 1, "/data", all=data_dirs)


def plan(host_facts: HostFacts) -> Step | Refused | None:
    return plan_install_etcd(specs.make_cluster(HOST), HOST, host_facts)


def test_etcd_is_installed_on_an_empty_host() -> None:
    step = plan(make_facts(None, missing=etcd_binary_paths(HOST)))
    assert isinstance(step, Step)
    assert step.action == InstallRelease("3.6.16", "arm64")
    assert step.why == "etcd is not installed"


def test_the_right_version_needs_no_step_with_or_without_a_receipt() -> None:
    assert plan(make_facts()) is None
    matching_receipt = {"version": "3.6.16", "binaries": {"etcd": "aa", "etcdctl": "aa", "etcdutl": "aa"}}
    assert plan(make_facts(receipt=matching_receipt)) is None


@pytest.mark.parametrize("receipt", [b"", b"junk", b"[]", b"{}", {"binaries": []}, {"binaries": {}}])
def test_an_unusable_receipt_causes_no_reinstallation(receipt: object) -> None:
    assert plan(make_facts(receipt=receipt)) is None


def test_a_missing_program_causes_a_reinstallation() -> None:
    step = plan(make_facts(missing=("/opt/bin/etcdutl",), data="etcd"))
    assert isinstance(step, Step)
    assert step.why == "/opt/bin/etcdutl is missing"


def test_another_version_is_replaced_on_a_host_without_data() -> None:
    step = plan(make_facts("3.5.16"))
    assert isinstance(step, Step)
    assert step.why == "etcd 3.5.16 is installed, expected 3.6.16"


@pytest.mark.parametrize("installed", ["3.5.35", "3.6.15", "3.7.3"])
def test_another_version_is_refused_on_a_host_with_data(installed: str) -> None:
    result = plan(make_facts(installed, data="etcd"))
    assert isinstance(result, Refused)
    assert installed in result.message
    assert "remove `version` below `etcd`" in str(result.remedy)


def test_the_version_is_taken_from_the_receipt_if_the_program_is_missing() -> None:
    result = plan(make_facts(None, data="etcd", receipt={"version": "3.5.35"}, missing=("/opt/bin/etcd",)))
    assert isinstance(result, Refused)
    assert str(result.message).startswith("etcd 3.5.35 is installed")


def test_a_changed_program_causes_a_reinstallation() -> None:
    step = plan(make_facts(receipt={"version": "3.6.16", "binaries": {"etcd": "bb"}}))
    assert isinstance(step, Step)
    assert step.why == "/opt/bin/etcd has changed since it was installed"
    assert plan(make_facts(receipt={"version": "3.5.36", "binaries": {"etcd": "bb"}})) is None, (
        "it was upgraded by hand"
    )


def test_a_program_that_does_not_run_causes_a_reinstallation() -> None:
    step = plan(make_facts(None))
    assert isinstance(step, Step)
    assert step.why == "/opt/bin/etcd does not run"


def test_paths_that_were_not_queried_do_not_count_as_absent() -> None:
    host_facts = make_facts()
    host_facts.files.pop(install_receipt_path(HOST))
    with pytest.raises(KeyError):
        plan(host_facts)
    hashed_paths, contents = install_fact_paths(HOST)
    assert hashed_paths == {*etcd_binary_paths(HOST), HOST.paths.checksums_file}
    assert contents == {install_receipt_path(HOST)}


def cluster_without_version(default: str = "3.6.17") -> Cluster:
    cluster = specs.make_cluster(HOST, replace(HOST, name="etcd-02"), replace(HOST, name="etcd-03"), version=default)
    return replace(cluster, release=replace(cluster.release, version_set=False))


#: A host whose member still runs the previous program.
COPIED = replace(make_facts("3.7.4", data="etcd"), service=ServiceFact(True, "active", main_pid=7, exe_replaced=True))


@pytest.mark.parametrize(
    ("hosts", "expected"),
    [
        ([], "3.6.17"),  # none can be reached
        ([make_facts(None)], "3.6.17"),
        ([make_facts("3.4.23")], "3.6.17"),  # a distribution's programs, never used
        ([make_facts("3.5.35", data="etcd")] * 3, "3.5.35"),
        ([make_facts("3.6.16", receipt={"version": "3.6.16"}), make_facts(None)], "3.6.16"),  # its data is lost
        ([make_facts(None, data="etcd", receipt={"version": "3.6.16"})], "3.6.16"),  # its programs are
        ([make_facts("3.6.9", data="etcd"), make_facts("3.6.16", data="etcd")], "3.6.16"),
        ([make_facts("3.7.4", data="etcd"), make_facts("3.6.17", data="etcd")], "3.7.4"),  # never older than any data
        (
            [make_facts("3.6.9", data="etcd"), make_facts("3.7.4", data="etcd"), make_facts("3.6.16", data="etcd")],
            "3.6.16",
        ),
        ([COPIED, make_facts("3.6.16", data="etcd")], "3.6.16"),
        ([COPIED, COPIED], "3.7.4"),
        ([make_facts("3.4.23", data="etcd")], "3.6.17"),  # refused by plan_install
    ],
)
def test_a_cluster_whose_file_sets_no_version_keeps_its_own(hosts: list[HostFacts], expected: str) -> None:
    cluster = cluster_without_version()
    host_facts = {host.name: result for host, result in zip(cluster.hosts, hosts, strict=False)}
    resolved_cluster = resolve_etcd_version(cluster, host_facts)
    assert resolved_cluster.release.version == expected
    assert resolve_etcd_version(resolved_cluster, host_facts) == resolved_cluster
    named = replace(cluster, release=replace(cluster.release, version_set=True))
    assert resolve_etcd_version(named, host_facts) == named


def test_the_version_in_the_data_only_counts_if_all_systems_were_reinstalled() -> None:
    """It is the one from before the last upgrade."""
    bare_facts = make_facts(None, data="etcd", missing=etcd_binary_paths(HOST))
    bare_facts = replace(bare_facts, data_dir=data_dir_of_version("3.5.35"))
    first, *others = cluster_without_version().hosts
    for host_facts, expected in (({}, "3.5.35"), ({others[0].name: make_facts("3.7.4", data="etcd")}, "3.7.4")):
        cluster = resolve_etcd_version(cluster_without_version(), {first.name: bare_facts} | host_facts)
        result = plan_install_etcd(with_member_version(cluster, first, bare_facts), first, bare_facts)
        assert isinstance(result, Step)
        assert result.action == InstallRelease(expected, "arm64")
    assert isinstance(plan(bare_facts), Step), "the version that the cluster file sets"


def make_too_old(version: str) -> HostFacts:
    """A host whose member has ended, since its cluster has a newer version."""
    failure = make_too_old_error(version)
    return replace(make_facts(version, data="etcd"), service=ServiceFact(True, "failed", failure=failure, exits=True))


@pytest.mark.parametrize(
    ("hosts", "version_in_file", "new_version"),
    [
        ([make_too_old("3.6.17"), make_too_old("3.6.17"), make_facts("3.7.4", data="etcd")], None, "3.7.4"),
        ([make_too_old("3.6.17"), make_too_old("3.6.17"), make_facts("3.7.4", data="etcd")], "3.6.17", "3.7.4"),
        ([make_too_old("3.6.17")] * 3, "3.7.4", "3.7.4"),
        ([make_too_old("3.5.7")] * 3, "3.5.36", "3.5.36"),
        ([replace(make_too_old("3.5.36"), etcd_version="3.6.17")] * 3, "3.7.4", None),  # the error is not its own
        ([make_too_old("3.6.17")] * 3, None, None),  # nothing shows which version is needed
        ([make_too_old("3.5.36"), make_facts("3.7.4", data="etcd")], "3.7.4", None),  # it can't open that data
        ([make_facts("3.6.17", data="etcd"), make_facts("3.7.4", data="etcd")], "3.7.4", None),  # it was only stopped
    ],
)
def test_a_member_that_is_too_old_to_run_gets_the_version_of_its_cluster(
    hosts: list[HostFacts], version_in_file: str | None, new_version: str | None
) -> None:
    cluster = cluster_without_version()
    if version_in_file:
        cluster = replace(cluster, release=replace(cluster.release, version=version_in_file, version_set=True))
    host_facts = {host.name: result for host, result in zip(cluster.hosts, hosts, strict=False)}
    cluster = with_installed_version(resolve_etcd_version(cluster, host_facts), host_facts)
    result = plan_install_etcd(with_member_version(cluster, HOST, hosts[0]), HOST, hosts[0])
    if new_version is None:
        assert result is None
    else:
        assert isinstance(result, Step)
        assert result.action == InstallRelease(new_version, "arm64")


@pytest.mark.parametrize("is_version_set", [False, True])
def test_a_restore_gives_a_majority_that_is_too_old_the_version_of_the_last_member(is_version_set: bool) -> None:
    cluster = cluster_without_version("3.7.4")
    cluster = replace(cluster, release=replace(cluster.release, version_set=is_version_set))
    hosts = [make_too_old("3.5.36"), make_too_old("3.5.36"), make_facts("3.7.4", data="etcd")]
    cluster = resolve_etcd_version(
        cluster, {host.name: facts for host, facts in zip(cluster.hosts, hosts, strict=True)}
    )
    result = plan_install_etcd(cluster, HOST, hosts[0], replaces_data=True)
    assert isinstance(result, Step)
    assert result.action == InstallRelease("3.7.4", "arm64", activate=False)


def test_a_restore_does_not_downgrade_a_member_that_is_too_old() -> None:
    cluster, too_old = cluster_without_version("3.5.36"), make_too_old("3.6.17")
    facts = {cluster.hosts[0].name: too_old, cluster.hosts[1].name: make_facts("3.5.36", data="etcd")}
    assert resolve_etcd_version(cluster, facts).release.version == "3.6.17"
    cluster = replace(cluster, release=replace(cluster.release, version_set=True))
    assert isinstance(plan_install_etcd(cluster, HOST, too_old, replaces_data=True), Refused)


def test_members_of_a_half_finished_upgrade_keep_their_versions() -> None:
    for others, member_version in (("3.7.4", "3.6.16"), ("3.6.16", "3.7.4")):
        cluster, host_facts = cluster_without_version(others), make_facts(member_version, data="etcd")
        assert plan_install_etcd(with_member_version(cluster, HOST, host_facts), HOST, host_facts) is None
        result = plan_install_etcd(cluster, HOST, host_facts, replaces_data=True)
        assert isinstance(result, Step), "new data is written by the version of the others"
        assert result.action == InstallRelease(others, "arm64", activate=False)


@pytest.mark.parametrize(
    ("installed", "named", "allowed"),
    [
        ("3.5.7", "3.5.36", True),  # which can raise revisions
        ("3.5.36", "3.6.17", True),
        ("3.5.7", "3.6.17", False),  # it lacks a patch release
        ("3.5.36", "3.7.4", False),
        ("3.6.17", "3.7.3", False),
        ("3.7.4", "3.6.17", False),
    ],
)
def test_new_data_may_be_written_by_the_newer_version_that_the_file_sets(
    installed: str, named: str, allowed: bool
) -> None:
    result = plan_install_etcd(
        specs.make_cluster(HOST, version=named), HOST, make_facts(installed, data="etcd"), replaces_data=True
    )
    assert isinstance(result, Step) == allowed
    if isinstance(result, Refused):
        if named == "3.7.3":
            assert result.remedy == f'set `version: "{NEWEST_3_7}"` below `etcd` in the cluster file'
            return
        assert str(result.remedy).startswith("remove `version` below `etcd`")
        assert ("restore-keys" in str(result.remedy)) == (installed < named), "a newer snapshot asks for that version"


@pytest.mark.parametrize("installed", ["3.4.23", "3.8.1"])
def test_data_of_an_unsupported_version_is_never_installed_over(installed: str) -> None:
    host_facts = make_facts(installed, data="etcd")
    cluster = resolve_etcd_version(cluster_without_version(), {HOST.name: host_facts})
    assert isinstance(plan_install_etcd(with_member_version(cluster, HOST, host_facts), HOST, host_facts), Refused)
    assert isinstance(plan_install_etcd(cluster, HOST, host_facts, replaces_data=True), Refused)
