"""Record the progress that downloads, uploads and copies publish."""

from collections.abc import Iterator
from contextlib import contextmanager

from tasks.base.output.progress import ProgressEvent, subscribe_to_progress


@contextmanager
def record_transfers() -> Iterator[dict[str, tuple[int, int | None]]]:
    """Yield the final amount and the total of each transfer that ends while the block runs, by its activity."""
    transfers: dict[str, tuple[int, int | None]] = {}

    def record(event: ProgressEvent) -> None:
        if event.transfer and event.transfer.finished:
            transfers[str(event.text)] = (event.transfer.done, event.transfer.total)

    with subscribe_to_progress(record):
        yield transfers
