"""The cluster file after a total loss: that of the recovery bundle, made to work with new hosts, on this machine.

The old file may name an SSH key, a directory with backups or a mirror of the machine that is lost. Such a setting is
left out if it has a default that works on any machine. References to other secrets stay: nothing can replace them.

The new file trusts only the keys that the operator has given. A store can hide its newer bundles without a trace, so
the old file may list a key that was removed since (design.md#bundle).
"""

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from tasks.base.config.snapshots import SERVER_SETTINGS
from tasks.base.config.values import PathContext
from tasks.base.config.yaml_reader import YamlLoader
from tasks.base.local import state_dir
from tasks.base.output.units import plural
from tasks.data.snapshots import RecoveryBundle
from tasks.errors import InputError
from tasks.machines.hosts.control_plane_files import ControlPlaneFiles

#: Settings that name a path on the worker and have a default, by the name of the section that they are in.
_OPTIONAL_PATHS = {
    "ssh": ("key", "known_hosts"),
    "jump": ("key",),
    "release": ("source", "cache"),
    "signing": ("private_key",),
}
_RECOVERED_STATE_DIR = "state"
_KEEP_ALL_SNAPSHOTS = {"last": 100_000, "max_age": "100y"}


@dataclass(frozen=True)
class BackupLocation:
    """Location and keys of the backups, in the notation of the cluster file."""

    store: Mapping[str, Any]  # an entry of `snapshots.stores`
    signers: str = ""  # public keys that verify manifests, separated by spaces
    identity: str = ""

    def to_snapshots_section(self) -> dict[str, Any]:
        """Return the ``snapshots`` section of a cluster file that reads these backups."""
        return {
            "stores": [dict(self.store)],
            "encryption": {"identity": self.identity} if self.identity else {},
            "signing": {"trusted_keys": self.signers.split()},
        }


class RecoveredClusterFile(NamedTuple):
    """A cluster file, and what was changed in it for this machine, one sentence each."""

    document: dict[str, Any]
    changes: tuple[str, ...]

    def render(self, header: str) -> bytes:
        """Return the content of the file, with this text in a comment at its top."""
        comment = "".join(f"# {line}".rstrip() + "\n" for line in header.splitlines())
        return (comment + yaml.safe_dump(self.document, sort_keys=False, allow_unicode=True, width=120)).encode()


def recover_cluster_file(
    bundle: RecoveryBundle,
    location: BackupLocation | None,
    hosts: Sequence[Mapping[str, Any]],
    paths: PathContext,
    trusted: str,
) -> RecoveredClusterFile:
    """Create the cluster file for the new hosts and this machine. Nothing is written.

    Args:
        location: Location and keys with which the bundle was read; None to keep the old settings of the backups.
        hosts: The new entries of ``hosts``; if empty, the lost hosts are kept, to be replaced.
        paths: What the paths in the new file refer to.
        trusted: The public keys with which the store was read, separated by spaces.

    Raises:
        InputError: The bundle has no cluster file that is valid YAML.
    """
    document = _parse_old_cluster_file(bundle)
    document["pki"] = {**(document.get("pki") or {}), "state_dir": f"./{_RECOVERED_STATE_DIR}"}
    if hosts:
        document["hosts"] = [dict(host) for host in hosts]
        for name in ("address", "host_key"):  # of the only lost host
            (document.get("ssh") or {}).pop(name, None)
    if hosts and bundle.has_kubernetes_keys:  # the lost hosts may each have had their own setting
        document["etcd"]["data_dir"] = ControlPlaneFiles.from_bundle(bundle.files).etcd_data_dir
    if bundle.client_certificate:
        document["client_certificate"] = {**(document.get("client_certificate") or {}), **bundle.client_certificate}
    changes = [f"{setting} is left out: it is not here" for setting in _remove_missing_paths(document, (), paths)]
    snapshots = document["snapshots"] = document.get("snapshots") or {}
    if location is not None:
        changes += _update_stores(snapshots, location.store, bundle.facts["cluster"], paths)
    if location is not None and location.identity:
        snapshots["encryption"] = {**(snapshots.get("encryption") or {}), "identity": location.identity}
    changes += _replace_trusted_keys(snapshots, trusted.split())
    return RecoveredClusterFile(document, tuple(changes))


def _parse_old_cluster_file(bundle: RecoveryBundle) -> dict[str, Any]:
    try:
        document = yaml.load(bundle.files.get("cluster.yaml", b""), Loader=YamlLoader)  # noqa: S506 - a SafeLoader
    except yaml.YAMLError:
        document = None
    if not isinstance(document, dict):
        raise InputError(
            f"the bundle of {bundle.facts['snapshot']} has no cluster file that can be read as YAML",
            remedy="use the bundle of another snapshot (--snapshot)",
        )
    return document


def _remove_missing_paths(value: Any, key_path: tuple[str, ...], paths: PathContext) -> list[str]:
    """Remove the optional settings below a value whose paths can't be read here; returns them as ``KEY: VALUE``."""
    if isinstance(value, list):
        return [setting for item in value for setting in _remove_missing_paths(item, key_path, paths)]
    if not isinstance(value, dict):
        return []
    removed_settings = []
    for name in _OPTIONAL_PATHS.get(key_path[-1] if key_path else "", ()):
        if _is_missing_path(value.get(name), paths):
            removed_settings.append(f"{'.'.join((*key_path, name))}: {value.pop(name)}")
            if name == "key":
                value.pop("agent", None)  # the agent and the keys in ~/.ssh take its place
    for name, item in value.items():
        removed_settings += _remove_missing_paths(item, (*key_path, str(name)), paths)
    return removed_settings


