"""The memory that downloads leave behind."""

import ctypes

_M_ARENA_MAX = -8  # from glibc's malloc.h


def share_heap_among_threads() -> None:
    """Let new threads of this process use the heaps that exist. Does nothing without glibc.

    Otherwise glibc gives each thread its own heap, up to eight per core, and each heap keeps up to twice the largest
    block that was freed (mallopt(3)). Each download has a new thread, so memory would grow with the number of files.

    Call this early: once a process has more than eight heaps, glibc no longer changes their limit.
    """
    if mallopt := getattr(ctypes.CDLL(None), "mallopt", None):
        mallopt(_M_ARENA_MAX, 1)
