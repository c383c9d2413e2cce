"""Installs a release on a host: planned from facts only, applied in one round trip."""

import json
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, replace
from statistics import mode

from tasks.base.config.cluster import Cluster, Host
from tasks.base.output.progress import MeteredFile, ProgressMeter
from tasks.errors import CommandFailed, HostError, Refused, ReleaseError
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.json_records import parse_json_object
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.hosts.service_logs import find_needed_version
from tasks.machines.plans.model import PlainAction, RunContext, Step
from tasks.machines.releases.etcd_versions import (
    ETCD_BINARIES,
    NEWEST_ETCD_VERSIONS,
    direct_upgrade_error,
    minor_version_of,
    parse_version,
    version_features,
)
from tasks.machines.releases.fetch import CachedRelease
from tasks.machines.ssh.scripts import load_script, shell_assignments
from tasks.machines.ssh.shell import Shell
from tasks.machines.timelines.host_timelines import (
    find_prepared_data_dir,
    get_data_dir_timeline,
    get_state_file,
    get_timeline_in_use,
)
from tasks.machines.timelines.record import Timeline

_DISK_RESERVE_BYTES = 16 << 20  # bytes left free on the disk with the programs
_INSTALL_TIMEOUT_SECONDS = 600.0  # seconds for 25 MB, enough for connections down to 0.4 Mbit/s


@dataclass(frozen=True)
class InstallRelease(PlainAction):
    """Install etcd, etcdctl and etcdutl of one version on a host.

    Args:
        activate: Whether it becomes the current version, which etcd runs from its next start on.
    """

    version: str
    arch: str
    activate: bool = True

    @property
    def release_key(self) -> str:
        """Key of the release in :attr:`tasks.machines.plans.model.RunContext.releases`."""
        return f"{self.version} {self.arch}"

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """See :func:`install_etcd_release`."""
        install_etcd_release(shell, self, host, context.releases[self.release_key])


