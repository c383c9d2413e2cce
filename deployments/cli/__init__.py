"""The command line."""

import sys
from pathlib import Path

import click


def _check_packages_not_shadowed() -> None:
    """Refuse to run with other packages named ``flows`` or ``tasks``, from PYTHONPATH or the current directory."""
    import flows
    import tasks

    home = Path(__file__).resolve().parents[2]
    for package in (flows, tasks):
        location = Path(str(package.__file__)).resolve().parent.parent
        if location != home:
            click.echo(
                f"etcd-flows: found the package {package.__name__!r} in {location}, expected it in {home}. "
                "Check PYTHONPATH and the current directory for another package of that name.",
                err=True,
            )
            sys.exit(2)


# This is checked here, since the modules of this package import from both packages, which would fail with a traceback.
_check_packages_not_shadowed()
