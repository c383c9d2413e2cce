"""The one answer to "is this cluster file outdated?": the values that its settings have had, and a comparison. Pure.

Each setting has a history of its own, so a file that was edited on top of an old copy is recognized, too. A history is
a set of lines ``GENERATION:DIGEST:NAME``. The value with the highest generation is the current one, and the default is
an earlier one. So the histories of several places are merged by joining their lines, and no clock is involved.

A history has only digests. It can make a run keep, omit or warn, but it can't supply a value (design.md#current-file).

The comparison has limits:

* An old value looks like an edit if no backup or bootstrap has used it since 0.3.0.
* A copy that was never used counts as outdated if it changes a retention rule that another copy has changed.
* Files with the same name in two directories count as one copy if the first one is gone, if one is the service's, or if
  the variable ``CI`` is ``true``.
* A worker that can't read its store records only its age keys there.
"""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple
from urllib.parse import unquote

from tasks.base.config.shared_settings import PRESENT, UNKNOWN, name_entry, name_item

#: The digest of a setting that has its default, or of an entry or an item that does not exist.
UNSET = "-"
ENCRYPTION = "snapshots.encryption"
RECIPIENTS = f"{ENCRYPTION}.recipients"
#: Stands for the key of unencrypted backups: once they are encrypted, plain data is retired like a key.
PLAIN_DATA = "none"
RESTART_HOOKS = ("maintenance.before_restart", "maintenance.after_restart")
#: The sections that say which settings and users the members get, and how they are restarted.
MEMBER_SECTIONS = ("hosts", "etcd", "pki", "clients", "monitoring", *RESTART_HOOKS)
#: A secret may have been typed into these, and even a short digest lets its reader test guesses. So each has items
#: that a store may get: one says that it is set, and one for each signer has a digest that needs its private key.
FREE_TEXT = re.compile(r"restore\..*\]\.command|maintenance\.\w+_restart|receivers\[.*\]\.\w+\.url")
#: No store gets these: they may have secrets, and new hosts have no monitoring that a file could revert.
HOST_SETTINGS = re.compile(rf"(etcd\.extra|monitoring)([.\[].*)?|{FREE_TEXT.pattern}")

