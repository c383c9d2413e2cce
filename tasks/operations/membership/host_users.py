"""The users that the certificates of a new member's host need in a cluster with authentication."""

import shlex
from dataclasses import dataclass

from tasks.base.config.cluster import Host
from tasks.data.clients.declared_users import CREATED_ROLE, client_role, declare_host_users, list_server_names
from tasks.data.clients.live_users import is_auth_enabled
from tasks.machines.etcd.etcdctl import etcdctl_function, shell_for_running_member
from tasks.machines.etcd.users import ROOT
from tasks.machines.plans.model import Phase, PlainAction, RunContext, Step
from tasks.machines.plans.phases import host_phase
from tasks.machines.ssh.scripts import shell_assignments
from tasks.machines.ssh.shell import Shell
from tasks.operations.membership.join import MemberJoin

# A cluster whose authentication was enabled by hand has neither of our roles.
_ADD_USER_SCRIPT = """
has_role() { run_etcdctl role get "$1" >/dev/null 2>&1; }
if [ -n "$client_role" ] && ! has_role "$client_role"; then exit 0; fi
if ! run_etcdctl user get "$user" >/dev/null 2>&1; then
  run_etcdctl user add "$user" --no-password
  if has_role "$created_role"; then set -- "$created_role" "$@"; fi
fi
for role; do run_etcdctl user grant-role "$user" "$role"; done
"""


def add_host_users(join: MemberJoin) -> Phase:
    """Plan to create the users, if authentication is enabled: without them, the new member refuses its own etcdctl."""
    cluster, steps = join.state.cluster, list[Step]()
    uses_certificates = cluster.clients is not None or not (cluster.client_login or cluster.is_externally_managed)
    if is_auth_enabled(join.state) and uses_certificates:
        server_names = list_server_names(cluster, {**join.state.facts, join.host.name: join.facts})
        for name, user in declare_host_users(cluster, join.host, join.facts).items():
            if name in server_names:
                continue
            action = AddAdminUser(name, client_role(user.client) if user.client else "")
            steps.append(Step(join.via, f"user-{name}", f"create the user {name}, unless it exists", action))
    return host_phase("update-users", f"create etcd's users for {join.host.name}", steps)


@dataclass(frozen=True)
class AddAdminUser(PlainAction):
    """Give a user the role root; create it without a password if it is missing.

    Args:
        client_role: The role of the client that the user belongs to, if any. Without that role, nothing is done.
    """

    user: str
    client_role: str

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """See :class:`tasks.machines.plans.model.HostAction`."""
        shell = shell_for_running_member(shell)
        values = shell_assignments(user=self.user, client_role=self.client_role, created_role=CREATED_ROLE)
        roles = shlex.join(filter(None, (self.client_role, ROOT)))
        script = f"{etcdctl_function(shell.host)}{values}set -- {roles}\n{_ADD_USER_SCRIPT}"
        shell.run(script, what=f"creating the user {self.user}")
