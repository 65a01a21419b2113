import pytest

from .sites import Site


@pytest.fixture
def site(request, tmp_path, migrated):
    """The database that a test names with an indirect parameter."""
    if request.param == "sqlite":
        return Site("sqlite", tmp_path / "shop.db")
    if request.param == "mysql":
        return Site("mysql", request.getfixturevalue("mysql"))
    return Site("postgresql", request.getfixturevalue("database"))
