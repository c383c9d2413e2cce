"""Every record that is written can be read back, with any options; a record that only one host has is not signed."""

import json
from contextlib import nullcontext
from dataclasses import asdict, replace
from datetime import UTC, datetime
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from pydantic import TypeAdapter, ValidationError

from flows.disaster_restore import plan_restore
from tasks.base.config.values import ClusterName, MemberName
from tasks.base.untrusted_input import build_validated
from tasks.data.cluster.state import UNMANAGED_TIMELINE, unmanaged_timeline_number
from tasks.data.snapshots.capture.upload import sign_manifest
from tasks.data.snapshots.format.manifest import manifest_key
from tasks.data.snapshots.format.marks import Pin, make_verification_mark, write_mark
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.data.snapshots.stores.manifests import parse_manifest
from tasks.errors import InputError, Refused
from tasks.machines.hosts.adoption_record import PREVIOUS_SETUP_FORMAT, PreviousSetup
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.lock import LockOwner, new_lock_owner
from tasks.machines.install.data_dirs import WriteStateFile, build_state_file
from tasks.machines.install.identity import find_cluster_uuid, timeline_to_sign
from tasks.machines.timelines.host_timelines import (
    check_record_formats,
    confirm_records,
    find_majority_timeline,
    find_timeline_record,
    get_timeline_in_use,
)
from tasks.machines.timelines.record import Timeline, TimelineSource, new_timeline, parse_state_file, parse_timeline
from tasks.operations.adoption.previous_setup import SavePreviousSetup
from tasks.operations.shared_steps.first_timeline import ClusterIdentity, current_or_adopted_timeline
from tests.support.config import etcd_specs as specs
from tests.support.members.member_facts import CLUSTER, CURRENT_TIMELINE, HOSTS, OLD_TIMELINE, make_member_facts
from tests.support.restore.restores import make_restore, make_state
from tests.support.snapshots import store_builder
from tests.support.snapshots.samples import sample_manifest
from tests.support.snapshots.store_builder import KEY, TRUSTED

FUTURE = 20990101000000
#: Also with surrogates, which stand for the bytes of a command line that are not UTF-8.
TEXTS = st.text(st.characters(exclude_categories=())) | st.sampled_from(["disk lost\nticket 12", "\udcff", "x" * 2**21])


def valid_names(kind: Any) -> st.SearchStrategy[str]:
    adapter = TypeAdapter[str](kind)

    def is_valid(name: str) -> bool:
        try:
            return bool(adapter.validate_python(name))
        except ValidationError:
            return False

    return st.text("a0_-.", min_size=1, max_size=3).filter(is_valid)


@given(
    TEXTS, TEXTS, TEXTS, valid_names(MemberName), valid_names(ClusterName), st.sampled_from(["::1", "a.b", "1.2.3.4"])
)
@example("disk lost\nticket 12", "\udcff", "a\tb.db", "_etcd", "a", "::1")
def test_the_records_of_a_restore_are_read_as_written(
    reason: str, requested_by: str, file: str, member_name: str, cluster_name: str, address: str
) -> None:
    host = specs.make_host(member_name, address)
    cluster = replace(specs.make_cluster(host), name=cluster_name)
    source = TimelineSource("file", file)
    timeline = new_timeline(
        cluster, CURRENT_TIMELINE.number, "uuid", "token", source, reason=reason, requested_by=requested_by
    )
    assert parse_timeline(timeline.to_bytes().decode()) == timeline
    state_file = build_state_file(host, make_member_facts(HOSTS[0]), timeline)
    assert parse_state_file(state_file.to_bytes().decode()) == state_file
    manifest = sample_manifest(timeline=timeline)
    assert parse_manifest(manifest_key(manifest.id), sign_manifest(manifest, KEY), TRUSTED, "prod-a") == manifest


@settings(max_examples=20)
@given(TEXTS)
def test_marks_and_locks_are_read_as_written(tmp_path_factory: pytest.TempPathFactory, text: str) -> None:
    store, now = DirectoryStore("local", tmp_path_factory.mktemp("store"), "prod-a"), datetime.now(UTC)
    store_builder.add_stored_snapshot(store, store_builder.NOW)
    manifest = store_builder.only_snapshot(store).manifest
    write_mark(store, Pin.create(manifest, now, text), KEY)
    write_mark(store, make_verification_mark(manifest, "opened", now, failure=text), KEY)
    assert [mark.ignored for mark in store_builder.only_snapshot(store).marks] == ["", ""]
    owner = new_lock_owner("run", "flow", "prod-a", text)
    assert build_validated(LockOwner, **json.loads(json.dumps(asdict(owner)))) == owner


@given(TEXTS, st.sampled_from(["reason", "source", "etcd_version", "run_id"]))
def test_a_manifest_is_signed_only_if_the_catalog_reads_it(text: str, field: str) -> None:
    manifest = sample_manifest(**{field: text})
    try:
        document = sign_manifest(manifest, KEY)
    except InputError:
        assert len(text) > 1000 or not text.isascii()
    else:
        assert parse_manifest(manifest_key(manifest.id), document, TRUSTED, "prod-a") == manifest


