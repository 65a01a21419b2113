"""Stored messages that a broker refuses, on each store and on each broker with rights."""

import asyncio
import secrets
import sqlite3
from contextlib import AsyncExitStack, closing
from dataclasses import replace

import msgspec
import pytest

from streamfw import App, Backoff, Message, Outgoing, Publisher, subscriber
from streamfw.broker import Subscription
from streamfw.brokerkit.own_tables import QueueTable
from streamfw.contracts.administration import Administration
from streamfw.contracts.store.relays import RelayStore
from streamfw.errors import Blocked, BrokerRefused, BrokerUnavailable, Rejected, Unavailable, Unroutable
from streamfw.errors.publishes import lacks_right, with_cause
from streamfw.memory.broker import MemoryBroker, MemoryConnection
from streamfw.message import SEND_HEADER, STAMP_HEADER, Headers
from streamfw.observe.outbox_queues import destination_of
from streamfw.outbox import Outbox, leftovers, refusals, relay, set_aside_queues
from streamfw.outbox.routing import RowRouter
from streamfw_kafka import KafkaBroker
from streamfw_mysql import MySqlBroker
from streamfw_postgres import PostgresBroker
from streamfw_sqlite import SqliteBroker
from tests.brokers.kafka.kafka_kit import read
from tests.helpers import eventually
from tests.services import kafka as kafka_services

QUICK = Backoff(first=0.02, max=0.1)
AUTHORIZER = "org.apache.kafka.metadata.authorizer.StandardAuthorizer"
SLOTS = "from pg_replication_slots where database = current_database()"


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch):
    monkeypatch.setattr(relay, "POLL_SECONDS", 0.1)
    monkeypatch.setattr(refusals, "UNHEALTHY_AFTER_SECONDS", 0.1)
    monkeypatch.setattr(set_aside_queues, "GRACE_SECONDS", 0.2)


class Site:
    """Makes apps that share a store."""

    def __init__(self, store, **options):
        self.store, self.options = store, options

    def app(self, default, *handlers, name=None, backoff=QUICK, **options):
        outbox = Outbox(always=True, backoff=backoff, **self.options, **options)
        return App(*handlers, name=name, brokers={"default": default, "db": self.store()}, store="db", outbox=outbox)


@pytest.fixture
def sqlite_site(tmp_path):
    return Site(lambda: SqliteBroker(f"sqlite:///{tmp_path}/store.db?synchronous=normal"))


@pytest.fixture
async def _slots_dropped(database):
    yield
    sql = await database.connect()
    await eventually(lambda: sql.fetchval(f"select count(*) = 0 {SLOTS} and active"))
    await sql.execute(f"select pg_drop_replication_slot(slot_name) {SLOTS}")
    await sql.close()


@pytest.fixture(params=["sqlite", "mysql", "postgres", "postgres-wal"])
def site(request, migrated):
    if request.param == "sqlite":
        return request.getfixturevalue("sqlite_site")
    if request.param == "mysql":
        url = request.getfixturevalue("mysql").url
        return Site(lambda: MySqlBroker(url, ssl_mode="disabled", poll=0.05))
    database = request.getfixturevalue("database")
    request.getfixturevalue("_slots_dropped")
    options = {"emit": True, "group": database.database} if "wal" in request.param else {}
    return Site(lambda: PostgresBroker(database.over_tcp().dsn, poll=0.05, auto_migrate=True), **options)


def no_right():
    cause = BrokerRefused("no right")
    cause.of_rights = True
    return with_cause(Rejected("no right"), cause)


def full_queue():
    error = Blocked("a queue is full")
    error.of_queue = True
    return error


class Login(MemoryBroker):
    """Records what it accepts in `got`. `refuses` has a function for each refused name, which makes the error.
    `tried` has all messages."""

    def __init__(self, got, url="memory://shared", **refuses):
        super().__init__(url)
        self.got, self.refuses, self.tried = got, refuses, []

    def new_connection(self):
        return LoginConnection(self, self._store)


class LoginConnection(MemoryConnection):
    async def publish(self, messages):
        got, refuses = self._broker.got, self._broker.refuses
        self._broker.tried += messages
        got += [(one.key, one.name, int(one.body)) for one in messages if one.name not in refuses]
        return [refuses[one.name]() if one.name in refuses else None for one in messages]