#: No confirmation could replace a value of this generation, so its setting is no longer compared.
_LAST_GENERATION = 10**18 - 1
_MAX_NAME_CHARS = 400
_LINE = re.compile(rf"([0-9]{{1,18}}):([-+?]|[0-9a-f]{{4}}):([\w.@%#~\[\]-]{{1,{_MAX_NAME_CHARS}}})", re.ASCII)
#: Each manifest has the lines, and is limited to 1 MiB. A history that would be larger stays as it is.
_MAX_HISTORY_BYTES = 400_000
#: No earlier file can have had no stores. If all are new, the list was replaced, not reverted.
_STORE_ENTRY = re.compile(r"snapshots\.stores\[[^]]*\]")
#: Items of this list are no settings: each says that a set of recipients was used, or that a signer has used one.
_USES = f"{ENCRYPTION}.uses"
#: The settings by which backups are deleted.
_RETENTION = re.compile(r"snapshots\.(continuous\.keep|(stores\[[^]]*\]\.)?retention\..*)")
_HOST_ENTRY = re.compile(r"hosts\[[^]]*\]")
#: This section has no settings. In place of generations, its lines have the numbers of edits: an item says which edit
#: has last changed a setting, and an entry after which edit a copy of the file was last used, and where.
_COPIES = "copies"
_COPY = re.compile(r"copies\[([^]]*)\]\[([^]]*)\]")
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
        location: ``MACHINE:PATH``; empty if it is in no file.
        members: The names in etcd's member list; empty if that is unknown.
        other_locations: Where this machine has a different file with the same ``copy_id``, which is another copy.
    """

    digests: Mapping[str, str]
    copy_id: str = ""
    unknown_sections: tuple[str, ...] = ()
    with_defaults: Mapping[str, str] = field(default_factory=dict)
    signer: str = ""
    location: str = ""
    members: frozenset[str] = frozenset()
    other_locations: frozenset[str] = frozenset()

    def get(self, name: str) -> str:
        """Return the digest of a setting."""
        return self.digests.get(name, UNSET)

    def covers(self, name: str) -> bool:
        """Whether it has a say about a setting. It has none inside an entry that it lacks, or a section that is off."""
        parents = (name[: match.start()] for match in re.finditer(r"\.", name))
        if any(self.get(parent) not in (UNSET, PRESENT) for parent in parents):
            return False
        if FREE_TEXT.fullmatch(text := name.rpartition("#")[0]) and name not in (name_item(text, ""), *self.digests):
            return False
        entries = (name[: match.start() + 1] for match in re.finditer(r"\]\.", name))
        if _HOST_ENTRY.fullmatch(name):  # only the member list shows whether a host has left, or is missing
            return name in self.digests or not self.member_entries.isdisjoint(self.digests)
        is_unknown = is_in_sections(name, (_COPIES, _USES, *self.unknown_sections))
        return not is_unknown and all(entry in self.digests for entry in entries)

    def continues(self, used: UsedCopy) -> bool:
        """Whether it is that copy, maybe in another place."""
        return used.copy_id == self.copy_id and used.location not in self.other_locations

    @property
    def member_entries(self) -> set[str]:
        """The members, named as entries of ``hosts``."""
        return {name_entry("hosts", member) for member in self.members}


@dataclass(frozen=True)
class SettingHistory:
    """The values that the settings have had. Lines of any other form are ignored."""

    lines: frozenset[str] = frozenset()

    def __or__(self, other: SettingHistory) -> SettingHistory:
        """Merge the histories of two places."""
        return SettingHistory(self.lines | other.lines)

    def list_lines_for_stores(self) -> tuple[str, ...]:
        """Return the lines that a manifest gets; whoever can read the store can read them."""
        # Each backup would claim their last edit again, and so contradict the copies on other machines.
        omitted = set(filter(HOST_SETTINGS.fullmatch, self.generations))
        names = self.generations.keys() - omitted - {name_item(_COPIES, name) for name in omitted}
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
            and not self._may_be_current(name, file.get(name))
        ]

    def _may_be_current(self, name: str, digest: str) -> bool:
        """A variable may have the text that another copy has confirmed since."""
        return digest == UNKNOWN and UNKNOWN in self.generations.get(name, {}) and self.get_current(name) != {UNSET}

    def with_values(self, digests: Mapping[str, str], copy: FileSettings | None = None) -> SettingHistory:
        """Return the history in which these values are the current ones, and this copy is known to have them all."""
        generations = {name: dict(values) for name, values in self.generations.items() if not _COPY.fullmatch(name)}
        changes = {name: digest for name, digest in digests.items() if self.get_current(name) != {digest}}
        edits = (self._get_generation(name) for name in self.generations if is_in_sections(name, [_COPIES]))
        edit = min(max(edits, default=0) + bool(changes), _LAST_GENERATION)
        for name, digest in changes.items():
            generations.setdefault(name, {})[digest] = min(self._get_generation(name) + 1, _LAST_GENERATION)
            if digest != PRESENT:  # otherwise, there is no third value
                generations[name_item(_COPIES, name)] = {PRESENT: edit}
        copies = [used for used in self.list_copies()[-_MAX_COPIES:] if not (copy and copy.continues(used))]
        for used in [*copies, UsedCopy(edit, copy.copy_id, copy.location)] if copy else copies:
            name = name_entry(name_entry(_COPIES, used.copy_id), used.location)
            generations[name if len(name) <= _MAX_NAME_CHARS else f"{name.rpartition('[')[0]}[]"] = {PRESENT: used.edit}
        lines = frozenset(_format_lines(generations))
        return SettingHistory(lines) if sum(map(len, lines)) <= _MAX_HISTORY_BYTES else self

    def list_copies(self) -> list[UsedCopy]:
        """Return the copies of the file that were the current one; those with the newest values are last."""
        matches = filter(None, map(_COPY.fullmatch, self.generations))
        return sorted(UsedCopy(self._get_generation(match[0]), *map(unquote, match.groups())) for match in matches)

    def get_known_edit(self, file: FileSettings) -> int:
        """Return the number of the last edit that a copy is known to have had; 0 if it was never used."""
        return max((copy.edit for copy in self.list_copies() if file.continues(copy)), default=0)

    def get_last_edit(self, name: str) -> int:
        """Return the number of the edit that has given a setting its value; 0 if there was none."""
        return self._get_generation(name_item(_COPIES, name))

    def _get_generation(self, name: str) -> int:
        return max(self.generations.get(name, {}).values(), default=0)


class UsedCopy(NamedTuple):
    """A copy of the file that has had all edits up to this one; see :class:`FileSettings`."""

    edit: int
    copy_id: str
    location: str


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
        return self.history.with_values(digests, self.file if is_current else None)


def compare_with_history(file: FileSettings, history: SettingHistory) -> FileStatus:
    """Decide whether a cluster file is outdated.

    A value that no run has had before is an edit, and is not, unless it replaces an edit that this copy has missed.
    """
    earlier, contradicted = set[str](), set[str]()
    known_edit, removals = history.get_known_edit(file), _list_deliberate_removals(file, history)
    for name in history.list_changes(file):
        digest, values, current = file.get(name), history.generations.get(name, {}), history.get_current(name)
        if _HOST_ENTRY.fullmatch(name) and (name in file.digests) == (name in file.member_entries):
            continue
        if len(current) > 1:
            contradicted.add(name)
        elif digest == UNSET and name in removals:
            continue
        elif digest == UNSET or digest in values:
            earlier.add(name)
        # Of a copy that was never used, it is unknown what it has had; only where backups are deleted does that count.
        elif history.get_last_edit(name) > known_edit and (
            (known_edit and file.signer) or (_RETENTION.fullmatch(name) and current != {UNSET})
        ):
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
