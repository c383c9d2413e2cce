"""Each incident gets one command, which undoes all of it and nothing that others have changed."""

import shlex
from dataclasses import replace

import pytest

from tasks.data.cluster.keyspace import Keyspace
from tasks.operations.undo.differences import find_differences
from tasks.operations.undo.omissions import collect_related_keys
from tasks.operations.undo.selection import KeySelection, build_key_selection
from tasks.operations.undo.suggestions import SuggestedUndo, suggest_restores
from tests.support.keys.recorded_changes import CONTROLLERS, KUBECTL, Recording

EVERYTHING, SHOP = build_key_selection(prefixes=[""]), build_key_selection(namespaces=["shop"])
NAMESPACE, SETTINGS, WEB, POD = "namespaces/shop", "configmaps/shop/settings", "deployments/shop/web", "pods/shop/web"
ROLE, RECORD = "clusterroles/reader", "secrets/shop/sh.helm.release.v1.app.v1"
IN_RELEASE = {"annotations": {"meta.helm.sh/release-name": "app", "meta.helm.sh/release-namespace": "shop"}}
OWNED = {
    "ownerReferences": [{"apiVersion": "apps/v1", "kind": "Deployment", "name": "web", "uid": WEB, "controller": True}]
}
ENCRYPTED = b"k8s:enc:aescbc:v1:key1:"


@pytest.fixture
def shop() -> Recording:
    """A namespace with a Deployment and its Pod, and a ClusterRole from the same file."""
    recording = Recording()
    recording.create(NAMESPACE, SETTINGS, WEB, ROLE)
    recording.write(POD, CONTROLLERS, metadata=OWNED)
    recording.create("namespaces/lab", "configmaps/lab/settings", "configmaps/shop/other")
    recording.create("clusterroles/other")
    return recording


@pytest.mark.parametrize(
    ("changes", "expected_ranges"),
    [
        ("+a +b +a -b", ["3..4"]),
        ("+a +a +a", ["3", "2"]),
        ("+a -a +a", ["2"]),
        ("+a", []),
        ("+a +b +a ... -b", ["34", "3"]),
        ("+a +b +beat +beat -a +beat +beat -b +beat", ["5..8 --key /a --key /b", "9"]),
    ],
    ids=["mistakes", "changed-twice", "created-again", "new", "far-apart", "heartbeat"],
)
def test_plain_keys_are_undone_in_bursts(changes: str, expected_ranges: list[str]) -> None:
    recording = Recording()
    for change in changes.split():
        if change == "...":
            recording.wait()
        elif change.startswith("+"):
            recording.put(f"/{change[1:]}", b"value")
        else:
            recording.delete(f"/{change[1:]}")
    commands = [command.removesuffix(" --prefix ''") for command in recording.list_commands(EVERYTHING)]
    assert commands == [f"--undo {revisions}" for revisions in expected_ranges]


def test_an_apply_is_one_incident_without_reactions_and_the_changes_of_others(shop: Recording) -> None:
    first = shop.write(SETTINGS, spec="wrong")
    shop.put("secrets/shop/db", ENCRYPTED)
    shop.write("configmaps/shop/other", "operator", spec="new")
    shop.put("secrets/shop/other", ENCRYPTED)
    shop.write("configmaps/lab/settings", spec="new")
    shop.write("clusterroles/other", spec="new")
    last = shop.write(WEB, spec="wrong")
    shop.write(WEB, CONTROLLERS, status="rolling out")
    shop.delete(POD)
    other, suggestion, *_ = shop.suggest(SHOP)
    keys = [f"--key /registry/{path}" for path in (SETTINGS, WEB, "secrets/shop/db")]
    assert shlex.join(suggestion.words) == f"--undo {first}..{last} {' '.join(keys)}"
    assert suggestion.summary.startswith(f"2 objects changed, 1 created by {KUBECTL}")
    assert suggestion.notes == (
        "not included, since nothing shows that they belong to it: "
        "/registry/clusterroles/other, /registry/secrets/shop/other",
    )
    assert other.incident.writer == "operator"


