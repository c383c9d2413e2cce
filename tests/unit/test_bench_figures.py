"""The page that `make bench` writes."""

from pathlib import Path

from tests.support.bench.figures import INTRODUCTION, Figure, publish_figure


def test_a_figure_replaces_only_its_own_section(tmp_path: Path) -> None:
    page = tmp_path / "performance.md"
    page.write_text(INTRODUCTION)
    publish_figure(Figure("Restore", "1 GB", {"first try": [9.0]}), page)
    publish_figure(Figure("Backup", "1 GB", {"backup": [1.0]}), page)
    publish_figure(Figure("Restore", "2 GB", {"restore": [3.0, 4.0, 8.0]}, {"copy": [2.0]}, {"not run": []}), page)
    assert [
        line for line in page.read_text().splitlines() if line.startswith(("## ", "| etcd", "| floor", "| in"))
    ] == [
        "## Backup",
        "| etcd-flows | backup | 1.0 | 1.0 to 1.0 | 1 | 1.00 × |",
        "## Restore",
        "| etcd-flows | restore | 4.0 | 3.0 to 8.0 | 3 | 1.00 × |",
        "| floor | copy | 2.0 | 2.0 to 2.0 | 1 | 0.50 × |",
    ]
