"""The command line on a real Postgres: the schema, publishing, dead letters, status, and a service of two processes."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from streamfw_postgres import Wal
from streamfw_postgres.schema.queues import QUEUES
from tests.features.commands.cli_kit import Run, commands_on
from tests.helpers import PATIENCE, eventually_blocking
from tests.services.postgres import Postgres

pytestmark = pytest.mark.slow

SERVICE = """
import os
from pathlib import Path
from streamfw import App, DeadLetter, subscriber

@subscriber("orders", attempts=1)
async def ship(order: dict) -> None:
    if "item" not in order:
        raise ValueError("no item")
    with open("shipped", "a") as file:
        file.write(f"{os.getpid()} {order['item']}\\n")

app = App(ship, name="shop")
"""


@pytest.fixture
def run(database: Postgres, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    """A command on the test's database, which the environment names."""
    return commands_on(database.dsn, tmp_path, monkeypatch, columns=200, secret=database.password)


def execute(database: Postgres, sql: str) -> list[tuple[object, ...]]:
    async def connected() -> list[tuple[object, ...]]:
        connection = await database.connect()
        try:
            return [tuple(row) for row in await connection.fetch(sql)]
        finally:
            await connection.close()

    return asyncio.run(connected())


def test_migrate(run: Run, database: Postgres) -> None:
    code, plan, _ = run("postgres", "migrate", "--plan")
    assert code == 0
    assert 'create table "streamfw".message' in plan
    assert execute(database, "select to_regclass('streamfw.message')") == [(None,)]
    assert run("postgres", "migrate") == (0, "created the tables in schema 'streamfw'\n", "")
    execute(database, "drop table streamfw.schedule, streamfw.schedules_migration")  # as before that feature
    assert run("postgres", "migrate") == (0, "applied schedules 1: schedules\napplied schedules 2: their rules\n", "")
    assert run("postgres", "migrate") == (0, "up to date: nothing to do\n", "")
    assert run("postgres", "migrate", "--plan") == (0, "-- up to date: nothing to do\n", "")


def test_the_printed_plan_is_what_migrate_does(run: Run, database: Postgres) -> None:
    """A plan can be applied by somebody else's hand."""
    plan = run("postgres", "migrate", "--plan")[1]

    async def apply() -> None:
        connection = await database.connect()
        await connection.execute(plan)
        await connection.close()

    asyncio.run(apply())
    assert run("postgres", "migrate") == (0, "up to date: nothing to do\n", "")
    assert run("publish", "orders", "{}")[0] == 0


def test_groups_that_nobody_reads(run: Run, database: Postgres) -> None:
    run("postgres", "migrate")
    execute(database, "select streamfw.register_group('orders', 'old'), streamfw.register_group('orders', 'shop')")
    execute(database, "update streamfw.consumer set seen_at = now() - interval '40 days' where grp = 'old'")
    assert run("publish", "orders", "{}")[0] == 0
    out = run("status")[1]
    assert "orders (old) is stopped" in out and "last seen 40 d" in out
    assert "`streamfw forget orders --group old --broker " in out and "--group shop" not in out
    assert "every group was read" in run("forget", "--unread", "60")[1]
    code, out, _ = run("forget", "--unread", "30", "--yes")
    assert code == 0 and "Forgotten: group old of orders" in out and "1 message deleted" in out
    assert execute(database, "select grp from streamfw.consumer") == [("shop",)]
    assert run("forget")[2] == "error: a NAME or --unread DAYS is needed\n"


def test_history(run: Run, database: Postgres) -> None:
    run("postgres", "migrate")
    execute(
        database,
        "insert into streamfw.history (queue, grp, message_id, key, outcome, attempt, worker, published_at, expires) "
        "values ('orders', 'shop', 'm1', '42', 'done', 2, 'host-1', now(), current_date + 1)",
    )
    out = run("postgres", "history", "orders", "--key", "42")[1]
    assert "m1" in out and "host-1" in out
    assert run("postgres", "history", "orders", "--id", "other")[1] == "No finished message is remembered.\n"
    assert json.loads(run("postgres", "history", "orders", "--json")[1])[0]["outcome"] == "done"


