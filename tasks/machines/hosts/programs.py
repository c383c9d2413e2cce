"""The programs that etcd-flows calls on a host, and the packages that have them. Pure."""

from collections.abc import Sequence

_PROGRAMS_BY_PACKAGE = {
    "coreutils": (
        "base64 cat chgrp chmod chown cp cut date dd df dirname du env head id install ln ls mkdir mktemp mv nohup "
        "nproc paste readlink rm rmdir seq sha256sum sleep sort stat sync tail timeout touch tr uname uniq wc"
    ),
    "findutils": "find",
    "gawk": "awk",
    "grep": "grep",
    "gzip": "gzip",
    "libc-bin (glibc-common on RHEL)": "getent",
    "sed": "sed",
    "tar": "tar",
    "util-linux": "flock setpriv",
}
#: The programs that every host needs, separated by spaces.
REQUIRED_PROGRAMS = " ".join(_PROGRAMS_BY_PACKAGE.values())
_PACKAGE_BY_PROGRAM = {
    **{program: package for package, programs in _PROGRAMS_BY_PACKAGE.items() for program in programs.split()},
    "systemctl": "systemd",
    "systemd-run": "systemd",
    "useradd": "passwd (shadow-utils on RHEL)",
}


def describe_missing_programs(programs: Sequence[str]) -> str:
    """Say which programs a host lacks."""
    return f"programs are missing: {', '.join(programs)}"


def format_install_remedy(programs: Sequence[str]) -> str:
    """Say which packages have these programs."""
    packages = dict.fromkeys(_PACKAGE_BY_PROGRAM.get(program, program) for program in programs)
    return f"install {', '.join(packages)}"
