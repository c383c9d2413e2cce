import pytest

from tasks.errors import InputError
from tasks.machines.ssh.scripts import FileWrite, build_write_files_script


def test_content_is_neither_in_the_script_nor_in_the_repr() -> None:
    file = FileWrite("/etc/etcd/pki/server.key", b"canary", 0o640, "root", "etcd")
    assert "canary" not in repr(file)
    script = build_write_files_script([file])
    assert "canary" not in script
    assert "put /etc/etcd/pki server.key 6 0640 root:etcd\n" in script


@pytest.mark.parametrize("path", ["relative", "/", "/a/", "/a/../b", "/a//b", "/a\nb", "", "/a/."])
def test_relative_and_malformed_paths_are_refused(path: str) -> None:
    with pytest.raises(InputError):
        build_write_files_script([FileWrite(path, b"", 0o600)])


def test_odd_names_are_quoted() -> None:
    assert "put '/a b' '$(x)' 0 0600 root:root\n" in build_write_files_script([FileWrite("/a b/$(x)", b"", 0o600)])
