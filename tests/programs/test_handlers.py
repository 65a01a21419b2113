"""Each kind of handler gets an everyday model, in a process that has never seen such a value."""

import shutil

import pytest

from .project import Project

KINDS = ["coroutine", "blocking", "child", "batch", "method", "callable_object", "decorated", "decorated_by_class"]


@pytest.fixture(params=["evaluated", "postponed"])
def annotations(request):
    return request.param


@pytest.fixture(scope="module")
def published(tmp_path_factory):
    """A broker's file in which two orders wait, and their text. All cases share the cost of that process."""
    sender = Project(tmp_path_factory.mktemp("sender"))
    sender.add("orders")
    sender.use_broker("sqlite:///shop.db")
    try:
        return sender.folder, sender.run("python", "send.py").splitlines()
    finally:
        sender.close()


@pytest.fixture
def sent(project, published, annotations):
    """Gives the project its handlers and the waiting orders, and is the text of those."""
    folder, lines = published
    for path in folder.glob("shop.db*"):
        shutil.copy(path, project.folder)
    project.use_broker("sqlite:///shop.db")
    project.add("orders", postponed=annotations == "postponed")
    project.add("handlers", postponed=annotations == "postponed")
    return lines


@pytest.mark.cases("slice", kind=["coroutine", "batch"], annotations="evaluated")
@pytest.mark.cases("slice", kind=["child", "decorated_by_class"], annotations="postponed")
@pytest.mark.parametrize("kind", KINDS)
def test_a_handler_gets_what_was_published(project, sent, kind):
    worker = project.start("python", f"{kind}.py")
    assert worker.stop_after(lines=2) == sent


@pytest.mark.cases("slice", annotations="postponed")
def test_a_transactional_handler_stores_what_was_published(project, sent, sqlite):
    def shipments():
        return [text for (text,) in sqlite.execute("select * from shipment order by rowid")]

    sqlite.execute("create table shipment (description text)")
    worker = project.start("python", "transaction.py")
    worker.until(lambda: len(shipments()) >= 2)
    worker.stop()
    assert shipments() == sent
