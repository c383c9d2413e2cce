"""Find and read cluster files."""

import os
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import click

from deployments.cli.output import print_message
from deployments.service.layout import INSTALLED_COMMAND, belongs_to_service
from tasks.base.config.cluster import Cluster
from tasks.base.config.current_cluster import use_cluster
from tasks.base.config.load import FOREIGN_FILE_HINT, load_cluster
from tasks.base.config.ownership import describe_foreign_control
from tasks.base.config.secrets import set_secret_block_reader
from tasks.base.local.service_account import is_service_account
from tasks.base.output.units import replace_unprintable
from tasks.errors import EtcdFlowsError, InputError, raise_if_errors
lazy from flows.runtime.prefect.blocks import read_secret_block, sync_shared_keys

#: Examples that are shipped with the package; they are not real clusters.
_EXAMPLES_DIRECTORY = Path(__file__).resolve().parents[1] / "clusters"
_EXAMPLE_NAMES = frozenset({"example", "full"})


def cluster_file_directories(environ: Mapping[str, str]) -> list[Path]:
    """Directories with cluster files, as absolute paths: $ETCD_FLOWS_CLUSTERS, or ./deployments/clusters."""
    configured = [Path(item) for item in environ.get("ETCD_FLOWS_CLUSTERS", "").split(os.pathsep) if item]
    return [directory.expanduser().resolve() for directory in configured or [Path("deployments/clusters")]]


@cache
def _warn_once(file: Path, problem: str) -> None:
    hint = "" if belongs_to_service(file) else f"; {FOREIGN_FILE_HINT}"
    text = f"warning: {file} is ignored, since {problem}{hint}"
    print_message(replace_unprintable(text), "warning", stderr=True)


def list_cluster_files(directories: Iterable[Path], on_foreign: Callable[[Path, str], None] = _warn_once) -> list[Path]:
    """The cluster files in these directories, without the shipped examples and hidden files, such as those of CI.

    A file that also has links there is listed once, by its own name.

    Args:
        on_foreign: Called with each file that is left out because another user controls it, and with the reason.
    """
    files = [file for directory in directories for file in (*directory.glob("*.yaml"), *directory.glob("*.yml"))]
    files = [file for file in files if not file.name.startswith(".")]
    files = [file for file in files if file.parent != _EXAMPLES_DIRECTORY or file.stem not in _EXAMPLE_NAMES]
    trusted_files = list[Path]()
    for file in files:
        if INSTALLED_COMMAND.exists() and belongs_to_service(file) and not is_service_account():
            on_foreign(file, "it belongs to the service: name it, or use sudo")
        elif problem := describe_foreign_control(file):
            on_foreign(file, problem)
        else:
            trusted_files.append(file)
    links_first = sorted(trusted_files, key=lambda file: (not file.is_symlink(), file))
    return sorted({os.path.realpath(file): file for file in links_first}.values())


def discover_cluster_files(
    environ: Mapping[str, str], on_foreign: Callable[[Path, str], None] = _warn_once
) -> list[Path]:
    """The cluster files in the clusters directories; if there are none, those in the current directory."""
    return list_cluster_files(cluster_file_directories(environ), on_foreign) or list_cluster_files([Path()], on_foreign)


def check_cluster_file_name(file: Path) -> None:
    """Check that Prefect accepts a file's name as part of the names of deployments.

    Raises:
        InputError: It does not.
    """
    if not file.stem.isprintable() or not set("%&<>").isdisjoint(file.stem):
        raise InputError(
            f"the name of {str(file)!r} can't be that of a deployment: Prefect allows only text without % & < >",
            remedy="rename the file",
        )


def load_all_clusters(
    environ: Mapping[str, str],
    on_warning: Callable[[EtcdFlowsError], None] | None = None,
    required: Collection[str] = (),
) -> dict[str, Cluster]:
    """All clusters that have a file, by the file's name without its suffix.

    Args:
        on_warning: Called with the error of each invalid file, which is skipped. Without it, or if no file is valid,
            the errors are raised.
        required: Clusters whose errors are raised in any case.

    Raises:
        InputError: There is no cluster file.
        MultipleErrors: Files are invalid, or have the same name; contains all problems of all files.
    """
    files: dict[str, Path] = {}
    errors: dict[str, EtcdFlowsError] = {}
    for file in list_cluster_files(cluster_file_directories(environ)):
        if (other := files.setdefault(file.stem, file)) != file:
            errors[file.stem] = InputError(f"both {other} and {file} are cluster {file.stem!r}", remedy="rename one")
    if not files:
        directories = ", ".join(str(directory) for directory in cluster_file_directories(environ))
        raise InputError(
            f"no cluster file in {directories}",
            remedy="put it there, or name its directory, such as this one: export ETCD_FLOWS_CLUSTERS=$PWD",
        )
    set_secret_block_reader(lambda name: "")  # the workers resolve the secrets
    clusters: dict[str, Cluster] = {}
    for name, file in files.items():
        if name in errors:
            continue
        try:
            check_cluster_file_name(file)
            clusters[name] = load_cluster(file).cluster
        except EtcdFlowsError as error:
            errors[name] = error
    if on_warning and clusters:
        raise_if_errors([errors[name] for name in required if name in errors])
        for file_error in errors.values():
            file_error.state = "all runs for this cluster, scheduled backups included, fail until its file is correct"
            on_warning(file_error)
    else:
        raise_if_errors([*errors.values()], "cluster files have errors, nothing was registered")
    return clusters


def duplicate_cluster_errors(clusters: Iterable[Cluster], file_names: Collection[str] = ()) -> list[InputError]:
    """Errors about clusters with the same ``name`` or state directory as an earlier one.

    Such clusters would share their CA, their keys and the records of their backups.

    Args:
        file_names: Return only errors about these files, by their names without suffix; empty for all.
    """
    owners, errors = dict[str, Cluster](), list[InputError]()
    for cluster in clusters:
        for setting in (f"name: {cluster.name}", f"pki.state_dir: {cluster.pki.state_dir}"):
            owner = owners.setdefault(setting, cluster)
            names = {duplicate.source.stem for duplicate in (owner, cluster) if duplicate.source}
            if owner is not cluster and (not file_names or names & {*file_names}):
                message = f"both {owner.source} and {cluster.source} have `{setting}`, so they share their CA and keys"
                remedy = (
                    "delete the file that is only a copy, or change this setting in the file of a cluster that is not "
                    "built yet. To separate existing clusters, give one a copy of pki.state_dir, its own stores, and "
                    "another machine"
                )
                errors.append(InputError(message, remedy=remedy))
                break
    return errors


def work_on_cluster(cluster: Cluster) -> Cluster:
    """Work on this cluster until the running command ends, and return it."""
    return click.get_current_context().with_resource(use_cluster(cluster))


def load_cluster_with_secrets(cluster_name: str) -> Cluster:
    """Read and check the cluster file, and work on that cluster until the running command ends.

    Raises:
        InputError: The file is invalid; contains all its problems.
    """
    return click.get_current_context().with_resource(use_cluster_file(cluster_name))


@contextmanager
def use_cluster_file(cluster_name: str) -> Iterator[Cluster]:
    """As :func:`load_cluster_with_secrets`, but only while the block runs."""
    set_secret_block_reader(_read_block)
    with use_cluster(load_cluster(cluster_name).cluster) as cluster:
        if cluster.pki.shared:
            sync_shared_keys(cluster)
        yield cluster


def _read_block(name: str) -> str:
    return read_secret_block(name)