def by_key(got):
    return sorted(got, key=lambda one: one[0])


async def publish(app, names, rounds=range(2), keys="xyz", prefix=""):
    messages = [(prefix + key, name, number) for number in rounds for name in names for key in keys]
    for key, name, number in messages:
        await app.publish(name, number, key=key, headers={"tenant": key})
    return messages


async def dead_letters(app):
    return await Administration.of(app.connection("db")).peek(Subscription("outbox.default.dead", ""))


def problem(app):
    return app.health().components["relay_default"].detail


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.cases("repetition", site=["postgres", "postgres-wal"])
@pytest.mark.parametrize("refusal", [lambda: Unroutable("nobody reads it"), no_right, full_queue])
async def test_a_refused_message_holds_back_only_its_name_and_key(site, refusal, caplog):
    login = Login(got := [], placed=refusal, audited=refusal)
    async with site.app(login).running() as app:
        sent = await publish(app, ["placed", "pay", "audited", "ship"])
        await eventually(lambda: len(got) == 12 and str(refusal()) in problem(app))
        assert by_key(got) == by_key(one for one in sent if one[1] in ("pay", "ship"))
        assert not app.health().ok
        assert str(refusal()) in caplog.text
        del login.refuses["audited"]
        sent += await publish(app, ["audited", "placed"], [2])
        await eventually(lambda: len(got) == 21)
        login.refuses.clear()
        await eventually(lambda: len(got) == 30 and app.health().ok)
        assert not await dead_letters(app)
    assert all(one.headers.get("tenant") == one.key for one in login.tried)
    for name in ("placed", "audited"):
        assert by_key(one for one in got if one[1] == name) == by_key(one for one in sent if one[1] == name)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.cases("repetition", site=["postgres", "postgres-wal"])
@pytest.mark.parametrize("named", [False, True])
async def test_a_relay_without_a_right_leaves_the_row_to_another(site, named, monkeypatch):
    """Both may publish "log", which must not overtake what only the other relay can send."""
    monkeypatch.setattr(set_aside_queues, "GRACE_SECONDS", 600)
    got, sent = [], []
    logins = {"a": Login(got, b=no_right), "b": Login(got, a=no_right)}
    apps = {name: site.app(login, name=name if named else None) for name, login in logins.items()}
    web = site.app(Login(got), name="web", relay=False)
    async with apps["a"].running(), apps["b"].running(), web.running():
        for app, name, keys in (
            (apps["a"], "a", "cdefg"),
            (apps["b"], "b", "hijkl"),
            (web, "a", "mn"),
            (web, "b", "op"),
        ):
            sent += await publish(app, [name, "log"], keys=keys)
        await eventually(lambda: len(got) >= len(sent) and all(app.health().ok for app in apps.values()))
        assert not await dead_letters(web)
    assert by_key(got) == by_key(sent)


async def test_a_relay_without_a_right_takes_one_turn_during_the_grace(sqlite_site, monkeypatch):
    """Otherwise many of them keep out the one relay that has the right."""
    monkeypatch.setattr(set_aside_queues, "GRACE_SECONDS", 600)
    turns, in_turn = [], set_aside_queues.SetAsideSender._send_under_lock
    monkeypatch.setattr(
        set_aside_queues.SetAsideSender, "_send_under_lock", lambda *arguments: turns.append(1) or in_turn(*arguments)
    )
    async with sqlite_site.app(Login([], b=no_right)).running() as app:
        for count, key in enumerate("wxyz", 1):
            await publish(app, ["b", "log"], [0], key)
            await eventually(lambda count=count: app.snapshot().components[0].gauges["held"] == 2 * count)
    assert len(turns) == 1


