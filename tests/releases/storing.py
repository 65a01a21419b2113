"""Programs that a release runs to store data, and today's code to open it: ``storing.py NAME store|open URL..``."""

import asyncio
import gc
import json
import sys

import asyncpg

from streamfw import App, DeadLetter, Message, Retry, subscriber

HEADERS = {"tenant": "ä", "note": " two\nlines"}  # NATS has another format for a value like the second


async def until(condition):
    async with asyncio.timeout(90):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.02)


def dead_letters_of(connection, name):
    if hasattr(connection, "dead_letters"):  # the first releases have no contracts
        return connection.dead_letters(name)
    from streamfw.administration import Administration

    return Administration.of(connection).dead_letters(name)


def source(name, form):
    if form != "postgres-log":
        return name
    from streamfw import Shared
    from streamfw_postgres import Log

    return Shared(Log(name))


async def queues(store, url, name, form=""):
    """1 is done, 2 is a dead letter, 3 and 4 wait."""
    got = []

    @subscriber(source(name, form), attempts=3)
    async def handle(number: int, message: Message):
        got.append([number, message.message_id, message.key, *map(message.headers.get, HEADERS)])
        return DeadLetter("no") if store and number == 2 else None

    async def publish(app, *numbers):
        for number in numbers:
            await app.publish(name, number, message_id=f"m{number}", key="ключ", headers=HEADERS)

    async with App(handle, name=name, brokers={"default": url}).running() as app:
        if store:
            await publish(app, 1, 2)
        await until(lambda: len(got) >= 2)
        if not store:
            async with app.broker().connect() as connection:
                assert await (await dead_letters_of(connection, f"{name}.dead")).requeue() == 1
            await until(lambda: len(got) >= 3)
    if store:
        async with App(brokers={"default": url}).running() as app:
            await publish(app, 3, 4)
    return got


async def switches(store, url, name):
    """A message without a case is a dead letter, and two others wait. After the upgrade, all have a case."""
    from streamfw import Header, Switch

    got = []
    switch = Switch(name, by=Header("type"), otherwise=DeadLetter, ordered_by="key")

    async def handle(number: int, message: Message):
        got.append([number, message.headers["type"]])

    for case in ["placed", "paid"] if store else ["placed", "paid", "new"]:
        switch.case(case)(handle)
    async with App(switch, name=name, broker=url).running() as app:
        if store:
            await app.publish(name, 3, key="k", headers={"type": "new"})
            await app.publish(name, 0, key="k", headers={"type": "placed"})
            await until(lambda: got)
        else:
            assert await (await dead_letters_of(app.connection(), f"{name}.dead")).requeue() == 1
            await until(lambda: len(got) >= 3)
    if store:
        async with App(broker=url).running() as app:
            await app.publish(name, 1, key="k", headers={"type": "placed"})
            await app.publish(name, 2, key="k", headers={"type": "paid"})
    return got


async def retries(store, url, name, form):
    """With and without an order, a message has failed. With an order, another waits behind it. A third is delayed."""
    got = []
    plain, ordered = f"{name}-plain", f"{name}-ordered"
    delayed = [] if form == "nats" else ["delayed"]  # NATS leaves delays to a store

    @subscriber(source(plain, form), attempts=1000)
    @subscriber(source(ordered, form), attempts=1000, ordered_by="key")
    async def handle(text: str, message: Message):
        got.append([text, message.attempt > 1])
        return Retry(after=1) if store else None

    async with App(handle, name=name, brokers={"default": url}).running() as app:
        if store:
            await app.publish(plain, "failed")
            await app.publish(ordered, "first", key="k")
            await app.publish(ordered, "second", key="k")
        await until(lambda: len({text for text, _ in got}) >= (2 if store else 3 + len(delayed)))
    if store:
        async with App(brokers={"default": url}).running() as app:
            for text in delayed:
                await app.publish(plain, text, delay=0.5)
    return got


async def offsets(store, url, name):
    """1 waits for a retry, and the messages around it are done. 4 comes after the upgrade."""
    got = []

    @subscriber(name)
    async def handle(number: int):
        got.append(number)
        return Retry(after=1) if store and number == 1 else None

    async with App(handle, name=name, brokers={"default": url}).running() as app:
        for number in range(4) if store else [4]:
            await app.publish(name, number, key="k")
        await until(lambda: set(got) >= ({0, 1, 2, 3} if store else {1, 4}))
    return got