def test_a_record_that_could_not_be_read_fails_the_plan() -> None:
    setup = PreviousSetup("etcd.service", "etcd", "3.5.1", "https://a:2380", "ca", 0, ())
    assert PREVIOUS_SETUP_FORMAT.from_json(PREVIOUS_SETUP_FORMAT.to_json(setup)) == setup
    with pytest.raises(InputError, match="owner"):
        SavePreviousSetup(replace(setup, owner="two words"))
    with pytest.raises(InputError, match="token"):
        WriteStateFile(
            replace(build_state_file(HOSTS[0], make_member_facts(HOSTS[0]), CURRENT_TIMELINE), token="two words")
        )
    with pytest.raises(InputError, match="uuid"):
        new_timeline(CLUSTER, CURRENT_TIMELINE.number, "two words", "token", TimelineSource("empty"))


def facts_with(*timelines: Timeline) -> dict[str, HostFacts]:
    return {
        host.name: make_member_facts(host, timeline=timeline) for host, timeline in zip(HOSTS, timelines, strict=False)
    }


@pytest.mark.parametrize(
    "forged",
    [
        replace(CURRENT_TIMELINE, number=FUTURE),
        replace(CURRENT_TIMELINE, uuid="other"),
        replace(CURRENT_TIMELINE, number=FUTURE, uuid="other"),
    ],
)
def test_the_record_of_one_host_is_outvoted(forged: Timeline) -> None:
    facts = facts_with(forged, CURRENT_TIMELINE, CURRENT_TIMELINE)
    assert find_majority_timeline(CLUSTER, facts) == CURRENT_TIMELINE
    assert find_majority_timeline(CLUSTER, facts_with(forged, CURRENT_TIMELINE)) is None
    assert find_timeline_record(facts.values(), CURRENT_TIMELINE.number) == CURRENT_TIMELINE.for_member(HOSTS[1].name)
    assert find_cluster_uuid(CLUSTER, facts) == CURRENT_TIMELINE.uuid
    assert timeline_to_sign(CLUSTER, facts, forged) is None


def test_data_that_only_one_host_has_left_keeps_its_timeline() -> None:
    assert (
        timeline_to_sign(CLUSTER, facts_with(OLD_TIMELINE, OLD_TIMELINE, CURRENT_TIMELINE), CURRENT_TIMELINE)
        == CURRENT_TIMELINE
    )


@pytest.mark.parametrize(("hosts", "counts"), [(1, False), (2, True)])
def test_a_record_without_roots_copy_counts_only_with_a_majority(hosts: int, counts: bool) -> None:
    record = CURRENT_TIMELINE.to_bytes().decode()
    facts = {host.name: make_member_facts(host, record="", unconfirmed_record=record) for host in HOSTS[:hosts]}
    confirmed = confirm_records(facts, CLUSTER.quorum)
    assert (find_timeline_record(confirmed.values(), CURRENT_TIMELINE.number) is not None) is counts


@pytest.mark.parametrize(
    ("field", "hosts", "is_refused"),
    [("record", 1, True), ("unconfirmed_record", 1, False), ("unconfirmed_record", 2, True)],
)
def test_a_record_of_a_newer_format_is_refused_if_it_would_count(field: str, hosts: int, is_refused: bool) -> None:
    records = {"record": "", field: '{"format": "etcd-flows-timeline/2"}'}
    facts = {host.name: make_member_facts(host) for host in HOSTS}
    facts |= {host.name: make_member_facts(host, **records) for host in HOSTS[:hosts]}
    with pytest.raises(Refused, match="too old to read it") if is_refused else nullcontext():
        check_record_formats(facts, CLUSTER.quorum)


@pytest.mark.parametrize(("second_record", "third_member"), [("etcd-02", "etcd-03"), ("etcd-03", "etcd-02")])
def test_a_copied_record_counts_as_the_hosts_own_but_not_that_of_a_swapped_disk(
    second_record: str, third_member: str
) -> None:
    def make_record(name: str) -> str:
        return CURRENT_TIMELINE.for_member(name).to_bytes().decode()

    facts = {host.name: make_member_facts(host) for host in HOSTS}
    facts["etcd-03"] = make_member_facts(HOSTS[2], record="", unconfirmed_record=make_record("etcd-02"))
    if second_record != "etcd-02":
        facts["etcd-02"] = make_member_facts(HOSTS[1], record="", unconfirmed_record=make_record(second_record))
    timeline = get_timeline_in_use(confirm_records(facts, CLUSTER.quorum)["etcd-03"])
    assert timeline == CURRENT_TIMELINE.for_member(third_member)


def test_a_restore_that_would_start_only_some_members_is_refused() -> None:
    restore = make_restore(make_state("runs", "runs", "runs"))
    data = replace(restore.data, source=replace(restore.data.source, timeline=FUTURE))
    with pytest.raises(Refused, match=f"would not start etcd-02, etcd-03: .* {FUTURE}"):
        plan_restore(replace(restore, data=data))


@given(TEXTS)
def test_a_cluster_with_any_token_gets_a_timeline(token: str) -> None:
    state = make_state("by hand", "by hand", "by hand")
    facts = {
        name: replace(facts, service=replace(facts.service, environ={"ETCD_INITIAL_CLUSTER_TOKEN": token}))
        for name, facts in state.facts.items()
    }
    timeline = current_or_adopted_timeline(replace(state, facts=facts), ClusterIdentity.generate())
    assert parse_timeline(timeline.to_bytes().decode()) == timeline
    assert bool(timeline.token) == bool(token)


def test_an_adoption_does_not_take_a_number_in_the_future_from_one_host() -> None:
    forged = replace(CURRENT_TIMELINE, number=FUTURE, source=TimelineSource("adopted"))
    assert unmanaged_timeline_number(facts_with(forged).values()) == UNMANAGED_TIMELINE
