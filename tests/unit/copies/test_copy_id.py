"""The names of copies."""

import pytest

from tasks.base.copy_id import CopyId

ID = "20261124T143000Z-6f3a9c1e"


@pytest.mark.parametrize(
    ("name", "text", "kind", "revision", "in_timeline"),
    [
        (CopyId(ID), ID, "snapshot", "", ID),
        (CopyId(ID).at_revision(7), f"{ID}@7", "snapshot", "7", f"{ID}@7"),
        (CopyId(ID).at_revision(7).at_revision(5), f"{ID}@5", "snapshot", "5", f"{ID}@5"),
        (CopyId.of_file("at-14:30@2.db"), "file:at-14:30@2.db", "file", "", "at-14:30@2.db"),
        (CopyId.of_directory("etcd-01", "/data@2"), "etcd-01:/data@2", "directory", "", "etcd-01:/data@2"),
        (CopyId.of_directory("file", "/data"), "file:/data", "directory", "", "file:/data"),
        (CopyId("/mnt/disk"), "/mnt/disk", "directory", "", "/mnt/disk"),
    ],
)
def test_a_name_shows_what_the_copy_is(name: CopyId, text: str, kind: str, revision: str, in_timeline: str) -> None:
    assert (name, name.kind, name.revision_text, name.in_timeline) == (text, kind, revision, in_timeline)


def test_a_path_may_have_a_colon() -> None:
    name = CopyId.of_directory("etcd-01", "/data/14:30")
    assert (name.host, name.path) == ("etcd-01", "/data/14:30")
