"""Files that exist only in memory, for keys that a library or a program can only read from a path."""

import ctypes
import os

_MFD_CLOEXEC = 1  # from linux/memfd.h


def create_memory_file(content: bytes) -> int:
    """Return the descriptor of a new file that only this user can read. It is not inheritable.

    Raises:
        OSError: The kernel can't create the file.
    """
    # Portable builds of Python, such as conda's, lack os.memfd_create.
    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(b"etcd-flows", _MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    os.fchmod(descriptor, 0o600)
    os.write(descriptor, content)
    return descriptor