@dataclass(frozen=True)
class ActivateRelease(PlainAction):
    """Make another installed version the current one; a running member is not affected until it restarts."""

    version: str

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Replace the links to the programs."""
        values = shell_assignments(dir=host.paths.install_dir, records=host.paths.record_dir)
        script = f"{values}{_VERSIONS_SCRIPT}use {shlex.quote(self.version)}\n"
        shell.run(script, what=f"switching to the programs of etcd {self.version}")


def plan_activate_release(host_name: str, version: str) -> Step:
    """The step that makes an installed version the one that the member starts next."""
    return Step(host_name, "use", f"use the programs of etcd {version}", ActivateRelease(version))


def version_dir(host: Host, version: str) -> str:
    """The directory with the programs of an installed version, whether or not it is the current one."""
    return f"{host.paths.install_dir}/etcd-v{version}"


def install_receipt_path(host: Host) -> str:
    """The file on a host that records what was installed there."""
    return f"{host.paths.record_dir}/release.json"


def etcd_binary_paths(host: Host) -> tuple[str, ...]:
    """Paths of the three programs on a host."""
    return tuple(f"{host.paths.install_dir}/{name}" for name in ETCD_BINARIES)


def install_fact_paths(host: Host) -> tuple[frozenset[str], frozenset[str]]:
    """Paths that :func:`plan_install_etcd` needs: (existence and checksum, content too)."""
    return frozenset({*etcd_binary_paths(host), host.paths.checksums_file}), frozenset({install_receipt_path(host)})


def resolve_etcd_version(cluster: Cluster, facts: Mapping[str, HostFacts], otherwise: str = "") -> Cluster:
    """The cluster with the version of etcd that its hosts should run.

    If another tool has set up etcd, the user that owns the data directories is also determined.

    If the cluster file sets no version, an existing cluster keeps its own: the most frequent minor version on hosts
    that have data, or programs installed by etcd-flows. Programs that were only copied to a host don't count. If a
    member is too old to run, a newer minor version than its own is preferred.

    Args:
        facts: The facts of all reachable hosts, with the paths of :func:`install_fact_paths`.
        otherwise: Version for hosts on which nothing is installed yet; if empty, the version is not changed.
    """
    if cluster.is_externally_managed and (owners := [host_facts.data_dir.base_owner for host_facts in facts.values()]):
        cluster = replace(cluster, etcd=cluster.etcd.model_copy(update={"user": mode(owners) or "root"}))
    if cluster.release.version_set:
        return cluster
    version_by_host = {
        host.name: installed_etcd_version(host, facts[host.name]) for host in cluster.hosts if host.name in facts
    }
    running_minors = [
        minor_version_of(version)
        for name, version in version_by_host.items()
        if version and not facts[name].service.exe_replaced
    ]
    versions = list(version_by_host.values())
    if not any(versions) and not otherwise:  # if all systems were reinstalled, only the data shows the version
        versions = [timeline.version for host_facts in facts.values() if (timeline := get_timeline_in_use(host_facts))]
    supported_versions = [
        version for version in versions if version and minor_version_of(version) in NEWEST_ETCD_VERSIONS
    ]
    too_old_minors = [
        parse_version(version)[:2]
        for name, version in version_by_host.items()
        if version in supported_versions and _needs_newer_version(facts[name])
    ]
    newer_versions = [
        version for version in supported_versions if all(parse_version(version)[:2] > minor for minor in too_old_minors)
    ]
    default = otherwise or cluster.release.version
    version = max(
        newer_versions or supported_versions,
        key=lambda candidate: (running_minors.count(minor_version_of(candidate)), parse_version(candidate)),
        default=default,
    )
    return replace(cluster, release=replace(cluster.release, version=version))


def with_installed_version(cluster: Cluster, facts: Mapping[str, HostFacts]) -> Cluster:
    """The cluster with the version that its members have, even if the cluster file sets another one.

    That one is only for new clusters, restored data, and upgrade-cluster. Members that are too old to run don't count,
    nor do hosts that have missed a restore.
    """
    numbers = {name: timeline.number for name in facts if (timeline := get_timeline_in_use(facts[name]))}
    outdated_names = {name for name, number in numbers.items() if number < max(numbers.values())}
    facts = {name: host_facts for name, host_facts in facts.items() if name not in outdated_names}
    expected_version = cluster.release.version
    kept_versions = {
        installed_etcd_version(host, facts[host.name])
        for host in cluster.hosts
        if host.name in facts and keeps_own_version(cluster, host, facts[host.name])
    }
    if kept_versions <= {None, expected_version}:
        return cluster
    usable_facts = {name: host_facts for name, host_facts in facts.items() if not is_too_old(host_facts)}
    return resolve_etcd_version(replace(cluster, release=replace(cluster.release, version_set=False)), usable_facts)


def with_member_version(cluster: Cluster, host: Host, facts: HostFacts) -> Cluster:
    """The cluster for a member that keeps its data: if the cluster file sets no version, the member keeps its own."""
    if not keeps_own_version(cluster, host, facts):
        return cluster
    return resolve_etcd_version(cluster, {host.name: facts}, cluster.release.version)


def keeps_own_version(cluster: Cluster, host: Host, facts: HostFacts) -> bool:
    """Whether the host has data, so that only upgrade-cluster may give it the version of the cluster.

    The exception is a member that can't run with its own any more, as after its host was reset to an image from before
    an upgrade. It gets the cluster's version, if that can open its data.
    """
    if facts.data_dir.kind != "etcd":
        return False
    installed, version = installed_etcd_version(host, facts) or "", cluster.release.version
    if not is_too_old(facts) or minor_version_of(installed) not in NEWEST_ETCD_VERSIONS:
        return True
    is_older = parse_version(installed) < parse_version(version)
    return not is_older or bool(direct_upgrade_error(installed, version))


def is_too_old(facts: HostFacts) -> bool:
    """Whether the installed etcd is older than the version that the member's last error asks for.

    That error may be from programs that were replaced since, if the new ones were killed at their first start.
    """
    installed, needed = facts.etcd_version or "", find_needed_version(facts.service.failure)
    return bool(needed and minor_version_of(installed)) and parse_version(installed) < parse_version(f"{needed}.0")


def _needs_newer_version(facts: HostFacts) -> bool:
    """Like :func:`is_too_old`. Once a restore has held the member, only its prepared data shows that."""
    state_file, timeline = get_state_file(facts), get_data_dir_timeline(find_prepared_data_dir(facts))
    if state_file and state_file.held and timeline and plan_switch_to_version_of(timeline, facts):
        return parse_version(facts.etcd_version or "0.0.0") < parse_version(timeline.version)
    return is_too_old(facts)


def plan_switch_to_version_of(timeline: Timeline, facts: HostFacts) -> Step | None:
    """Plan to use the programs that a restore has installed for its data; None if they are current, or not there."""
    if timeline.version not in facts.etcd_kept or timeline.version == facts.etcd_version:
        return None
    return plan_activate_release(facts.host, timeline.version)


def installed_etcd_version(host: Host, facts: HostFacts) -> str | None:
    """The installed version, if the host has data, or programs installed by etcd-flows; else None."""
    receipt = parse_json_object(facts.file(install_receipt_path(host)).content)
    if facts.data_dir.kind != "etcd" and not receipt:
        return None
    version = facts.etcd_version or receipt.get("version")
    return version if isinstance(version, str) else None


def exec_permission_errors(host: Host, facts: HostFacts) -> tuple[Refused, ...]:
    """Refuse a host on which systemd could not start etcd again after a stop; empty if it could."""
    if not facts.etcd_closed:
        return ()
    program = f"{host.paths.install_dir}/etcd"
    return (
        Refused(
            f"etcd's system user may not execute {program}: permission denied",
            host=host.name,
            state="nothing was changed; a running member keeps running, but could not restart",
            remedy=f"`namei -l {program}` shows the directory without permission: chmod o+x it",
        ),
    )


def plan_install_etcd(
    cluster: Cluster, host: Host, facts: HostFacts, *, replaces_data: bool = False
) -> Step | Refused | None:
    """Plan the installation of the release.

    Args:
        facts: The facts of the host, with the paths of :func:`install_fact_paths`.
        replaces_data: Whether the member gets new data, so that it can get the same version as the others. If the
            cluster file sets another version, that must be a direct upgrade, except on a member that is too old to
            run. The plan also needs the step of :func:`plan_version_switch`.

    Returns:
        A step if a program is missing, has another version, or differs from the installed file; a refusal if it would
        be an upgrade or a downgrade of existing data; else None.
    """
    expected_version = version_features(cluster.release.version).version
    installed = installed_etcd_version(host, facts)
    if keeps_own_version(cluster, host, facts) and installed and installed != expected_version:
        replaces_data = replaces_data and minor_version_of(installed) in NEWEST_ETCD_VERSIONS
        is_older = replaces_data and parse_version(installed) < parse_version(expected_version)
        unreadable = not is_older or direct_upgrade_error(installed, expected_version)
        needs_newer_version = is_older and _needs_newer_version(facts)
        must_be_upgrade = cluster.release.version_set and not needs_newer_version
        if not replaces_data or (must_be_upgrade and unreadable):
            return _version_mismatch_error(host, installed, expected_version, restores=is_older)
    reason = _reason_to_install(host, facts, expected_version)
    if reason is None:
        return None
    activate = not (replaces_data and plan_version_switch(cluster, host, facts))
    directory = host.paths.install_dir if activate else version_dir(host, expected_version)
    action = InstallRelease(expected_version, facts.arch, activate)
    return Step(host.name, "release", f"install etcd {expected_version} in {directory}", action, why=reason)


def plan_version_switch(cluster: Cluster, host: Host, facts: HostFacts) -> Step | None:
    """Plan to give the cluster's version to a member whose data is replaced, and was run by another version.

    Until this step, the new programs are only next to the current ones. It belongs where nothing can start the member
    on its previous data any more, also if the run ends there (design.md#point-of-no-return).
    """
    version = version_features(cluster.release.version).version
    runs_our_programs = get_host_kind(host).permits_setup_changes
    if not runs_our_programs or facts.data_dir.kind != "etcd" or installed_etcd_version(host, facts) in (None, version):
        return None
    return plan_activate_release(host.name, version)


def _version_mismatch_error(host: Host, installed: str, expected_version: str, *, restores: bool) -> Refused:
    """The refusal to upgrade or downgrade a host with data."""
    remedy = (
        f"etcd-flows supports etcd {', '.join(NEWEST_ETCD_VERSIONS)}: keep managing this cluster with its current tool"
    )
    if minor_version_of(installed) in NEWEST_ETCD_VERSIONS:
        remedy = "remove `version` below `etcd` from the cluster file, so that each member keeps its own"
    reason = ""
    if restores:
        reason, newest = (
            f": {direct_upgrade_error(installed, expected_version)}",
            NEWEST_ETCD_VERSIONS[minor_version_of(expected_version)],
        )
        if direct_upgrade_error(installed, newest):
            remedy += (
                f"; if a snapshot needs etcd {expected_version}, restore some of its keys (restore-keys), or "
                "all of it into "
                "another cluster (bootstrap-cluster NEW-FILE --from-snapshot ID --from-cluster OLD-FILE --clone)"
            )
        else:
            remedy = f'set `version: "{newest}"` below `etcd` in the cluster file'
    return Refused(
        f"etcd {installed} is installed on a host with data; expected {expected_version}{reason}",
        host=host.name,
        remedy=remedy,
    )


def _reason_to_install(host: Host, facts: HostFacts, expected_version: str) -> str | None:
    missing = [path for path in etcd_binary_paths(host) if facts.file(path).kind == "absent"]
    if len(missing) == len(ETCD_BINARIES):
        return "etcd is not installed"
    if missing:
        return f"{', '.join(missing)} is missing" if len(missing) == 1 else f"{', '.join(missing)} are missing"
    if facts.etcd_version is None:
        return f"{host.paths.install_dir}/etcd does not run"
    if empty := [path for path in etcd_binary_paths(host) if facts.file(path).size == 0]:
        return f"{empty[0]} is empty"  # a shell would run it, successfully
    if facts.etcd_version != expected_version:
        return f"etcd {facts.etcd_version} is installed, expected {expected_version}"
    receipt = parse_json_object(facts.file(install_receipt_path(host)).content)
    checksums = receipt.get("binaries")
    if (
        not isinstance(checksums, dict) or receipt.get("version") != expected_version
    ):  # an upgrade by hand writes no receipt
        return None if get_host_kind(host).permits_setup_changes else "the members run another version"
    for name, path in zip(ETCD_BINARIES, etcd_binary_paths(host), strict=True):
        actual_sha256 = facts.file(path).sha256  # None means unknown, not different
        if actual_sha256 is not None and checksums.get(name, actual_sha256) != actual_sha256:
            return f"{path} has changed since it was installed"
    return None


_VERSIONS_SCRIPT = load_script(__file__, "versions.sh")

_INSTALL_SCRIPT = load_script(__file__, "install.sh")


def install_etcd_release(
    shell: Shell, action: InstallRelease, host: Host, release: CachedRelease, *, launcher: str = ""
) -> None:
    """Apply an :class:`InstallRelease`. If interrupted, each program is either the old or the new one, and complete.

    Args:
        launcher: Words in front of etcd when it is tried out, to run it as another user.

    Raises:
        ReleaseError: The release is not the plan's, arrived damaged, or does not run on the host.
        HostError: The disk is full or read-only, or the installation failed for another reason.
        TransientHostError: Interrupted; safe to repeat.
    """
    if (release.version, release.arch) != (action.version, action.arch):
        raise ReleaseError(
            f"the plan needs etcd {action.version} {action.arch}, but this run has {release.version} {release.arch}",
            host=host.name,
            state="the host was not touched",
            remedy="run it again: the plan will be recomputed",
        )
    with release.tarball.open("rb") as tarball, ProgressMeter("copying etcd", host=host.name) as meter:
        output = shell.run(
            _install_arguments(host, release)
            + shell_assignments(launcher=launcher)
            + "exec 2>&1\n"
            + _VERSIONS_SCRIPT
            + _INSTALL_SCRIPT
            + ('use "$version"\n' if action.activate else ""),
            stdin=[MeteredFile(tarball, meter)],
            timeout=_INSTALL_TIMEOUT_SECONDS,
            check=False,
            what=f"installing etcd {release.version}",
        )
    if output.code:
        raise _install_error(output.code, output.text or output.stderr, host, release)


def render_install_receipt(release: CachedRelease) -> str:
    """The record on the host about an installed release."""
    record = {
        "version": release.version,
        "arch": release.arch,
        "tarball_sha256": release.sha256,
        "binaries": {name: info.sha256 for name, info in sorted(release.binaries.items())},
    }
    return json.dumps(record, sort_keys=True)


def _install_arguments(host: Host, release: CachedRelease) -> str:
    size = release.tarball.stat().st_size
    values = shell_assignments(
        dir=host.paths.install_dir,
        records=host.paths.record_dir,
        version=release.version,
        size=str(size),
        need=str(sum(info.size for info in release.binaries.values()) + _DISK_RESERVE_BYTES),
        sums="\n".join(f"{release.binaries[name].sha256} *{name}" for name in ETCD_BINARIES),
        receipt=render_install_receipt(release),
    )
    members = " ".join(shlex.quote(info.member) for info in release.binaries.values())
    return f"{values}set -- {members}\n"


def _install_error(code: int, output: str, host: Host, release: CachedRelease) -> HostError | ReleaseError:
    """The error for an exit code of the script."""
    detail = (output.strip().splitlines() or ["no error message"])[0][:300]
    install_dir, state = host.paths.install_dir, "no program was replaced"
    error_type: type[CommandFailed | ReleaseError] = CommandFailed
    if code == 42 or "No space left" in output or "Disk quota exceeded" in output:
        message = f"not enough disk space for etcd in {install_dir}"
        remedy = "free up disk space there, or choose another install_dir"
    elif code == 41 or (code != 46 and ("Read-only file system" in output or "Permission denied" in output)):
        message = f"could not write to {install_dir}"
        remedy = "choose an install_dir on a writable filesystem, or allow sudo there"
    elif code == 43:
        error_type, message = ReleaseError, f"etcd {release.version} was damaged in transfer"
        remedy = "run it again; if it fails again, check that host's disk and memory"
    elif code == 46:
        error_type, message = ReleaseError, f"etcd {release.version} ({release.arch}) does not run in {install_dir}"
        remedy = (
            "check that the filesystem is not mounted noexec, and that the tarball contains etcd "
            f"{release.version} for {release.arch}"
        )
    else:
        message, remedy = f"installing etcd {release.version} failed (exit code {code})", "run it again"
        state = "each program is either the old or the new version"
    return error_type(f"{message}: {detail}", host=host.name, state=state, remedy=remedy)
