"""The clocks of the hosts, compared with that of this machine. Pure."""

from collections import defaultdict
from collections.abc import Collection, Mapping

from tasks.base.output.units import format_age
from tasks.machines.hosts.facts import HostFacts

#: Smaller differences change neither the validity of a certificate nor the age of a backup noticeably.
CLOCK_TOLERANCE_SECONDS = 60.0
#: Far larger offsets are no dates any more, and a host can report any.
_MAX_OFFSET_SECONDS = 1000 * 365 * 86400.0

#: We see only that clocks differ, and not which one is right.
CORRECT_CLOCKS = "compare `date -u` with the real time, and correct the wrong clock: `timedatectl set-ntp true`"


def find_clock_offsets(facts: Mapping[str, HostFacts]) -> dict[str, float]:
    """Return by name the seconds that a host's clock is ahead of this machine's, for those that clearly differ."""
    offsets = dict[str, float]()
    for name, host_facts in facts.items():
        offset = host_facts.clock_offset or 0.0
        if CLOCK_TOLERANCE_SECONDS < abs(offset) - host_facts.clock_error < _MAX_OFFSET_SECONDS:
            offsets[name] = offset
    return offsets


def describe_clock_offsets(offsets: Mapping[str, float], all_names: Collection[str]) -> str:
    """Say which clocks differ, and by how much. If all hosts agree, this machine is the subject of the sentence.

    Args:
        offsets: From :func:`find_clock_offsets`; not empty.
        all_names: Of all hosts whose clocks were read.
    """
    names_by_offset = defaultdict[float, list[str]](list)
    for name, offset in offsets.items():
        similar_offsets = (other for other in names_by_offset if abs(other - offset) < CLOCK_TOLERANCE_SECONDS)
        names_by_offset[next(similar_offsets, offset)].append(name)
    if len(names_by_offset) == 1 and len(offsets) == len(all_names) > 1:
        return f"the time on this machine is {_format_offset(-min(offsets.values()))} all hosts"
    return "; ".join(
        f"the time on {', '.join(names)} is {_format_offset(offset)} this machine"
        for offset, names in names_by_offset.items()
    )


def _format_offset(seconds: float) -> str:
    whole_minutes = round(abs(seconds) / 60)  # so that a second less does not turn "3 d" into "2 d 23 h"
    return f"{format_age(whole_minutes * 60)} {'ahead of' if seconds > 0 else 'behind'}"