async def test_other_names_pass_when_the_grace_ends(sqlite_site, monkeypatch):
    """No retry and no regular look comes in time."""
    go_through = set_aside_queues.SetAsideSender._scan

    async def never_busy(self):
        await go_through(self)
        return False

    monkeypatch.setattr(set_aside_queues.SetAsideSender, "_scan", never_busy)
    monkeypatch.setattr(set_aside_queues, "GRACE_SECONDS", 1.0)
    monkeypatch.setattr(relay, "POLL_SECONDS", 6000)
    login = Login(got := [], placed=no_right)
    async with sqlite_site.app(login, backoff=Backoff(first=6000, max=6000)).running() as app:
        await publish(app, ["placed", "ship"], [0], "x")
        await eventually(lambda: got == [("x", "ship", 0)])


@pytest.fixture
def handed_over(monkeypatch):
    """The rows that relays have moved to held queues."""
    moved, hand_over = [], RowRouter.hand_over

    async def recording(self, rows):
        await hand_over(self, rows)
        moved.extend(row for row, queue in rows if queue != self.address_queue(queue))

    monkeypatch.setattr(RowRouter, "hand_over", recording)
    return moved


@pytest.mark.cases("repetition", site=["postgres", "postgres-wal"])
async def test_a_key_regains_its_order_while_an_accepted_name_still_has_held_rows(site, handed_over, monkeypatch):
    gate, accept = asyncio.Event(), LoginConnection.publish

    async def slow_after_the_first(self, messages):
        if got and messages[0].name == "placed":
            await gate.wait()
        return await accept(self, messages)

    monkeypatch.setattr(LoginConnection, "publish", slow_after_the_first)
    login = Login(got := [], placed=lambda: Unroutable("nobody reads it"))
    async with site.app(login).running() as app:
        sent = await publish(app, ["placed"], keys="x")
        await eventually(lambda: "2 messages wait" in problem(app))
        login.refuses.clear()
        await eventually(lambda: got and app.snapshot().components[0].gauges["held"] == 1)
        sent += await publish(app, ["placed", "ship"], [2, 3], "x")
        await eventually(lambda: len(handed_over) + len(got) == len(sent) + 1)
        gate.set()
        await eventually(lambda: len(got) == len(sent))
    assert got == sent


async def test_a_key_regains_its_order_when_another_relay_sends_the_held_rows(sqlite_site, handed_over, monkeypatch):
    async def turn_of_another(*arguments):
        return False

    login = Login(got := [], placed=lambda: Unroutable("nobody reads it"))
    async with sqlite_site.app(login).running() as app:
        with monkeypatch.context() as patch:
            patch.setattr(set_aside_queues.SetAsideSender, "_send_under_lock", turn_of_another)
            sent = await publish(app, ["placed"], keys="x")
            await eventually(lambda: app.snapshot().components[0].gauges["held"] == 2)
            login.refuses.clear()
            registry = RelayStore.of(app.connection("db")).relays()
            _, queues = await registry.look("outbox.default")
            rows = await registry.held().listed([queues[0].rpartition(".")[0]])
            await registry.held().remove([rows[0][0]])
            await eventually(lambda: app.snapshot().components[0].gauges["held"] == 1)
            sent += await publish(app, ["ship"], [2], "x")
            await eventually(lambda: len(handed_over) + len(got) == len(sent))
        await eventually(lambda: len(got) == 2)
    assert got == sent[1:]


@pytest.mark.parametrize("site", ["sqlite", "mysql", "postgres"], indirect=True)
async def test_held_rows_are_not_confused_with_rows_that_have_their_ids_after_a_failover(site):
    async with site.app(Login([], placed=lambda: Unroutable("nobody reads it"))).running() as app:
        await publish(app, ["placed"], keys="x")
        await eventually(lambda: "2 messages wait" in problem(app))
    async with site.app(Login([]), relay=False).running() as app:
        await app.publish("work", 1, broker="db")
        registry = RelayStore.of(app.connection("db")).relays()
        _, queues = await registry.look("outbox.default")
        store, target = registry.held(), queues[0].rpartition(".")[0]
        rows = await store.read(range(1, 50))
        first, second = sorted(rows)
        former = msgspec.structs.replace(rows[first], timestamp=rows[first].timestamp - 0.001)
        await store.remove_read({first: former, second: rows[second]})
        assert [row[0] for row in await store.listed([target])] == [first]


