"""Prefect's server on SQLite does not freeze when a statement was cancelled."""

import asyncio
import gc
import threading
from pathlib import Path

import aiosqlite
import pytest

from deployments.server.process import close_failed_cursors

pytestmark = pytest.mark.component


async def check_waiting_writer_gets_lock(path: Path) -> None:
    """While a writer waits, its connection drops a cursor with a cancelled statement; then the lock is released."""
    async with (
        aiosqlite.connect(path, isolation_level=None) as holder,
        aiosqlite.connect(path, isolation_level=None, timeout=20) as waiter,
    ):
        await holder.execute("PRAGMA journal_mode = WAL")
        await holder.execute("CREATE TABLE runs (id INTEGER PRIMARY KEY)")
        has_started, may_end = threading.Event(), threading.Event()

        def pause() -> bool:
            has_started.set()
            return may_end.wait()

        await waiter.create_function("pause", 0, pause)
        cursor = await waiter.cursor()
        query = asyncio.create_task(cursor.execute("SELECT pause() UNION ALL SELECT 2"))
        await asyncio.to_thread(has_started.wait)
        query.cancel()
        with pytest.raises(asyncio.CancelledError):
            await query
        may_end.set()
        await waiter.rollback()
        await holder.execute("BEGIN IMMEDIATE")
        waiting_writer = asyncio.create_task(waiter.execute("BEGIN IMMEDIATE"))
        await asyncio.sleep(1)  # it waits in its thread
        del cursor, query
        gc.collect()
        await holder.commit()
        await waiting_writer


def test_a_cancelled_statement_does_not_block_other_writers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(aiosqlite.Cursor, "_execute", aiosqlite.Cursor._execute)  # restored after the test
    close_failed_cursors()
    asyncio.run(check_waiting_writer_gets_lock(tmp_path / "prefect.db"))
