"""Names, commands and settings of systemd units: those of etcd, of monitoring, and of other programs."""

import re
import shlex

from tasks.base.proxy import UNSET_PROXY_SETTING

SYSTEMD_UNIT = "etcd.service"
#: Without this mode, services that have `Requires=etcd.service` would stop, too, and not start again with etcd (seen).
SYSTEMCTL_STOP = "systemctl stop --job-mode=ignore-dependencies"
_START_COMMANDS = ("ExecStartPre=", "ExecStartPost=")


def is_service_name(name: str) -> bool:
    """Whether it is the name of a service (systemd.unit(5)), and can't be taken for an option or a pattern."""
    return re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9:_.@\\-]*\.service", name) is not None


def format_disable_command(unit: str) -> str:
    """The command with which the operator stops a service permanently; see :func:`is_service_name`."""
    return shlex.join(["systemctl", "disable", "--now", unit])


def effective_unit_lines(unit: bytes) -> list[str]:
    """Lines of a unit file that affect a running member.

    Commands before and after a start are left out, and so is the removal of a web proxy: the process shows whether it
    has one.
    """
    return [line for line in _list_lines(unit) if not line.startswith(_START_COMMANDS)]


def starts_member_alike(unit: bytes, other_unit: bytes) -> bool:
    """Whether two unit files have the same effective lines, and as many commands before and after a start."""
    has_same_length = len(_list_lines(unit)) == len(_list_lines(other_unit))
    return has_same_length and effective_unit_lines(unit) == effective_unit_lines(other_unit)


def _list_lines(unit: bytes) -> list[str]:
    return [line for line in unit.decode(errors="replace").splitlines() if line != UNSET_PROXY_SETTING]


def systemd_hardening_settings(
    writable: str = "", *, home: bool = True, private_tmp: bool = True, deny_write_execute: bool = True
) -> str:
    """Settings of a systemd service that drop all privileges and allow writing only to the given paths.

    Args:
        writable: Paths, separated by spaces; none if empty.
        deny_write_execute: Whether to forbid memory that is both writable and executable.
    """
    paths = f"ReadWritePaths={writable}\n" if writable else ""
    return f"""CapabilityBoundingSet=
AmbientCapabilities=
NoNewPrivileges=yes
ProtectSystem=strict
{paths}ProtectHome={_word(home)}
PrivateTmp={_word(private_tmp)}
PrivateDevices=yes
DevicePolicy=closed
ProtectClock=yes
ProtectControlGroups=yes
ProtectHostname=yes
ProtectKernelLogs=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
ProtectProc=invisible
RestrictAddressFamilies=AF_INET AF_INET6 AF_UNIX AF_NETLINK
RestrictNamespaces=yes
RestrictRealtime=yes
RestrictSUIDSGID=yes
LockPersonality=yes
MemoryDenyWriteExecute={_word(deny_write_execute)}
RemoveIPC=yes
KeyringMode=private
SystemCallArchitectures=native
SystemCallFilter=@system-service
SystemCallFilter=~@privileged @setuid @keyring
SystemCallErrorNumber=EPERM
"""


def _word(yes: bool) -> str:
    return "yes" if yes else "no"