def test_a_second_apply_and_a_later_deletion_are_incidents_of_their_own(shop: Recording) -> None:
    revisions = [shop.write(path, spec=spec) for spec in ("wrong", "worse") for path in (SETTINGS, WEB)]
    deletions = [shop.delete(SETTINGS)]
    shop.wait(10)
    deletions.append(shop.delete(WEB))
    ranges = [*reversed(deletions), "{2}..{3}".format(*revisions), "{}..{}".format(*revisions)]
    assert shop.list_commands(SHOP) == [f"--undo {revision}" for revision in ranges]


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_an_uninstall_includes_the_record_and_cluster_wide_objects(shop: Recording, is_encrypted: bool) -> None:
    def write_record(status: str) -> int:
        if is_encrypted:
            return shop.put(RECORD, ENCRYPTED + status.encode())
        return shop.write(RECORD, "helm", metadata={"labels": {"status": status}})

    paths = ["clusterroles/app", "roles/lab/app", "services/specs/shop/app"]
    write_record("pending-install")
    for path in paths:
        shop.write(path, "helm", metadata=IN_RELEASE)
    write_record("deployed")
    first = write_record("uninstalling")
    shop.delete("configmaps/shop/other")
    for path in paths:
        shop.delete(path)
    shop.wait()
    last = shop.delete(RECORD)
    (suggestion,) = [
        suggestion for suggestion in shop.suggest(build_key_selection(resources=["svc"])) if suggestion.words
    ]
    assert suggestion.revisions == f"{first}..{last}"
    assert set(suggestion.words[3::2]) == {f"/registry/{path}" for path in (RECORD, *paths)}


@pytest.mark.parametrize("with_role", [False, True])
def test_a_namespace_is_restored_with_what_was_deleted_from_the_same_file(shop: Recording, with_role: bool) -> None:
    shop.delete("clusterroles/other")
    first = shop.delete(ROLE) if with_role else 0
    last = shop.mark(NAMESPACE)
    shop.wait()
    for path in (SETTINGS, WEB, POD, "configmaps/shop/other", NAMESPACE):
        shop.delete(path)
    assert shop.list_commands(SHOP) == [f"--undo {first}..{last}" if with_role else "--undelete shop"]


def test_the_command_for_a_deleted_pod_restores_its_owner_but_a_replaced_pod_needs_none(shop: Recording) -> None:
    pods = build_key_selection(resources=["pods"])
    shop.delete(POD)
    shop.write(POD, CONTROLLERS, metadata=OWNED | {"uid": "second"})
    assert shop.list_commands(pods) == []
    revision = shop.delete(WEB)
    shop.delete(POD)
    assert shop.list_commands(pods) == [f"--undo {revision}"]


def test_a_deletion_with_etcdctl_is_an_incident_of_its_own(shop: Recording) -> None:
    earlier, revision = shop.delete("configmaps/shop/other"), shop.delete(SETTINGS)
    shop.delete(ROLE)
    shop.versions[-1] = replace(shop.versions[-1], revision=revision)
    assert shop.list_commands(SHOP) == [f"--undo {revision}", f"--undo {earlier}"]


def test_the_temporary_objects_of_a_busy_program_are_not_restored(shop: Recording) -> None:
    shop.write("configmaps/shop/job-1", "runner", spec="")
    shop.delete("configmaps/shop/job-1")
    revision = shop.delete(SETTINGS)
    shop.write("configmaps/shop/job-2", "runner", spec="")
    assert shop.list_commands(SHOP)[0] == f"--undo {revision}"


def test_an_undo_from_another_machine_is_labelled_and_gets_no_command(shop: Recording) -> None:
    old_values = dict(shop.values)
    shop.write(WEB, spec="wrong")
    shop.delete(SETTINGS)
    shop.wait()
    for path in (WEB, SETTINGS):
        shop.put(path, old_values[shop.to_key(path)])
    undo, deletion, change, *_ = shop.suggest(SHOP)
    assert (undo.incident.is_restore, deletion.is_undone, change.is_undone) == (True, True, True)
    assert shop.list_commands(SHOP) == []


def test_a_namespace_that_a_bad_apply_has_created_stays_and_is_named(shop: Recording) -> None:
    first = shop.write("namespaces/new", spec="")
    last = shop.write(ROLE, spec={"namespace": "new"})
    suggestion = shop.suggest(EVERYTHING)[0]
    assert shlex.join(suggestion.words) == f"--undo {first}..{last} --key /registry/{ROLE}"
    assert "/registry/namespaces/new" in suggestion.notes[0]


def test_the_commands_have_the_prefix_of_the_api_server() -> None:
    recording = Recording("/b")
    recording.create(NAMESPACE, "roles/shop/a")
    revision = recording.delete("roles/shop/a")
    selection = build_key_selection(resources=["roles"], registry="/b")
    assert recording.list_commands(selection) == [f"--undo {revision} --kubernetes-prefix /b"]


