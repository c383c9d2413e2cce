"""The names in the fronts of the data engine are what they claim to be, whatever was imported before."""

import importlib
import pkgutil

import pytest

FRONTS = ("copies", "retention", "snapshots", "snapshots.catalog", "snapshots.database", "snapshots.verify")


@pytest.mark.parametrize("name", FRONTS)
def test_each_name_can_be_imported_and_no_module_replaces_it(name: str) -> None:
    front = importlib.import_module(f"tasks.data.{name}")
    # Importing a module sets the attribute of its package that has the module's name.
    assert not {module.name for module in pkgutil.iter_modules(front.__path__)}.intersection(front.__all__)
    assert all(getattr(front, public_name) is not None for public_name in front.__all__)
