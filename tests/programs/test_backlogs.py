"""A ledger books each payment once, whether the payments wait in a backlog or come one by one.

Only under a backlog does a commit also begin the next message's transaction, and insert its mark for the inbox.
"""

from contextlib import closing
from decimal import Decimal
from uuid import uuid4

import pytest

from streamfw import App
from streamfw.integrations.sync import SyncApp
from tests.helpers import PATIENCE

pytestmark = pytest.mark.postgres

ALWAYS = 1000
# How often the bank declines each payment. In the backlog, a failure follows a success, and another failure.
# It begins with many successes, because RabbitMQ's prefetch starts at 1, and grows only after those.
DECLINES = {
    "backlog": [0] * 12 + [0, 0, 0, 1, 0, 0, 0, ALWAYS, 1, 0] * 3,
    "one_by_one": [0, 1, ALWAYS, 0],
}
# Each pair of values occurs. Each library meets a backlog on Postgres, and one with an inbox.
CASES = [
    ("postgres", "asyncpg", "backlog"),
    ("postgres", "async_session", "backlog"),
    ("postgres", "session", "backlog"),
    ("postgres", "django", "backlog"),
    ("postgres", "session", "one_by_one"),
    ("kafka", "asyncpg", "backlog"),
    ("kafka", "async_session", "one_by_one"),
    ("kafka", "session", "backlog"),
    ("kafka", "django", "one_by_one"),
    ("rabbit", "asyncpg", "one_by_one"),
    ("rabbit", "async_session", "backlog"),
    ("rabbit", "session", "one_by_one"),
    ("rabbit", "django", "backlog"),
]


@pytest.fixture
def url(request, broker, database):
    if broker == "kafka":
        return request.getfixturevalue("kafka").url + "?create_topics=true"
    if broker == "rabbit":
        return request.getfixturevalue("rabbit").url
    return database.dsn


def entries_of(payment):
    steps = ["declined"] if payment["declines"] == ALWAYS else ["booked", "confirmed"]
    return [(step, payment["id"], payment["amount"]) for step in steps]


@pytest.mark.cases("slice", broker="postgres", library="asyncpg")
@pytest.mark.parametrize(("broker", "library", "arrival"), CASES)
def test_each_payment_is_booked_once(project, sql, database, url, broker, library, arrival):
    def ledger():
        return sql.execute("select step, payment, amount from ledger").fetchall()

    def publish(payment):
        # The inbox writes these ids into its SQL as literals. It does that only with ASCII.
        events.publish(f"{shop}.payments", payment, message_id=f"""O'Neil\\ "$1" %s {{a}}, {payment["id"]}""")
        expected.extend(entries_of(payment))

    shop = f"shop{uuid4().hex[:8]}"
    project.variables["SHOP"] = shop
    project.add("ledger")
    sql.execute("create table ledger (id bigserial primary key, step text, payment uuid, amount numeric(12, 2))")

    command = ["streamfw"]
    store = database.dsn
    if library == "django":
        project.add("django_on_postgres")
        project.variables["DJANGO_SETTINGS_MODULE"] = "settings"
        command = ["python", "-m", "django", "streamfw"]
        store = "django://"
    if broker == "postgres":
        project.use_broker(store)
    else:
        project.use_broker(url)
        project.use_broker(store, "db")
        project.variables["STREAMFW_STORE"] = "db"
    if broker == "rabbit":
        project.run(*command, "create-groups", f"with_{library}:app")

    payments = [
        {"id": uuid4(), "amount": Decimal(f"{number}.10"), "declines": declines}
        for number, declines in enumerate(DECLINES[arrival])
    ]
    waiting = len(payments) if arrival == "backlog" else 1
    expected = []
    with closing(SyncApp(App(broker=url), subscribe=False, wait=PATIENCE)) as events:
        for payment in payments[:waiting]:
            publish(payment)
        worker = project.start(*command, "run", f"with_{library}:app")
        for payment in payments[waiting:]:
            worker.until(lambda: len(ledger()) >= len(expected))
            publish(payment)
    worker.until(lambda: len(ledger()) >= len(expected))
    worker.stop()
    assert sorted(ledger()) == sorted(expected)