def test_the_differences_from_a_backup_are_grouped_like_changes(shop: Recording) -> None:
    backup = shop.take_backup()
    for path in (WEB, POD, ROLE, "clusterroles/other"):
        shop.delete(path)
    shop.write(SETTINGS, spec="wrong")
    shop.write("configmaps/shop/other", CONTROLLERS, status="seen")
    differences = find_differences(backup, shop.take_backup(), SHOP)
    assert [shlex.join(suggestion.words) for suggestion in suggest_restores(differences, "B", SHOP)] == [
        f"--from B --key /registry/{ROLE} --key /registry/{WEB}",
        f"--from B --key /registry/{SETTINGS} --on-conflict overwrite",
    ]


@pytest.mark.parametrize("is_terminating", [False, True])
def test_a_deletion_belongs_to_the_last_backup_before_it_has_begun(shop: Recording, is_terminating: bool) -> None:
    older_backup = shop.take_backup()
    if is_terminating:
        shop.mark(SETTINGS)
    newer_backup = shop.take_backup()
    shop.delete(SETTINGS)
    incident_counts = [
        len(find_differences(older_backup, shop.take_backup(), SHOP, newer_backup=newer_backup).incidents),
        len(find_differences(newer_backup, shop.take_backup(), SHOP).incidents),
    ]
    assert incident_counts == ([1, 0] if is_terminating else [0, 1])


def compare(recording: Recording, backup: Keyspace, selection: KeySelection) -> list[SuggestedUndo]:
    return suggest_restores(find_differences(backup, recording.take_backup(), selection), "B", selection)


def test_deleted_plain_keys_are_restored_from_a_backup_without_overwriting_edits() -> None:
    recording = Recording()
    recording.create("/app/a", "/app/b", "/app/c")
    backup = recording.take_backup()
    recording.put("/app/a", b"edited")
    recording.put("/app/b", b"edited")
    recording.delete("/app/c")
    deletion, edits = compare(recording, backup, build_key_selection(prefixes=["/app/"]))
    assert shlex.join(deletion.words) == "--from B --prefix /app/"
    assert edits.incident.keys == {b"/app/a", b"/app/b"}
    assert all("several changes since the backup" in suggestion.notes[0] for suggestion in (deletion, edits))


@pytest.mark.parametrize("directory", ["/app/", "configmaps/shop/"])
@pytest.mark.parametrize("count", [5, 201])
def test_a_command_that_overwrites_names_its_keys_or_warns(directory: str, count: int) -> None:
    recording, paths = Recording(), [f"{directory}{number}" for number in range(count)]
    recording.create(*paths)
    backup = recording.take_backup()
    for path in paths:
        recording.write(path, spec="wrong")
    (suggestion,) = compare(recording, backup, EVERYTHING)
    has_warning = any("whatever others write" in note for note in suggestion.notes)
    assert (suggestion.words.count("--key"), has_warning) == ((5, False) if count == 5 else (0, True))


def test_helm_gets_only_the_encrypted_objects_next_to_its_own_writes(shop: Recording) -> None:
    shop.put(RECORD, ENCRYPTED + b"pending")
    shop.wait()  # for a hook
    shop.put("secrets/shop/app", ENCRYPTED)
    shop.write(WEB, "helm", metadata=IN_RELEASE, spec="wrong")
    shop.wait()
    shop.put("secrets/shop/colleague", ENCRYPTED)
    shop.wait()
    shop.put(RECORD, ENCRYPTED + b"deployed")
    (suggestion,) = [suggestion for suggestion in shop.suggest(SHOP) if suggestion.incident.release]
    assert set(suggestion.words[3::2]) == {f"/registry/{path}" for path in (RECORD, WEB, "secrets/shop/app")}
    assert suggestion.notes == ("included as a guess, since they can't be read: /registry/secrets/shop/app",)


def test_an_edit_by_a_colleague_that_is_undone_too_is_named(shop: Recording) -> None:
    shop.write(SETTINGS, spec="wrong")
    shop.write(SETTINGS, "kubectl-edit", data="wanted")
    shop.write(WEB, spec="wrong")
    edit, apply, *_ = shop.suggest(SHOP)
    assert edit.notes == ()
    assert apply.notes == (f"also undoes what others have changed in these revisions: /registry/{SETTINGS}",)


def test_a_long_series_of_deletions_is_undone_only_for_the_selected_keys(shop: Recording) -> None:
    jobs = [f"jobs/shop/ci-{number}" for number in range(10)]
    shop.create(*jobs)
    for job in jobs:
        shop.delete(job)
        if job == jobs[5]:
            revision = shop.delete(SETTINGS)
        shop.wait(6)
    suggestion = shop.suggest(build_key_selection(resources=["configmaps"], namespaces=["shop"], names=["settings"]))[0]
    assert shlex.join(suggestion.words) == f"--undo {revision}"
    assert all(job in suggestion.notes[0] for job in jobs)
    assert "several commands" in shop.suggest(SHOP)[0].notes[0]


