"""The service's access to the hosts: keys of its own, authorized through the operator's login.

So the operator's key, its passphrase and the agent stay theirs, and the service's access can be revoked on its own.
The service trusts the host keys that the operator's login has just verified.
"""

import os
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path

from deployments.cli.ssh_config import split_destination
from deployments.service.handover import Handover
from deployments.service.layout import SERVICE_SSH_DIR
from deployments.service.logins import Login, LoginFacts, authorize_service, name_login, with_operators_keys
from deployments.service.system import ServicePlan, ServiceStep, get_service_account, read_service_file
from tasks.base.config.cluster import Host
from tasks.base.messages import Message
from tasks.errors import HostUnreachable, raise_if_errors
from tasks.health.checks.access import list_ssh_hosts
from tasks.machines.ssh.host_keys import UntrustedHostKey, parse_known_hosts

_KNOWN_HOSTS, _SSH_CONFIG = SERVICE_SSH_DIR / "known_hosts", SERVICE_SSH_DIR / "config"
#: The options of ssh_config(5) that say how a host is reached; the others are about the operator's keys and habits.
_ROUTE_OPTIONS = ("HostName", "Port", "User", "ProxyJump", "ProxyCommand", "HostKeyAlias", "BindAddress")


def list_operators_hosts(handover: Handover) -> list[Host]:
    """Return the cluster's hosts, as the operator logs in to them."""
    hosts = list_ssh_hosts(handover.cluster)
    return with_operators_keys(hosts, handover.operator, handover.ssh_key) if handover.is_service_file else hosts


def plan_host_access(
    handover: Handover, facts: Sequence[LoginFacts], public_keys: Sequence[str], known_names: Collection[str]
) -> ServicePlan:
    """Plan what the service lacks on the hosts that the operator has logged in to.

    Args:
        known_names: The hosts that an earlier run has seen, as ``USER@ADDRESS``.

    Raises:
        EtcdFlowsError: The key of a new host is unknown. Or the cluster is new to the service, and a host refuses the
            operator, or none responds.
    """
    # A jump host may allow no commands; the first backup shows whether it accepts the keys.
    host_names = {*map(name_login, list_operators_hosts(handover))}
    errors = {str(fact.login): fact.error for fact in facts if fact.error and str(fact.login) in host_names}
    if handover.is_new:  # the machine may be needed to repair a host that is down
        are_all_down = len(errors) == len(host_names)
        raise_if_errors([error for error in errors.values() if are_all_down or not isinstance(error, HostUnreachable)])
    new_errors = [error for name, error in errors.items() if name not in known_names]
    raise_if_errors([error for error in new_errors if isinstance(error, UntrustedHostKey)])
    reached = [fact for fact in facts if not fact.error]
    steps = [
        *_plan_known_hosts(reached),
        *_plan_ssh_config([fact.login for fact in (facts if handover.is_new else reached)]),
    ]
    if lacking := [fact for fact in reached if not all(key in fact.authorized_keys for key in public_keys)]:
        summary = f"add the service's keys to authorized_keys of {', '.join(str(fact.login) for fact in lacking)}"
        steps.append(ServiceStep(summary, partial(authorize_service, handover.operator, lacking, public_keys)))
    if failures := {str(fact.login): fact.error for fact in facts if fact.error}:
        note = Message(
            f"{handover.operator.name} can't run commands as {', '.join(failures)} (",
            next(iter(failures.values())).message,
            f"); unless they accept the service's keys, run this again, or authorize {SERVICE_SSH_DIR}/*.pub there",
        )
        return ServicePlan(steps, [note])
    return ServicePlan(steps, [])


def _plan_known_hosts(facts: Iterable[LoginFacts]) -> Iterator[ServiceStep]:
    text = (read_service_file(_KNOWN_HOSTS) or b"").decode("utf-8-sig", errors="replace")
    lines, names = [line for fact in facts for line in fact.known_hosts_lines], list[str]()
    for name, _, key in (line.partition(" ") for line in lines):
        if name not in names and key not in (known.line for known in parse_known_hosts(text, name).trusted):
            names.append(name)
    if names:
        replace = partial(_replace_host_keys, [line for line in lines if line.partition(" ")[0] in names])
        yield ServiceStep(f"let the service trust your host keys of {', '.join(names)}", replace)


def _replace_host_keys(lines: Sequence[str]) -> None:
    """The key that a host had before it was reinstalled must not stay trusted."""
    _append(_KNOWN_HOSTS, lines, tuple(os.fsencode(line.partition(" ")[0]) + b" " for line in lines))


def _plan_ssh_config(logins: Iterable[Login]) -> Iterator[ServiceStep]:
    present_lines = (read_service_file(_SSH_CONFIG) or b"").decode(errors="replace").splitlines()
    for route in (login.route for login in logins if login.route):
        name = split_destination(route.destination)[1]
        if f"Host {name}" not in present_lines:
            settings = ((option, route.options.get(option.lower(), "none")) for option in _ROUTE_OPTIONS)
            lines = [f"Host {name}", *(f"  {option} {value}" for option, value in settings if value != "none")]
            yield ServiceStep(f"copy your way to {name} to {_SSH_CONFIG}", partial(_append, _SSH_CONFIG, lines))


def _append(path: Path, lines: Iterable[str], dropped_prefixes: tuple[bytes, ...] = ()) -> None:
    kept = [line for line in (read_service_file(path) or b"").splitlines() if not line.startswith(dropped_prefixes)]
    get_service_account().write_file(path, b"".join(line + b"\n" for line in (*kept, *map(os.fsencode, lines))))
