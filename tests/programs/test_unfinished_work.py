"""A handler's threads, cancellations and results never outlast its transaction in silence, and never block it."""

from contextlib import closing

import pytest

from streamfw import App
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import Jobs
from tests.helpers import PATIENCE

pytestmark = pytest.mark.postgres


@pytest.fixture
def events(project, sql, database):
    project.add("unfinished_work")
    app = App(name="shop", broker=database.dsn, components=[Jobs("pages", "exports")])
    with closing(SyncApp(app, subscribe=False, wait=PATIENCE)) as events:
        yield events


def test_threads_and_steps(project, sql, events):
    sql.execute("create table account as select 0 as balance")
    events.publish("payments", 10, key="payment")
    events.publish_many("prices", [1, 2], key="tea")
    events.publish("orders", 1)

    worker = project.start("streamfw", "run", "threads:app")
    worker.until(lambda: "the handler called App.publish() without awaiting it" in worker.errors)
    lines = worker.stop_after(lines=4)
    assert [line for line in lines if "price" in line] == ["price 1", "price 2"]
    assert [line for line in lines if "price" not in line] == ["audited", "payment timed out"]
    assert sql.execute("select balance from account").fetchall() == [(1,)]


def test_cancellations(project, events):
    events.jobs.publish_all("pages", range(4), then="books")
    for order, refund in (("order-7", "order-7.refund"), ("order-8", "order-8")):
        events.publish("exports", 1, message_id=order)
        events.publish("refunds", order, message_id=refund)

    lines = project.start("streamfw", "run", "sets:app").stop_after(lines=3)
    assert sorted(lines) == ["cancelled", "order-7.refund failed", "order-8 failed"]
    assert [events.jobs.get(order).state for order in ("order-7", "order-8")] == ["waiting", "waiting"]


def test_a_result_for_another_broker_needs_a_store(project, events):
    check = project.start("streamfw", "check", "results:app")
    assert "App(store='default')" in check.wait(code=1) + check.errors
    project.run("streamfw", "check", "results:app", STREAMFW_STORE="default")
