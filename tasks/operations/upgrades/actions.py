"""What an upgrade or a downgrade does on a host, in addition to installing etcd and restarting it."""

import re
import shlex
from collections.abc import Iterable
from dataclasses import dataclass

from tasks.base.config.cluster import Host
from tasks.errors import CommandFailed, HealthCheckFailed, Refused
from tasks.machines.etcd.etcdctl import etcdctl_function
from tasks.machines.etcd.members import MemberListEntry, last_error_line
from tasks.machines.plans.model import PlainAction, RunContext
from tasks.machines.ssh.shell import Shell


@dataclass(frozen=True)
class CheckV2Store(PlainAction):
    """Make sure that there are no keys of the v2 API, with which etcd 3.6 does not start; works while etcd runs.

    Args:
        version: The version that the member runs, whose etcdutl is used; that of etcd 3.6 has no such check.
    """

    version: str
    data_dir: str

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Run etcd's own check (etcd.io/docs/v3.6/upgrades/upgrade_3_6)."""
        program = f"{host.paths.install_dir}/etcd-v{self.version}/etcdutl"
        command = shlex.join([program, "check", "v2store", "--data-dir", self.data_dir])
        script = f"as_owner {shlex.quote(self.data_dir)} {command}\n"
        output = shell.run(script, timeout=300, check=False, what="checking for keys of the v2 API")
        if output.code != 0:
            raise Refused(
                "etcd 3.6 would not start: there are keys of the v2 API",
                host=host.name,
                state="no member was restarted",
                remedy=f"`{command}` shows more; see etcd.io/docs/v3.6/upgrades/upgrade_3_6",
            )


def rewrite_voters_script(etcdctl: str, members: Iterable[MemberListEntry]) -> str:
    """A script that lets etcd 3.5 write each voting member to where 3.6 reads it (design.md#upgrade-path).

    3.5.1 to 3.5.19 record the promotion of a learner only where 3.6 does not look.

    Args:
        etcdctl: The command line of etcdctl, up to its subcommand.
    """
    updates = [
        shlex.join(["member", "update", member.member_id, f"--peer-urls={','.join(member.peer_urls)}"])
        for member in members
        if not member.learner
    ]
    return " && ".join(f"{etcdctl} {update}" for update in updates) + "\n"


@dataclass(frozen=True)
class RewriteVotingMembers(PlainAction):
    """Update each voting member with its current peer URLs, see :func:`rewrite_voters_script`."""

    members: tuple[MemberListEntry, ...]

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Run it on one member; the others apply it, too."""
        script = etcdctl_function(host) + rewrite_voters_script("run_etcdctl", self.members)
        shell.run(script, timeout=60, what="updating the member list")


@dataclass(frozen=True)
class RunDowngradeCommand(PlainAction):
    """Enable or cancel a downgrade of the cluster.

    Args:
        command: ``enable 3.6`` or ``cancel``.
    """

    command: str

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Run ``etcdctl downgrade``; a command that has already taken effect is no error."""
        script = f"{etcdctl_function(host)}run_etcdctl downgrade {self.command}\n"
        output = shell.run(script, timeout=30, check=False, what="downgrading")
        if output.code != 0 and not re.search("in progress|no inflight", output.stderr):
            raise CommandFailed(
                f"etcd refused `downgrade {self.command}`: {last_error_line(output.stderr)}",
                host=host.name,
                state="no member was restarted",
                remedy="see etcd.io/docs/v3.6/downgrades",
            )


@dataclass(frozen=True)
class WaitForStorageVersion(PlainAction):
    """Wait until a member has converted its data for a minor version, such as ``3.6``.

    etcd does that a few seconds after all members can read the format.
    """

    minor_version: str

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Poll the storage version for a minute; raises ``HealthCheckFailed`` after that."""
        is_converted = f"""run_etcdctl endpoint status -w json | grep -q '"storageVersion":"{self.minor_version}'"""
        script = etcdctl_function(host)
        script += f"for _ in $(seq 120); do if {is_converted}; then exit 0; fi; sleep 0.5; done; exit 1\n"
        if shell.run(script, timeout=120, check=False, what="waiting for the new format").code != 0:
            raise HealthCheckFailed(
                f"the member has not converted its data for etcd {self.minor_version} within a minute",
                host=host.name,
                state="all members are running",
                remedy="run the same command again",
            )
