"""The service's environment: the variables and the cloud credentials that a cluster gets from the operator's."""

import configparser
import io
import os
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path

from deployments.service.handover import Handover, plan_release_copy
from deployments.service.layout import SECRETS_FILE, SERVICE_HOME, is_hidden_from_unit
from deployments.service.system import ServiceStep, get_service_account, read_service_file, write_root_file
from tasks.base.config.release import RELEASES_VARIABLE, default_release_source
from tasks.base.config.secrets import SecretRef
from tasks.base.proxy import PROXY_VARIABLES
from tasks.errors import InputError, Refused
from tasks.machines.hosts.env_file import render_env_file

#: The variables that libraries read by themselves.
_SITE_VARIABLES = (*PROXY_VARIABLES, "no_proxy", "NO_PROXY", "SSL_CERT_FILE", "SSL_CERT_DIR")
_S3_VARIABLES = ("AWS_CA_BUNDLE", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "AWS_REGION", "AWS_DEFAULT_REGION")
_S3_LOGIN_VARIABLES = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_PROFILE")
_AZURE_LOGIN_VARIABLES = ("AZURE_TENANT_ID", "AZURE_CLIENT_ID", "AZURE_CLIENT_SECRET")
#: The files with AWS profiles: the variable that names each, and what is in front of a profile's name there.
_AWS_FILES = {"credentials": ("AWS_SHARED_CREDENTIALS_FILE", ""), "config": ("AWS_CONFIG_FILE", "profile ")}


def collect_variables(handover: Handover, service_environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that the cluster needs and the service lacks, and plan the copies of what they name.

    Raises:
        InputError: A secret is not set.
        Refused: The service has another value for a new cluster's variable; or credentials would expire.
    """
    values = handover.source.list_values()
    secrets = {
        value.name
        for key, value in values
        if isinstance(value, SecretRef) and value.kind == "env" and key not in handover.edits
    }
    names = secrets | handover.source.list_variables()
    if not handover.is_service_file:
        names |= _list_store_variables(handover)
    variables = {name: os.environ[name] for name in sorted(names - {"HOME"}) if os.environ.get(name)}
    if handover.is_new:
        _check_variables(secrets, variables, service_environ)
        variables |= {name: os.environ[name] for name in _SITE_VARIABLES if os.environ.get(name)}
        if (source := default_release_source(os.environ)) != "official":
            variables[RELEASES_VARIABLE] = _make_source_readable(handover, source)
    return {name: value for name, value in variables.items() if name not in service_environ}


def _check_variables(secrets: set[str], variables: Mapping[str, str], service_environ: Mapping[str, str]) -> None:
    if missing := sorted(secrets - variables.keys() - service_environ.keys()):
        raise InputError(
            f"the cluster file needs {', '.join(missing)} from the environment",
            remedy="export that, and run this again without sudo, which drops variables; the command calls sudo itself",
        )
    if different := [name for name, value in variables.items() if service_environ.get(name, value) != value]:
        raise Refused(
            f"the service has another value for {', '.join(different)}, which its other clusters may need",
            remedy=f"give this cluster's variable another name, or correct it in {SECRETS_FILE}",
        )


def _make_source_readable(handover: Handover, source: str) -> str:
    path = Path(source)
    if not path.is_absolute() or (not is_hidden_from_unit(path) and get_service_account().may_access(path, os.R_OK)):
        return source
    return str(plan_release_copy(handover, path))


def _list_store_variables(handover: Handover) -> set[str]:
    names = set[str]()
    for store in handover.cluster.snapshots.stores:
        if store.azure and not store.azure.account_key and not store.azure.sas_token:
            names.update(_AZURE_LOGIN_VARIABLES)
        if not store.s3:
            continue
        names.update(_S3_VARIABLES)
        if store.s3.access_key:
            continue
        if not store.s3.profile:
            names.update(_S3_LOGIN_VARIABLES)
        if store.s3.profile or not os.environ.get("AWS_ACCESS_KEY_ID"):
            profile = store.s3.profile or os.environ.get("AWS_PROFILE") or "default"
            handover.preparations += _plan_aws_profile(handover, profile, ())
        elif os.environ.get("AWS_SESSION_TOKEN"):
            raise _temporary_credentials_error("AWS_SESSION_TOKEN")
    return names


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
        remedy="run this with an access key that is meant for backups, or with none if this machine has a role",
    )


def plan_variables(variables: Mapping[str, str]) -> Iterator[ServiceStep]:
    """Add variables to the service's file; its other lines stay as they are.

    Raises:
        InputError: A value has several lines.
    """
    for name, value in variables.items():
        if not value.isprintable():
            remedy = "put the secret into a file, and name that in the cluster file as `file:PATH`"
            raise InputError(f"{name} has line breaks or control characters, which a unit can't pass on", remedy=remedy)
    if variables:
        lines = render_env_file(variables.items()).encode()
        yield ServiceStep(f"add {', '.join(variables)} to {SECRETS_FILE}", partial(_append_variables, lines))


def _append_variables(lines: bytes) -> None:
    previous = SECRETS_FILE.read_bytes().rstrip(b"\n") if SECRETS_FILE.exists() else b""
    write_root_file(SECRETS_FILE, previous + b"\n" + lines if previous else lines, 0o600)
