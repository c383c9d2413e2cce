"""The one answer to "is this cluster file outdated?": the values that its settings have had, and a comparison. Pure.

Each setting has a history of its own, so a file that was edited on top of an old copy is recognized, too. A history is
a set of lines ``GENERATION:DIGEST:NAME``. The value with the highest generation is the current one, and the default is
an earlier one. So the histories of several places are merged by joining their lines, and no clock is involved.

A history has only digests. It can make a run keep, omit or warn, but it can't supply a value (design.md#current-file).
"""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property

from tasks.base.config.shared_settings import PRESENT, compute_digest, name_entry, name_item

#: The digest of a setting that has its default, or of an entry or an item that does not exist.
UNSET = "-"
ENCRYPTION = "snapshots.encryption"
RECIPIENTS = f"{ENCRYPTION}.recipients"
#: Stands for the key of unencrypted backups: once they are encrypted, plain data is retired like a key.
PLAIN_DATA = "none"
#: The sections from which the members get their settings and users.
MEMBER_SECTIONS = ("hosts", "etcd", "pki", "clients", "monitoring")
#: No store gets these: ``etcd.extra`` may have secrets, and new hosts have no monitoring that a file could revert.
_HOST_SECTIONS = ("etcd.extra", "monitoring")

#: No confirmation could replace a value of this generation, so its setting is no longer compared.
_LAST_GENERATION = 10**18 - 1
_LINE = re.compile(r"([0-9]{1,18}):([-+]|[0-9a-f]{12}):([\w.@%#~\[\]-]{1,400})", re.ASCII)
#: Each manifest has the lines, and is limited to 1 MiB. A history that would be larger stays as it is.
_MAX_HISTORY_BYTES = 400_000
#: No earlier file can have had no stores. If all are new, the list was replaced, not reverted.
_STORE_ENTRY = re.compile(r"snapshots\.stores\[[^]]*\]")
#: Items of this list are no settings: each says that a set of recipients was used, or that a signer has used one.
_USES = f"{ENCRYPTION}.uses"
#: The settings by which backups are deleted.
_RETENTION = re.compile(r"snapshots\.(continuous\.keep|(stores\[[^]]*\]\.)?retention\..*)")
#: Which hosts there are is decided by etcd's member list.
_HOST_ENTRY = re.compile(r"hosts\[[^]]*\]")
#: Entries of this section are no settings: each says with which retention a copy of the file was last used.
_COPIES = "copies"
_MAX_COPIES = 50


def is_in_sections(name: str, sections: Iterable[str]) -> bool:
    """Whether a setting is one of these, or a part of one. The empty name stands for the whole file."""
    return any(re.match(rf"{re.escape(section)}($|[.#\[])", name) or not section for section in sections)


def list_key_uses(names: Iterable[str], signer: str) -> dict[str, str]:
    """Return what a backup adds to the history to say who has used the recipients among these settings."""
    keys = sorted(name for name in names if is_in_sections(name, [RECIPIENTS]))
    return dict.fromkeys([_name_use(*keys), *(_name_use(signer, key) for key in keys if signer)], PRESENT)


def _name_use(*words: str) -> str:
    return name_item(_USES, " ".join(words))


@dataclass(frozen=True)
class FileSettings:
    """One copy of a cluster file.

    Args:
        digests: See :func:`~tasks.base.config.shared_settings.list_shared_settings`.
        copy_id: Distinguishes it from other copies.
        unknown_sections: Those about which it says nothing, such as ``etcd`` in a file with ``endpoints``.
        with_defaults: Like ``digests``, and with the defaults: an earlier release may have recorded one as a value.
        signer: The public key with which its machine signs; empty if it has none.
    """

    digests: Mapping[str, str]
    copy_id: str = ""
    unknown_sections: tuple[str, ...] = ()
    with_defaults: Mapping[str, str] = field(default_factory=dict)
    signer: str = ""

    def get(self, name: str) -> str:
        """Return the digest of a setting."""
        return self.digests.get(name, UNSET)

    def covers(self, name: str) -> bool:
        """Whether it has a say about a setting. It has none inside an entry that it lacks, or a section that is off."""
        parents = (name[: match.start()] for match in re.finditer(r"\.", name))
        if any(self.get(parent) not in (UNSET, PRESENT) for parent in parents):
            return False
        entries = (name[: match.start() + 1] for match in re.finditer(r"\]\.", name))
        is_unknown = _HOST_ENTRY.fullmatch(name) or is_in_sections(name, (_COPIES, _USES, *self.unknown_sections))
        return not is_unknown and all(entry in self.digests for entry in entries)


