"""The records of jobs on Django's connection."""

import asyncio

import pytest

from streamfw_postgres import PostgresBroker, migrate

HEAD = """
from django.db import OperationalError, connection, transaction
from shop.models import Order
from streamfw import App, current_transaction
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import Jobs
from streamfw.unit_of_work.callers import transaction_optional

class Detailed(Jobs):
    detailed = True

jobs = Detailed("mail")
web = SyncApp(App(broker=URL, components=[jobs]))
"""
VIEWS = """
def state(id):
    return web.call(jobs.details, id, using=connection).job.state

with transaction.atomic():
    first, second = [web.publish("mail", number, using=connection) for number in (1, 2)]
    assert web.jobs.get(first, using=current_transaction()).state == "waiting"
connection.close()
assert web.call(jobs.details, second, using=connection).input == b"2", "it connects, and needs no transaction"
for rolls_back in (True, False):
    with transaction.atomic():
        Order.objects.create()
        assert web.jobs.cancel(first, using=connection)
        transaction.set_rollback(rolls_back)
    assert state(first) == ("waiting" if rolls_back else "cancelled")
try:
    web.jobs.cancel(second, using=connection)
except ValueError as error:
    print(error)

with transaction.atomic():
    Order.objects.create()
    using = None if connection.vendor == "sqlite" else connection
    assert web.jobs.cancel(second, using=using), "on SQLite it joins, because it would wait for this transaction"
    assert web.jobs.get(second, using=using).state == "cancelled"
with transaction.atomic():
    third = web.publish("mail", 3)
    assert web.jobs.cancel(third), "without a write before it, it is no part of the transaction"
    transaction.set_rollback(True)
assert state(second) == state(third) == "cancelled"
"""
OWN_LOCK = """
from streamfw import StreamError

impatient = SyncApp(App(broker=f"{URL}?busy_timeout=0.1"))
impatient.publish("other", 0)
with transaction.atomic():
    Order.objects.create()
    for call in lambda: impatient.publish("other", 1), lambda: impatient.cancel("other", message_id="m"):
        try:
            call()
        except StreamError as error:
            print(*error.__notes__)
"""
ROUND_TRIPS = """
import psycopg

def publish(**options):
    with transaction_optional(connection):
        return web.publish("mail", 1, using=connection, **options)

connection.ensure_connection()
with open("trace", "w") as trace:
    connection.connection.pgconn.trace(trace.fileno())
    ids = [publish(), publish(priority=-5), publish(delay=9e8)]
    with transaction.atomic():
        ids.append(publish())
    assert web.call(jobs.details, ids[2], using=connection).input == b"1"
    connection.connection.pgconn.untrace()
print("round trips:", open("trace").read().count("ReadyForQuery"))

with psycopg.connect(URL) as other:
    other.execute("select pg_terminate_backend(%s, 60000)", [connection.connection.info.backend_pid])
try:
    publish()
except OperationalError:
    connection.close_at = None  # as with persistent connections
    connection.close_if_unusable_or_obsolete()  # as at the end of a request
    publish()
"""


@pytest.mark.repetition
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sqlite", "mysql", "postgres"])
def test_a_view_reads_and_cancels_in_its_transaction(kind, make_project):
    project = make_project(kind)
    if kind == "postgres":
        asyncio.run(migrate(PostgresBroker(project.url)))
    head = f"URL = {project.url!r}{HEAD}"
    setup = "from django.core.management import call_command\ncall_command('migrate', run_syncdb=True)\n"
    project.settings("STREAMFW = {'brokers': {'default': {'url': 'django://'}}}")
    output = project.script(setup + head + VIEWS + {"sqlite": OWN_LOCK, "postgres": ROUND_TRIPS}.get(kind, ""))
    assert "no transaction is open on this connection" in output
    if kind == "sqlite":
        assert output.count("The atomic() around this call holds SQLite's write lock") == 2
    if kind == "postgres":
        assert "round trips: 7\n" in output, "one for each publish and for the read, and BEGIN and COMMIT"
        assert project.sql("select count(*) from streamfw.message m join streamfw.job j on j.id = m.message_id") == [
            (8,)
        ]
        assert project.sql("select count(*) from streamfw.job where expires > now() + 9e8 * interval '1 s'") == [(1,)]
