"""The commands and checks on which deploy scripts rely tell the truth about our tables, tasks and threads."""

from collections.abc import Callable

import pytest

from .projects import Project

pytestmark = pytest.mark.slow

TASKS = 'TASKS = {"default": {"BACKEND": "streamfw.integrations.django.tasks.Backend"}}'
COMMANDS = """
import io
from django.core.management import CommandError, call_command
from django.db import connection


def manage(line, code=0):
    out, ended = io.StringIO(), 0
    try:
        call_command(*line.split(), stdout=out, stderr=out)
    except SystemExit as end:
        ended = end.code
    except CommandError as error:
        ended = 1
        out.write(str(error))
    assert ended == code, (line, ended, out.getvalue())
    return out.getvalue()


def assert_behind(behind):
    manage("migrate --check", behind)
    manage("migrate streamfw --check", behind)
    for plan in manage("migrate --plan"), manage("migrate --plan --check", behind), manage("migrate streamfw --plan"):
        assert ("streamfw.tables" in plan, "No planned" in plan) == (behind, not behind), plan
    mark = "[ ]" if behind else "[X]"
    assert manage("showmigrations streamfw") == f"streamfw\\n {mark} tables\\n"
    assert f"{mark}  streamfw.tables" in manage("showmigrations --plan")
    assert ("No operations" not in manage("sqlmigrate streamfw tables")) == behind
    assert ("streamfw.W005" in manage("check --deploy --database default")) == behind
    assert "streamfw.W005" not in manage("check")
"""
FIRST_DEPLOY = """
assert_behind(1)
assert "--fake leaves them so" in manage("migrate --fake")
assert "only migrate forwards" in manage("migrate streamfw zero", 1)
assert_behind(1)
if connection.vendor == "sqlite":
    assert connection.cursor().execute("pragma journal_mode").fetchone() == ("delete",)
assert manage("migrate --verbosity 0") == ""
assert "Synchronize unmigrated app: streamfw" in manage("migrate streamfw --run-syncdb")
assert_behind(0)
"""
UPGRADE = """
def undo():
    with connection.cursor() as cursor:
        if connection.vendor == "postgresql":
            cursor.execute("drop schema streamfw cascade")
        else:
            cursor.execute("alter table streamfw_job drop column history")


undo()
assert_behind(1)
manage("migrate streamfw")
assert_behind(0)
undo()
sql = manage("sqlmigrate streamfw tables")
connection.cursor().execute(sql)
assert_behind(0)
"""
OTHER_MIGRATE = """
from django.core.management.commands import migrate


class Command(migrate.Command):
    def handle(self, *args, **options):
        self.stdout.write("of tenants")
        return super().handle(*args, **options)
"""
USES_TASKS = "import django_tasks\n"


@pytest.mark.long
@pytest.mark.cases("repetition", kind=["postgres", "mysql"])  # another database
@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mysql"])
def test_the_commands_for_migrations(make_project: Callable[[str], Project], kind: str) -> None:
    project = make_project(kind)
    project.settings(TASKS)
    project.script(COMMANDS + FIRST_DEPLOY + UPGRADE)


def test_only_tables_in_use_count_and_a_later_application_keeps_its_command(project: Project) -> None:
    project.settings('INSTALLED_APPS += ["tenants"]')
    project.write({"tenants/__init__.py": "", "tenants/management/commands/migrate.py": OTHER_MIGRATE})
    project.script(f"""{COMMANDS}
assert "of tenants" in manage("migrate --check")
assert "streamfw" not in manage("showmigrations")
manage("migrate")
connection.cursor().execute("alter table streamfw_job drop column history")
assert_behind(1)
""")


@pytest.mark.long
def test_check_names_each_module_that_cannot_be_imported(project: Project) -> None:
    modules = {
        "of_celery": "import absent",
        "site-packages/installed": f"{USES_TASKS}import absent",
        "own": f"{USES_TASKS}import absent",
        "indirect": "from . import more",
        "misspelt": "def (",
        "leaving": "raise SystemExit(0)",
    }
    names = [folder.rpartition("/")[2] for folder in modules]
    project.settings(f"{TASKS}\nINSTALLED_APPS += {names}\n__import__('sys').path.append('site-packages')")
    project.write({f"{folder}/tasks.py": text for folder, text in modules.items()})
    project.write({"indirect/more.py": modules["own"]})
    output = project.manage("check")  # this machine may only serve the web
    for name in names[:2]:
        assert f"(streamfw.W004) {name}.tasks cannot be imported, so workers run without it: ModuleNotFound" in output
    for name in names[2:]:
        assert f"(streamfw.W006) {name}.tasks cannot be imported, so no worker can start" in output
    assert "more.py, line 2" in output
    assert "streamfw.W006" in project.manage("migrate")


@pytest.mark.long
@pytest.mark.postgres
def test_a_service_names_the_database(make_project: Callable[[str], Project]) -> None:
    project = make_project("postgres")
    names = {"HOST": "host", "PORT": "port", "NAME": "dbname", "USER": "user", "PASSWORD": "password"}
    lines = [f"{name}={project.database[key]}" for key, name in names.items()]
    project.write({"services": "\n".join(["[shop]", *lines])})
    project.settings(TASKS)
    project.settings('DATABASES["default"] = {"ENGINE": "django.db.backends.postgresql"}')
    project.settings('DATABASES["default"]["OPTIONS"] = {"service": "shop"}')
    project.manage("migrate", env={"PGSERVICEFILE": "services"})
    assert project.sql("select count(*) from streamfw.job") == [(0,)]
    # A URL of an earlier release reaches the database with the name of the user, where its messages are.
    reached = project.script(
        """
        import asyncio
        import asyncpg
        from streamfw_postgres.sessions.login import Login

        async def main():
            try:
                session = await Login("postgres:///?service=shop").connect()
            except asyncpg.InvalidCatalogNameError as error:
                return print(error)
            print(await session.fetchval("select current_database()"))
            await session.close()

        asyncio.run(main())
        """,
        env={"PGSERVICEFILE": "services"},
    )
    assert project.database["USER"] in reached and project.database["NAME"] not in reached


def test_a_taken_name_of_the_broker_stops_no_command(project: Project) -> None:
    project.settings(TASKS)
    project.settings('STREAMFW = {"brokers": dict.fromkeys(("default", "tasks"), {"url": "memory://"})}')
    assert "(streamfw.W106) brokers.tasks" in project.manage("check")
