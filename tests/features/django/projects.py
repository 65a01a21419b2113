"""Throw-away Django projects, in which tests run `manage.py` or pytest-django.

    def test_it(make_project):                     # fixtures of conftest.py; `project` is one on SQLite
        project = make_project("postgres")         # or "sqlite", "mysql"
        project.settings('STREAMFW = {"brokers": {"default": {"url": "django://"}}}')
        project.write({"shop/handlers.py": "..."})
        project.manage("migrate", "--run-syncdb")
        assert project.sql("select count(*) from shop_order") == [(0,)]

A project has the module `settings`, and the application `shop` with the model `Order(item, shipped)` and no migrations.
"""

import os
import sqlite3
import subprocess
import sys
import textwrap
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import psutil
import psycopg

from tests.services.mysql import MySql
from tests.services.postgres import Postgres

MANAGE = """
import os
import sys

if __name__ == "__main__":
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "settings")
    from django.core.management import execute_from_command_line

    execute_from_command_line(sys.argv)
"""
SETTINGS = """
SECRET_KEY = "for tests"
USE_TZ = True
TIME_ZONE = "UTC"
ROOT_URLCONF = "shop.urls"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = ["shop", "streamfw.integrations.django"]
"""
PYMYSQL = """
import pymysql

pymysql.version_info = (2, 2, 1, "final", 0)  # Django asks for the version of mysqlclient
pymysql.install_as_MySQLdb()
"""
MODELS = """
from django.db import models


class Order(models.Model):
    item = models.CharField(max_length=100, default="")
    shipped = models.BooleanField(default=False)
"""


class Project:
    """A project in `path`, on this database. None: on the SQLite file `db.sqlite3`."""

    def __init__(self, path: Path, server: Postgres | MySql | None = None) -> None:
        self.path, self.server = path, server
        self.write({"manage.py": MANAGE, "settings.py": SETTINGS, "shop/__init__.py": "", "shop/models.py": MODELS})
        self.write({"shop/urls.py": "urlpatterns = []", "pytest.ini": "[pytest]\npython_files = test*.py\n"})
        if isinstance(server, MySql):
            self.settings(PYMYSQL)
        self.settings(f"DATABASES = {{'default': {self.database!r}}}")

    @property
    def database(self) -> dict[str, object]:
        """Its entry of `DATABASES`."""
        server = self.server
        if server is None:
            return {"ENGINE": "django.db.backends.sqlite3", "NAME": str(self.path / "db.sqlite3")}
        engine = "django.db.backends.mysql" if isinstance(server, MySql) else "django.db.backends.postgresql"
        place = {"HOST": server.host, "PORT": server.port, "NAME": server.database}
        return {"ENGINE": engine, "USER": server.user, "PASSWORD": server.password, **place}

    @property
    def url(self) -> str:
        """The URL that repeats its database."""
        if self.server is None:
            return f"sqlite:///{self.path / 'db.sqlite3'}"
        return self.server.url if isinstance(self.server, MySql) else self.server.dsn

    def write(self, files: Mapping[str, str]) -> None:
        """Create or replace files. Their text may be indented."""
        for name, text in files.items():
            (self.path / name).parent.mkdir(parents=True, exist_ok=True)
            (self.path / name).write_text(textwrap.dedent(text))

    def settings(self, lines: str) -> None:
        """Add lines to the end of its settings."""
        with (self.path / "settings.py").open("a") as file:
            file.write(f"{textwrap.dedent(lines)}\n")

    def manage(self, *arguments: str, code: int | None = 0, env: Mapping[str, str] | None = None) -> str:
        """Run `manage.py`, check its exit code unless `code` is None, and return all its output."""
        return self.python("manage.py", *arguments, code=code, env=env)

    def pytest(self, *arguments: str, code: int | None = 0, env: Mapping[str, str] | None = None) -> str:
        """Run pytest with pytest-django."""
        return self.python("-m", "pytest", "-q", "-p", "no:cacheprovider", *arguments, code=code, env=env)

    def script(self, text: str, *, code: int | None = 0, env: Mapping[str, str] | None = None) -> str:
        """Run Python code after Django's setup."""
        self.write({"script.py": f"import django\ndjango.setup()\n{textwrap.dedent(text)}"})
        return self.python("script.py", code=code, env=env)

    def python(self, *arguments: str, code: int | None = 0, env: Mapping[str, str] | None = None) -> str:
        """Run Python in the project."""
        with self._started(arguments, subprocess.PIPE, env) as process:
            output: str = process.communicate()[0]
        assert code in (None, process.returncode), f"exit code {process.returncode}:\n{output}"
        return output

    @contextmanager
    def running(
        self, *arguments: str, log: str = "worker.log", env: Mapping[str, str] | None = None
    ) -> Iterator[subprocess.Popen[str]]:
        """Run `manage.py` in the background, with its output in the file `log`. Kill what is left at the end."""
        with (self.path / log).open("a") as file, self._started(("manage.py", *arguments), file.fileno(), env) as one:
            yield one

    @contextmanager
    def _started(
        self, arguments: tuple[str, ...], output: int, env: Mapping[str, str] | None
    ) -> Iterator[subprocess.Popen[str]]:
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("STREAMFW_", "PYTEST_"))}
        variables = {**inherited, "DJANGO_SETTINGS_MODULE": "settings", "PYTHONUNBUFFERED": "1", **(env or {})}
        with subprocess.Popen(
            [sys.executable, *arguments],
            cwd=self.path,
            env=variables,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            text=True,
        ) as process:
            try:
                yield process
            finally:
                if process.poll() is None:
                    for one in [*psutil.Process(process.pid).children(recursive=True), process]:
                        with suppress(psutil.NoSuchProcess):
                            one.kill()

    def sql(self, statement: str) -> list[tuple]:
        """Execute and commit a statement in its real database, and return the rows."""
        if isinstance(self.server, MySql):
            return self.server.sql(statement)
        if self.server is None:
            with closing(sqlite3.connect(self.path / "db.sqlite3", timeout=30, isolation_level=None)) as connection:
                return connection.execute(statement).fetchall()
        with psycopg.connect(self.server.dsn, autocommit=True) as session:
            cursor = session.execute(statement)
            return cursor.fetchall() if cursor.description else []
