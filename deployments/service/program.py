"""The service's copy of the running program: its packages, and its Python unless only root can write that.

Nothing is downloaded. The copy is a virtual environment that refers to nothing of the original, so it does not matter
whether pip, pipx or uv has installed that, nor what happens to it later.
"""

import hashlib
import os
import shutil
import stat
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from importlib import metadata
from pathlib import Path

from deployments.service.layout import (
    COMMAND_LINK,
    CURRENT_PROGRAM,
    INSTALLED_COMMAND,
    PROGRAMS_DIR,
    SERVICE_HOME,
    SUDO_COMMAND_LINK,
    is_hidden_from_unit,
)
from deployments.service.system import (
    SYSTEM_ENVIRONMENT,
    ServiceStep,
    replace_with_link,
    run_system_program,
    write_root_file,
)
from tasks.errors import InputError, Refused

_OWN_PACKAGES = ("deployments", "flows", "tasks")
_COMMANDS = {"etcd-flows": "deployments.cli.main:run_cli", "prefect": "prefect.cli:app"}
#: A copy without this file was interrupted.
_COMPLETE_MARKER = "complete"
_PYTHON_NAME = f"python{sys.version_info.major}.{sys.version_info.minor}"
#: Prints all files and directories that a Python has loaded code from.
_LIST_CODE_SOURCES = """
import sqlite3, ssl, sys
print(*sys.path, *{line.split(None, 5)[5].strip() for line in open("/proc/self/maps") if " r-xp " in line and "/" in line}, sep="\\n")
"""  # noqa: E501


@dataclass(frozen=True)
class Program:
    """The running program.

    Args:
        name: Its version, and a digest of what it consists of. A copy has the same name.
        package_dirs: The directories with its packages, in the order in which Python searches them.
        python: The interpreter, outside any virtual environment.
    """

    name: str
    package_dirs: tuple[Path, ...]
    python: Path

    @property
    def directory(self) -> Path:
        """Where its copy is."""
        return PROGRAMS_DIR / self.name

    @property
    def is_current(self) -> bool:
        """Whether the service runs a complete copy of it."""
        return CURRENT_PROGRAM.resolve() == self.directory and (self.directory / _COMPLETE_MARKER).exists()


def inspect_program() -> Program:
    """Describe the running program.

    Raises:
        InputError: It runs from a checkout, which may have cluster files and keys among its code.
    """
    directories = dict.fromkeys(Path(entry).resolve() for entry in sys.path if entry)
    package_dirs = tuple(path for path in directories if any(metadata.distributions(path=[str(path)])))
    own_dir = Path(__file__).resolve().parents[2]
    if own_dir not in package_dirs:
        raise InputError(
            f"this etcd-flows runs from the checkout {own_dir}, and a service needs an installed one",
            remedy="install it, not editable, in another virtual environment: pip install -c constraints.txt .",
        )
    digest = hashlib.sha256(sys.version.encode())
    for directory in package_dirs:
        for record in sorted((*directory.glob("*.dist-info/RECORD"), *directory.glob("*.egg-info/PKG-INFO"))):
            digest.update(record.read_bytes())
    for file in sorted(file for package in _OWN_PACKAGES for file in (own_dir / package).rglob("*.py")):
        digest.update(file.read_bytes())
    name = f"{metadata.version('etcd-flows')}-{digest.hexdigest()[:10]}"
    return Program(name, package_dirs, Path(vars(sys)["_base_executable"]).resolve())


def is_only_roots(path: Path) -> bool:
    """Whether only root can change what a path leads to, and the unit can reach it."""
    for part in (*path.parents, path, *path.resolve().parents):
        if part.exists():
            status = part.stat()
            if status.st_uid or status.st_mode & 0o022 or not status.st_mode & stat.S_IROTH:
                return False
    return not is_hidden_from_unit(path)


def plan_program_copy(program: Program) -> Iterator[ServiceStep]:
    """Copy the program, unless that was done. The service does not use the copy yet."""
    if not (program.directory / _COMPLETE_MARKER).exists():
        python = "" if is_only_roots(program.python) else " with its Python"
        summary = f"copy this program{python} to {program.directory}, where only root can write"
        yield ServiceStep(summary, partial(_copy_program, program))


