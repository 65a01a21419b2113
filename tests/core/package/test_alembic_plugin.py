"""The entry point for Alembic suits each way in which Alembic loads one."""

from importlib.metadata import entry_points
from types import ModuleType

import pytest


@pytest.mark.slow
def test_the_entry_point_is_a_module_and_a_collection_of_modules():
    loaded = entry_points(group="alembic.plugins")["alembic.autogenerate.streamfw"].load()
    assert isinstance(loaded, ModuleType)  # otherwise Alembic 1.21 warns
    assert list(loaded) == [loaded]  # otherwise Alembic 1.18 and 1.19 cannot be imported
