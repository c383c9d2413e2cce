"""Start the Prefect server of ``etcd-flows serve``."""

import contextlib
import os
import resource
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

lazy import sqlalchemy
lazy import uvicorn
lazy from aiosqlite import Cursor
lazy from fastapi import FastAPI
lazy from prefect.server.api.server import create_app
lazy from prefect.settings import PREFECT_SERVER_API_AUTH_STRING
lazy from uvicorn.middleware.proxy_headers import ProxyHeadersMiddleware

lazy from deployments.server.anonymous_clients import AnonymousConnections, ClientSorter, remove_request_limit

#: Python code that runs Prefect's server; the descriptor of its socket follows as an argument.
SERVER_LAUNCH_CODE = (
    "import sys; from deployments.server.process import run_prefect_server as run_server; run_server(int(sys.argv[1]))"
)
#: Python code that runs the watcher of the members; the name of the work pool follows as an argument.
WATCHER_LAUNCH_CODE = "import sys; from deployments.server.watcher import run_watcher; run_watcher(sys.argv[1])"
#: Environment of a server that runs permanently; also in docs/units/prefect-server.service.
SERVER_SETTINGS = {
    # Keep events while the database is busy, up to 50,000; by default they are dropped after five attempts.
    "PREFECT_SERVER_SERVICES_EVENT_PERSISTER_MAX_FLUSH_RETRIES": "10000",
    # Delete runs 90 days after their end, not only events. By default, 50 clusters add 30 GB a year.
    "PREFECT_SERVER_SERVICES_DB_VACUUM_ENABLED": "True",
}

#: These settings reduce the server's load. That unit has them, too.
LOW_LOAD_SETTINGS = {
    # Prefect writes each state of each task in a separate transaction. Writing those of one second together halves the
    # CPU time of its process in a run of 40 tasks, and locks SQLite for half the time. States appear up to 1 s later.
    "PREFECT_SERVER_SERVICES_TASK_RUN_RECORDER_BATCH_SIZE": "100",
    "PREFECT_SERVER_SERVICES_TASK_RUN_RECORDER_FLUSH_INTERVAL": "1.0",
    # Time zones from Python's package tzdata: Prefect lists all of them whenever it reads a schedule, which takes 3 ms
    # from the system's directory and 0.2 ms from the package.
    "PYTHONTZPATH": "",
}
#: An event has at most 1.5 MB. The first message of each websocket is read before its password is known.
_MAX_WEBSOCKET_MESSAGE_BYTES = 2 << 20


def run_prefect_server(descriptor: int) -> None:
    """Run Prefect's server on a socket that is already listening; its settings are in the environment.

    As ``prefect server start`` does, which can't take over a socket.
    """
    patch_sqlite_for_prefect()
    prefect_app = create_app(final=True)
    remove_request_limit(prefect_app)
    _remove_api_browsers(prefect_app)
    # The sorter needs the address of the connection, so a proxy's headers are applied after it, not by uvicorn.
    proxied_app = ProxyHeadersMiddleware(cast(Any, prefect_app), os.environ.get("FORWARDED_ALLOW_IPS", "127.0.0.1"))
    connections = AnonymousConnections()
    app = ClientSorter(cast(Any, proxied_app), PREFECT_SERVER_API_AUTH_STRING.value() or "", connections)
    _, max_open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(ValueError, OSError):  # a burst of connections is accepted before any is closed
        resource.setrlimit(resource.RLIMIT_NOFILE, (max_open_files, max_open_files))
    config = uvicorn.Config(
        app,
        http=connections.build_protocol_class(),
        proxy_headers=False,
        ws_max_size=_MAX_WEBSOCKET_MESSAGE_BYTES,
        log_level="warning",
    )
    uvicorn.Server(config).run(sockets=[socket.socket(fileno=descriptor)])


def _remove_api_browsers(app: FastAPI) -> None:
    """FastAPI's pages load scripts from another site, which could then read the password that the UI has stored."""
    pages = {app.docs_url, app.redoc_url} - {None}
    app.router.routes[:] = [route for route in app.routes if getattr(route, "path", None) not in pages]
    for route in app.routes:
        if isinstance(mounted_app := getattr(route, "app", None), FastAPI):
            _remove_api_browsers(mounted_app)


