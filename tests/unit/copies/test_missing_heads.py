"""What is said about the copies whose writes a cluster lacks, or may lack."""

import pytest

from tasks.base.copy_id import CopyId
from tasks.data.copies import DataCopy, MissingData

RESTORED_BY_HAND = DataCopy(CopyId("current"), "backup", "new-cluster", 1, 50, 0.0)
OLDER = DataCopy(CopyId("older"), "backup", "old-cluster", 1, 20, 0.0)
NEWER = DataCopy(CopyId("newer"), "backup", "other-cluster", 1, 80, 0.0)


@pytest.mark.parametrize(
    ("heads", "statement"),
    [
        ([OLDER], f"may lack writes that are in {OLDER.description}"),
        ([NEWER], f"lacks writes that are in {NEWER.description}"),
        (
            [OLDER, NEWER],
            f"lacks writes that are in {NEWER.description}, and may lack writes that are in {OLDER.description}",
        ),
    ],
    ids=["older", "newer", "both"],
)
def test_a_copy_that_may_have_been_restored_is_not_called_missing(heads: list[DataCopy], statement: str) -> None:
    assert MissingData(tuple(heads), RESTORED_BY_HAND).description.startswith(f"the cluster {statement}: ")
