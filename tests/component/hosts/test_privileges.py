"""Root's scripts next to a hostile user, who owns the data directory, and plants links, programs and processes."""

import hashlib
import os
import pwd
import shlex
import shutil
import struct
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tasks.base.config.ownership import describe_foreign_control
from tasks.data.cluster.state import build_cluster_state
from tasks.data.snapshots.database import MemberFiles
from tasks.data.snapshots.database.contents import DatabaseDigest
from tasks.data.snapshots.database.excerpt import DatabasePatch
from tasks.data.snapshots.database.member_files import PaddedFile
from tasks.errors import CommandFailed, CommandTimeout, EtcdFlowsError
from tasks.health.advice.diagnoses import diagnose
from tasks.health.advice.evidence import Evidence
from tasks.machines.etcd.connect import connect_member
from tasks.machines.hosts.control_plane_files import _read_from_api
from tasks.machines.hosts.gather import FactQuery, read_host_facts
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.install import data_dirs
from tasks.machines.install.actions import chown_script, mkdir_script
from tasks.machines.install.removal import RemoveMemberFiles
from tasks.machines.ssh.download import pull_file
from tasks.machines.ssh.scripts import PRIVILEGE_FUNCTIONS
from tasks.machines.ssh.shell import FileWrite, Shell
from tasks.machines.timelines.record import StateFile
from tasks.operations.control_plane.phases import DeleteNodes, PullImages
from tasks.operations.control_plane.prepare import _read_node_facts
from tasks.operations.monitoring.flow_metrics import edit_remote_file
from tasks.operations.restore.unpack import PushSnapshot, create_data_dir
from tasks.operations.restore.verification import CompareRevision
from tests.support.config import etcd_specs
from tests.support.hosts.hostile_user import (
    OLD,
    SECRET,
    SHELLS,
    USER,
    HostileHost,
    create_hostile_host,
    give_to_user,
    write_file,
)
from tests.support.kubernetes.control_plane import make_control_plane_files
from tests.support.restore.sources import TIMELINE_NUMBER, make_database, make_restored_data
from tests.support.skips import NOT_RUN

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason=f"{NOT_RUN}needs root")

NEW = str(TIMELINE_NUMBER)
SNAPSHOT = b"a snapshot"
SNAPSHOT_SHA256 = hashlib.sha256(SNAPSHOT).hexdigest()
RECORDS = ("timeline.json", "prepared.json", "start-empty", "replaced")
#: Every name that a flow touches in the data directory; "" is that directory itself, whose parent may be etcd's, too.
NAMES = (
    "",
    *RECORDS,
    "member",
    ".member",
    "1",
    OLD,
    *(f"{OLD}/{name}" for name in (*RECORDS, "data", "wal", "member", "member/wal", "member/snap", "member/snap/db")),
    NEW,
    *(f"{NEW}/{name}" for name in (*RECORDS, "member")),
    f".{NEW}.part",
    f".{NEW}.part/snapshot.db",
    f".{NEW}.part/.snapshot.db.etcd-flows-{SNAPSHOT_SHA256[:8]}",
)


@pytest.fixture(params=SHELLS)
def machine(request: pytest.FixtureRequest) -> Iterator[HostileHost]:
    with create_hostile_host(request.param) as machine:
        write_file(machine.root / "snapshot.db", SNAPSHOT)
        yield machine


def restore(machine: HostileHost) -> None:
    digest = DatabaseDigest(len(SNAPSHOT), SNAPSHOT_SHA256, has_trailer=False, trailer_matches=False)
    file = make_database(path=machine.root / "snapshot.db", known_digest=digest)
    data = make_restored_data(etcd_specs.make_cluster(machine.host), file=file)
    machine.apply(PushSnapshot(data))
    member_files = MemberFiles(DatabasePatch(4, b"pages", b"A"), (PaddedFile("member/wal/0.wal", b"log", 9),))
    create_data_dir(Shell(machine.host), data, member_files)