def _copy_program(program: Program) -> None:
    directory = program.directory
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    python = program.python
    if not is_only_roots(python):
        python = directory / "python/bin" / _PYTHON_NAME
        python.parent.mkdir(parents=True)
        _copy_file(program.python, python)
        _copy_directory(Path(sys.base_prefix, sys.platlibdir), directory / "python" / sys.platlibdir, "site-packages")
    run_system_program(python, "-I", "-m", "venv", "--without-pip", directory)
    _check_code_is_only_roots(directory / "bin/python")
    copies = [directory / "packages" / str(number) for number in range(len(program.package_dirs))]
    for source, copy in zip(program.package_dirs, copies, strict=True):
        _copy_directory(source, copy)
    # Python does not read the .pth files in directories that are added like this; they may name the operator's.
    write_root_file(directory / "lib" / _PYTHON_NAME / "site-packages/packages.pth", _join_lines(copies))
    for name, entry_point in _COMMANDS.items():
        module, function = entry_point.split(":")
        # The first import turns off Prefect's analytics, also for Prefect's own command.
        lines = (f"#!{directory}/bin/python -I", "import flows", f"from {module} import {function}", f"{function}()")
        write_root_file(directory / "bin" / name, _join_lines(lines), 0o755)
    # The service can't write bytecode, and uv has not. Some packages have files that are not meant to compile.
    run_system_program(directory / "bin/python", "-I", "-m", "compileall", "-qq", "-j0", directory, check=False)
    run_system_program("sync", "--file-system", directory)
    write_root_file(directory / _COMPLETE_MARKER, b"")


def _join_lines(lines: Iterable[object]) -> bytes:
    return "".join(f"{line}\n" for line in lines).encode()


def _copy_directory(source: Path, target: Path, skipped_name: str = "") -> None:
    """Links are followed, since they may lead to the operator's cache. Owners and permissions are not copied."""
    for parent, directories, files in os.walk(source, followlinks=True):
        directories[:] = [name for name in directories if name != skipped_name]
        copy = target / Path(parent).relative_to(source)
        copy.mkdir(parents=True, exist_ok=True)
        for name in files:
            if Path(parent, name).is_file():
                _copy_file(Path(parent, name), copy / name)


def _copy_file(source: Path, target: Path) -> None:
    status = source.stat()
    shutil.copyfile(source, target)
    target.chmod(0o755 if status.st_mode & stat.S_IXUSR else 0o644)
    os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns))  # or its bytecode would count as outdated


def _check_code_is_only_roots(python: Path) -> None:
    for path in map(Path, run_system_program(python, "-I", "-c", _LIST_CODE_SOURCES).splitlines()):
        if not is_only_roots(path):
            raise Refused(
                f"the service's Python would load {path}, which a user other than root can change",
                remedy="install etcd-flows with the system's Python or with `uv tool install`, and run this again",
            )


def plan_program_switch(program: Program) -> Iterator[ServiceStep]:
    """Make the copy the one that the unit starts."""
    if CURRENT_PROGRAM.resolve() != program.directory:
        summary = f"switch {CURRENT_PROGRAM} to {program.name}"
        yield ServiceStep(summary, partial(replace_with_link, CURRENT_PROGRAM, Path(program.name)))


def plan_command_links() -> Iterator[ServiceStep]:
    """Let sudo find the command. One that pip has installed there stays: it switches to the service, too."""
    for link in (COMMAND_LINK,) if _does_sudo_search(COMMAND_LINK.parent) else (COMMAND_LINK, SUDO_COMMAND_LINK):
        is_wrapper = link.is_file() and f"HOME={SERVICE_HOME}".encode() in link.read_bytes()
        if is_wrapper or not (link.exists() or link in list_own_command_links()):
            summary = f"link {link} to the service's program"
            yield ServiceStep(summary, partial(replace_with_link, link, INSTALLED_COMMAND))


def _does_sudo_search(directory: Path) -> bool:
    """True also without sudo, and if that keeps the caller's PATH."""
    path = f"PATH={directory}:{SYSTEM_ENVIRONMENT['PATH']}"
    sudo_path = run_system_program("env", path, "sudo", "-n", "printenv", "PATH", check=False).strip()
    return not sudo_path or str(directory) in sudo_path.split(":")


def list_own_command_links() -> list[Path]:
    """Return the commands in root's PATH that are links which an installation has made."""
    links = (COMMAND_LINK, SUDO_COMMAND_LINK)
    return [link for link in links if link.is_symlink() and link.readlink() == INSTALLED_COMMAND]


def plan_old_program_removal(program: Program) -> Iterator[ServiceStep]:
    """With an upgrade, remove all copies but the previous one: commands may still run it, and a rollback needs it."""
    if not program.is_current:
        for directory in sorted(PROGRAMS_DIR.glob("[0-9]*")):
            if directory not in (program.directory, CURRENT_PROGRAM.resolve()):
                yield ServiceStep(f"remove the older program {directory}", partial(remove_program, directory))


def remove_program(directory: Path) -> None:
    """Remove a copy; what an interruption leaves of it does not count as complete."""
    (directory / _COMPLETE_MARKER).unlink(missing_ok=True)
    shutil.rmtree(directory)
