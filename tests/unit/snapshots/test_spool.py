from __future__ import annotations

import threading

from hypothesis import given
from hypothesis import strategies as st

from tasks.snapshots.backup.spool import SpoolFile


@given(st.lists(st.binary(max_size=400_000), max_size=12))
def test_readers_get_all_at_their_own_speed(blocks: list[bytes]) -> None:
    spooled = SpoolFile()
    found: list[bytes] = []
    early = threading.Thread(target=lambda: found.append(b"".join(spooled.read(lambda: True))))
    early.start()
    for block in blocks:
        spooled.append(block)
    spooled.finish()
    early.join()
    late = b"".join(spooled.read(lambda: True))
    spooled.close()
    assert found == [late] == [b"".join(blocks)]


def test_a_reader_that_is_not_wanted_any_more_ends() -> None:
    spooled = SpoolFile()
    spooled.append(bytes(3 << 20))
    wanted = iter([True, True, False])
    assert len(b"".join(spooled.read(lambda: next(wanted)))) == 2 << 20
    waiting = iter([True, True, True, True, False, False])
    assert len(b"".join(spooled.read(lambda: next(waiting)))) == 3 << 20
