"""Each program that can host an app runs one, as the manual describes it."""

import json

import httpx
import pytest

from tests.helpers import PATIENCE

ID = "0195f3a2-7c1e-4b6d-9a58-2f1c0d3e4b5a"
ORDER = {"id": ID, "total": "19.90", "placed_at": "2026-03-01T09:30:00.25+01:00", "delivery": "courier"}
TOO_DEAR = ORDER | {"total": "250"}  # the views fail after they have published it


@pytest.fixture(autouse=True)
def orders(project):
    project.add("orders")


def post(server, order):
    return httpx.post(f"{server.address()}/orders", json=order, timeout=PATIENCE, trust_env=False)


def test_a_script(project, sqlite):
    project.add("script")
    project.run("streamfw", "publish", "orders", json.dumps(ORDER))
    worker = project.start("python", "shop.py")
    assert worker.stop_after(lines=1) == [f"Invoice(order=UUID('{ID}'), tax=Decimal('3.98'))"]


def test_the_command_run_with_two_processes(project, sqlite):
    project.add("command")
    sent = project.run("python", "send.py").splitlines()
    worker = project.start("streamfw", "run", "shop:create_app", "--workers", "2")
    assert sorted(worker.stop_after(lines=2)) == sorted(sent)


def test_fastapi_under_uvicorn(project, sqlite):
    project.add("fastapi_shop")
    sqlite.execute("create table sale (total text)")
    sent = project.run("python", "send.py").splitlines()
    server = project.start("uvicorn", "web:api", "--port", "0", "--no-access-log")
    server.until(lambda: server.output.splitlines() == sent)  # before FastAPI has validated any order

    assert post(server, TOO_DEAR).status_code == 402
    taken = post(server, ORDER).raise_for_status().json()
    assert server.stop_after(lines=3) == [*sent, taken]
    assert sqlite.execute("select * from sale").fetchall() == [("19.90",)]


def test_flask_beside_the_command_run(project, sqlite):
    project.add("flask_shop")
    project.add("command")
    server = project.start("flask", "--app", "web", "run", "--port", "0")
    taken = post(server, ORDER).raise_for_status().text
    server.stop()

    worker = project.start("streamfw", "run", "shop:app")
    assert worker.stop_after(lines=1) == [taken]


def test_django(project, sqlite):
    def steps():
        return sqlite.execute('select name, "order" from shop_step order by id').fetchall()

    project.add("django_shop")
    project.use_broker("django://")
    project.run("python", "manage.py", "migrate", "--run-syncdb")
    server = project.start("python", "manage.py", "runserver", "127.0.0.1:0", "--noreload")
    assert post(server, TOO_DEAR).status_code == 403
    taken = post(server, ORDER).raise_for_status().text
    server.stop()

    worker = project.start("python", "manage.py", "streamfw", "run", "shop.handlers:app")
    worker.until(lambda: len(steps()) >= 3)
    worker.stop()
    assert steps() == [("taken", taken), ("shipped", taken), ("notified", taken)]


def test_the_test_runner_of_django(project):
    project.add("django_shop")
    tests = project.start("python", "manage.py", "test")
    tests.wait()
    assert "Ran 2 tests" in tests.errors
    assert not (project.folder / "shop.db").exists()


def test_pytest_with_django(project):
    project.add("django_shop")
    assert "2 passed" in project.run("pytest", "shop/tests.py", "--ds", "shop.settings", "-o", "pythonpath=.")
    assert not (project.folder / "shop.db").exists()


def test_pytest_with_a_test_app(project):
    project.add("tested_shop")
    project.use_broker("sqlite:///shop.db")
    output = project.run("pytest")
    assert "2 passed" in output
    assert "streamfw-" in output.partition("plugins: ")[2].splitlines()[0]
    assert not (project.folder / "shop.db").exists()