def test_the_configured_schema(run: Run, database: Postgres, tmp_path: Path) -> None:
    (tmp_path / "streamfw.toml").write_text('[brokers.default]\nurl = "postgres://nowhere"\nschema = "my own"\n')
    assert run("postgres", "migrate")[0] == 0
    assert execute(database, 'select count(*) from "my own".message') == [(0,)]


@pytest.mark.parametrize(
    "command", [["publish", "orders", "{}"], ["dlq", "list", "orders.dead"], ["postgres", "status"]]
)
def test_a_missing_schema_says_what_to_do(run: Run, command: list[str]) -> None:
    code, out, error = run(*command)
    assert (code, out) == (1, "")
    assert "schema 'streamfw' does not exist" in error
    assert "run `streamfw postgres migrate --broker " in error


@pytest.mark.parametrize("command", [["publish", "orders", "{}"], ["postgres", "migrate"], ["postgres", "status"]])
def test_a_server_that_refuses_or_is_away(run: Run, database: Postgres, command: list[str]) -> None:
    wrong = database.dsn.replace(database.password, "a-wrong-word")
    code, out, error = run(*command, "--broker", wrong)
    assert (code, out) == (1, "")
    assert error.startswith("error: ")
    assert "password authentication failed" in error
    assert "a-wrong-word" not in error
    code, _, error = run(*command, "--broker", "postgres://user:a-wrong-word@127.0.0.1:1/shop")
    assert code == 1
    assert error.startswith("error: ")
    assert "a-wrong-word" not in error


def test_postgres_commands_need_postgres(run: Run) -> None:
    for command in ("migrate", "status"):
        code, _, error = run("postgres", command, "--broker", "memory://")
        assert (code, error) == (1, "error: memory:// is not Postgres: name one with --broker postgres://..\n")


def test_status(run: Run) -> None:
    run("postgres", "migrate")
    assert "There are no queues yet." in run("postgres", "status")[1]
    run("publish", "orders", "{}", "--count", "3")
    run("publish", "orders", "{}", "--delay", "600")
    run("publish", "orders.dead", "{}")
    code, out, _ = run("postgres", "status")
    assert code == 0
    rows = [[cell.strip() for cell in line.split("  ") if cell.strip()] for line in out.splitlines()]
    (orders,) = [row for row in rows if row[:1] == ["orders"]]
    assert orders[1:5] == ["(no group)", "3", "1", "0"]
    assert orders[-3:] == ["1", "no", "no"]
    assert ["orders.dead", "-"] in [row[:2] for row in rows]
    assert ["version", str(QUEUES.migrations[-1].version)] in rows
    code, out, _ = run("postgres", "status", "--json")
    queues = {queue["queue"]: queue for queue in json.loads(out)["queues"]}
    assert (queues["orders"]["ready"], queues["orders"]["delayed"], queues["orders"]["dead"]) == (3, 1, 1)
    assert queues["orders"]["oldest"] >= 0
    assert json.loads(out)["table"]["version"] == QUEUES.migrations[-1].version


def test_a_refused_message_is_told(run: Run) -> None:
    run("postgres", "migrate")
    code, out, error = run("publish", "or\0ders", "{}")
    assert (code, out) == (1, "")
    assert error.startswith("error: not published: Rejected: ")


def test_check_on_postgres(run: Run, tmp_path: Path) -> None:
    (tmp_path / "postgres_shop.py").write_text(SERVICE)
    code, out, _ = run("check", "postgres_shop:app", "--all")
    assert code == 0
    assert "delivered again, also after a crash" in out
    assert "counted by the broker" in out
    assert "with transactional=True" in out
    sys.modules.pop("postgres_shop")