async def features(store, url, dsn, name):
    """An inbox mark, an outbox row, a tracked and a unique message, and a change behind a slot."""
    from streamfw.change import Change
    from streamfw.inbox import Inbox
    from streamfw.outbox import Outbox, Tracked
    from streamfw_postgres import Queue, Wal

    got = []
    brokers, tracked = {"default": "memory://", "db": url}, Tracked("db", ["tracked"], again=1)

    @subscriber("once", middleware=[Inbox("db")])
    @subscriber("events")
    @subscriber("tracked", middleware=[tracked])
    @subscriber(Queue("jobs", fair=True), broker="db")
    async def handle(text: str):
        got.append(text)

    @subscriber(Wal("item"), broker="db")
    async def follow(change: Change[dict]):
        got.append(f"row {change.key['id']}")

    options = {"name": name, "brokers": brokers, "publish_middleware": [tracked]}
    worker, web = App(handle, follow, outbox="db", **options), App(outbox=Outbox("db", relay=False), **options)
    sql = await asyncpg.connect(dsn)
    if store:
        await sql.execute("create table item (id int primary key)")
        async with worker.running():
            await worker.publish("once", "marked", message_id="m")
            await sql.execute("insert into item values (1)")
            await until(lambda: len(got) == 2)
        async with web.running():
            await web.publish("tracked", "tracked")
            await web.publish_unique("jobs", "unique", "u", broker="db", delay=3600)
            await web.publish("jobs", "fair", broker="db", key="k")
            async with sql.transaction():
                await web.publish("events", "outbox", key="k", using=sql)
        await sql.execute("insert into item values (2)")
    else:
        async with worker.running():
            await worker.publish_unique("jobs", "unique again", "u", broker="db")
            assert await worker.reschedule("jobs", 0, unique_key="u", broker="db")
            await worker.publish("once", "marked", message_id="m")
            await worker.publish("once", "new")
            await until(lambda: {"new", "tracked", "unique", "fair", "outbox", "row 2"} <= set(got))
    await sql.close()
    return got


async def slots(store, url, dsn, name):
    """One slot has a gap. Another has gone from three shards to two, and changes from before that still wait."""
    from streamfw.change import Change
    from streamfw_postgres import Wal

    got = []

    def app(table, shards):
        @subscriber(Wal(table, shards=shards), ordered_by="key")
        async def follow(change: Change[dict]):
            got.append([change.after["id"], change.after["version"]])

        return App(follow, name=name, broker=url)

    async def write(version):
        rows = "insert into item select id, $1 from generate_series(0, 7) id"
        await sql.execute(f"{rows} on conflict (id) do update set version = $1", version)

    async def drop_slots():
        ours = "from pg_replication_slots where database = current_database()"
        while await sql.fetchval(f"select count(*) {ours} and active"):  # noqa: ASYNC110, only the server knows
            await asyncio.sleep(0.02)
        await sql.execute(f"select pg_drop_replication_slot(slot_name) {ours}")

    async def with_connection(app, method):
        built = app.build()
        async with built.brokers["default"].connect() as connection:
            commands = getattr(connection, "slot_commands", connection)  # until 0.10.0, the connection had them
            await getattr(commands, method)([one.subscription for one in built.subscribers])

    sql = await asyncpg.connect(dsn)
    if store:
        for table in ("gapped", "item"):
            await sql.execute(f"create table {table} (id int primary key, version text)")
        async with app("gapped", 1).running():
            pass
        await drop_slots()
        await with_connection(app("gapped", 1), "prepare_log")
        async with app("item", 3).running():
            pass
        await write("before")
        await with_connection(app("item", 2), "reshard")
        await write("after")
    else:
        for is_accepted in (False, True):
            async with app("gapped", 1).running() as gapped:
                await until(lambda is_accepted=is_accepted: gapped.health().ok == is_accepted)
                gaps = await gapped.connection().slot_commands.gaps()
                got.append(["gaps", len(gaps), "healthy", gapped.health().ok])
                await gapped.connection().slot_commands.accept_gaps(gaps)
        await write("upgraded")
        async with app("item", 2).running():
            await until(lambda: len(got) >= 2 + 24)
    await sql.close()
    return got


async def epochs(store, url, store_url, name):
    """Groups of Kafka read five records, and after the upgrade three more. A name says where the epoch is."""
    from streamfw import Shared
    from streamfw_kafka import Topic

    try:
        from streamfw.features.shared import replica  # its place until 0.10
    except ImportError:
        from streamfw.brokerkit.shared import replica

    got = []

    async def read(source, group):
        numbers = []

        @subscriber(source, group=group)
        async def handle(number: int):
            numbers.append(number)

        async with App(handle, brokers={"default": url, "db": store_url}).running():
            await until(lambda: len(numbers) >= (5 if store else 3))
        got.append([group, sorted(numbers)])

    await read(name, "commit")
    await read(Shared(Topic(name), store="db"), "journal")
    replica.SNAPSHOT_AFTER = replica.SNAPSHOT_AFTER_BYTES = 0  # the name until 0.9, and today's
    await read(Shared(Topic(name), store="db"), "snapshot")
    return got


async def owners(store, url):
    """Redis: we subscribe to two streams, and publish to one. Another program writes to the other afterwards.

    Return how many entries each has once all are handled.
    """
    from redis import Redis

    got = []

    @subscriber("published")
    @subscriber("subscribed")
    async def handle(number: int):
        got.append(number)

    with Redis.from_url(url) as other:
        async with App(handle, name="shop", brokers={"default": url}).running() as app:
            await app.publish("published", 1)
            if not store:
                other.xadd("subscribed", {"body": 2})
            await until(lambda: len(got) == (1 if store else 2))
        return {name: other.xlen(name) for name in ("published", "subscribed")}


if __name__ == "__main__":
    program, phase, *arguments = sys.argv[1:]
    programs = {one.__name__: one for one in (queues, switches, retries, offsets, features, slots, epochs, owners)}
    print(json.dumps(asyncio.run(programs[program](phase == "store", *arguments))))
    gc.freeze()  # freeing all modules at the exit would take a fifth of the time
