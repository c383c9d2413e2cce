"""No modules of the product import each other, not even for types or inside functions."""

from graphlib import CycleError, TopologicalSorter

import grimp
import pytest


def test_no_modules_import_each_other() -> None:
    graph = grimp.build_graph("deployments", "flows", "tasks", exclude_type_checking_imports=False, cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    assert "tasks.errors" in imports["tasks.machines.ssh.errors"]
    try:
        TopologicalSorter(imports).prepare()
    except CycleError as error:
        pytest.fail(" imports ".join(reversed(error.args[1])))
