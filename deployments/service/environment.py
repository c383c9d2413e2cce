"""The service's environment: the variables and the cloud credentials that a cluster gets from the operator's."""

import configparser
import io
import os
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path

from deployments.service.differences import (
    S3_LOGIN_VARIABLES,
    find_changed_secrets,
    list_named_variables,
    list_store_login_variables,
    read_shell_variables,
)
from deployments.service.handover import Handover, plan_release_copy
from deployments.service.layout import SECRETS_FILE, SERVICE_HOME, is_hidden_from_unit
from deployments.service.system import (
    ServiceStep,
    get_service_account,
    read_service_file,
    write_root_file,
    write_service_readable_file,
)
from tasks.base.config.cluster import Cluster
from tasks.base.config.release import RELEASES_VARIABLE, default_release_source
from tasks.base.proxy import PROXY_VARIABLES
from tasks.errors import InputError, Refused
from tasks.machines.hosts.env_file import parse_env_file, render_env_file

#: The variables that libraries read by themselves.
_SITE_VARIABLES = (*PROXY_VARIABLES, "no_proxy", "NO_PROXY", "SSL_CERT_FILE", "SSL_CERT_DIR")
_S3_VARIABLES = ("AWS_CA_BUNDLE", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "AWS_REGION", "AWS_DEFAULT_REGION")
#: The files with AWS profiles: the variable that names each, and what is in front of a profile's name there.
_AWS_FILES = {"credentials": ("AWS_SHARED_CREDENTIALS_FILE", ""), "config": ("AWS_CONFIG_FILE", "profile ")}


def collect_variables(
    handover: Handover, cluster: Cluster, service_environ: Mapping[str, str], *, has_new_stores: bool
) -> dict[str, str]:
    """Return the variables that the service gets from the operator's shell, and plan the copies of what they name.

    A secret replaces the service's value. Other variables are only added, since each user has their own.

    Args:
        cluster: As the service will read it.

    Raises:
        Refused: The service has another value for a new cluster's variable; or credentials would expire.
    """
    shell = read_shell_variables()
    secrets = find_changed_secrets(cluster, shell, service_environ)
    handover.missing_secrets += sorted(list_named_variables(cluster) - shell.keys() - service_environ.keys())
    _check_credentials_last(handover, secrets, shell)
    names = handover.source.list_variables() - {"HOME"}
    if has_new_stores and any(store.s3 for store in cluster.snapshots.stores):
        names.update(_S3_VARIABLES)
    for profile in _list_profiles(cluster, {**service_environ, **shell}, has_new_stores=has_new_stores):
        handover.preparations += _plan_aws_profile(handover, profile, ())
    if has_new_stores and "AWS_ACCESS_KEY_ID" in list_store_login_variables(cluster):
        names.add("AWS_PROFILE")
    variables = {name: os.environ[name] for name in sorted(names) if os.environ.get(name)}
    if handover.is_new:
        _check_no_value_differs(variables | secrets, service_environ)
        variables |= {name: os.environ[name] for name in _SITE_VARIABLES if os.environ.get(name)}
        if (source := default_release_source(os.environ)) != "official":
            variables[RELEASES_VARIABLE] = _make_source_readable(handover, source)
    return {name: value for name, value in variables.items() if name not in service_environ} | secrets


def _check_no_value_differs(variables: Mapping[str, str], service_environ: Mapping[str, str]) -> None:
    if different := [name for name, value in variables.items() if service_environ.get(name, value) != value]:
        raise Refused(
            f"the service has another value for {', '.join(different)}, which its other clusters may need",
            remedy=f"give this cluster's variable another name, or correct it in {SECRETS_FILE}",
        )


def _check_credentials_last(handover: Handover, secrets: Mapping[str, str], shell: Mapping[str, str]) -> None:
    """A token in a file that the service reads itself is fine: something else renews that."""
    is_token_needed = shell.keys() & {"AWS_SESSION_TOKEN", "AWS_SECURITY_TOKEN"}
    if is_token_needed and {shell.get(name) for name in S3_LOGIN_VARIABLES} & {*secrets.values()}:
        raise _temporary_credentials_error("they have a session token")
    for store in handover.cluster.snapshots.stores:
        token = store.s3.session_token if store.s3 else None
        if token and (token.name in secrets or Path(token.name) in handover.origin.copied_files.values()):
            raise _temporary_credentials_error(f"the store {store.name} has a session token")


def check_no_secret_is_missing(handover: Handover) -> None:
    """Refuse with all variables and files that the cluster file names, and that nobody has.

    Raises:
        InputError: There are some.
    """
    if handover.missing_secrets:
        raise InputError(
            f"the cluster file needs {', '.join(dict.fromkeys(handover.missing_secrets))}",
            state="nothing was changed",
            remedy="export each variable, put each file there, and run this again",
        )


def _make_source_readable(handover: Handover, source: str) -> str:
    path = Path(source)
    if not path.is_absolute() or (not is_hidden_from_unit(path) and get_service_account().may_access(path, os.R_OK)):
        return source
    return str(plan_release_copy(handover, path))