def patch_sqlite_for_prefect() -> None:
    """Make Prefect's server reliable on SQLite. Call this in the server's process, before it opens its database."""
    use_immediate_transactions()
    close_failed_cursors()


def use_immediate_transactions() -> None:
    """Start each transaction as a writer.

    Prefect starts its transactions as readers ("deferred"). If one writes after another transaction has written, it
    fails immediately with "database is locked", whatever the busy timeout is (SQLITE_BUSY_SNAPSHOT): runs get status
    503 and wait for seconds, and automations lose events. A transaction that starts as a writer waits for its turn.
    Measured with three runs of 30 tasks each on two cores: 48 of these errors and 109 s before, none and 34 s after.
    """

    def immediate(
        _connection: Any, _cursor: Any, statement: str, parameters: Any, _context: Any, _executemany: bool
    ) -> tuple[str, Any]:
        return "BEGIN IMMEDIATE" if statement == "BEGIN DEFERRED" else statement, parameters

    sqlalchemy.event.listen(sqlalchemy.Engine, "before_cursor_execute", immediate, retval=True)


def close_failed_cursors() -> None:
    """Close a cursor as soon as its statement fails or is cancelled, in the thread of its connection.

    Otherwise the server may hang until a statement times out (seen with Python 3.15.1 and aiosqlite 0.22.1): a
    cancelled cursor stays in a traceback until Python's garbage collector resets it, in the thread of the event loop.
    The event loop then waits for the connection. Another request may be using that connection while it waits for its
    turn to write, and the current writer waits for the event loop.
    """
    execute: Callable[..., Any] | None = getattr(Cursor, "_execute", None)
    if execute is None:
        return  # another version of aiosqlite: use Prefect's server without this fix

    async def execute_or_close(self: Cursor, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        try:
            return await execute(self, function, *args, **kwargs)
        except BaseException:
            with contextlib.suppress(AttributeError):
                self._conn._tx.put_nowait((None, self._cursor.close))  # the result is not needed
            raise

    Cursor._execute = execute_or_close  # type: ignore[method-assign,assignment]


#: Seconds for a process to stop when its parent is gone. Then its process group is killed.
ORPHAN_STOP_SECONDS = 10
#: Python code that ends a process with its parent. A request is not enough, since it may hang.
#: Prefect's worker stops by sending itself SIGINT, which a shell has made its background jobs ignore.
_END_WITH_PARENT_CODE = f"""
import os, signal, subprocess, sys, threading, time
def end_with(parent_id):
    while os.getppid() == parent_id:
        time.sleep(0.5)
    subprocess.Popen(["/bin/sh", "-c", "sleep {ORPHAN_STOP_SECONDS}; kill -s KILL 0"])
    os.kill(os.getpid(), signal.SIGTERM)
signal.signal(signal.SIGINT, signal.default_int_handler)
threading.Thread(target=end_with, args=(int(sys.argv.pop(1)),), daemon=True).start()
from tasks.base.config.ownership import refuse_foreign_prefect_settings
refuse_foreign_prefect_settings()
"""
#: Prefect reads its settings in the working directory. Later it also imports from there, where other users may have put
#: modules: the server once it has migrated its database (alembic.ini), and the worker when it loads a flow.
_LEAVE_WORKING_DIRECTORY_CODE = """
import prefect.context
os.chdir(sys.argv.pop(1))
"""


def child_python_command(program: str, directory: Path) -> list[str]:
    """Command that runs Python code and ends with this process; arguments follow. Start it in a new session.

    Args:
        directory: A private one, in which the code runs. Nothing is imported from the current directory.
    """
    code = _END_WITH_PARENT_CODE + _LEAVE_WORKING_DIRECTORY_CODE + program
    return [sys.executable, "-P", "-c", code, str(os.getpid()), str(directory)]


def terminate_process(process: subprocess.Popen[bytes], seconds: float) -> None:
    """Terminate a process, and kill it if it is still running after ``seconds``."""
    process.terminate()
    try:
        process.wait(seconds)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
