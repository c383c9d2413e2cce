"""Removes the keys that nothing needs: this service's from hosts that no cluster has any more, and a lost machine's.

A record has the hosts that the service has used, since a cluster file forgets them, and the keys of lost machines,
since a host may be down when these are removed.
"""

import ipaddress
import json
import socket
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from deployments.service.keys import AuthorizedKey, parse_service_lines, render_addition, render_removal
from deployments.service.layout import ACCESS_FILE
from deployments.service.logins import (
    LoginFacts,
    change_authorized_keys,
    inspect_logins,
    list_logins,
    name_login,
    with_operators_keys,
)
from deployments.service.system import Account, ServicePlan, ServiceStep, write_root_file
from tasks.base.config.cluster import Cluster, Host, JumpHost, SshSettings
from tasks.base.config.load import parse_cluster
from tasks.base.messages import Message

#: For how long a removed host that does not respond is tried again.
_RETRY_PERIOD = timedelta(days=30)
_SSH_PORT, _CONNECT_SECONDS = 22, 3


class AccessRecord(BaseModel):
    """See the module.

    Attributes:
        hosts: By ``USER@ADDRESS``, the section ``ssh`` that leads there, without credentials.
        removed_at: Since when no cluster has had some of them.
        retired_keys: The public keys of lost machines.
    """

    hosts: dict[str, dict[str, Any]] = {}
    removed_at: dict[str, datetime] = {}
    retired_keys: list[str] = []

    def add_hosts(self, hosts: Iterable[Host]) -> None:
        """Record hosts that the service uses."""
        self.hosts |= {name_login(host): _describe_route(host.ssh) for host in hosts}


def _describe_route(ssh: SshSettings | JumpHost) -> dict[str, Any]:
    route = {key: getattr(ssh, key, None) for key in ("address", "alias", "user", "port", "host_key")}
    route["jump"] = _describe_route(ssh.jump) if ssh.jump else None
    return {key: value for key, value in route.items() if value}


def read_access_record() -> AccessRecord:
    """Return the record; an empty one if there is none."""
    return AccessRecord.model_validate_json(ACCESS_FILE.read_bytes()) if ACCESS_FILE.exists() else AccessRecord()


def plan_access_record(record: AccessRecord, previous: AccessRecord) -> Iterator[ServiceStep]:
    """Write the record as it is now, if it has changed."""
    if record != previous:
        write = partial(write_root_file, ACCESS_FILE, record.model_dump_json().encode(), 0o600)
        yield ServiceStep(f"record in {ACCESS_FILE} where the service has access", write)


def plan_removed_hosts(
    operator: Account, ssh_key: Path | None, record: AccessRecord, hosts: Sequence[Host], public_keys: Sequence[str]
) -> ServicePlan:
    """Plan to remove the service's keys from the hosts that it no longer uses, and update the record.

    Args:
        ssh_key: The operator's; None for the agent and the default ones.
        hosts: All that the service's clusters have now.
    """
    plan, now, used_names = ServicePlan([], []), datetime.now(UTC), {*map(name_login, hosts)}
    record.removed_at = {name: record.removed_at.get(name, now) for name in record.hosts if name not in used_names}
    if not record.removed_at:
        return plan
    used_logins = list_logins(operator, with_operators_keys(hosts, operator, ssh_key))
    removed = with_operators_keys([_build_host(record.hosts[name]) for name in record.removed_at], operator, ssh_key)
    logins = [login for login in list_logins(operator, removed) if str(login) not in {*map(str, used_logins)}]
    facts, keys = inspect_logins(operator, logins), [*public_keys, *record.retired_keys]
    if authorized := [fact.login for fact in facts if _has_any(fact, keys)]:
        summary = f"remove the service's keys from {', '.join(map(str, authorized))}, which no cluster has any more"
        plan.steps.append(
            ServiceStep(summary, partial(change_authorized_keys, operator, authorized, render_removal(keys)))
        )
        # One of them may be another name of a host that is in use, or share its home with one.
        if kept := [fact.login for fact in inspect_logins(operator, used_logins) if _has_any(fact, public_keys)]:
            restore = partial(change_authorized_keys, operator, kept, render_addition(public_keys))
            plan.steps.append(ServiceStep("make sure that the other hosts still have them", restore))
    errors = {str(fact.login): fact.error for fact in facts if fact.error}
    for name, error in errors.items():
        is_retried = now - record.removed_at.get(name, now - _RETRY_PERIOD) < _RETRY_PERIOD
        action = "the next run tries again" if is_retried else "remove the lines with etcd-flows@ from authorized_keys"
        plan.notes.append(Message(f"{name} may still accept the service's keys (", error.message, f"): {action}"))
    for name, since in [*record.removed_at.items()]:
        if name not in errors or now - since >= _RETRY_PERIOD:
            del record.hosts[name], record.removed_at[name]
    return plan


def _has_any(fact: LoginFacts, public_keys: Iterable[str]) -> bool:
    return any(key in fact.authorized_keys for key in public_keys)


def _build_host(route: dict[str, Any]) -> Host:
    host = {"name": "removed", "address": "removed.invalid", "ssh": route | {"connect_timeout": _CONNECT_SECONDS}}
    return parse_cluster(json.dumps({"name": "removed", "hosts": [host]}).encode(), ACCESS_FILE, {}).cluster.hosts[0]


def plan_retired_keys(operator: Account, facts: Iterable[LoginFacts], record: AccessRecord) -> Iterator[ServiceStep]:
    """Remove the keys of lost machines from those of these accounts that have them."""
    if logins := [fact.login for fact in facts if _has_any(fact, record.retired_keys)]:
        remove = partial(change_authorized_keys, operator, logins, render_removal(record.retired_keys))
        yield ServiceStep(f"remove the lost machine's keys from {', '.join(map(str, logins))}", remove)


@dataclass
class OtherMachine:
    """A machine whose service has keys on a cluster's hosts.

    Args:
        addresses: Where the hosts have seen it; not those that they see this machine at, as behind one jump host.
    """

    name: str
    keys: set[str] = field(default_factory=set)
    addresses: set[str] = field(default_factory=set)


def find_other_machines(facts: Iterable[LoginFacts], cluster: Cluster, known_keys: Sequence[str]) -> list[OtherMachine]:
    """Return the machines whose services have other keys than these on the members' hosts. Pure."""
    lines = defaultdict[str, list[AuthorizedKey]](list)
    own_addresses, member_names = {""}, {*map(name_login, cluster.hosts)}
    for fact in (fact for fact in facts if str(fact.login) in member_names):
        own_addresses.add(fact.own_address)
        for line in parse_service_lines(fact.authorized_keys):
            if line.public not in known_keys:
                lines[line.machine].append(line)
    return [
        OtherMachine(
            name, {line.public for line in lines[name]}, {line.address for line in lines[name]} - own_addresses
        )
        for name in sorted(lines)
    ]


def select_lost_machines(machines: Sequence[OtherMachine]) -> list[OtherMachine]:
    """A machine that responds may be in use. One without an address counts as lost only if there is no other."""
    return [
        machine
        for machine in machines
        if (machine.addresses or len(machines) == 1) and not any(map(_responds, sorted(machine.addresses)[:4]))
    ]


def _responds(address: str) -> bool:
    """Whether a machine accepts or refuses a connection to SSH's port; nothing is sent."""
    try:
        socket.create_connection((str(ipaddress.ip_address(address)), _SSH_PORT), _CONNECT_SECONDS).close()
    except ConnectionRefusedError:
        return True
    except OSError, ValueError:
        return False
    return True