@dataclass(frozen=True)
class SettingHistory:
    """The values that the settings have had. Lines of any other form are ignored."""

    lines: frozenset[str] = frozenset()

    def __or__(self, other: SettingHistory) -> SettingHistory:
        """Merge the histories of two places."""
        return SettingHistory(self.lines | other.lines)

    def list_lines_for_stores(self) -> tuple[str, ...]:
        """Return the lines that a manifest gets; whoever can read the store can read them."""
        names = (name for name in self.generations if not is_in_sections(name, _HOST_SECTIONS))
        return tuple(sorted(_format_lines({name: self.generations[name] for name in names})))

    @cached_property
    def generations(self) -> dict[str, dict[str, int]]:
        """By the name of each setting, the last generation of each of its digests."""
        generations = dict[str, dict[str, int]]()
        for match in filter(None, map(_LINE.fullmatch, self.lines)):
            values = generations.setdefault(match[3], {})
            values[match[2]] = max(int(match[1]), values.get(match[2], 0))
        return generations

    def get_current(self, name: str) -> set[str]:
        """Return the current digest of a setting; several if they were recorded without knowledge of each other."""
        values = self.generations.get(name, {UNSET: 0})
        return {digest for digest, generation in values.items() if generation == max(values.values())}

    def list_changes(self, file: FileSettings) -> list[str]:
        """Return the settings in which a file differs from the current values."""
        names = sorted(self.generations.keys() | file.digests.keys())
        return [
            name
            for name in names
            if file.covers(name)
            and not self.get_current(name) <= {file.get(name), file.with_defaults.get(name)}
            and _LAST_GENERATION not in self.generations.get(name, {}).values()
        ]

    def with_values(self, digests: Mapping[str, str], copy_id: str = "") -> SettingHistory:
        """Return the history in which these values are the current ones, and are known to this copy."""
        generations = {name: dict(values) for name, values in self.generations.items()}
        for name, digest in digests.items():
            if self.get_current(name) != {digest}:
                values = generations.setdefault(name, {})
                values[digest] = min(max(values.values(), default=0) + 1, _LAST_GENERATION)
        copies = {name: generations.pop(name) for name in list(generations) if is_in_sections(name, [_COPIES])}
        if retention := SettingHistory(frozenset(_format_lines(generations))).retention_digest:
            names = [name for name in sorted(copies) if retention in copies[name]][:_MAX_COPIES]
            names += [name_entry(_COPIES, copy_id)] if copy_id else []
            generations |= {name: {retention: 1} for name in names}
        lines = frozenset(_format_lines(generations))
        return SettingHistory(lines) if sum(map(len, lines)) <= _MAX_HISTORY_BYTES else self

    @cached_property
    def retention_digest(self) -> str:
        """Stands for all current settings by which backups are deleted; empty if they have their defaults."""
        current = {name: self.get_current(name) - {UNSET} for name in self.generations if _RETENTION.fullmatch(name)}
        values = sorted(f"{name}={digest}" for name, digests in current.items() for digest in digests)
        return compute_digest(" ".join(values)) if values else ""


def _format_lines(generations: Mapping[str, Mapping[str, int]]) -> Iterator[str]:
    for name, values in generations.items():
        yield from (f"{generation}:{digest}:{name}" for digest, generation in values.items())


