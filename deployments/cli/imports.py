"""Importing many modules at once, which is most of the time of a short command."""

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def importing_modules() -> Iterator[None]:
    """Modules are never garbage, so the collector searches those of the block for none, neither now nor later."""
    module_count = len(sys.modules)
    gc.disable()
    try:
        yield
    finally:
        if len(sys.modules) > module_count:
            gc.freeze()
        gc.enable()
