"""The mistakes of a newcomer get a short error, whose remedy works."""

import pytest


@pytest.fixture(autouse=True)
def programs(project):
    project.add("first_mistakes")


def errors_of(project, *arguments):
    process = project.start("python", *arguments)
    process.wait(1)
    return process.errors


def test_a_body_that_is_too_deep_to_decode_is_refused_at_the_publish(project):
    refusal, *lengths = project.run("python", "deep.py").splitlines()
    assert "nested too deeply" in refusal
    assert lengths == ["1", "60000", "1"]


def test_a_missing_extra_is_not_buried_in_a_traceback(project):
    errors = errors_of(project, "without_extra.py")
    assert "pip install 'streamfw[kafka]'" in errors
    assert "importlib" not in errors
    assert "assembly" not in errors


def test_a_session_under_a_test_app(project):
    project.use_broker("memory://")
    errors = errors_of(project, "billing_under_test.py", "plain")
    assert "under tests 'db' is replaced by memory" in errors
    for remedy in ("transaction", "live"):
        assert f"{remedy}=" in errors
        assert project.run("python", "billing_under_test.py", remedy) == "billed 1\n"


def test_the_groups_of_an_app_with_a_store(project):
    project.use_broker("sqlite:///events.db")
    lines = project.run("streamfw", "create-groups", "billing:app").splitlines()
    assert [line.partition(" on ")[0] for line in lines] == ["Group 'shop' of 'orders'", "The outbox"]