def test_a_queue_object_cannot_move(run: Run, tmp_path: Path) -> None:
    source = SERVICE.replace('subscriber("orders"', 'subscriber(Queue("orders", lease=5)')
    (tmp_path / "postgres_queue.py").write_text(f"from streamfw_postgres import Queue\n{source}")
    assert "Queue(name='orders', lease=5" in run("check", "postgres_queue:app")[1]
    code, out, error = run("check", "postgres_queue:app", "--broker", "memory://")
    assert code == 1
    assert "Queue is not a source of MemoryBroker; a source object belongs to one broker; a plain queue can move" in out
    assert "1. ship('orders'): Queue is not a source of MemoryBroker" in error
    sys.modules.pop("postgres_queue")


@pytest.mark.long
def test_a_service_of_two_processes(run: Run, tmp_path: Path) -> None:
    """From an empty database to a drained service: what failed is put back, mended, and shipped."""
    (tmp_path / "service.py").write_text(SERVICE)
    run("postgres", "migrate")
    run("publish", "orders", '{"item": "tea"}', "--count", "50")
    bad = run("publish", "orders", '{"no": "thing"}')[1].strip()
    command = [sys.executable, "-m", "streamfw.cli", "run", "service:app", "--workers", "2"]
    log = tmp_path / "log"
    with log.open("wb") as file:
        service = subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.DEVNULL, stdout=file, stderr=file)
    try:
        shipped = tmp_path / "shipped"
        eventually_blocking(lambda: shipped.exists() and len(shipped.read_text().splitlines()) == 50)
        eventually_blocking(lambda: bad in run("dlq", "list", "orders.dead")[1])
        code, out, _ = run("dlq", "show", "orders.dead", "--id", bad)
        assert code == 0
        assert "orders (group shop)" in out
        assert "ValueError: no item" in out
        assert json.loads(out[out.index("{") :]) == {"no": "thing"}
        assert run("dlq", "requeue", "orders.dead", "--id", bad) == (0, "1 retried.\n", "")
        eventually_blocking(lambda: bad in run("dlq", "list", "orders.dead")[1])
        assert run("dlq", "purge", "orders.dead", "--all", "--yes") == (0, "1 deleted.\n", "")
        assert run("dlq", "list", "orders.dead") == (0, "orders.dead is empty.\n", "")
        os.kill(service.pid, signal.SIGTERM)
        assert service.wait(timeout=PATIENCE) == 0, log.read_text()
    finally:
        if service.poll() is None:
            service.kill()
            service.wait()


def test_pause_and_resume(run: Run, database: Postgres) -> None:
    run("postgres", "migrate")
    execute(database, "select streamfw.register_group('orders', 'a'), streamfw.register_group('orders', 'b')")
    assert run("postgres", "pause", "orders") == (0, "Paused: orders for a, b.\n", "")
    assert run("postgres", "resume", "orders", "--group", "a") == (0, "Resumed: orders for a.\n", "")
    code, out, _ = run("postgres", "status", "--json")
    assert code == 0
    assert [(one["group"], one["paused"]) for one in json.loads(out)["queues"]] == [("a", False), ("b", True)]
    code, _, error = run("postgres", "pause", "order")
    assert code != 0
    assert "there is no queue 'order': `streamfw status" in error
    assert "its groups are a, b" in run("postgres", "pause", "orders", "--group", "c")[2]


def test_explain_undoes_what_it_executes(run: Run, database: Postgres) -> None:
    run("postgres", "migrate")
    execute(database, "select streamfw.register_group('orders', 'a')")
    execute(database, "select streamfw.publish('orders', 'x') from generate_series(1, 150)")
    before = execute(database, "select id, token, attempt from streamfw.message order by id")
    code, out, _ = run("postgres", "explain", "orders")
    assert code == 0
    assert "message_ready" in out
    found = json.loads(run("postgres", "explain", "orders", "--json")[1])
    assert [(one["statement"], one["rows"]) for one in found] == [("look", 0), ("claim", 100), ("acknowledge", 100)]
    assert all(one["pages"] and one["indexes"] for one in found)
    assert execute(database, "select id, token, attempt from streamfw.message order by id") == before


