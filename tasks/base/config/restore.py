"""The cluster file's sections for hooks around a restore, and for restore drills."""

from typing import Annotated

from pydantic import AfterValidator

from tasks.base.config.hosts import SshSection
from tasks.base.config.values import (
    Address,
    ConfigSection,
    CronOrNever,
    Duration,
    HostPath,
    InvalidConfigValue,
    Seconds,
    SecretReference,
    config_field,
    config_section,
    pattern_validator,
    short_name_validator,
)


def validate_shell_script(value: str) -> str:
    """Validate a shell script of one or more lines, and return it without surrounding whitespace."""
    if (
        not value.strip()
        or len(value) > 16_384
        or any(ord(character) < 32 and character not in "\n\t" for character in value)
    ):
        message = "a command has 1 to 16384 characters, and no control characters"
        raise InvalidConfigValue(message, "systemctl stop kube-apiserver")
    return value.strip()


ShellScript = Annotated[str, AfterValidator(validate_shell_script)]
#: An environment variable (POSIX, 8.1).
EnvVariableName = Annotated[
    str,
    pattern_validator(r"[A-Z_][A-Z0-9_]{0,99}", "a variable's name has upper-case letters, digits and '_'", "TOKEN"),
]


class HookSection(ConfigSection):
    """One command."""

    name: Annotated[str, short_name_validator("hook", "stop-apiserver")] = config_field(
        ..., "Name in plans and reports, unique in its list.", "stop-apiserver"
    )
    machine: Address = config_field(
        "local",
        "Where it runs: `local` (the machine that the flow runs on), the name of a host in this file, or the address "
        "of another machine. Default: local, where kubectl usually is.",
        "10.0.0.21",
    )
    ssh: SshSection = config_section(
        "Login settings of that machine; each key overrides the one in the top-level `ssh`.", {"user": "ubuntu"}
    )
    command: ShellScript = config_field(
        ...,
        "Script (sh, stops at the first error). It runs as root except on `local`, and may run more than once, so "
        "it must be idempotent.",
        "systemctl stop kube-apiserver",
    )
    timeout: Seconds = config_field(
        180.0,
        "Seconds until it counts as failed. Default: 180; a kube-apiserver with open watches takes a minute or more to "
        "stop.",
        300,
        gt=0,
        le=3600,
    )
    secrets: dict[EnvVariableName, SecretReference] = config_field(
        {},
        "Environment variables with secrets, by reference. They never appear on a command line and are hidden in the "
        "output. Default: none.",
        {"TOKEN": "env:DEPLOY_TOKEN"},
    )


class RestoreSection(ConfigSection):
    """Hooks before and after a restore."""

    before_stop: tuple[HookSection, ...] = config_field(
        (),
        "Run one after the other before the members are stopped (stop kube-apiservers). If one fails, no member is "
        "stopped, and all `after_verification` hooks still run, unless an earlier restore is unfinished. "
        "Default: none.",
        [{"name": "stop-apiserver", "machine": "10.0.0.21", "command": "systemctl stop kube-apiserver"}],
        max_length=50,
    )
    after_verification: tuple[HookSection, ...] = config_field(
        (),
        "Run one after the other once the restored cluster is verified (start kube-apiservers, restart controllers); "
        "after a loss of the quorum, once a majority is, unless they run on another member's host. "
        "All of them run; if one fails, the exit code is 1 and the cluster keeps running. Default: none.",
        [{"name": "start-apiserver", "machine": "10.0.0.21", "command": "systemctl start kube-apiserver"}],
        max_length=50,
    )


class MaintenanceSettings(ConfigSection):
    """Restarts of members while the cluster serves."""

    schedule: CronOrNever = config_field(
        "never",
        "When to defragment databases that need it; cron, UTC, or `never`. Default: never, since it restarts members.",
        "30 2 * * 6",
    )
    before_restart: ShellScript | None = config_field(
        None,
        "Script (sh) that runs as root on a member's host before a running member is restarted, for example to stop "
        "clients that use only this member. It must be idempotent. Default: none.",
        "systemctl stop kube-apiserver",
    )
    after_restart: ShellScript | None = config_field(
        None,
        "The same, but it runs when the member serves clients again. Default: none.",
        "systemctl start kube-apiserver",
    )


class DrillSettings(ConfigSection):
    """Restore drills, and rehearsals of upgrades."""

    schedule: CronOrNever = config_field(
        "H H * * 0",
        "When to run drills; cron, UTC, or `never`. Default: every Sunday, if there is a store and the worker can "
        "decrypt what is in it.",
        "0 5 1 * *",
    )
    rto: Duration | None = config_field(
        None,
        "Maximum duration of a restore (recovery time objective), which each drill is compared with. Default: none.",
        "15m",
    )
    machine: Address = config_field(
        "local",
        "Where upgrades are rehearsed: `local` (the machine that the flow runs on), or the address of a machine that "
        "runs no member. Default: local.",
        "10.0.0.31",
    )
    ssh: SshSection = config_section(
        "Login settings of that machine; each key overrides the one in the top-level `ssh`. Default: no sudo.",
        {"user": "drill"},
    )
    directory: HostPath = config_field(
        "/var/tmp",  # noqa: S108 - each rehearsal creates a private directory in it
        "Directory on that machine with free space for twice the database. Default: /var/tmp, as /tmp is often in "
        "memory. Ignored on `local`.",
        "/srv/drills",
    )

    @property
    def rto_seconds(self) -> float | None:
        """``rto`` in seconds."""
        return self.rto.total_seconds() if self.rto else None
