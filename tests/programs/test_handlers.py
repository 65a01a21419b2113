"""Each kind of handler gets an everyday model, in a process that has never seen such a value."""

import pytest

KINDS = ["coroutine", "blocking", "child", "batch", "method", "callable_object", "decorated", "decorated_by_class"]


@pytest.fixture(params=["evaluated", "postponed"])
def annotations(request):
    return request.param


@pytest.fixture
def sent(project, sqlite, annotations):
    """Publishes the orders, and is their text."""
    project.add("orders", postponed=annotations == "postponed")
    project.add("handlers", postponed=annotations == "postponed")
    return project.run("python", "send.py").splitlines()


@pytest.mark.cases("slice", kind=["coroutine", "batch"], annotations="evaluated")
@pytest.mark.cases("slice", kind=["child", "decorated_by_class"], annotations="postponed")
@pytest.mark.parametrize("kind", KINDS)
def test_a_handler_gets_what_was_published(project, sent, kind):
    worker = project.start("python", f"{kind}.py")
    assert worker.stop_after(lines=2) == sent


@pytest.mark.cases("slice", annotations="postponed")
def test_a_transactional_handler_stores_what_was_published(project, sqlite, sent):
    def shipments():
        return [text for (text,) in sqlite.execute("select * from shipment order by rowid")]

    sqlite.execute("create table shipment (description text)")
    worker = project.start("python", "transaction.py")
    worker.until(lambda: len(shipments()) >= 2)
    worker.stop()
    assert shipments() == sent
