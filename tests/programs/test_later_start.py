"""A `SyncApp` starts the app for its first publish, and a lifespan for a whole module. Later starts take it over."""

import pytest


@pytest.fixture(autouse=True)
def shop(project):
    project.add("later_start")


def test_run_after_a_publish(project, sqlite):
    assert project.start("python", "publish_then_run.py").stop_after(lines=1) == ["shipped 1"]


def test_run_while_a_thread_publishes(project, sqlite):
    shipped = project.start("python", "publish_beside_run.py").stop_after(lines=200)
    assert shipped == [f"shipped {order}" for order in range(200)]


def test_the_options_of_a_command_after_a_publish(project, sqlite):
    printed = project.run("streamfw", "run", "at_import:app", "--only", "ship", "--until-empty")
    assert printed.splitlines() == ["shipped 1"]


def test_tests_do_not_depend_on_their_order(project, sqlite):
    assert "7 passed" in project.run("pytest")


def test_a_lifespan_in_a_fork_after_a_publish(project):
    project.use_broker("memory://")
    assert project.run("python", "-Wignore", "preloaded.py") == "shipped 2\n"
