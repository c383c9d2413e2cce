"""The log of a run in Prefect's UI: our progress and the result, without what Prefect's engine would repeat."""

import logging

from prefect.exceptions import MissingContextError
from prefect.logging import get_run_logger

from tasks.errors import EtcdFlowsError

#: Ends of the names of our loggers: for progress, which ``etcd-flows trigger`` shows, and for a run's last message.
STEP_LOGGER_NAME, RESULT_LOGGER_NAME = "steps", "result"

_own_run_ids: set[str] = set()


def write_run_log(logger_name: str, level: int, text: str) -> None:
    """Add a message to the log of the current flow run; does nothing in a thread that belongs to none."""
    try:
        logger = get_run_logger()
    except MissingContextError:
        return
    logger.getChild(logger_name).log(level, text)  # type: ignore[union-attr]


def quiet_engine_logs(flow_run_id: str) -> None:
    """From now on, leave out of this run's log what Prefect's engine reports and our own messages say better.

    These are a line without a name for each task, the final state with escaped line breaks, and tracebacks of errors
    that we raise on purpose. The engine writes some of them after the flow has returned, so this is never undone.
    """
    _own_run_ids.add(flow_run_id)
    for logger_name in ("prefect.flow_runs", "prefect.task_runs"):
        logging.getLogger(logger_name).addFilter(_is_worth_logging)


def _is_worth_logging(record: logging.LogRecord) -> bool:
    is_from_engine = record.module in ("flow_engine", "task_engine")
    if not is_from_engine or getattr(record, "flow_run_id", None) not in _own_run_ids:
        return True
    if record.exc_info and (error := record.exc_info[1]):
        return not isinstance(error, EtcdFlowsError)  # the traceback of a bug is needed
    return record.module == "flow_engine" and record.levelno >= logging.WARNING  # a crash, for example
