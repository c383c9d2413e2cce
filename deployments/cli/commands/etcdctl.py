"""``etcd-flows etcdctl``: run etcdctl on this machine, logged in to a cluster."""

import os
from collections.abc import Sequence

import click

from deployments.cli.cluster_files import load_cluster_with_secrets
from deployments.cli.command_builder import (
    CommandWithExamples,
    cluster_argument,
)
from tasks.base.proxy import PROXY_VARIABLES
from tasks.machines.pki.client import check_client_cert_not_expired, get_operator_client_files
from tasks.machines.releases.etcd_tools import ensure_local_etcd_binaries


@click.command(
    "etcdctl",
    cls=CommandWithExamples,
    context_settings={"ignore_unknown_options": True},
    examples=("prod-a -- get --prefix /registry/pods",),
)
@cluster_argument
@click.argument("words", nargs=-1, required=True, metavar="-- ARGUMENT...", type=click.UNPROCESSED)
def run_etcdctl(cluster_name: str, words: Sequence[str]) -> int:
    """Run etcdctl on this machine, logged in to the cluster."""
    cluster = load_cluster_with_secrets(cluster_name)
    # etcdctl refuses a setting that is both in the environment and on the command line.
    options = {word.partition("=")[0] for word in words}
    login = {"endpoints": ",".join(member.client_url for member in cluster.members)}
    if login["endpoints"].startswith("https"):
        files = get_operator_client_files(cluster)
        if "--cert" not in options:
            check_client_cert_not_expired(files)
        paths = {"cacert": files.ca, "cert": files.cert, "key": files.key}
        login |= {name: str(path) for name, path in paths.items() if path}
    if cluster.client_login and "--user" not in options:
        login |= {"user": cluster.client_login.user, "password": cluster.client_login.read_password().reveal()}
    environ = {name: value for name, value in os.environ.items() if not name.startswith(("ETCDCTL_", *PROXY_VARIABLES))}
    environ |= {f"ETCDCTL_{name.upper()}": value for name, value in login.items() if f"--{name}" not in options}
    program = ensure_local_etcd_binaries(cluster.release).etcdctl
    os.execve(program, [program.name, *words], environ)  # noqa: S606 - the release's own program