def create_empty(machine: HostileHost) -> None:
    timeline = make_restored_data(etcd_specs.make_cluster(machine.host)).timeline
    machine.apply(data_dirs.CreateEmptyDataDir(str(machine.data / NEW), timeline))


def adopt(machine: HostileHost) -> None:
    timeline = make_restored_data(etcd_specs.make_cluster(machine.host)).timeline
    machine.apply(data_dirs.RecordTimeline(str(machine.data / NEW), timeline), machine.with_existing_setup)


def mark_replaced(machine: HostileHost) -> None:
    state_file = Path(machine.host.paths.state_file)
    state_file.unlink()
    state = StateFile(TIMELINE_NUMBER, str(machine.data / NEW), "", "")
    machine.apply(data_dirs.SwitchToEmptyDataDir(state, "", (str(machine.data), str(machine.data / OLD))))
    assert not any(SECRET in path.read_bytes() for path in state_file.parent.rglob("*") if path.is_file())


def prune(machine: HostileHost) -> None:
    Path(machine.host.paths.state_file).write_text("ETCD_DATA_DIR=/elsewhere\n")
    paths = (str(machine.data / OLD), str(machine.data / "member"))
    machine.apply(data_dirs.RemoveOldDataDirs(paths), machine.without_systemd)


def observe(machine: HostileHost) -> None:
    query = FactQuery.for_host(machine.host, user=USER, stat=(), contents=())
    assert SECRET.decode() not in repr(read_host_facts(Shell(machine.host), query))


def copy_database(machine: HostileHost) -> None:
    assert SECRET not in b"".join(pull_file(Shell(machine.host), f"{machine.data / OLD}/member/snap/db"))


STEPS: dict[str, Callable[[HostileHost], object]] = {
    "restore": restore,
    "create an empty directory": create_empty,
    "adopt": adopt,
    "mark as replaced": mark_replaced,
    "prune": prune,
    "observe": observe,
    "copy a database": copy_database,
    "compare": lambda machine: machine.apply(CompareRevision(f"{machine.data / OLD}/member/snap/db", 1, False)),
    "start another tool's member": lambda machine: Shell(machine.with_existing_setup).run("etcd_place"),
    "change the owner": lambda machine: Shell(machine.host).run(chown_script(str(machine.data), "bin:")),
    "destroy": lambda machine: machine.apply(RemoveMemberFiles((), (), str(machine.data)), machine.without_systemd),
}


def find_harmful_links(
    machine: HostileHost, step: Callable[[HostileHost], object], names: tuple[str, ...]
) -> list[str]:
    """Return the links that make a step change or reveal root's files. The step may fail only if there is a link."""
    step(machine)
    harmful_links = []
    for name in names:
        for target in (machine.secrets, machine.secrets / "file"):
            machine.reset()
            machine.plant_link(name, target)
            before = machine.describe_secrets()
            try:
                with suppress(EtcdFlowsError):
                    step(machine)
                assert machine.describe_secrets() == before
            except AssertionError:
                harmful_links.append(f"{name} -> {target.name}")
    return harmful_links


@pytest.mark.extended  # takes a minute; the next test is a sample
@pytest.mark.parametrize("step", STEPS)
def test_no_link_in_the_data_directory_reaches_what_is_roots(machine: HostileHost, step: str) -> None:
    assert find_harmful_links(machine, STEPS[step], NAMES) == []


@pytest.mark.parametrize(
    ("step", "name"),
    [("adopt", NEW), ("start another tool's member", f"{OLD}/timeline.json"), ("change the owner", "")],
)
def test_a_link_gives_etcd_nothing_of_roots(machine: HostileHost, step: str, name: str) -> None:
    assert find_harmful_links(machine, STEPS[step], (name,)) == []


def test_no_link_of_etcd_is_followed_if_only_the_top_of_its_data_is_roots(machine: HostileHost) -> None:
    """As after ``chown root: /var/lib/etcd``. Root then does the work there."""
    machine.plant_link(f"{OLD}/member", machine.secrets)
    for directory in (machine.data.parent, machine.data):
        os.chown(directory, 0, 0)
    before = machine.describe_secrets()
    prune(machine)
    assert machine.describe_secrets() == before
    assert list(machine.data.iterdir()) == []


