"""The volumes of a deleted Kubernetes namespace, or of other deleted claims. Pure.

Kubernetes first marks a namespace as terminating, then deletes all objects in it, and the namespace last. Volumes have
no namespace: one whose claim is deleted is released, and with the reclaim policy ``Delete`` deleted with its disk.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field

from tasks.base.messages import Message, Options, Wording
from tasks.base.output.keys import format_key
from tasks.base.output.units import plural
from tasks.data.cluster.keyspace import Keyspace, prefix_key_range
from tasks.data.kubernetes.keys import parse_kubernetes_metadata, resource_key_prefixes
from tasks.operations.undo.volumes import VolumeClaimRef, parse_volume_claim

_MAX_LISTED_VOLUMES = 5


def iter_volumes(keyspace: Keyspace, registry: str) -> Iterator[tuple[bytes, VolumeClaimRef]]:
    """Yield key and claim of each volume that is bound to a claim, or that can't be read."""
    for item in keyspace.items(map(prefix_key_range, resource_key_prefixes("pv", registry))):
        if claim := parse_volume_claim(item.key, item.value):
            yield item.key, claim


@dataclass
class NamespaceVolumes:
    """What happens to the volumes of a deleted namespace, as lists of their keys.

    A volume that still exists is never written: Kubernetes binds a released volume again as soon as its claim, with the
    same UID, is back (syncVolume in pv_controller.go). So a reclaim policy that was changed to save the disk stays.
    One that is bound to another claim now is a conflict, which :mod:`tasks.operations.undo.allocations` finds.
    """

    to_restore: list[bytes] = field(default_factory=list)
    disk_deleted: list[bytes] = field(default_factory=list)  # Kubernetes has deleted their disks, or is doing so
    replaced: list[bytes] = field(default_factory=list)  # their claims were created again, and are kept
    replaced_without_disk: list[bytes] = field(default_factory=list)  # the same, but the old claims would be of no use
    unreadable: list[bytes] = field(default_factory=list)

    def warnings(self) -> list[Wording]:
        """Warnings to show with the plan."""
        warnings: list[Wording] = []
        if self.disk_deleted:
            warnings.append(
                f"{_describe_loss(self.disk_deleted)}. Restore them from the backups of your storage, or delete their "
                "claims to start empty"
            )
        if self.replaced_without_disk:
            warnings.append(
                f"{_describe_loss(self.replaced_without_disk)}. The claims were created again, and restoring the old "
                "ones would not bring the data back. Restore it from the backups of your storage"
            )
        if self.replaced:
            problem = f"{_list_volumes(self.replaced)} will not be used: the claims were created again"
            warnings.append(Message(f"{problem}; ", Options("--on-conflict", "overwrite"), " replaces them"))
        if self.unreadable:
            problem = f"it is unknown whether {_list_volumes(self.unreadable)} belonged to the namespace"
            warnings.append(Message(f"{problem}; to restore them, add ", Options("--key")))
        return warnings


def _describe_loss(keys: list[bytes]) -> str:
    return (
        f"the data of {_list_volumes(keys)} is probably lost: with the reclaim policy Delete, Kubernetes deletes the "
        "disks, which are not in etcd"
    )


def _list_volumes(keys: list[bytes]) -> str:
    names = [format_key(key.rpartition(b"/")[2]) for key in keys[:_MAX_LISTED_VOLUMES]]
    return f"{plural(len(keys), 'volume')} ({', '.join(names)}{', ...' if len(keys) > len(names) else ''})"


def sort_namespace_volumes(
    volumes: Iterable[tuple[bytes, VolumeClaimRef]],
    get_old: Callable[[bytes], bytes | None],
    get_current: Callable[[bytes], bytes | None],
    *,
    overwrite: bool,
) -> NamespaceVolumes:
    """Decide what happens to each volume that a namespace had before its deletion.

    Args:
        volumes: The volumes from :func:`iter_volumes`.
        get_old, get_current: Return the value of a key before the deletion, and now; None if there is no such key.
        overwrite: Whether claims that were created again are replaced by the old ones.
    """
    result = NamespaceVolumes()
    for key, claim in volumes:
        volume = get_current(key)
        if not claim.key:
            result.unreadable += [key] if volume is None else []
            continue
        if not _is_live_claim(get_old(claim.key), claim):
            continue  # the volume was already released
        current_claim, binding = get_current(claim.key), parse_volume_claim(key, volume) if volume else None
        is_released = bool(binding and binding.uid == claim.uid and binding.released)
        is_disk_deleted = claim.deletes if volume is None else is_released
        if current_claim is not None and not _is_live_claim(current_claim, claim) and not overwrite:
            (result.replaced_without_disk if is_disk_deleted else result.replaced).append(key)
            continue
        if volume is None:
            result.to_restore.append(key)
        if is_disk_deleted:
            result.disk_deleted.append(key)
    return result


def _is_live_claim(value: bytes | None, claim: VolumeClaimRef) -> bool:
    """Whether a value is this claim, and is not being deleted; an encrypted one is assumed to be."""
    metadata = parse_kubernetes_metadata(value or b"")
    return bool(metadata.encrypted) or (metadata.uid == claim.uid and not metadata.terminating)
