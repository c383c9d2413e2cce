"""A class's name says which class it is, so that a search or an editor's import finds the right one."""

import ast
from collections import defaultdict
from pathlib import Path

ROOT = Path(__file__).parents[2]


def test_no_two_public_classes_of_the_product_share_a_name() -> None:
    paths_by_name = defaultdict[str, list[str]](list)
    for package in ("flows", "tasks", "deployments"):
        for path in (ROOT / package).rglob("*.py"):
            for node in ast.parse(path.read_text()).body:
                if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                    paths_by_name[node.name].append(str(path.relative_to(ROOT)))
    assert "Cluster" in paths_by_name
    assert {name: paths for name, paths in paths_by_name.items() if len(paths) > 1} == {}