def is_race_lost(machine: HostileHost, step: Callable[[], object], name: str, attempts: int) -> bool:
    """Whether a step changes or reveals root's files while the user keeps swapping a name with a link to them."""
    machine.reset()
    before = machine.describe_secrets()
    with machine.race_with_link(name, machine.secrets):
        for _ in range(attempts):
            try:
                with suppress(EtcdFlowsError):
                    step()
            except AssertionError:
                return True
    return machine.describe_secrets() != before


@pytest.mark.extended  # takes a minute; the next test has the only function with which root enters such a directory
@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize("name", ["", OLD])
def test_a_racing_user_gets_nothing_of_roots_from_any_step(machine: HostileHost, step: str, name: str) -> None:
    # Each round has new data, since some steps remove it.
    assert not any(is_race_lost(machine, lambda: STEPS[step](machine), name, attempts=2) for _ in range(5))


def test_a_racing_user_leads_root_into_no_other_directory(machine: HostileHost) -> None:
    script = f"for attempt in $(seq 100); do (enter_dir {machine.data} && chown {USER} .) || :; done"
    assert not is_race_lost(machine, lambda: Shell(machine.host).run(script), "", attempts=1)


def test_data_that_root_has_left_in_the_directory_of_etcd_is_read_and_can_be_removed(machine: HostileHost) -> None:
    """As after ``sudo etcdutl snapshot restore``."""
    subprocess.run(f"chown -R root: {OLD}; chmod -R go= {OLD}", shell=True, cwd=machine.data, check=True)
    assert b"".join(pull_file(Shell(machine.host), f"{machine.data / OLD}/member/snap/db")) == b"member/snap/db"
    with pytest.raises(CommandFailed, match="run on the host: chown") as failure:
        prune(machine)
    subprocess.run(str(failure.value.message).rpartition("on the host: ")[2], shell=True, check=True)
    prune(machine)
    assert list(machine.data.iterdir()) == []


def test_data_that_is_given_to_root_has_no_links_of_its_previous_owner(machine: HostileHost) -> None:
    """The owner of a hard link is never changed."""
    machine.plant_link(f"{OLD}/replaced", machine.secrets / "file")
    machine.plant_link("member", Path(f"{OLD}/member"))
    (machine.data / "hard").hardlink_to(machine.secrets / "file")
    Shell(machine.host).run(chown_script(str(machine.data), "bin:"))
    assert (machine.secrets / "file").owner() == "root"
    Shell(machine.host).run(chown_script(str(machine.data), "root:"))
    assert [path.name for path in machine.data.rglob("*") if path.is_symlink()] == ["member"]
    assert (machine.data / "member/snap/db").owner() == "root"


@pytest.mark.parametrize("change", [f"chown {USER}", "chmod o+w", "chmod g+w"])
def test_root_writes_no_file_where_another_user_can_replace_it(machine: HostileHost, change: str) -> None:
    directory = machine.root / "etc"
    directory.mkdir(exist_ok=True)
    subprocess.run(["chgrp", "bin", directory], check=True)
    subprocess.run([*change.split(), directory], check=True)
    with pytest.raises(CommandFailed, match=f"is not used, since .*{directory}"):
        Shell(machine.host).write_files([FileWrite(f"{directory}/pki/server.key", b"key", 0o600)])


def test_a_directory_is_not_taken_over_through_a_link(machine: HostileHost) -> None:
    machine.plant_link("pki", machine.secrets)
    with pytest.raises(CommandFailed, match="has a link"):
        Shell(machine.host).run(mkdir_script(f"{machine.data}/pki", 0o755, USER, "bin"))


def test_metrics_are_written_as_the_owner_of_their_directory(machine: HostileHost) -> None:
    machine.plant_link("etcd.prom", machine.secrets / "file")
    with pytest.raises(CommandFailed, match="Permission denied"):
        edit_remote_file(Shell(machine.host), f"{machine.data}/etcd.prom", str)
    edit_remote_file(Shell(machine.host), f"{machine.data}/other.prom", lambda _: "up 1\n")
    assert (machine.data / "other.prom").read_text() == "up 1\n"