def test_the_log(run: Run, database: Postgres, tmp_path: Path) -> None:
    """Slots and publications are created, shown and dropped, and a table is copied again."""
    (tmp_path / "following.py").write_text(f"""
from streamfw import App, subscriber
from streamfw_postgres import Wal

@subscriber(Wal("orders", snapshot=True))
async def follow(order: dict) -> None: ...

app = App(follow, name="{database.database}")
""")
    run("postgres", "migrate")
    slot = Wal("orders").slot_of(database.database)
    execute(database, "create table orders (id int primary key)")
    made = f"select pg_create_logical_replication_slot('{slot}', 'pgoutput')"
    code, plan, error = run("postgres", "wal", "--plan", "--app", "following:app")
    assert (code, error) == (0, "")
    assert plan.endswith(f"{made};\n")
    assert "create publication" in plan
    try:
        assert f"executed {made}" in run("postgres", "wal", "--app", "following:app")[1]
        assert run("postgres", "wal", "--app", "following:app") == (0, "up to date: nothing to do\n", "")
        found = json.loads(run("postgres", "slots", "--json")[1])
        assert [one["active"] for one in found if one["name"] == slot] == [False]
        assert slot in run("postgres", "slots")[1]
        assert "no subscriber has copied 'orders'" in run("postgres", "copy", "orders")[2]
    finally:
        code, out, _ = run("postgres", "slots", "--drop", slot, "--yes")
    assert (code, out) == (0, f"Dropped {slot}.\n")


def test_the_slot_of_an_outbox(run: Run, database: Postgres, tmp_path: Path) -> None:
    (tmp_path / "selling.py").write_text(f"""
from streamfw import App
from streamfw.outbox import Outbox

app = App(name="selling", brokers={{"default": "memory://", "db": {database.dsn!r}}}, outbox=Outbox("db", emit=True))
""")
    run("postgres", "migrate")
    code, plan, error = run("postgres", "wal", "--plan", "--app", "selling:app")
    assert (code, error) == (0, "")
    assert "select pg_create_logical_replication_slot('streamfw_relay__outbox_default_" in plan


def test_the_inbox(run: Run, database: Postgres) -> None:
    run("postgres", "migrate")
    assert run("postgres", "inbox") == (0, "The inbox is empty.\n", "")
    marks = "insert into streamfw.inbox (consumer, message_id, marked_at, owner, until) values "
    execute(database, marks + "('shop/orders', 'a', now() - interval '3 days', null, null)")
    execute(database, marks + "('shop/orders', 'b', now(), null, null)")
    execute(database, marks + "('shop/orders', 'c', now(), 'somebody', now() + interval '1 minute')")
    execute(database, marks + "('', '/pod', now(), 'token/pod', null)")
    (found,) = json.loads(run("postgres", "inbox", "--json")[1])
    assert (found["group"], found["name"], found["handled"], found["in_work"]) == ("shop", "orders", 2, 1)
    assert "orders" in run("postgres", "inbox")[1]
    assert run("postgres", "inbox", "--prune", "2") == (0, "Message ids removed: 1.\n", "")
    assert json.loads(run("postgres", "inbox", "--json")[1])[0]["handled"] == 1


def test_status_estimates_beyond_many_rows_and_says_so(run, database, monkeypatch):
    monkeypatch.setattr("streamfw.cli.status._ESTIMATE_ABOVE_ROWS", 3)
    assert run("postgres", "migrate")[0] == 0
    execute(database, "select streamfw.register_group('orders', 'shop')")
    insert = "insert into streamfw.message (consumer, message_id, body) select 1, g, '' from generate_series(1, {}) g"
    execute(database, insert.format(3))
    _, out, error = run("status", "--json")
    (exact,) = json.loads(out)
    assert (exact["waiting"], error) == (3, "")

    execute(database, insert.format(1))
    monkeypatch.setattr("streamfw_postgres.admin.queues.EXACT_STATUS_SQL", "select 1 / 0")
    _, out, error = run("status", "--json")
    (estimated,) = json.loads(out)
    assert estimated["waiting"] == 4
    assert "more than 3 messages" in error and "estimates" in error
    assert {key: type(value) for key, value in estimated.items()} == {key: type(value) for key, value in exact.items()}
