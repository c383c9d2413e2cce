"""What the plan of a restore says about the versions of Kubernetes; ``test_kubeadm_total_loss.py`` follows it."""

import pytest

from tasks.operations.restore.notes import describe_version_difference

UPGRADE = "run `kubeadm upgrade apply v1.34.3`"


@pytest.mark.parametrize(
    ("data", "nodes", "expected_notes"),
    [
        ("1.34.3", "1.34.3", []),
        ("1.33.4 1.34.3", "1.34.3", [UPGRADE]),
        ("1.34.3", "", []),
        ("1.34.1", "1.34.3", [UPGRADE]),
        ("1.33.4", "1.34.3", [UPGRADE]),
        ("1.33.4", "1.33.4 1.34.3", [UPGRADE]),
        ("1.9.0", "1.34.3", [UPGRADE, "does not support skipping a minor version"]),
        ("1.35.0", "1.34.3", ["upgrade all nodes to 1.35.0"]),
        ("1.35.0", "1.34.3 1.35.0", ["upgrade all nodes to 1.35.0"]),
        ("", "1.34.3", ["it is unknown which version"]),
    ],
)
def test_the_plan_says_what_a_difference_means(data: str, nodes: str, expected_notes: list[str]) -> None:
    notes = list(describe_version_difference(data.split(), nodes.split()))
    assert len(notes) == len(expected_notes), notes
    assert all(part in note for part, note in zip(expected_notes, notes, strict=True)), notes
