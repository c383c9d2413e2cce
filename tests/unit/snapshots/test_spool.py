"""The file that buffers a snapshot for slow stores."""

import threading

from hypothesis import given
from hypothesis import strategies as st

from tasks.data.snapshots.capture.spool import SpoolFile


@given(st.lists(st.binary(max_size=400_000), max_size=12))
def test_early_and_late_readers_get_all_bytes(blocks: list[bytes]) -> None:
    spool = SpoolFile()
    early_reads: list[bytes] = []
    early_reader = threading.Thread(target=lambda: early_reads.append(b"".join(spool.read(lambda: True))))
    early_reader.start()
    for block in blocks:
        spool.append(block)
    spool.finish()
    early_reader.join()
    late_data = b"".join(spool.read(lambda: True))
    spool.close()
    assert early_reads == [late_data] == [b"".join(blocks)]


def test_a_read_ends_when_its_callback_returns_false() -> None:
    spool = SpoolFile()
    spool.append(bytes(3 << 20))
    answers = iter([True, True, False])
    assert len(b"".join(spool.read(lambda: next(answers)))) == 2 << 20
    callback_results = iter([True, True, True, True, False, False])
    assert len(b"".join(spool.read(lambda: next(callback_results)))) == 3 << 20
