"""Stopping a member that is held for a restore."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.install.data_dirs import HELD_MEMBER_KILL_SECONDS
from tasks.machines.ssh.shell import Shell
from tests.support.config.etcd_specs import LOCAL
from tests.support.etcd.members import Member

pytestmark = pytest.mark.component


def test_a_member_is_not_killed_while_it_serves_however_slow_systemd_is(
    make_members: Callable[..., list[Member]],
) -> None:
    (member,) = make_members()
    member.start()
    assert member.process
    slow_systemd = f"""systemctl() {{
      case $* in daemon-reload) sleep 2 ;; *MainPID*) echo ActiveState=active MainPID={member.process.pid} ;; esac
    }}
    """
    host = replace(member.host, service="systemd", ssh=LOCAL.model_copy(update={"sudo": "none"}))
    Shell(host).run(slow_systemd + get_host_kind(host).hold_script(HELD_MEMBER_KILL_SECONDS), check=False)
    member.process.wait(30)
    assert "received signal; shutting down" in member.log