def test_root_runs_no_program_of_another_user(machine: HostileHost) -> None:
    """Programs that were unpacked by hand often keep the user id of the tarball."""
    for name in ("etcd", "etcdctl"):
        program = Path(machine.host.paths.install_dir, name)
        write_file(program, f"#!/bin/sh\ntouch {machine.secrets}/ran\necho etcd Version: 3.6.0\n", 0o755)
        give_to_user(program)
    query = FactQuery.for_host(machine.host, user=USER, stat=(), contents=())
    assert read_host_facts(Shell(machine.host), query).etcd_version == "3.6.0"
    assert not (machine.secrets / "ran").exists()
    with pytest.raises(CommandFailed, match=f"etcdctl belongs to {USER}"):
        connect_member(machine.host).status()


def test_a_held_member_that_runs_outside_its_unit_is_reported(machine: HostileHost) -> None:
    program = Path(machine.host.paths.install_dir, "etcd-v3.6.17/etcd")
    write_file(program, Path("/bin/sleep").read_bytes(), 0o755)
    link = program.parent.with_name("etcd")
    link.symlink_to(program)
    with subprocess.Popen([link, "60"]) as process:
        output = Shell(machine.host).run(
            "systemctl() { :; }\n" + get_host_kind(machine.host).hold_script(), check=False
        )
        process.kill()
    assert f"etcd is running outside its unit (/proc/{process.pid})" in output.stderr


def run_privilege_function(*words: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["sh", "-c", f'{PRIVILEGE_FUNCTIONS}\n"$@"', "sh", *words], capture_output=True, text=True, check=False
    )


