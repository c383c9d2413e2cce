"""What to suggest for a command or an option that does not exist. Pure."""

import re
from collections import Counter
from collections.abc import Collection, Sequence
from difflib import get_close_matches

#: Words that people try for a command, mostly from other tools. Those in its own name need no entry.
COMMAND_SYNONYMS = {
    "bootstrap-cluster": "create install setup build apply update up start restart",
    "enable-monitoring": "monitor metrics alerts prometheus grafana",
    "snapshot-backup": "save dump take",
    "disaster-restore": "recover recovery rollback cluster",
    "validate": "lint config",
    "destroy-cluster": "uninstall teardown delete",
    "add-member": "join scale",
    "remove-member": "delete rm scale",
    "upgrade-cluster": "update",
    "maintain-cluster": "maintenance defrag defragment compact",
    "renew-certificates": "cert",
    "client-certificate": "cert",
    "pause": "resume unpause",
    "status": "health info list ls members",
    "check-cluster": "health",
    "prune-snapshots": "delete remove rm",
    "restore-keys": "recover undo",
    "serve": "ui server",
    "trigger": "run",
    "snapshots list": "ls backups",
    "snapshots show": "status info",
    "snapshots fetch": "download export",
}

#: What other tools call an option.
_OPTION_SYNONYMS = {
    "--plan": ("--dry-run", "--dryrun", "--dry", "--check", "--noop", "--preview", "--what-if", "-n"),
    "--confirm": ("--yes", "-y", "--assume-yes", "--auto-approve", "--force", "-f"),
    "--json": ("--output", "-o", "--format", "--write-out", "-w"),
    "--verbose": ("--debug",),
}

_MAX_SUGGESTIONS = 4
#: How similar a word must be to count as a typo, from 0 to 1; two swapped letters of four have this value.
_TYPO_SIMILARITY = 0.75


def suggest_commands(unknown_name: str, adjacent_words: Collection[str], names: Sequence[str]) -> list[str]:
    """Return the commands that fit the typed words best. A word counts more, the fewer commands it fits.

    Args:
        unknown_name: What was typed instead of a command. Typos in it are corrected.
        adjacent_words: What was typed before and after it, such as ``restore`` in ``snapshot restore``.
        names: All commands, such as ``snapshots list``. The result has the same order.
    """
    keywords = {name: _split_words(f"{name} {COMMAND_SYNONYMS.get(name, '')}") for name in names}
    command_counts = Counter(keyword for name in names for keyword in keywords[name])
    typed_keywords = {
        keyword
        for word in _split_words(unknown_name)
        for keyword in get_close_matches(word, command_counts, n=1, cutoff=_TYPO_SIMILARITY)
    }
    if not typed_keywords:
        return []
    typed_keywords.update(word.removesuffix("s") for word in adjacent_words)
    scores = {name: sum(1 / command_counts[word] for word in sorted(typed_keywords & keywords[name])) for name in names}
    best_score = max(scores.values())
    return [name for name in names if scores[name] == best_score][:_MAX_SUGGESTIONS]


def suggest_option(unknown_flag: str, flags: Collection[str]) -> str | None:
    """Return the one of a command's ``flags`` that does what ``unknown_flag`` does in other tools, if there is one."""
    return next((flag for flag in flags if unknown_flag in _OPTION_SYNONYMS.get(flag, ())), None)


def _split_words(text: str) -> set[str]:
    """Return the words of a text in lower case, without the s of a plural."""
    return {word.removesuffix("s") for word in re.findall(r"[a-z]+", text.lower())}
