"""The password of Grafana's administrator: a secret from the cluster file, or a generated one."""

import secrets
from dataclasses import dataclass
from pathlib import Path

from tasks.base.config.cluster import Cluster, Host
from tasks.base.config.secrets import Secret, SecretRef, resolve_secret
from tasks.base.local.state_dir import cluster_state_dir, ensure_state_dir, read_local_file, write_file_atomically
from tasks.errors import InputError
from tasks.machines.plans.model import PlainAction, RunContext
from tasks.machines.ssh.shell import FileWrite, Shell
from tasks.operations.monitoring.grafana import GRAFANA_PASSWORD_FILE
from tasks.operations.monitoring.programs import GRAFANA

_MIN_PASSWORD_LENGTH = 8
_GENERATED_PASSWORD_BYTES = 24


def generated_password_path(cluster: Cluster) -> Path:
    """The file on the worker with the password, if the cluster file sets none."""
    return cluster_state_dir(cluster) / "grafana.password"


def read_grafana_password(cluster: Cluster, reference: SecretRef | None) -> Secret | None:
    """Read the password from this reference, or else from the state directory; None if none was generated yet.

    Raises:
        InputError: The secret is not available, or not usable as a password.
        PkiError: Other users can read the generated password.
    """
    if reference is None:
        content = read_local_file(generated_password_path(cluster), private=True)
        return Secret(content.decode()) if content else None
    password = resolve_secret(reference)
    text = password.reveal()
    # Grafana trims the content of the file, and its command line reads only one line.
    if len(text) < _MIN_PASSWORD_LENGTH or text != text.strip() or not text.isprintable():
        raise InputError(
            f"the secret {reference} can't be Grafana's password: it needs at least {_MIN_PASSWORD_LENGTH} characters, "
            "on one line, without spaces at its ends",
            remedy="change it, or leave out `monitoring.grafana.password` to have one generated",
        )
    return password


@dataclass(frozen=True)
class EnsureGeneratedPassword(PlainAction):
    """Have the same password on the host and in the state directory.

    The one on the host counts, since other clusters and operators may use the same Grafana.
    """

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Copy the password to the place that lacks it, or generate one if neither has it.

        Raises:
            PkiError: It can't be stored in the state directory; nothing was changed on the host.
        """
        ensure_state_dir(context.cluster.pki.state_dir)
        path = generated_password_path(context.cluster)
        script = f"[ ! -e {GRAFANA_PASSWORD_FILE} ] || cat -- {GRAFANA_PASSWORD_FILE}\n"
        password = shell.run(script, what="reading Grafana's password").stdout.strip()
        if not password:
            password = read_local_file(path, private=True) or secrets.token_urlsafe(_GENERATED_PASSWORD_BYTES).encode()
        write_file_atomically(path, password, 0o600)
        shell.write_files([FileWrite(GRAFANA_PASSWORD_FILE, password, 0o640, "root", GRAFANA.service)])
