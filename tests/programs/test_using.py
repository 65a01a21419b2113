"""A publish with `using=` writes through the program's own driver. Only what is committed arrives, and unchanged."""

import pytest

from streamfw import App, Message, subscriber
from tests.helpers import eventually

RECEIPT = b"\x89PNG\x00 '\\ %s $1 ?"
COMMITTED = [(RECEIPT, "O'Neil\\ %s $1 ü", '100% "tea" {a,b} \'\\'), (b"", None, None), (RECEIPT, None, None)]
CASES = [
    ("postgres", "asyncpg", ""),
    ("postgres", "async_driver", "psycopg"),
    ("postgres", "blocking_driver", "psycopg"),
    ("postgres", "blocking_driver", "psycopg2"),
    ("postgres", "async_session", "postgresql+asyncpg://"),
    ("postgres", "session", "postgresql+psycopg2://"),
    ("postgres", "django", ""),
    ("sqlite", "async_driver", "aiosqlite"),
    ("sqlite", "blocking_driver", "sqlite3"),
    ("sqlite", "session", "sqlite:///shop.db"),
    ("mysql", "async_driver", "asyncmy"),
    ("mysql", "blocking_driver", "pymysql"),
]


@pytest.fixture
def url(request, project, migrated, server):
    if server == "postgres":
        database = request.getfixturevalue("database")
        project.use_postgres(database)
        return database.dsn
    if server == "mysql":
        mysql = request.getfixturevalue("mysql")
        login = "".join(f"{name}={getattr(mysql, name)}\n" for name in ["host", "port", "user", "password", "database"])
        (project.folder / "my.cnf").write_text(f"[client]\n{login}")
        return mysql.url
    return f"sqlite:///{project.folder}/shop.db"


@pytest.mark.cases("slice", argument="sqlite3")
@pytest.mark.parametrize(("server", "library", "argument"), CASES)
async def test_only_committed_messages_arrive(project, url, library, argument):
    received = []

    @subscriber("receipts")
    async def file(message: Message) -> None:
        received.append((message.body, message.key, message.headers.get("note")))

    project.add("using")
    project.use_broker(url)
    if library == "django":
        project.add("django_on_postgres")
        project.variables["DJANGO_SETTINGS_MODULE"] = "settings"
    project.run("python", f"with_{library}.py", argument)

    async with App(file, name="shop", broker=url).running():
        await eventually(lambda: len(received) >= len(COMMITTED))
    assert received == COMMITTED
