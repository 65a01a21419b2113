"""Each field type arrives as its library decodes it, in processes that have not yet made a value of that type."""

import pytest


@pytest.mark.parametrize(
    ("library", "container", "answer"),
    [
        pytest.param("pydantic", "model", "reply", marks=pytest.mark.slice),
        ("pydantic", "dataclass", "result"),
        ("pydantic", "TypedDict", "reply"),
        ("pydantic", "list", "result"),
        ("pydantic", "optional", "reply"),
        ("pydantic", "union", "result"),
        ("msgspec", "model", "result"),
        ("msgspec", "dataclass", "reply"),
        ("msgspec", "TypedDict", "result"),
        ("msgspec", "list", "reply"),
        ("msgspec", "optional", "result"),
        ("msgspec", "union", "reply"),
    ],
)
def test_a_body_and_its_answer_arrive_equal(project, library, container, answer):
    project.add("bodies")
    project.use_broker("sqlite:///queues.db")
    project.variables |= {"LIBRARY": library, "CONTAINER": container, "ANSWER": answer}
    expected = sorted(project.run("python", "expected.py").splitlines())
    assert len(expected) > 40

    worker = project.start("python", "worker.py")
    worker.until(lambda: "shop runs with" in worker.errors)
    client = project.start("python", "client.py")
    client.until(lambda: len(client.output.splitlines()) >= len(expected) or "DecodeError" in worker.errors)
    assert "DecodeError" not in worker.errors, worker.errors
    assert sorted(client.wait().splitlines()) == expected
    assert sorted(worker.stop().splitlines()) == expected


@pytest.mark.parametrize(
    ("library", "container", "route"),
    [("pydantic", "model", "body"), ("pydantic", "dataclass", "reply"), ("msgspec", "union", "result")],
)
def test_each_type_is_the_first_of_a_process(project, library, container, route):
    project.add("bodies")
    project.use_broker("memory://")
    project.variables |= {"LIBRARY": library, "CONTAINER": container, "ROUTE": route}
    expected = project.run("python", "expected.py").splitlines()

    program = project.start("python", "alone.py")
    for count in range(1, len(expected) + 1):
        program.until(lambda count=count: program.output.count("\n") >= count)
    assert program.wait().splitlines() == expected


def test_a_reply_has_the_type_of_its_own_request(project):
    project.add("reply_types")
    project.use_broker("memory://")
    assert project.run("python", "shop.py").splitlines() == [
        "Cat(name='Rex') True",
        "Dog(name='Rex') True",
        "Cat(name='Rex') True",
        "Cat(name=b'Rex') True",
        "Cat(name='Rex') True",
    ]
