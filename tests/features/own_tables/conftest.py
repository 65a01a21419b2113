"""`db` runs a test on each database, and with `form` in each of its forms. See also `kit.without`."""

import pytest

from .kit import DATABASES, JOB


def pytest_generate_tests(metafunc):
    has_own_db = metafunc.definition.path.parent.name == "postgres"
    if "db" not in metafunc.fixturenames or has_own_db:
        return
    forms = "form" in metafunc.fixturenames
    cells = [(name, form) for name, kind in DATABASES.items() for form in (kind.forms if forms else ["lease"])]
    wanted = getattr(metafunc.function, "runs_on", lambda cell: True)
    cells = [cell if forms else cell[0] for cell in cells if wanted(cell)]
    metafunc.parametrize("db,form" if forms else "db", cells, indirect=["db"])


@pytest.fixture
def db(request, tmp_path):
    """A new database with the tables `job` and `effect`."""
    if request.param == "postgres":
        databases = request.getfixturevalue("databases")
        place = databases.create(migrated=True)
    else:
        place = request.getfixturevalue("mysql") if request.param == "mysql" else tmp_path / "shop.db"
    with DATABASES[request.param](place) as made:
        made.run(JOB)
        yield made
    if request.param == "postgres":
        databases.drop(place)
