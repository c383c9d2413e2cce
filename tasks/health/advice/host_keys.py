"""The advice for SSH host keys that are unknown or have changed. Pure."""

import os
import shlex
from collections.abc import Collection

from tasks.base.config.cluster import Cluster
from tasks.base.local.service_account import is_service_account
from tasks.base.next_steps import NextStep
from tasks.health.advice.evidence import Evidence
from tasks.health.advice.model import Advice
from tasks.health.advice.steps import describe_reasons, join_names, recheck_step
from tasks.machines.ssh.host_keys import UntrustedHostKey, join_trust_commands


def advise_on_untrusted_host_keys(evidence: Evidence) -> Advice | None:
    """Advise to compare the keys that the hosts present, and then to trust all of them at once."""
    errors = {
        name: error for name, error in evidence.state.blocking_errors.items() if isinstance(error, UntrustedHostKey)
    }
    if not errors:
        return None
    cluster, names = evidence.cluster, tuple(errors)
    headline = f"This machine does not know the SSH host key of {join_names(names)}."
    if any(error.has_changed for error in errors.values()):
        headline = f"The SSH host key of {join_names(names)} has changed: reinstalled, or another machine is answering."
    details = describe_reasons(
        {
            name: f"{error.trust.role}{error.trust.address} presents {error.presented_key.fingerprint}"
            for name, error in errors.items()
        }
    )
    commands = " or ".join(dict.fromkeys(f"`{error.fingerprint_command}`" for error in errors.values()))
    comparison = NextStep("fix", f"Compare each fingerprint with {commands} on that machine's console", members=names)
    correction = NextStep("fix", f"If they are equal, {_describe_correction(cluster, errors.values())}", members=names)
    return Advice(headline, (comparison, correction, recheck_step(cluster)), names, details=details)


def _describe_correction(cluster: Cluster, errors: Collection[UntrustedHostKey]) -> str:
    pin_errors = [error for error in errors if error.trust.pinned]
    commands = list(dict.fromkeys(error.known_hosts_command for error in errors if not error.trust.pinned))
    if not all(_can_replace_pin(cluster, error) for error in pin_errors):
        return "; ".join(
            f"for {error.host}, {error.manual_correction}"
            if error.trust.pinned
            else f"run `{join_trust_commands([error.known_hosts_command])}`"
            for error in errors
        )
    if pin_errors:
        # Only the second word, since YAML may break the line after the key's type.
        replacements = dict.fromkeys(
            f"s|{str(error.trust.pinned).split()[1]}|{error.presented_key.line.split()[1]}|" for error in pin_errors
        )
        words = ["sed", "-i.bak", ";".join(replacements), os.path.realpath(str(cluster.source))]
        commands.append(shlex.join(["sudo", *words] if is_service_account() else words))
    task = "put the new keys into the cluster file (and later into its copies)" if pin_errors else "trust the keys"
    return f"{task}: `{join_trust_commands(commands)}`"


def _can_replace_pin(cluster: Cluster, error: UntrustedHostKey) -> bool:
    """Whether replacing the old key's text changes only this pin: hosts may have shared keys, or swapped them."""
    pinned_key = str(error.trust.pinned)
    sharing_hosts = [host for host in cluster.hosts if host.ssh.host_key in (pinned_key, error.presented_key.line)]
    has_same_type = pinned_key.split()[0] == error.presented_key.type
    return cluster.source is not None and has_same_type and len(sharing_hosts) <= 1
