"""The sections restore and drill: where hooks run and drills restore, and what is refused."""

import pytest

from tests.support.config.cluster_files import MINIMAL, cluster_file_problems, load_cluster_text

HOOKS = """\
ssh: {user: ops, port: 2222}
restore:
  before_stop:
    - {name: here, command: "true"}
    - {name: on-a-member, machine: etcd-02, command: "true", ssh: {user: root}}
    - name: elsewhere
      machine: fd00::21
      ssh: {port: 22}
      command: |
        set -x
        systemctl stop kube-apiserver
      timeout: 300
      secrets: {TOKEN: env:DEPLOY_TOKEN}
"""


def test_hooks_run_locally_on_a_member_or_on_another_machine() -> None:
    cluster = load_cluster_text(MINIMAL + HOOKS)
    local, member, remote = cluster.restore.before_stop
    assert (local.host.name, local.host.connection, local.host.ssh.sudo, local.timeout) == (
        "local",
        "local",
        "none",
        180.0,
    )
    assert (member.host.name, member.host.ssh.address, member.host.ssh.user) == ("etcd-02", "10.0.0.12", "root")
    assert (remote.host.ssh.address, remote.host.ssh.user, remote.host.ssh.port) == ("fd00::21", "ops", 22)
    assert (remote.host.connection, remote.timeout) == ("ssh", 300)
    assert remote.command == "set -x\nsystemctl stop kube-apiserver"
    assert [(name, str(ref)) for name, ref in remote.secrets] == [("TOKEN", "env:DEPLOY_TOKEN")]
    assert cluster.restore.after_verification == ()
    assert cluster.host("etcd-02").ssh.user == "ops", "the member's own login stays as it is"


@pytest.mark.parametrize(
    ("hook", "expected_message"),
    [
        ("{name: a, command: 'true'}, {name: a, command: 'true'}", "another hook has the name a"),
        ("{name: a, command: 'true', ssh: {user: x}}", "no login on `local`"),
        ("{name: a, command: ' '}", "a command has"),
        ("{name: A B, command: 'true'}", "a hook's name has"),
        ("{name: a, command: 'true', secrets: {TOKEN: abc}}", "secret"),
        ("{name: a, command: 'true', secrets: {token: env:A}}", "upper-case letters"),
        ("{name: a, command: 'true', timeout: 0}", "greater than 0"),
        ("{name: a}", "command"),
    ],
)
def test_invalid_hooks_are_refused(hook: str, expected_message: str) -> None:
    problems = cluster_file_problems(MINIMAL + f"restore: {{after_verification: [{hook}]}}\n")
    assert any(expected_message in f"{problem.key} {problem.message}" for problem in problems), problems


def test_drills_run_locally_unless_a_machine_is_set() -> None:
    shared_ssh = "ssh: {user: ops, port: 2222}\n"
    assert load_cluster_text(MINIMAL + shared_ssh).drill_host is None
    cluster = load_cluster_text(
        MINIMAL + shared_ssh + "drill: {machine: 10.0.0.31, ssh: {user: drill}, directory: /srv/drills}\n"
    )
    drill_host = cluster.drill_host
    assert drill_host is not None
    assert (drill_host.host.name, drill_host.host.ssh.address, drill_host.directory) == (
        "10.0.0.31",
        "10.0.0.31",
        "/srv/drills",
    )
    assert (drill_host.host.ssh.user, drill_host.host.ssh.port, drill_host.host.ssh.sudo) == ("drill", 2222, "none")
    assert cluster.hosts[0].ssh.sudo == "auto"


@pytest.mark.parametrize(
    ("drill", "expected_message"),
    [
        ("{machine: etcd-02}", "that is etcd-02, a member's machine"),
        ("{machine: 10.0.0.12}", "that is etcd-02, a member's machine"),
        ("{machine: drill.example.com, ssh: {address: 10.0.0.12}}", "that is etcd-02, a member's machine"),
        ("{ssh: {user: x}}", "no login on `local`"),
        ("{machine: 10.0.0.31, directory: srv/drills}", "directory"),
    ],
)
def test_a_drill_on_a_member_or_with_invalid_settings_is_refused(drill: str, expected_message: str) -> None:
    problems = cluster_file_problems(MINIMAL + f"drill: {drill}\n")
    assert any(expected_message in f"{problem.key} {problem.message}" for problem in problems), problems