def test_the_command_for_an_earlier_deletion_of_a_namespace_names_its_revision() -> None:
    recording, revisions = Recording(), []
    for uid in ("lost", "empty"):
        recording.write(NAMESPACE, metadata={"uid": uid})
        recording.wait()
        revisions.append(recording.mark(NAMESPACE))
        recording.delete(NAMESPACE)
        recording.wait()
    assert recording.list_commands(SHOP) == ["--undelete shop", f"--undelete shop --from 'revision {revisions[0] - 1}'"]


def test_a_plain_key_that_is_newer_than_the_backup_is_listed_without_a_command() -> None:
    recording = Recording()
    backup = recording.take_backup()
    recording.put("/app/new", b"value")
    (suggestion,) = compare(recording, backup, EVERYTHING)
    assert (suggestion.summary, suggestion.words) == ("1 key created: /app/new", ())


def format_earlier_note(revisions: object) -> str:
    return (
        f"this does not undo earlier incidents of the same objects, in revision {revisions}; "
        "if those were mistakes too, undo them afterwards, newest first"
    )


def test_an_incident_names_the_previous_one_of_each_of_its_objects(shop: Recording) -> None:
    revisions = []
    for number, path in enumerate((WEB, WEB, SETTINGS, "configmaps/shop/other")):
        revisions.append(shop.write(path, spec=f"wrong {number}"))
        shop.wait()
    shop.delete(SETTINGS)
    shop.delete(WEB)
    assert [suggestion.notes for suggestion in shop.suggest(SHOP) if suggestion.words] == [
        (format_earlier_note(f"{revisions[2]}, {revisions[1]}"),),
        (),
        (),
        (format_earlier_note(revisions[0]),),
        (),
    ]


@pytest.mark.parametrize("since", ["still-missing", "restored", "created-again"])
def test_a_deleted_namespace_names_the_deletion_of_an_object_that_it_lacked(shop: Recording, since: str) -> None:
    old_value, revision = shop.values[shop.to_key(SETTINGS)], shop.delete(SETTINGS)
    shop.wait()
    if since == "restored":
        shop.put(SETTINGS, old_value)
    elif since == "created-again":
        shop.create(SETTINGS)
    shop.delete("configmaps/lab/settings")
    shop.wait()
    shop.mark(NAMESPACE)
    expected_notes = (format_earlier_note(revision),) if since == "still-missing" else ()
    assert shop.suggest(EVERYTHING)[0].notes == expected_notes


def test_an_uninstall_names_the_earlier_deletion_of_an_object_of_its_release(shop: Recording) -> None:
    shop.write(RECORD, "helm", metadata={"labels": {"status": "pending-install"}})
    shop.write("secrets/shop/db", "helm", metadata=IN_RELEASE)
    shop.write(RECORD, "helm", metadata={"labels": {"status": "deployed"}})
    shop.wait()
    revision = shop.delete("secrets/shop/db")
    shop.wait()
    shop.delete(SETTINGS)
    shop.wait()
    shop.write(RECORD, "helm", metadata={"labels": {"status": "uninstalling"}})
    shop.delete(RECORD)
    assert shop.suggest(SHOP)[0].notes == (format_earlier_note(revision),)


def test_an_incident_keeps_its_command_if_only_a_later_one_was_undone(shop: Recording) -> None:
    good_value, revision = shop.values[shop.to_key(WEB)], shop.write(WEB, spec="wrong")
    shop.write(WEB, CONTROLLERS, status="rolling out")
    wrong_value = shop.values[shop.to_key(WEB)]
    shop.wait()
    shop.delete(WEB)
    shop.put(WEB, wrong_value)
    assert shop.list_commands(SHOP) == [f"--undo {revision}"]
    shop.wait()
    shop.put(WEB, good_value)
    assert shop.list_commands(SHOP) == []


def test_a_plan_does_not_name_what_was_deleted_in_other_namespaces_at_the_same_time(shop: Recording) -> None:
    first = shop.delete(ROLE)
    for path in (SETTINGS, "configmaps/lab/settings", "clusterroles/other", WEB):
        shop.delete(path)
    log, selection = shop.read_log(SHOP), build_key_selection(resources=["deployments"])
    (suggestion,) = [suggestion for suggestion in shop.suggest(SHOP) if suggestion.words]
    assert "configmaps/lab/settings" in suggestion.notes[0]
    related = collect_related_keys([suggestion.incident], log, first - 1, shop.registry)
    assert related.list_omitted(selection) == [shop.to_key(path) for path in ("clusterroles/other", ROLE, SETTINGS)]
