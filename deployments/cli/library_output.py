"""Keeps the warnings and log lines of libraries out of the terminal: our own errors say what has failed."""

import logging
import os
import sys


def silence_libraries() -> None:
    """Drop what libraries warn about or log, unless PYTHONWARNINGS or GRPC_VERBOSITY asks for it.

    Call it before gRPC and Prefect are imported.
    """
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # its C core writes to stderr itself
    logging.captureWarnings(not sys.warnoptions)
    # Python adds a handler for stderr if there is none, and Prefect if none has a formatter, which basicConfig sets.
    logging.basicConfig(handlers=[logging.NullHandler()], force=True)


def show_prefect_log() -> None:
    """Print Prefect's log on stderr, and still that of no other library."""
    handler = logging.StreamHandler()
    handler.addFilter(logging.Filter("prefect"))
    handler.setFormatter(logging.Formatter("%(asctime)s | %(levelname)-7s | %(name)s - %(message)s", "%H:%M:%S"))
    logging.getLogger().addHandler(handler)