@dataclass(frozen=True)
class FileStatus:
    """How a cluster file relates to the current one; create it with :func:`compare_with_history`.

    Args:
        earlier: The settings that it would return to an earlier value.
        contradicted: The settings that two copies have changed, neither of which is known to have had the other edit.
    """

    file: FileSettings = field(default_factory=lambda: FileSettings({}))
    history: SettingHistory = field(default_factory=SettingHistory)
    earlier: frozenset[str] = frozenset()
    contradicted: frozenset[str] = frozenset()

    @property
    def outdated(self) -> frozenset[str]:
        """All settings that need a confirmation; the file is the current one, or its successor, if there is none."""
        return self.earlier | self.contradicted

    def is_outdated_in(self, *sections: str) -> bool:
        """Whether any setting in these sections needs a confirmation."""
        return any(is_in_sections(name, sections) for name in self.outdated)

    def describe(self) -> str:
        """Say which settings are outdated; empty if none is."""
        parts = []
        if self.earlier:
            parts.append(f"it has earlier values of {_format_names(self.earlier)}")
        if self.contradicted:
            parts.append(f"it contradicts another copy's edit of {_format_names(self.contradicted)}")
        return f"the cluster file is outdated: {', and '.join(parts)}" if parts else ""

    def record(self, confirmed_sections: Collection[str] = ()) -> SettingHistory:
        """Return the history after a run with this file. Of an outdated file, it gets only what was confirmed."""
        changes = self.history.list_changes(self.file)
        is_current = all(is_in_sections(name, confirmed_sections) for name in self.outdated)
        digests = {
            name: self.file.get(name) for name in changes if is_current or is_in_sections(name, confirmed_sections)
        }
        if self.file.covers(ENCRYPTION) and (is_current or is_in_sections(ENCRYPTION, confirmed_sections)):
            digests |= list_key_uses(self.file.digests, self.file.signer) if ENCRYPTION in self.file.digests else {}
        return self.history.with_values(digests, self.file.copy_id if is_current else "")


def compare_with_history(file: FileSettings, history: SettingHistory) -> FileStatus:
    """Decide whether a cluster file is outdated. A value that no run has had before is an edit, and is not."""
    earlier, contradicted = set[str](), set[str]()
    knows_retention = history.retention_digest in history.generations.get(name_entry(_COPIES, file.copy_id), {})
    removals = _list_deliberate_removals(file, history)
    for name in history.list_changes(file):
        digest, values, current = file.get(name), history.generations.get(name, {}), history.get_current(name)
        if len(current) > 1:
            contradicted.add(name)
        elif digest == UNSET and name in removals:
            continue
        elif digest == UNSET or digest in values:
            earlier.add(name)
        elif _RETENTION.fullmatch(name) and current != {UNSET} and not knows_retention:
            contradicted.add(name)
    return FileStatus(file, history, frozenset(earlier), frozenset(contradicted))


def _list_deliberate_removals(file: FileSettings, history: SettingHistory) -> set[str]:
    """The stores and recipients that a file may lack without being an earlier copy.

    A key that has leaked must be retired at once. Only a return to an earlier set of keys, on a machine that has
    never used the missing one, is taken for a copy from before that key was added.
    """
    known, removals = history.generations.keys(), set[str]()
    stores = set(filter(_STORE_ENTRY.fullmatch, file.digests))
    if stores and stores.isdisjoint(known):
        removals.update(filter(_STORE_ENTRY.fullmatch, known))
    if ENCRYPTION in file.digests:
        is_new_set = known.isdisjoint(list_key_uses(file.digests, ""))
        keys = (name for name in known if is_in_sections(name, [RECIPIENTS]))
        removals.update(key for key in keys if is_new_set or _name_use(file.signer, key) in known)
        removals.add(name_item(RECIPIENTS, PLAIN_DATA))
    return removals


def _format_names(names: Collection[str]) -> str:
    """The names without the digests of items, and without the parts of a section that is named itself."""
    settings = {name.partition("#")[0] for name in names}
    parents = {name: {name[: match.start()] for match in re.finditer(r"[.\[]", name)} for name in settings}
    return ", ".join(sorted(name for name in settings if settings.isdisjoint(parents[name])))