def _list_profiles(cluster: Cluster, environ: Mapping[str, str], *, has_new_stores: bool) -> set[str]:
    """Later, the operator's default profile is no business of the service's, which may use the machine's role."""
    profiles = {store.s3.profile for store in cluster.snapshots.stores if store.s3 and not store.s3.access_key}
    if None in profiles and has_new_stores and not environ.get("AWS_ACCESS_KEY_ID"):
        profiles.add(environ.get("AWS_PROFILE") or "default")
    return {profile for profile in profiles if profile}


def _plan_aws_profile(handover: Handover, profile: str, dependents: tuple[str, ...]) -> Iterator[ServiceStep]:
    """Copy one profile, and those that it is derived from; the operator's other profiles are none of its business."""
    for name, (variable, prefix) in _AWS_FILES.items():
        source, target = Path(os.environ.get(variable) or handover.operator.home / ".aws" / name), _aws_path(name)
        section = profile if profile == "default" else prefix + profile
        profiles = _parse_profiles(handover.operator.read_file(source), source)
        if not profiles.has_section(section):
            continue
        settings = dict(profiles[section])
        if settings.keys() & {"aws_session_token", "sso_session", "sso_start_url", "mfa_serial"}:
            raise _temporary_credentials_error(f"the profile {profile} in {source}")
        present = _parse_profiles(read_service_file(target), target)
        if not present.has_section(section):
            summary = f"copy the profile {profile} from {source} to {target}"
            yield ServiceStep(summary, partial(_add_aws_profile, target, section, settings))
        elif handover.is_new and dict(present[section]) != settings:
            remedy = "give this cluster's store a profile with another name, as `s3.profile`"
            raise Refused(f"the service has another profile {profile} in {target}", remedy=remedy)
        if (parent := settings.get("source_profile", profile)) not in (profile, *dependents):
            yield from _plan_aws_profile(handover, parent, (profile, *dependents))


def _aws_path(name: str) -> Path:
    return SERVICE_HOME / ".aws" / name


def _parse_profiles(content: bytes | None, path: Path) -> configparser.RawConfigParser:
    profiles = configparser.RawConfigParser()
    try:
        profiles.read_string((content or b"").decode("utf-8-sig"))
    except configparser.Error, UnicodeDecodeError:  # their messages quote the file
        raise InputError(f"{path} is not a valid file of profiles", remedy="correct it") from None
    return profiles


def _add_aws_profile(path: Path, section: str, settings: Mapping[str, str]) -> None:
    profiles, text = _parse_profiles(read_service_file(path), path), io.StringIO()
    profiles[section] = settings
    profiles.write(text)
    get_service_account().write_file(path, text.getvalue().encode())


def _temporary_credentials_error(source: str) -> Refused:
    return Refused(
        f"the credentials for S3 are temporary ({source}), so scheduled backups would fail once they expire",
        remedy="run this with an access key that is meant for backups; or with none, if the service has one, or this "
        "machine has a role",
    )


def plan_variables(variables: Mapping[str, str], service_environ: Mapping[str, str]) -> Iterator[ServiceStep]:
    """Add variables to the service's file, or replace them; its other lines stay as they are.

    Raises:
        InputError: A value has several lines.
    """
    for name, value in variables.items():
        if not value.isprintable():
            remedy = "put the secret into a file, and name that in the cluster file as `file:PATH`"
            raise InputError(f"{name} has line breaks or control characters, which a unit can't pass on", remedy=remedy)
    if variables:
        changes = ", ".join(f"{'replace' if name in service_environ else 'add'} {name}" for name in variables)
        is_replacing = bool(variables.keys() & service_environ.keys())
        previous = f"; keep the present file as {SECRETS_FILE.name}.previous" if is_replacing else ""
        write = partial(_write_variables, dict(variables), keeps_previous=is_replacing)
        yield ServiceStep(f"in {SECRETS_FILE}: {changes}{previous}", write)


def _write_variables(variables: Mapping[str, str], *, keeps_previous: bool) -> None:
    previous = SECRETS_FILE.read_text("utf-8-sig") if SECRETS_FILE.exists() else ""
    if keeps_previous:  # it may have the only copy of the CA's passphrase
        write_root_file(Path(f"{SECRETS_FILE}.previous"), previous.encode(), 0o600)
    write_service_readable_file(SECRETS_FILE, set_variables(previous, variables).encode(), 0o640)


def set_variables(text: str, variables: Mapping[str, str]) -> str:
    """Return an environment file with other values; without the previous ones if each has a line of its own. Pure."""
    lines, added = text.splitlines(), render_env_file(variables.items())
    shorter = "".join(f"{line}\n" for line in lines if line.partition("=")[0].strip() not in variables) + added
    is_equivalent = parse_env_file(shorter) == parse_env_file(text) | dict(variables)
    return shorter if is_equivalent else f"{text}\n{added}"
