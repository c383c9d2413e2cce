"""Refusing a restore of Kubernetes' data that its API servers could not decrypt."""

from collections.abc import Collection, Iterable, Sequence
from pathlib import Path

from tasks.base.config.cluster import Host
from tasks.base.messages import Message, Options
from tasks.base.overrides import Override
from tasks.data.cluster.state import ClusterState
from tasks.data.copies import RestoreSource
from tasks.data.kubernetes.api_server import find_api_servers
from tasks.data.kubernetes.encryption import (
    IDENTITY,
    EncryptionConfig,
    StoredValue,
    find_unreadable_values,
    read_encryption_config,
    sample_stored_values,
)
from tasks.errors import Refused, raise_if_errors
from tasks.machines.parallel import in_thread, run_on_hosts
from tasks.machines.ssh.shell import open_shell


def check_api_servers_can_decrypt(
    state: ClusterState, source: RestoreSource, file: Path, deleted_keys: Collection[bytes] = ()
) -> None:
    """Decrypt samples of the data with the keys that each of kubeadm's API servers has at its next start.

    Args:
        file: The database that the members get.
        deleted_keys: Those of its keys that are not restored.

    Raises:
        Refused: An API server lacks a key, or its keys can't be read.
    """
    pods = find_api_servers(state.cluster, state.facts)
    has_config = any("encryption-provider-config" in pod.flags for pod in pods.values())
    if not pods or not (has_config or source.contents.encrypted):
        return
    samples = sample_stored_values(file, deleted_keys)

    def check_host(host: Host) -> None:  # not a task, whose parameters and results Prefect would see
        with open_shell(host) as shell:
            config = read_encryption_config(shell)
        if unreadable := find_unreadable_values(config, samples):
            raise missing_keys_error(host.name, source.name, config, unreadable)

    _, errors = run_on_hosts(state.cluster.with_only_hosts(pods).hosts, in_thread(check_host))
    for error in errors.values():
        override = Message("to restore the data nevertheless: ", Options("--accept", Override.OLD_ENCRYPTION_KEY))
        error.remedy = Message(error.remedy, "; ", override) if error.remedy else override
    raise_if_errors(list(errors.values()))


def missing_keys_error(
    host_name: str, source_name: str, config: EncryptionConfig | None, unreadable: Sequence[StoredValue]
) -> Refused:
    """Return the error for an API server that could not read these values."""
    labels = sorted({value.label for value in unreadable})
    resources = ", ".join(sorted({value.resource for value in unreadable}))
    present_labels = {key.label for rule in config.rules for key in rule.keys} if config else set()
    problems = "; ".join(_describe_missing_key(label, is_name_used=label in present_labels) for label in labels)
    if config:
        remedy = f"add {_join_labels(labels)} to {config.path}, after the keys that it has, and run this again"
    else:
        remedy = f"give kube-apiserver an --encryption-provider-config with {_join_labels(labels)}, and run this again"
    return Refused(
        f"the API server could not read the {resources} in {source_name}: {problems}", host=host_name, remedy=remedy
    )


def _describe_missing_key(label: str, *, is_name_used: bool) -> str:
    if label == IDENTITY:
        return f"they are not encrypted, and it has no provider {IDENTITY}"
    if is_name_used:
        return f"its key {label} is not the one of that name with which they were encrypted"
    return f"it does not have the key {label}"


def _join_labels(labels: Iterable[str]) -> str:
    return " and ".join(
        f"the provider {label}" if label == IDENTITY else f"the previous key {label}" for label in labels
    )
