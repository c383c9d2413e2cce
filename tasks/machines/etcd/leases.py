"""A lease with its keys, as a database or a cluster has it, and the words for such keys."""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field

from tasks.base.output.keys import format_key
from tasks.base.output.units import format_duration, plural

_MAX_LISTED_PREFIXES = 8


@dataclass(frozen=True)
class GrantedLease:
    """A lease, and the live keys that are deleted with it."""

    id: str  # hexadecimal, as etcdctl prints it
    ttl: int  # seconds that were granted
    keys: tuple[bytes, ...] = field(default=(), repr=False)


def describe_leased_keys(leases: Iterable[GrantedLease]) -> str:
    """Return the number of keys of these leases and their TTLs, by prefix."""
    ttls_by_prefix = defaultdict[str, list[int]](list)
    for lease in leases:
        for key in lease.keys:
            ttls_by_prefix[_describe_key_prefix(key)].append(lease.ttl)
    largest_groups = sorted(ttls_by_prefix.items(), key=lambda item: -len(item[1]))
    descriptions = []
    for prefix, ttls in largest_groups[:_MAX_LISTED_PREFIXES]:
        span = " to ".join(map(format_duration, sorted({min(ttls), max(ttls)})))
        descriptions.append(f"{plural(len(ttls), 'key')} {prefix} (TTL {span})")
    if rest := sum(len(ttls) for _, ttls in largest_groups[_MAX_LISTED_PREFIXES:]):
        descriptions.append(f"{plural(rest, 'key')} elsewhere")
    return ", ".join(descriptions)


def _describe_key_prefix(key: bytes) -> str:
    """``below /service/main/``: the first two parts of a path. Other names are not shown, since they may be secrets."""
    parts = format_key(key).split("/")
    return f"below {'/'.join(parts[: min(len(parts) - 1, 3)])}/" if len(parts) > 1 else "without a path"
