"""New code enqueues Django's tasks while an old worker still runs."""

import json
import shutil

import pytest

DJANGO = ("python", "-m", "django")
SQLITE = {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db", "OPTIONS": {"transaction_mode": "IMMEDIATE"}}
WAITING = ["READY 0 False [] None"] * 3
DONE = ["SUCCESSFUL 1 True [] notified in attempt 1"] * 2 + ["SUCCESSFUL 1 True [] rendered for notify"]


def set_up(project, database):
    project.add("rolling_deploy")
    project.variables |= {"DJANGO_SETTINGS_MODULE": "settings", "DATABASE": json.dumps(database), "RELEASE": "new"}
    project.run(*DJANGO, "migrate")


def results(project, ids):
    return project.run("python", "web.py", "show", *ids).splitlines()


def has_given_back(worker):
    return worker.errors.count("waits up to an hour for a worker that has its task") >= 3


def finish_the_deploy(project, old_worker):
    ids = project.run("python", "web.py", "enqueue").split()
    old_worker.until(lambda: has_given_back(old_worker))
    old_worker.stop()
    assert results(project, ids) == WAITING
    assert project.run("python", "web.py", "render").split() == ids[-1:], "the unique call still waits"
    shown = project.run(*DJANGO, "streamfw", "jobs", "show", ids[0])
    assert "during a deploy" in shown
    assert "attempt 1 on" not in shown
    assert "requeue" not in old_worker.errors
    new_worker = project.start(*DJANGO, "streamfw", "run")
    new_worker.until(lambda: not any(line.startswith(("READY", "RUNNING")) for line in results(project, ids)))
    new_worker.stop()
    assert results(project, ids) == DONE


def test_on_sqlite_while_the_files_of_the_old_worker_are_replaced(project):
    set_up(project, SQLITE)
    worker = project.start(*DJANGO, "streamfw", "run", RELEASE="old")
    worker.until(lambda: "runs with" in worker.errors)
    shutil.copytree(project.folder / "new", project.folder / "old", dirs_exist_ok=True)
    finish_the_deploy(project, worker)
    assert "cannot import name 'notify'" in worker.errors
    assert 'reports.py", line 3' in worker.errors


@pytest.mark.postgres
def test_on_postgres(project, sql, database):
    set_up(project, {"ENGINE": "django.db.backends.postgresql", **login_of(database)})
    finish_the_deploy(project, project.start(*DJANGO, "streamfw", "run", RELEASE="old"))


@pytest.mark.mysql
@pytest.mark.repetition
def test_on_mysql(project, mysql):
    project.variables["PYTHONPATH"] = str(project.folder)
    (project.folder / "sitecustomize.py").write_text("import pymysql\npymysql.install_as_MySQLdb()")
    set_up(project, {"ENGINE": "django.db.backends.mysql", **login_of(mysql)})
    finish_the_deploy(project, project.start(*DJANGO, "streamfw", "run", RELEASE="old"))


def login_of(server):
    place = {"HOST": server.host, "PORT": server.port, "NAME": server.database}
    return place | {"USER": server.user, "PASSWORD": server.password}
