"""A service on psycopg, without SQLAlchemy, stores all of a message's work or none. Its test app agrees."""

from contextlib import closing

import pytest

from streamfw import App
from streamfw.integrations.sync import SyncApp
from tests.helpers import PATIENCE

pytestmark = [pytest.mark.postgres, pytest.mark.parametrize("module", ["blocking", "awaiting"])]

SUCCEEDING = ["settings", "none", "commit", "savepoints", "read and rollback"]
FAILING = ["earlier connection", "commit and fail", "rollback", "close", "caught error"]
FAILING += [
    "function and close",
    "publish and close",
    "publish and rollback",
    "other work and rollback",
    "swallowed error",
]
FAILING += ["publish in stream", "publish in copy", "publish in pipeline"]
ENTRIES = sorted(["kept", *SUCCEEDING, *(f"receipt: {habit}" for habit in SUCCEEDING)])


@pytest.fixture(autouse=True)
def shop(project, sql):
    project.add("plain_driver")
    sql.execute("create table entry (entry text)")
    sql.execute("create function store(text) returns void language sql as 'insert into entry values ($1)'")


def entries(sql):
    return sorted(entry for (entry,) in sql.execute("select entry from entry"))


def test_on_postgres(project, sql, database, module):
    with closing(SyncApp(App(broker=database.dsn), subscribe=False, wait=PATIENCE)) as events:
        for habit in [*SUCCEEDING, *FAILING, "hidden commit"]:
            events.publish("orders", habit)
    worker = project.start("streamfw", "run", f"{module}:app", "--until-empty", PYTHONWARNINGS="error")
    worker.wait()
    assert "ResourceWarning" not in worker.errors
    assert "call commit() first" in worker.errors
    assert "publish after that block" in worker.errors
    assert entries(sql) == ENTRIES


def test_in_a_test_app(project, sql, module):
    dead_letters = project.run("python", "in_a_test_app.py", module, *SUCCEEDING, *FAILING)
    assert int(dead_letters) == len(FAILING)
    assert entries(sql) == ENTRIES