@pytest.mark.slow
@pytest.mark.parametrize("loses_right", [False, True])
async def test_held_names_share_a_call_once_each_is_accepted(sqlite_site, loses_right, monkeypatch):
    """A call for each row could not keep up with a busy key. A shared call that fails blames no other name."""
    calls, send = [], relay.Relay._send

    async def failing_as_a_whole(self, rows):
        calls.append(len(rows))
        if loses_right and len(got) == 2:
            login.refuses["placed"] = no_right
            if "placed" in map(destination_of, rows):
                return [no_right() for _ in rows]
        return await send(self, rows)

    async with sqlite_site.app(Login([], placed=no_right, ship=no_right)).running() as app:
        sent = await publish(app, ["placed", "ship"], range(10), "x")
        await eventually(lambda: app.snapshot().components[0].gauges["held"] == len(sent))
    monkeypatch.setattr(relay.Relay, "_send", failing_as_a_whole)
    login = Login(got := [])
    expected = sent
    if loses_right:
        expected = [sent[0], *sent[1::2]]
    async with sqlite_site.app(login).running():
        await eventually(lambda: len(got) == len(expected))
    assert got == expected
    assert calls[:3] == [1, 1, 18]


@pytest.mark.cases("repetition", site=["postgres", "postgres-wal"])
async def test_an_outage_keeps_the_order_across_names(site):
    login = Login(got := [], placed=lambda: Unavailable("away"))
    async with site.app(login).running() as app:
        sent = await publish(app, ["placed", "ship"])
        await eventually(lambda: "away" in problem(app))
        assert not got
        login.refuses.clear()
        await eventually(lambda: len(got) == len(sent))
    assert by_key(got) == by_key(sent)


@pytest.mark.slow
@pytest.mark.cases("repetition", site=["postgres", "postgres-wal"])
async def test_held_rows_are_reported_after_a_move_and_follow_an_alias(site):
    unread = {"placed": lambda: Unroutable("nobody reads it")}
    async with site.app(Login(got := [], "memory://old", **unread)).running() as app:
        sent = await publish(app, ["placed"])
        await eventually(lambda: app.snapshot().components[0].gauges["held"] == len(sent))
    async with site.app(Login(got, "memory://new"), name="shop").running() as app:
        await eventually(lambda: "aliases=['memory://old']" in problem(app))
    assert not got
    async with site.app(Login(got, "memory://new"), name="shop", aliases=["memory://old"]).running() as app:
        sent += await publish(app, ["placed"], [2])
        await eventually(lambda: len(got) == len(sent) and app.health().ok)
    assert by_key(got) == by_key(sent)


async def test_held_rows_fail_the_health_of_their_app_or_else_of_all(sqlite_site):
    """A stopped neighbour cannot be told from a former name."""
    shop, renamed = (
        sqlite_site.app(Login([], placed=lambda: Unroutable("nobody reads it")), name=name) for name in ("shop", "new")
    )
    async with AsyncExitStack() as stack:
        async with shop.running():
            await publish(shop, ["placed"])
            await eventually(lambda: "6 messages wait" in problem(shop))
            await stack.enter_async_context(renamed.running())
            await eventually(lambda: renamed.snapshot().components[0].gauges["held"] == 6)
            assert renamed.health().ok
        await eventually(lambda: "nobody reads it" in problem(renamed))


@pytest.mark.cases("repetition", site=["postgres", "postgres-wal"])
async def test_a_held_row_that_can_never_be_sent_becomes_a_dead_letter(site):
    login = Login(got := [], placed=lambda: Unroutable("nobody reads it"))
    async with site.app(login).running() as app:
        await publish(app, ["placed"], keys="x")
        await eventually(lambda: "2 messages wait" in problem(app))
        login.refuses["placed"] = lambda: Rejected("malformed")
        await eventually(lambda: app.health().ok)
        letters = await dead_letters(app)
        assert [(one.body, one.key) for one in letters] == [(b"0", "x"), (b"1", "x")]
        assert [one.headers.get("tenant") for one in letters] == ["x", "x"]
    assert not got


