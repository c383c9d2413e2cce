"""Removes the keys that nothing needs: this service's from hosts that no cluster has any more, and a lost machine's.

A record has the hosts that the service has used, since a cluster file forgets them, and the keys of lost machines,
since a host may be down when these are removed.
"""

import json
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from deployments.service.keys import render_removal
from deployments.service.layout import ACCESS_FILE
from deployments.service.logins import (
    Login,
    LoginFacts,
    authorize_service,
    change_authorized_keys,
    inspect_logins,
    list_logins,
    name_login,
    with_operators_keys,
)
from deployments.service.system import Account, ServicePlan, ServiceStep, write_root_file
from tasks.base.config.cluster import Host, JumpHost, SshSettings
from tasks.base.config.load import parse_cluster
from tasks.base.messages import Message

#: For how long a removed host that does not respond is tried again.
_RETRY_PERIOD = timedelta(days=30)
_CONNECT_SECONDS = 3


class AccessRecord(BaseModel):
    """See the module.

    Attributes:
        hosts: By ``USER@ADDRESS``, the section ``ssh`` that leads there, without credentials.
        clusters: By the name of each cluster's file, those of them that it has now.
        removed_at: Since when no cluster has had the others.
        retired_keys: By the same name, the keys of lost machines that a host which was down may still accept.
    """

    hosts: dict[str, dict[str, Any]] = {}
    clusters: dict[str, list[str]] = {}
    removed_at: dict[str, datetime] = {}
    retired_keys: dict[str, list[str]] = {}

    def set_hosts(self, cluster: str, hosts: Sequence[Host]) -> None:
        """Record the hosts that a cluster has."""
        self.hosts |= {name_login(host): _describe_route(host.ssh) for host in hosts}
        self.clusters[cluster] = [*map(name_login, hosts)]

    def retire_keys(self, cluster: str, new_keys: Iterable[str], facts: Iterable[LoginFacts]) -> list[str]:
        """Return these keys and the recorded ones. Once each host was reached, they are forgotten."""
        keys = sorted({*new_keys, *self.retired_keys.pop(cluster, ())})
        if keys and (self.list_removed_hosts() or any(fact.error and str(fact.login) in self.hosts for fact in facts)):
            self.retired_keys[cluster] = keys
        return keys

    def list_removed_hosts(self) -> list[str]:
        """Return the hosts that no cluster has any more."""
        return [name for name in self.hosts if not any(name in names for names in self.clusters.values())]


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
    operator: Account, ssh_key: Path | None, record: AccessRecord, public_keys: Sequence[str]
) -> ServicePlan:
    """Plan to remove the service's keys from the hosts that it no longer uses, and update the record.

    Args:
        ssh_key: The operator's; None for the agent and the default ones.
    """

    def list_recorded_logins(names: Iterable[str]) -> list[Login]:
        hosts = [_build_host(record.hosts[name]) for name in names]
        return list_logins(operator, with_operators_keys(hosts, operator, ssh_key))

    plan, now = ServicePlan([], []), datetime.now(UTC)
    record.removed_at = {name: record.removed_at.get(name, now) for name in record.list_removed_hosts()}
    if not record.removed_at:
        return plan
    used_logins = list_recorded_logins(name for name in record.hosts if name not in record.removed_at)
    logins = [login for login in list_recorded_logins(record.removed_at) if str(login) not in {*map(str, used_logins)}]
    facts = inspect_logins(operator, logins)
    keys = [*public_keys, *(key for keys in record.retired_keys.values() for key in keys)]
    if authorized := [fact.login for fact in facts if _has_any(fact, keys)]:
        summary = f"remove the service's keys from {', '.join(map(str, authorized))}, which no cluster has any more"
        plan.steps.append(
            ServiceStep(summary, partial(change_authorized_keys, operator, authorized, render_removal(keys)))
        )
        # One of them may be another name of a host that is in use, or share its home with one.
        if kept := [fact for fact in inspect_logins(operator, used_logins) if _has_any(fact, public_keys)]:
            restore = partial(authorize_service, operator, kept, public_keys)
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


def plan_retired_keys(operator: Account, facts: Iterable[LoginFacts], keys: Sequence[str]) -> Iterator[ServiceStep]:
    """Remove the keys of lost machines from those of these accounts that have them."""
    if logins := [fact.login for fact in facts if _has_any(fact, keys)]:
        remove = partial(change_authorized_keys, operator, logins, render_removal(keys))
        yield ServiceStep(f"remove the lost machine's keys from {', '.join(map(str, logins))}", remove)