@contextmanager
def run_with_own_mounts(script: str) -> Iterator[str]:
    """Let the user mount what it likes in a namespace of its own. Yields the path that leads to these mounts."""
    words = ["unshare", "--map-root-user", "--mount", "sh", "-ec", f"{script}; echo; exec cat"]
    with subprocess.Popen(words, user=USER, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout
        if not process.stdout.readline():
            pytest.skip(f"{NOT_RUN}users can't create namespaces")
        yield f"/proc/{process.pid}/root"


def test_a_link_to_the_mounts_of_a_user_gives_it_nothing_of_roots(machine: HostileHost) -> None:
    """There, root's directory has the path of the data directory."""
    mounts = f"mount -t tmpfs none {machine.data.parent}; mkdir {machine.data}"
    with run_with_own_mounts(f"{mounts}; mount --bind {machine.secrets} {machine.data}") as root:
        machine.plant_link("", Path(f"{root}{machine.data}"))
        with pytest.raises(CommandFailed, match="has a link"):
            Shell(machine.host).run(data_dirs.base_data_dir_script(machine.host, USER))
        assert SECRET.decode() not in run_privilege_function("read_file", machine.data / "file").stdout


def test_root_runs_no_program_through_a_link_in_proc(machine: HostileHost) -> None:
    """A member can make such a path the name of its program. The process stands for su, which waits for a password."""
    programs = machine.host.paths.install_dir
    create = f"echo 'touch {machine.secrets}/ran' >{programs}/etcd; chmod +x {programs}/etcd"
    with (
        run_with_own_mounts(f"mount -t tmpfs none {programs}; {create}") as root,
        subprocess.Popen(["cat"], cwd=f"{root}{programs}", stdin=subprocess.PIPE) as process,
    ):
        run_privilege_function("run_trusted", f"/proc/{process.pid}/cwd/etcd")
    assert not (machine.secrets / "ran").exists()


def test_a_trusted_program_does_not_vouch_for_the_next_one(machine: HostileHost) -> None:
    program = machine.data / "program"
    program.write_text("#!/bin/sh\necho ran\n")
    program.chmod(0o755)
    script = f"run_trusted /bin/echo one\nrun_trusted {program} || run_trusted {program} || run_trusted /bin/echo two"
    assert Shell(machine.host).run(script).text.split() == ["one", "two"]


def test_a_directory_that_an_access_control_list_shares_is_not_roots(machine: HostileHost) -> None:
    """As after ``setfacl -m u:daemon:rwx``; the format is in the kernel's posix_acl_xattr.h."""
    entries = [(1, 7, -1), (2, 7, pwd.getpwnam(USER).pw_uid), (4, 5, -1), (16, 7, -1), (32, 5, -1)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    machine.secrets.chmod(0o775)
    assert run_privilege_function("require_root_path", machine.secrets).returncode == 0
    os.setxattr(machine.secrets, "system.posix_acl_access", acl)
    assert run_privilege_function("require_root_path", machine.secrets).returncode == 1


def test_work_in_a_directory_of_all_users_does_not_get_roots_group(machine: HostileHost) -> None:
    """That group can read /etc/sudoers."""
    (machine.secrets / "file").chmod(0o640)
    machine.plant_link("etcd.prom", machine.secrets / "file")
    for directory, mode in ((machine.data.parent, 0o755), (machine.data, 0o777)):
        os.chown(directory, 0, 0)
        directory.chmod(mode)
    with pytest.raises(CommandFailed, match="Permission denied"):
        edit_remote_file(Shell(machine.host), f"{machine.data}/etcd.prom", str)


def test_an_entry_that_is_swapped_for_one_of_roots_does_not_make_root_its_owner(machine: HostileHost) -> None:
    """The user may rename lost+found in a directory of its group, and does so after the first check."""
    disk = machine.data.parent
    shutil.chown(disk, "root", USER)
    disk.chmod(0o770)
    (disk / "lost+found").mkdir()
    swap = f"[ ! -e {disk}/lost+found ] || {{ mv {machine.data} {disk}/away; mv {disk}/lost+found {machine.data}; }}"
    script = f'stat() {{ command stat "$@"; case $* in *{machine.data}) {swap} ;; esac; }}; path_owner {machine.data}'
    assert Shell(machine.host).run(script).text == str(pwd.getpwnam(USER).pw_uid)


def test_the_owner_of_a_directory_above_follows_no_link_of_etcd(machine: HostileHost) -> None:
    """That may be the login, whose files include its SSH keys."""
    machine.plant_link(OLD, machine.secrets)
    subprocess.run(["chown", "-R", "bin", machine.secrets], check=True)
    shutil.chown(machine.data.parent, "bin")
    assert "Permission denied" in run_privilege_function("read_file", machine.data / OLD / "file").stderr


def test_root_sources_no_state_file_of_another_user(machine: HostileHost) -> None:
    """As after ``chown -R etcd /var/lib/etcd*``."""
    write_file(Path(machine.host.paths.state_file), f"touch {machine.secrets}/ran\n")
    give_to_user(Path(machine.host.paths.record_dir))
    with pytest.raises(CommandFailed, match="chown -h root:"):
        observe(machine)
    assert not (machine.secrets / "ran").exists()


def test_root_saves_no_snapshot_in_a_directory_of_another_user(machine: HostileHost) -> None:
    give_to_user(Path(machine.host.paths.record_dir))
    with pytest.raises(EtcdFlowsError, match="chown -h root:"), connect_member(machine.host) as connection:
        connection.start_snapshot(1)


def test_a_name_that_anyone_can_create_is_not_trusted(tmp_path: Path) -> None:
    """Otherwise, a user who keeps renaming a program would have it run, sooner or later."""
    shared = tmp_path / "shared"
    write_file(shared / "roots")
    shared.chmod(0o1777)
    assert run_privilege_function("require_root_path", shared / "roots").returncode == 0
    assert run_privilege_function("require_root_path", shared / "missing").returncode == 1


def test_the_remedy_for_a_foreign_path_has_it_as_one_word(tmp_path: Path) -> None:
    program = tmp_path / "it's;id"
    write_file(program)
    give_to_user(program)
    remedy = run_privilege_function("require_root_path", program).stderr.splitlines()[-1]
    assert shlex.split(remedy.partition("on the host: ")[2]) == ["chown", "-h", "root:", str(program)]


def test_the_remedy_for_a_planted_link_does_not_make_it_trusted(machine: HostileHost) -> None:
    link = machine.root / "link"
    link.symlink_to(machine.secrets)
    give_to_user(link)
    remedy = run_privilege_function("require_root_path", link / "file").stderr.partition("on the host: ")[2]
    subprocess.run(remedy, shell=True, check=True)
    assert not link.is_symlink()
    assert (machine.secrets / "file").exists()


KUBERNETES_STEPS: dict[str, Callable[[HostileHost], object]] = {
    "inspect a node": lambda machine: _read_node_facts(Shell(machine.host), "/nowhere"),
    "pull images": lambda machine: machine.apply(PullImages()),
    "delete nodes": lambda machine: machine.apply(DeleteNodes("api:6443", ("cp-1",))),
    "back up": lambda machine: _read_from_api(Shell(machine.host), make_control_plane_files().pods["kube-apiserver"]),
}


@pytest.mark.parametrize("step", KUBERNETES_STEPS)
def test_root_runs_no_program_of_kubernetes_that_another_user_owns(machine: HostileHost, step: str) -> None:
    for name in ("kubeadm", "kubectl", "kubelet"):
        write_file(machine.root / "shell" / name, f"#!/bin/sh\ntouch {machine.secrets}/ran\n", 0o755)  # it is in PATH
        give_to_user(machine.root / "shell" / name)
    with pytest.raises(CommandFailed, match=f"belongs to {USER}"):
        KUBERNETES_STEPS[step](machine)
    assert not (machine.secrets / "ran").exists()


def test_no_process_of_another_user_gets_our_environment(machine: HostileHost, monkeypatch: pytest.MonkeyPatch) -> None:
    """That user can read it in /proc. On a local host, it has the secrets of the cluster file."""
    monkeypatch.setenv("PASSWORD", SECRET.decode())
    write_file(Path(machine.host.paths.install_dir, "etcd"), "#!/bin/sh\n", 0o755)
    write_file(machine.root / "shell/test", f'#!/bin/sh\necho "$PASSWORD" >{machine.data}/environment\n', 0o755)
    observe(machine)
    assert SECRET not in (machine.data / "environment").read_bytes()


#: Holds 4,000 locks, and one on the file in its argument, until its standard input is closed.
HOLD_LOCKS = """
import fcntl, os, resource, sys
resource.setrlimit(resource.RLIMIT_NOFILE, (4096, 4096))
for path in ["/etc/passwd"] * 4000 + sys.argv[1:]:
    fcntl.flock(os.open(path, os.O_RDONLY), fcntl.LOCK_SH)
print(flush=True)
sys.stdin.read()
"""


def test_thousands_of_locks_do_not_hide_who_uses_the_data(machine: HostileHost) -> None:
    words = ["/usr/bin/python3", "-I", "-c", HOLD_LOCKS, f"{machine.data / OLD}/member/snap/db"]
    with subprocess.Popen(words, user=USER, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout
        assert process.stdout.readline()
        facts = read_host_facts(Shell(machine.host), FactQuery.for_host(machine.host, user=USER, stat=(), contents=()))
    assert [user.pid for user in facts.data_dir.users] == [process.pid]


def test_a_host_that_is_only_slow_is_not_offered_as_lost() -> None:
    cluster = etcd_specs.make_cluster(host := etcd_specs.make_host())
    state = build_cluster_state(cluster, {}, {host.name: CommandTimeout("checking the host did not end within 60 s")})
    assert "--dead" not in state.restore_command()
    assert diagnose(Evidence(state)).diagnosis == "host-blocked"


def test_a_file_that_was_moved_away_in_a_shared_directory_is_not_trusted(tmp_path: Path) -> None:
    assert not describe_foreign_control(tmp_path / "x.yaml")
    shared = tmp_path / "shared"
    shared.mkdir()
    shared.chmod(0o1777)
    assert describe_foreign_control(shared / "x.yaml")