@pytest.mark.cases("repetition", site=["mysql", "postgres", "postgres-wal"])
async def test_no_row_is_lost_when_each_step_in_the_store_fails_once(site, monkeypatch):
    yet_to_fail = set()

    def fail_once(kind, method):
        usual = getattr(kind, method)

        async def step(*arguments):
            if method in yet_to_fail:
                yet_to_fail.remove(method)
                raise BrokerUnavailable("the store is away")
            return await usual(*arguments)

        yet_to_fail.add(method)
        monkeypatch.setattr(kind, method, step)

    async def buried():
        return {int(one.body) for one in await dead_letters(app)} == {0, 1}

    login = Login(got := [], placed=lambda: Unroutable("nobody reads it"))
    async with site.app(login).running() as app:
        for method in ("snapshot", "route", "hand_over", "find_rows_behind_set_aside", "store_dead_letters"):
            fail_once(RowRouter, method)
        for method in ("read", "take_turn", "remove_read"):
            fail_once(type(RelayStore.of(app.connection("db")).relays().held()), method)
        for number in range(2):
            await publish(app, ["placed", "ship"], [number], "x")
            await eventually(lambda number=number: ("x", "ship", number) in got)
            await eventually(lambda number=number: app.snapshot().components[0].gauges["held"] > number)
        login.refuses["placed"] = lambda: Rejected("malformed")
        await eventually(buried)
        await eventually(lambda: not yet_to_fail and app.health().ok)


async def test_rows_are_reported_after_a_move_into_the_store(sqlite_site, monkeypatch):
    """The former deployment still runs when the new one starts."""
    monkeypatch.setattr(leftovers, "POLL_SECONDS", 0.05)
    former = sqlite_site.app(Login([], "memory://old", placed=lambda: Unavailable("away")))
    moved = App(name="shop", broker=sqlite_site.store(), store="default")
    async with AsyncExitStack() as stack:
        async with former.running():
            await publish(former, ["placed"])
            await stack.enter_async_context(moved.running())
            assert moved.health().ok
        await eventually(lambda: "aliases=['memory://old']" in moved.health().components["outbox"].detail)


async def test_rows_for_the_next_broker_leave_an_old_worker_healthy(tmp_path, caplog):
    """Step 3 of a move: the web application has the new URL, and no relay."""
    store = f"sqlite:///{tmp_path}/store.db"
    brokers = {"default": "memory://next", "db": store}
    async with App(name="shop", brokers=brokers, store="db", outbox=Outbox(always=True, relay=False)).running() as web:
        await web.publish("orders", 1)
    async with App(name="shop", broker=store, store="default").running() as old:
        await eventually(lambda: "no running app sends them" in caplog.text)
        assert old.health().ok


async def test_a_key_keeps_its_order_across_apps(sqlite_site):
    default, seen = f"memory://{secrets.token_hex(4)}", []

    @subscriber("orders", ordered_by="key")
    async def ship(number: int) -> None:
        seen.append(number)

    shop, web = (sqlite_site.app(default, name=name, relay=False) for name in ("shop", "web"))
    async with shop.running(), web.running():
        for number, app in enumerate([shop, web, shop, web]):
            await app.publish("orders", number, key="a")
    async with sqlite_site.app(default, ship, name="shop").running():
        await eventually(lambda: len(seen) == 4)
    assert seen == [0, 1, 2, 3]


async def test_a_relay_puts_only_its_own_rows_into_its_table(tmp_path):
    with closing(sqlite3.connect(tmp_path / "store.db")) as db:
        db.execute("create table mail (id integer primary key, number integer, leased_until integer)")
    brokers, rows, messages = (
        {"default": f"memory://{secrets.token_hex(8)}", "db": f"sqlite:///{tmp_path}/store.db"},
        [],
        [],
    )

    @subscriber(QueueTable("mail", id="id", form="lease", leased_until="leased_until"))
    async def from_table(row: dict) -> None:
        rows.append(row)

    @subscriber("mail")
    async def from_broker(body: dict[str, int]) -> None:
        messages.append(body)

    only_stores = Outbox(always=True, relay=False)
    neighbour = App(from_broker, name="news", brokers=brokers, store="db", outbox=only_stores)
    async with neighbour.running(), App(from_table, name="shop", brokers=brokers, store="db").running():
        await neighbour.publish("mail", {"number": 1})
        await eventually(lambda: rows or messages)
    assert (rows, messages) == ([], [{"number": 1}])


