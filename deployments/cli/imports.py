"""Importing many modules at once, which is most of the time of a short command."""

import gc
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import cast


def skip_unused_imports() -> None:
    """Keep libraries from loading what no command uses."""
    # Httpx imports its own command line, with rich and pygments, unless that import fails.
    sys.modules.setdefault("httpx._main", cast("ModuleType", None))
    # Pydantic looks for plugins in the metadata of every installed package.
    os.environ.setdefault("PYDANTIC_DISABLE_PLUGINS", "__all__")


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