def _is_missing_path(setting: object, paths: PathContext) -> bool:
    """Whether a setting is a path, or a reference to a file, that can't be read on this machine."""
    if not isinstance(setting, str):
        return False
    text = os.path.expandvars(setting)  # what still has a variable is decided when the file is loaded
    if text == "official" or "://" in text or "${" in text or text.startswith(("env:", "block:")):
        return False
    return not os.access(paths.resolve_path(text.removeprefix("file:")), os.R_OK)


def _update_stores(
    snapshots: dict[str, Any], found_store: Mapping[str, Any], cluster_name: str, paths: PathContext
) -> list[str]:
    """Use the store that the bundle was found in as it was reached; leave out directories that lack the backups.

    Returns:
        What was changed.
    """
    old_stores, changes = snapshots.get("stores") or [], list[str]()
    directories = [store for store in old_stores if store.get("directory") and not _is_same_store(store, found_store)]
    missing_stores = [store for store in directories if _is_missing_path(f"{store['directory']}/{cluster_name}", paths)]
    stores = snapshots["stores"] = [store for store in old_stores if store not in missing_stores]
    if same_store := next((store for store in stores if _is_same_store(store, found_store)), None):
        changes += _replace_store_access(same_store, found_store)
    elif "directory" in found_store and len(missing_stores) == 1:
        moved_store = missing_stores.pop() | {"directory": found_store["directory"]}
        stores.insert(0, moved_store)
        changes.append(f"the store {moved_store['name']} is now in {moved_store['directory']}")
    else:
        new_store = {**found_store, "name": _choose_store_name(found_store["name"], stores)}
        stores.insert(0, new_store)
        if any(store.get("retention") for store in old_stores):  # it is unknown which of these it is
            new_store["retention"] = _KEEP_ALL_SNAPSHOTS
            changes.append(f"the store {new_store['name']} keeps all snapshots until you set its retention")
    changes += [
        f"the store {store['name']} is left out, since {store['directory']} has no backups here. It may have newer "
        "ones: if it still exists, mount it, and run this again"
        for store in missing_stores
    ]
    return changes


def _replace_store_access(store: dict[str, Any], found_store: Mapping[str, Any]) -> list[str]:
    """Replace credentials and CA with those that have just worked; returns what was left out."""
    removed_settings = []
    for kind in SERVER_SETTINGS.keys() & found_store.keys():
        server = store[kind]
        for name in SERVER_SETTINGS[kind].access_keys:
            if server.pop(name, None) and name not in found_store[kind]:
                removed_settings.append(f"{kind}.{name} of the store {store['name']} is left out: it was not needed")
        server.update(found_store[kind])
    return removed_settings


def _choose_store_name(name: str, stores: Sequence[Mapping[str, Any]]) -> str:
    """The name, with a number if the file of an earlier recovery has it already."""
    used_names = {store["name"] for store in stores}
    candidates = (name, *(f"{name}-{number}" for number in range(2, len(stores) + 2)))
    return next(candidate for candidate in candidates if candidate not in used_names)


def _is_same_store(first: Mapping[str, Any], second: Mapping[str, Any]) -> bool:
    """Whether two entries are the same store; credentials and other settings may differ."""

    def identity(entry: Mapping[str, Any]) -> tuple[str, ...]:
        names = (
            str((entry.get(kind) or {}).get(key) or "").strip("/")
            for kind, settings in SERVER_SETTINGS.items()
            for key in (*settings.url_keys, "endpoint")
        )
        return (str(entry.get("directory") or "").rstrip("/"), *names)

    return identity(first) == identity(second)


def _replace_trusted_keys(snapshots: dict[str, Any], trusted_keys: list[str]) -> list[str]:
    """Trust these keys, and no others; returns what was left out."""
    signing = snapshots["signing"] = snapshots.get("signing") or {}
    other_keys = set(signing.get("trusted_keys") or ()) - set(trusted_keys)
    signing["trusted_keys"] = trusted_keys
    if not other_keys:
        return []
    return [
        f"snapshots.signing.trusted_keys lacks {plural(len(other_keys), 'key')} of the old file, which you may have "
        "removed since. Add only those of machines that you still trust; until then, their backups are not used"
    ]


def extract_recovery_bundle(bundle: RecoveryBundle, directory: Path, cluster_file: bytes) -> tuple[str, ...]:
    """Write all files but those of Kubernetes, which a restore reads itself, to a new directory; returns their names.

    Raises:
        InputError: The directory is not empty.
        PkiError: The directory can't be written.
    """
    if directory.exists() and any(directory.iterdir()):
        raise InputError(f"{directory} is not empty", remedy="use a new directory")
    state_dir.ensure_state_dir(directory)
    state_dir.ensure_state_dir(directory / _RECOVERED_STATE_DIR)
    files = {"cluster.yaml": (cluster_file, 0o600)}
    for name, content in bundle.files.items():
        if name in ("ca.crt", "ca.key"):
            files[f"{_RECOVERED_STATE_DIR}/{name}"] = (content, 0o600 if name == "ca.key" else 0o644)
        elif name == "cluster.yaml":
            files["cluster.yaml.was"] = (content, 0o600)
        elif os.sep not in name:
            files[name] = (content, 0o600)
    for name, (content, mode) in files.items():
        state_dir.write_file_atomically(directory / name, content, mode)
    return tuple(sorted(files))
