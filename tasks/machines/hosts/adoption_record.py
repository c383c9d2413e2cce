"""The record that an adoption leaves on each host: how another tool ran the member, and how far the adoption is.

:mod:`tasks.operations.adoption.previous_setup` writes it. All flows read it, since an unfinished adoption blocks them.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Literal

from pydantic import Field

from tasks.base.config.cluster import Cluster, Host
from tasks.base.untrusted_input import (
    AbsolutePathOrEmpty,
    MemberUrl,
    SafeName,
    SafeWord,
    VersionString,
    translate_parse_errors,
)
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.json_records import JsonRecordFormat


@dataclass(frozen=True)
class PreviousSetup:
    """How another tool ran a member."""

    unit: Annotated[str, Field(pattern=r"^[A-Za-z0-9][A-Za-z0-9:_.@-]*\.service$")]
    owner: SafeName  # the user who owned the data
    version: VersionString
    peer_url: MemberUrl
    ca: SafeWord  # fingerprint of its CA certificate
    expires: Annotated[int, Field(ge=0, lt=1 << 37)]  # Unix time at which its first certificate expires
    needs: tuple[AbsolutePathOrEmpty, ...]  # paths of its program and certificates
    state: Literal["adopting", "adopted", "returning"] = "adopting"


PREVIOUS_SETUP_FORMAT = JsonRecordFormat("etcd-flows/previous-setup/1", PreviousSetup)


def previous_setup_dir(host: Host) -> str:
    """Return the directory with the record, and with the copies of the previous files."""
    return f"{host.paths.record_dir}/previous"


def previous_setup_path(host: Host) -> str:
    """Return the file that describes the previous setup."""
    return f"{previous_setup_dir(host)}/setup.json"


def read_previous_setup(host: Host, facts: HostFacts) -> PreviousSetup | None:
    """Return the previous setup of a host; None if it was not adopted.

    Raises:
        CommandFailed: The record is damaged.
    """
    record = facts.files.get(previous_setup_path(host))
    with translate_parse_errors(host.name, previous_setup_path(host)):
        return PREVIOUS_SETUP_FORMAT.from_json(record.content or b"") if record and record.present else None


def previous_setups_by_host(cluster: Cluster, facts: Mapping[str, HostFacts]) -> dict[Host, PreviousSetup]:
    """Return the previous setup of each host that was adopted."""
    return {host: setup for host in cluster.hosts if (setup := read_previous_setup(host, facts[host.name]))}


def find_unfinished_setup(cluster: Cluster, facts: Mapping[str, HostFacts]) -> PreviousSetup | None:
    """Return the record of an unfinished return or adoption, in this order; None if no host in ``facts`` has one."""
    setups = previous_setups_by_host(cluster.with_only_hosts(facts), facts).values()
    unfinished_setups = [setup for setup in setups if setup.state != "adopted"]
    return max(unfinished_setups, key=lambda setup: setup.state == "returning", default=None)
