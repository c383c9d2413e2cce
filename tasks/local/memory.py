"""The memory of the process that runs a flow."""

from __future__ import annotations

import ctypes

_M_ARENA_MAX = -8  # from glibc's malloc.h


def share_heap_among_threads() -> None:
    """Let threads that start from now on reuse the memory that others have freed. Does nothing without glibc.

    glibc gives each thread its own heap, up to eight per core, and each heap keeps up to twice the largest block that
    was freed (mallopt(3)). Each download has a new thread, so the memory of a run would grow with its number of files.
    """
    if mallopt := getattr(ctypes.CDLL(None), "mallopt", None):
        mallopt(_M_ARENA_MAX, 1)
