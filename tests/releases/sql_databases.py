"""Empty databases for tests, and the definitions of their tables."""

import sqlite3
from contextlib import closing

import psycopg

from streamfw import App


def database_of(kind, request):
    """Return the URL of an empty database, that URL without migrations, and a function that connects."""
    if kind == "sqlite":
        path = request.getfixturevalue("tmp_path") / "q.db"
        return f"sqlite:///{path}", None, lambda: sqlite3.connect(path)
    if kind == "mysql":
        mysql = request.getfixturevalue("mysql")
        return mysql.url, f"{mysql.url}?auto_migrate=false", lambda: mysql.connect(autocommit=False)
    dsn = request.getfixturevalue("database").dsn
    return f"{dsn}{'&' if '?' in dsn else '?'}auto_migrate=true", dsn, lambda: psycopg.connect(dsn)


class Sqlite:
    def __init__(self, path):
        self.path, self.url = path, f"sqlite:///{path}"

    def sql(self, statement):
        with closing(sqlite3.connect(self.path)) as connection:
            return connection.execute(statement).fetchall()


def texts(database):
    """Return the definitions of tables and indexes, as the database shows them."""
    if isinstance(database, Sqlite):
        return dict(database.sql("select name, sql from sqlite_master where sql is not null"))
    names = [name for (name,) in database.sql("show tables")]
    return {name: database.sql(f"show create table {name}")[0][1] for name in names}


def words(database):
    """The same without the order of columns and without white space, which depend on when a column was added."""
    return {name: sorted(sql.replace(",", " ").split()) for name, sql in texts(database).items()}


async def publish(database, *numbers):
    async with App(broker=database.url).running() as app:
        for number in numbers:
            await app.publish("q", number)
