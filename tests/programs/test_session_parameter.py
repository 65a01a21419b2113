"""A handler's session stores all of its work or none, and its listeners and deadlocks bring no surprise."""

import json
import re
from urllib.request import urlopen

import pytest

pytestmark = pytest.mark.postgres

UNDONE = "BrokerRefused: .*cannot be partly undone.*commit\\(\\).*with session.begin_nested\\(\\).*join=True.*"
# The queue and the amount, what the program prints, and the balances afterwards.
STEPS = [
    ("transfer", 50, UNDONE, [10, 0]),
    ("async_transfer", 50, UNDONE, [10, 0]),
    ("async_transfer", 500, "ValueError: too much", [10, 0]),
    ("transfer", 3, "handled", [7, 3]),
    ("async_transfer", 3, "handled", [4, 6]),
    ("deposit", 10, "handled", [4, 16]),
    ("swallow", 10, UNDONE, [4, 16]),
    ("open", 10, UNDONE, [4, 16]),
    ("open_as_advised", 10, "handled", [4, 26]),
    ("import", 10, UNDONE, [4, 26]),
]


@pytest.fixture(autouse=True)
def bank(project, sql):
    project.add("bank")
    sql.execute("create table account (id text primary key, balance int)")
    sql.execute("create table entry (id int primary key, account text references account)")
    sql.execute("insert into account values ('ann', 10), ('bob', 0)")


def publish(sql, queue, body):
    sql.execute("select streamfw.publish(%s, %s)", [queue, json.dumps(body).encode()])


def is_empty(sql, queue):
    waiting = "select from (streamfw.message join streamfw.consumer c on c.id = consumer) where queue = %s"
    return not sql.execute(waiting, [queue]).fetchall()


def balances(sql):
    return [balance for (balance,) in sql.execute("select balance from account order by id")]


def test_the_session_is_never_partly_undone(project, sql):
    worker = project.start("streamfw", "run", "transfers:app")
    for number, (queue, amount, printed, expected) in enumerate(STEPS, 1):
        publish(sql, queue, amount)
        worker.until(lambda number=number, queue=queue: worker.output.count("\n") == number and is_empty(sql, queue))
        assert re.fullmatch(printed, worker.output.splitlines()[-1]), queue
        assert balances(sql) == expected, queue


@pytest.mark.parametrize(
    ("delay", "mails", "accounts"),
    [("", [], 2), ("yes", ["eve", "eve's savings"], 4), ("no", ["eve", "eve", "eve", "eve's savings"], 4)],
)
@pytest.mark.parametrize("end", ["commit", "savepoint"])
def test_the_app_chooses_when_listeners_run(project, sql, end, delay, mails, accounts):
    publish(sql, "open", "eve")
    worker = project.start("streamfw", "run", "mails:app", DELAY=delay, END=end)
    worker.until(lambda: len(balances(sql)) > 2 or not is_empty(sql, "open.dead"))
    assert worker.stop().splitlines() == [f"welcome, {name}" for name in mails]
    assert len(balances(sql)) == accounts
    assert ("Sessions(delay_listeners=..)" in worker.errors) == (not delay)


@pytest.mark.parametrize("processes", [1, 3])
def test_bookings_that_deadlock_are_all_booked(project, sql, processes):
    workers = [project.start("streamfw", "run", "bookings:app", "--http", "127.0.0.1:0") for _ in range(processes)]
    addresses = [worker.address() for worker in workers]
    sql.execute("select streamfw.publish('bookings', convert_to(n::text, 'UTF8')) from generate_series(1, 100) n")
    for booked in range(10, 101, 10):
        workers[0].until(lambda booked=booked: balances(sql)[1] >= booked)
    assert balances(sql) == [10, 100]
    assert is_empty(sql, "bookings.dead")

    log = "".join(worker.errors for worker in workers)
    metrics = "".join(urlopen(f"{address}/metrics").read().decode() for address in addresses)
    counts = re.findall(r"^streamfw_handler_deadlocks_total\S* (\d+)", metrics, re.MULTILINE)
    assert sum(map(int, counts)) >= log.count("deadlock detected") > 0
    assert "bob" not in log
