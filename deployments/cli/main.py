"""The command line: the list of all commands, and the program that runs them.

A command that runs a flow is created from the flow's declaration, by :mod:`deployments.cli.command_builder`. The others
are functions in :mod:`deployments.cli.commands`. Only the one that is named is imported, so that the list of commands,
the version and completion respond immediately.
"""

import os
import sys
import threading
lazy from importlib.metadata import version as installed_version

import click
lazy from click.shell_completion import get_completion_class

from deployments.cli.command_builder import CommandWithExamples, build_flow_command, build_flow_commands
from deployments.cli.groups import LazyCommand, SectionedGroup
from deployments.cli.imports import skip_unused_imports
from deployments.cli.library_output import silence_libraries
from flows.declarations.backups import DisasterRestore, SnapshotBackup
from flows.declarations.clusters import BootstrapCluster, EnableMonitoring
from tasks.base.config.ownership import refuse_foreign_prefect_settings

_EPILOG = (
    "CLUSTER is the path of a cluster file, or the name of one in this directory, ./deployments/clusters or "
    "$ETCD_FLOWS_CLUSTERS.\n\n"
    "Exit codes: 0 done; 1 the work failed; 2 invalid input, nothing was changed; "
    "3 refused by a safety check, nothing was changed unless the error says so."
)


@click.group(
    cls=SectionedGroup,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
    epilog=_EPILOG,
)
@click.version_option(package_name="etcd-flows", prog_name="etcd-flows")
def main() -> None:
    """Build, monitor, back up and restore etcd clusters on plain Linux hosts.

    Cluster down? `etcd-flows check-cluster CLUSTER` says why, and what to do.
    """


@click.group(cls=SectionedGroup)
def snapshots() -> None:
    """List, copy, browse and fetch snapshots.

    SNAPSHOT is `latest`, an id, its end or its start, 'before 2026-11-24 14:30 UTC', or the state
    'at 2026-11-24 15:32:10+01:00' or 'at revision 123456'.
    """


@click.group(cls=SectionedGroup)
def restores() -> None:
    """List earlier restores."""


@click.group(cls=SectionedGroup)
def service() -> None:
    """Install or remove the service that runs the schedules and the UI."""


@click.command(cls=CommandWithExamples)
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(shell: str) -> None:
    """Print the completion script for a shell.

    It completes commands and options, and the names of flows, clusters, members and snapshots.

    \b
    bash:  eval "$(etcd-flows completion bash)"     in ~/.bashrc
    zsh:   eval "$(etcd-flows completion zsh)"      in ~/.zshrc
    fish:  etcd-flows completion fish | source      in ~/.config/fish/config.fish
    """  # noqa: D301 - \\b is for click
    completion_class = get_completion_class(shell)
    if completion_class is None:
        raise click.UsageError(f"no completion for {shell}")
    click.echo(completion_class(main, {}, "etcd-flows", "_ETCD_FLOWS_COMPLETE").source())


@click.command(cls=CommandWithExamples)
def version() -> None:
    """Print the version."""
    click.echo(f"etcd-flows {installed_version('etcd-flows')}")


snapshots.add_section(
    "Commands",
    LazyCommand("snapshots list"),
    LazyCommand("snapshots show"),
    LazyCommand("snapshots fetch"),
    LazyCommand("snapshots browse"),
    LazyCommand("snapshots get", module="snapshots_browse"),
    LazyCommand("snapshots etcdctl", module="snapshots_browse"),
    LazyCommand("snapshots copy"),
    LazyCommand("snapshots undelete"),
    LazyCommand("snapshots pin"),
    LazyCommand("snapshots unpin", module="snapshots_pin"),
    LazyCommand("snapshots acknowledge", module="snapshots_pin"),
    LazyCommand("snapshots import"),
    LazyCommand("snapshots bundle"),
    LazyCommand("snapshots key"),
)
service.add_section(
    "Commands", LazyCommand("service install", module="service"), LazyCommand("service uninstall", module="service")
)
restores.add_section("Commands", LazyCommand("restores list", module="restores"))

main.add_section(
    "The four main flows",
    *map(build_flow_command, (BootstrapCluster, EnableMonitoring, SnapshotBackup, DisasterRestore)),
)
main.add_section(
    "Set up", LazyCommand("init"), LazyCommand("validate"), LazyCommand("doctor"), *build_flow_commands("Set up")
)
main.add_section(
    "Maintain",
    *build_flow_commands("Maintain"),
    LazyCommand("etcdctl"),
    LazyCommand("client-certificate"),
    LazyCommand("pause"),
)
main.add_section(
    "Monitor",
    LazyCommand("status"),
    *build_flow_commands("Monitor"),
    LazyCommand("logs"),
    LazyCommand("monitoring"),
    LazyCommand("test-receivers"),
    LazyCommand("locks"),
)
main.add_section("Back up", *build_flow_commands("Back up"), snapshots)
main.add_section("Restore", *build_flow_commands("Restore"), LazyCommand("history"), LazyCommand("salvage"), restores)
main.add_section("UI and API", service, *map(LazyCommand, ("serve", "deploy", "trigger", "approve")))
main.add_section("Other", LazyCommand("demo"), LazyCommand("schema"), completion, version)


def _exit_unless_linux() -> None:
    """End with exit code 2 on other systems, before anything is imported that only Linux has."""
    if sys.platform.startswith("linux"):
        return
    click.echo(
        f"etcd-flows runs only on Linux, and this system is {sys.platform}. Use its container. In the checkout, run:\n"
        "docker build -f Containerfile -t etcd-flows . && "
        "docker run -it -v etcd-flows-home:/home/etcd-flows etcd-flows:latest bash",
        err=True,
    )
    sys.exit(2)


#: Seconds in which Prefect may send the last log lines and events of a run after its result is printed.
PREFECT_FLUSH_SECONDS = 10.0


def run_cli() -> None:
    """The program ``etcd-flows``.

    At its end, Python would free all objects one by one, for 0.1 s. If Prefect took part, it has something left to
    send, and would try for over a minute to reach a lost server: it gets :data:`PREFECT_FLUSH_SECONDS` seconds.
    """
    _exit_unless_linux()
    silence_libraries()
    skip_unused_imports()
    refuse_foreign_prefect_settings()
    try:
        main(prog_name="etcd-flows")
    except SystemExit as end:
        code = int(end.code or 0)
        try:
            sys.stdout.flush()
        except OSError:  # closed by its reader, or a full disk
            os._exit(code or 1)
        if "prefect" not in sys.modules:
            os._exit(code)
        last = threading.Timer(PREFECT_FLUSH_SECONDS, os._exit, (code,))
        last.daemon = True
        last.start()
        raise


if __name__ == "__main__":
    run_cli()