@pytest.mark.parametrize("returns", [False, True])
async def test_a_handler_without_a_right_outlasts_its_attempts(returns):
    login, runs = Login(got := [], sold=no_right), []

    @subscriber("orders", broker="source", attempts=2, backoff=QUICK, publishes=Publisher("sold"))
    async def sell(message: Message) -> int | None:
        runs.append(message.attempt)
        return 1 if returns else await app.publish("sold", 1) and None

    async with App(sell, name="default", brokers={"default": login, "source": "memory://"}).running() as app:
        await app.publish("orders", 1, broker="source")
        await eventually(lambda: len(runs) > 3)
        login.refuses.clear()
        await eventually(lambda: got)


# -- on real brokers


# Each fixture returns a broker that may publish only "a", one for "b", and the broker of a reader.


@pytest.fixture
def rabbit_logins(rabbit):
    users = [replace(rabbit, user=f"{rabbit.user}-{name}") for name in "ab"]
    for user, name in zip(users, "ab", strict=True):
        arguments = f'<<"{user.user}">>, <<"{user.password}">>, <<"test">>'
        rabbit.evaluate(f"ok = rabbit_auth_backend_internal:add_user({arguments})")
        user.permit(*[f"^{name}$"] * 3)
    return *(user.url for user in users), rabbit.url


@pytest.fixture
def redis_logins(own_redis):
    for name in "ab":
        own_redis.client().execute_command(f"ACL SETUSER {name} on >secret ~{name} ~streamfw:* +@all")
    return *(f"redis://{name}:secret@127.0.0.1:{own_redis.port}" for name in "ab"), own_redis.url


@pytest.fixture
def nats_logins(own_nats):
    own_nats.users = {name: {"publish": [name, "$JS.API.>"]} for name in "ab"}
    own_nats.reload()
    return *map(own_nats.url_as, "ab"), own_nats.url


def tables():
    return {name: QueueTable(name, id="id", name=name, payload="payload", key="lane", form="rowlock") for name in "ab"}


@pytest.fixture
async def postgres_logins(migrated, database):
    sql, users = await database.as_superuser().connect(), [f"{database.database}_{name}" for name in "ab"]
    for name, user in zip("ab", users, strict=True):
        await sql.execute(f"""
            create table {name} (id int generated always as identity primary key, lane text, payload bytea);
            grant all on {name} to {database.user}; create role {user} login password 'secret';
            grant usage on schema streamfw to {user}; grant select on all tables in schema streamfw to {user};
            grant select, insert, update, delete on streamfw.inbox to {user};
            grant select, insert on {name} to {user}""")
    urls = [replace(database, user=user, password="secret").dsn for user in users]
    yield *(PostgresBroker(url, routes=tables()) for url in urls), PostgresBroker(database.dsn, poll=0.05)
    await sql.execute(f"drop owned by {', '.join(users)}; drop role {', '.join(users)}")
    await sql.close()


@pytest.fixture
async def mysql_logins(mysql, mysql_server):
    reader, users = MySqlBroker(mysql.url, ssl_mode="disabled", poll=0.05), []
    async with reader.connect():
        ours = [row[0] for row in mysql.sql("show tables")]
    for name in "ab":
        mysql.sql(f"create table {name} (id int auto_increment primary key, lane varchar(9), payload blob)")
        users.append(user := replace(mysql, user=f"{mysql.user}_{name}"))
        grants = [f"grant all on {mysql.database}.{table} to {user.user}" for table in (*ours, name)]
        mysql_server.sql(f"create user {user.user} identified by '{user.password}'", *grants)
        user.sql()  # MySQL needs TLS for a first login, and then caches the password
    return *(MySqlBroker(user.url, ssl_mode="disabled", routes=tables()) for user in users), reader


@pytest.fixture
def logins(server, request, migrated):
    return request.getfixturevalue(f"{server}_logins")


