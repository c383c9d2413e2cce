"""Prefect's server on SQLite does not freeze when a statement has failed."""

import asyncio
import gc
import sqlite3
from pathlib import Path

import aiosqlite
import pytest

from deployments.server.process import close_failed_cursors

pytestmark = pytest.mark.component


async def check_waiting_writer_gets_lock(path: Path) -> None:
    """While a writer waits, its connection drops a cursor with a failed statement; then the lock is released."""
    async with (
        aiosqlite.connect(path, isolation_level=None) as holder,
        aiosqlite.connect(path, isolation_level=None, timeout=20) as waiter,
    ):
        await holder.execute("PRAGMA journal_mode = WAL")
        await holder.execute("CREATE TABLE runs (id INTEGER PRIMARY KEY)")
        await waiter.execute("BEGIN DEFERRED")
        await (await waiter.execute("SELECT count(*) FROM runs")).fetchall()
        await holder.execute("INSERT INTO runs DEFAULT VALUES")
        failing = await waiter.cursor()
        with pytest.raises(sqlite3.OperationalError, match="database is locked"):
            await failing.execute("INSERT INTO runs DEFAULT VALUES")  # its snapshot is outdated
        await waiter.rollback()
        await holder.execute("BEGIN IMMEDIATE")
        waiting_writer = asyncio.create_task(waiter.execute("BEGIN IMMEDIATE"))
        await asyncio.sleep(1)  # it waits in its thread
        del failing
        gc.collect()
        await holder.commit()
        await waiting_writer


def test_a_failed_statement_does_not_block_other_writers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(aiosqlite.Cursor, "_execute", aiosqlite.Cursor._execute)  # restored after the test
    close_failed_cursors()
    asyncio.run(check_waiting_writer_gets_lock(tmp_path / "prefect.db"))