@pytest.mark.long
@pytest.mark.cases("repetition", server=["rabbit", "redis", "nats"])
@pytest.mark.parametrize("server", ["rabbit", "redis", "nats", "postgres", "mysql"])
async def test_neighbours_with_their_own_logins(server, logins, sqlite_site):
    (*brokers, reading), got = logins, set()

    def reader(source):
        @subscriber(source, **({"group": "reader"} if isinstance(source, str) else {}))
        async def read(number: int) -> None:
            got.add(number)

        return read

    sources = tables().values() if server in ("postgres", "mysql") else "ab"
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(App(*map(reader, sources), name="default", broker=reading).running())
        apps = [await stack.enter_async_context(sqlite_site.app(one).running()) for one in brokers]
        for number in range(40):
            await apps[number % 2].publish("ab"[number % 2], number, key=str(number % 7))
        await eventually(lambda: len(got) == 40 and not any(map(problem, apps)), 60)
        assert not await dead_letters(apps[0])
        (refusal,) = await apps[0].forward([Outgoing(name="b", body=b"1", message_id="1")])
        assert lacks_right(refusal), refusal


@pytest.mark.postgres
async def test_a_login_that_may_not_write_marks_lacks_a_right(postgres_logins, database):
    """That lets a neighbour's relay take the message."""
    await database.administer(f"revoke insert on streamfw.inbox from {database.database}_a")
    stamped = Outgoing(name="a", body=b"1", message_id="1", headers=Headers({STAMP_HEADER: "1", SEND_HEADER: "2"}))
    async with App(broker=postgres_logins[0]).running() as app:
        (refusal,) = await app.forward([stamped])
    assert "the inbox's table" in str(refusal)
    assert lacks_right(refusal)


@pytest.mark.long
@pytest.mark.parametrize("server", ["rabbit", pytest.param("kafka", marks=pytest.mark.repetition)])
async def test_orders_ship_although_nobody_reads_their_event(server, sqlite_site, request):
    url, shipped, placed = request.getfixturevalue(server).url, [], []
    orders, event, step = (f"{name}-{secrets.token_hex(4)}" for name in ("orders", "placed", "ship"))

    def broker(creates):
        return KafkaBroker(url, create_topics=creates, partitions=1) if server == "kafka" else url

    @subscriber(orders, transactional=True, dead_letter=None)
    async def order(number: int) -> None:
        await app.publish(event, number, key=str(number))
        await app.publish(step, number, key=str(number))

    @subscriber(step)
    async def ship(number: int) -> None:
        shipped.append(number)

    @subscriber(event)
    async def note(number: int) -> None:
        placed.append(number)

    async with App(ship, name="default", broker=broker(True)).running() as shipping:
        if server == "kafka":
            await request.getfixturevalue(server).create_topic(orders, partitions=1)
        async with sqlite_site.app(broker(False), order, name="shop").running() as app:
            await shipping.publish_many(orders, range(30))
            await eventually(lambda: len(shipped) == 30 and event in problem(app), 60)
            async with App(note, name="default", broker=broker(True)).running():
                await eventually(lambda: len(placed) == 30 and app.health().ok, 60)


@pytest.mark.long
@pytest.mark.kafka
async def test_a_row_waits_for_a_right_on_kafka(services_directory, sqlite_site):
    settings = {"authorizer.class.name": AUTHORIZER, "allow.everyone.if.no.acl.found": "true"}
    with kafka_services.own(kafka_services.ONE, services_directory, settings=settings) as server:
        kafka = server.facts

        async def change(*action):
            told = ("--bootstrap-server", kafka.bootstrap, *action, "--topic", "a", "--deny-principal", "User:*")
            done = await asyncio.to_thread(kafka_services.java_tool, "org.apache.kafka.tools.AclCommand", *told)
            assert done.returncode == 0, done.stderr

        for name in "ab":
            await kafka.create_topic(name, partitions=1)
        await change("--add")
        async with sqlite_site.app(kafka.url).running() as app:
            await publish(app, "ab", keys="x")
            await eventually(lambda: "lacks a right" in problem(app) and "; 2 messages wait" in problem(app), 60)
            assert [one.value for one in await read(kafka, "b")] == [b"0", b"1"]
            await change("--remove", "--force")
            await eventually(lambda: not problem(app), 60)
            assert [one.value for one in await read(kafka, "a")] == [b"0", b"1"]
