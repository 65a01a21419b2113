"""Promises about `purge` and `discard`. A form that cannot do a step refuses it by name."""

import asyncio
import re
import secrets

import pytest

from streamfw import App
from streamfw.administration import Administration
from streamfw.administration.job_records import JobRecords
from streamfw.discarding import discard, purge
from streamfw.errors import Unsupported
from streamfw.jobs.sender import JobSender
from streamfw.message import ERROR
from tests.features.store.store_kit import collector
from tests.generated.combinations.ledger import MAIN_GROUP
from tests.helpers import eventually

from .cell import CELLS, ORDERED, cells, plan_of, refusal
from .forms import LONG_SECONDS
from .service import Service

OTHER = "other"
NEVER = r"(postgres_wal|rabbit_stream).*"
ONLY_STOPPED = r"(kafka|rabbit|stored_kafka|stored_rabbit).*"


@pytest.fixture
async def operator(cell):
    """An app that publishes jobs, and what a command knows about the members."""
    service = Service(plan_of(cell.name, cell.site, groups=(), jobs="wal" not in cell.name), None)
    service.built = Service(plan_of(cell.name, cell.site, jobs="wal" not in cell.name), None).app.build()
    (service.main,) = (
        one.subscription for one in service.built.subscribers if one.subscription.group.startswith(MAIN_GROUP)
    )
    async with service.app.running():
        yield service


async def states(operator, ids):
    return [(await operator.jobs.get(id)).state for id in ids]


@pytest.mark.sampled
@pytest.mark.slow
@cells(
    "memory-key sqlite_lease-key sqlite_own-none postgres_lease-key postgres_own_lease-none shared_log-none "
    "kafka_plain-none rabbit_quorum-none redis-none",
    CELLS,
)
async def test_a_purge_empties_one_group_and_ends_its_jobs(cell, operator):
    connection, built = operator.app.connection(), operator.built
    if re.fullmatch(NEVER, cell.name):
        with pytest.raises(Unsupported, match=r"(Postgres|RabbitMQ) cannot purge"):
            await purge(connection, operator.main, built=built)
        return
    other = () if refusal(cell.name, "groups") else (OTHER,)
    if other:
        await cell.register(groups=(MAIN_GROUP, OTHER))
    member = await cell.start(jobs=True)
    failing, members = cell.item("key0", "wait"), cell.items(3)
    first = await operator.app.publish(cell.site.name, failing, key=failing.key)
    await cell.until_ended(failing)
    await cell.stop(member)
    id = await operator.jobs.publish_all(cell.site.name, members, then=operator.then, value=7, key_of=lambda it: it.key)
    if other:  # it has its copies, so the relay of a store has sent them
        await cell.start(groups=other)
        await cell.until_handled(members, OTHER)
        await cell.stop()
    (late,) = await cell.publish(cell.item("key9"))

    removed = await purge(connection, operator.main, built=built)

    assert (removed.count, removed.claimed, removed.jobs) == (5, 0, 4)
    assert await states(operator, [first, f"{id}.0", f"{id}.1", f"{id}.2"]) == ["cancelled"] * 4
    assert (await purge(connection, operator.main, built=built)).count == 0
    (new,) = await cell.publish(cell.item("key0"))
    await cell.start(jobs=True)
    await cell.until("the set goes on", lambda: cell.ledger.of("merged") and cell.has_handled([new]))
    assert list(cell.handled()) == [new] and len(cell.begins(failing)) == 1
    if other:
        await cell.start(groups=other)
        await cell.until_handled([late, new], OTHER)


@cells(
    "memory-none sqlite_lease-none sqlite_own-none postgres_lease-none postgres_advisory-none postgres_own_lease-none "
    "postgres_own_advisory-none mysql_lease-none mysql_own_lease-key redis-none shared_log-none",
    [name for name in CELLS if not re.fullmatch(f"{NEVER}|{ONLY_STOPPED}", name)],
)
async def test_a_message_that_a_process_has_is_neither_purged_nor_discarded(cell, operator):
    connection, built = operator.app.connection(), operator.built
    await cell.start(jobs=True)
    running = cell.item("key", "hold")
    id = await operator.app.publish(cell.site.name, running, key="key")
    await cell.until("the handler runs", lambda: cell.begins(running))

    purged = await purge(connection, operator.main, built=built)
    discarded = await discard(connection, operator.main, id, built=built)

    assert [(one.count, one.claimed, one.jobs) for one in (purged, discarded)] == [(0, 1, 0)] * 2
    cell.open_gate()

    async def is_done():
        return await states(operator, [id]) == ["done"]

    await cell.until("the job is done", is_done)


@cells(
    "memory-key sqlite_lease-key sqlite_own-key postgres_lease-key postgres_own_lease-key shared_log-key "
    "kafka_plain-key rabbit_quorum-key redis-key",
    ORDERED,
)
async def test_the_message_that_holds_a_key_becomes_a_dead_letter(cell, operator):
    connection, options = operator.app.connection(), {"dead_letter": True, "built": operator.built}
    if re.fullmatch(NEVER, cell.name):
        with pytest.raises(Unsupported, match=r"(Postgres|RabbitMQ) cannot make one message a dead letter"):
            await discard(connection, operator.main, "any", **options)
        return
    # A table stores a pause that outlasts the lease.
    lease = LONG_SECONDS if re.fullmatch(ONLY_STOPPED, cell.name) else 60
    member = await cell.start(jobs=True, lease=lease)
    holder, behind = cell.item("key", "wait pass"), cell.item("key")
    id, _ = [await operator.app.publish(cell.site.name, item, key="key") for item in (holder, behind)]
    await cell.until_ended(holder)
    await cell.fence()
    if re.fullmatch(ONLY_STOPPED, cell.name):
        with pytest.raises(Unsupported, match=r"(Kafka|RabbitMQ) cannot .* stop"):
            await discard(connection, operator.main, id, **options)
        await cell.stop(member)

    answers = []

    async def is_discarded():  # until the retry is stored, its process still has the message
        answers.append(await discard(connection, operator.main, id, force="no_due" in cell.name, **options))
        return not answers[-1].claimed

    await cell.until("the process has given the retry back", is_discarded)
    removed = answers[-1]
    assert (removed.count, removed.claimed, await states(operator, [id])) == (1, 0, ["dead"])
    if re.fullmatch(ONLY_STOPPED, cell.name):
        await cell.start(jobs=True)
    await cell.until_handled([behind])
    assert (await cell.until_dead(holder))[holder].headers[ERROR].startswith("discarded by an operator")
    assert len(cell.begins(holder)) == 1
    assert await (await Administration.of(connection).dead_letters(f"{cell.site.name}.dead")).requeue() == 1
    await cell.until_handled([holder])

    async def is_done():
        return await states(operator, [id]) == ["done"]

    await cell.until("the requeued job is done", is_done)


@cells("memory-none redis-none", ["memory-none", "sqlite_lease-none", "postgres_lease-none", "redis-none"])
@pytest.mark.parametrize("with_app", [True, False])
async def test_a_purge_ends_a_job_whose_record_comes_after_its_message_is_gone(cell, operator, monkeypatch, with_app):
    knows_store = with_app or cell.name.startswith("redis")  # whose records are in another broker
    await cell.register(groups=(MAIN_GROUP,))
    accepted, is_gone = asyncio.Event(), asyncio.Event()
    published, end = JobSender.add_published, JobRecords.end_jobs

    async def record_late(*arguments):
        accepted.set()
        await is_gone.wait()
        await published(*arguments)

    async def end_before_the_record(*arguments):
        ended = await end(*arguments)
        is_gone.set()
        await publishing
        return ended

    monkeypatch.setattr(JobSender, "add_published", record_late)
    monkeypatch.setattr(JobRecords, "end_jobs", end_before_the_record)
    publishing = asyncio.create_task(operator.app.publish(cell.site.name, cell.item("key0")))
    await accepted.wait()

    removed = await purge(operator.app.connection(), operator.main, built=operator.built if knows_store else None)

    assert (removed.count, removed.jobs) == (1, 1)
    assert await states(operator, [await publishing]) == ["cancelled"]


async def assert_removal_ends_the_window(app, built, subscription, payload, how):
    """The store has sent the message on, so the broker has the message and the store has its window."""

    async def publish(key):
        placed = await app.publish_unique(subscription.name, payload, key, window=600)
        await eventually(is_sent)
        return placed

    async def is_sent():
        return not any(one.waiting or one.in_work for one in await Administration.of(app.connection("db")).queues())

    first = await publish("first")
    await publish("other")
    if how == "purge":
        assert (await purge(app.connection(), subscription, built=built)).count == 2
    else:
        assert (await discard(app.connection(), subscription, first.message_id, built=built)).count == 1
    assert (await publish("first")).how == "new"
    assert (await publish("other")).how == ("new" if how == "purge" else "kept")


@cells("stored_redis-none stored_rabbit-none", [name for name in CELLS if re.fullmatch("stored_.*-none", name)])
@pytest.mark.parametrize("how", ["purge", "discard"])
async def test_a_removal_from_any_broker_ends_the_window_in_the_store(cell, how):
    await cell.register(groups=(MAIN_GROUP,))
    built = Service(plan_of(cell.name, cell.site), None).app.build()
    (main,) = (one.subscription for one in built.subscribers if one.subscription.group.startswith(MAIN_GROUP))
    async with Service(plan_of(cell.name, cell.site, groups=()), None).app.running() as app:
        await assert_removal_ends_the_window(app, built, main, cell.item("key0"), how)


@pytest.mark.parametrize("store", ["memory", "sqlite", "postgres", "mysql"])
@pytest.mark.parametrize("how", ["purge", "discard"])
async def test_a_removal_ends_the_window_in_any_store(request, tmp_path, migrated, store, how):
    url = f"sqlite:///{tmp_path}/store.db" if store == "sqlite" else f"memory://{secrets.token_hex(8)}"
    if store == "postgres":
        url = request.getfixturevalue("database").dsn
    elif store == "mysql":
        url = request.getfixturevalue("mysql").url
    options = {"name": "shop", "brokers": {"default": f"sqlite:///{tmp_path}/broker.db", "db": url}, "store": "db"}
    async with App(collector("orders")[0], **options).running() as reading:
        built = reading.build()
    (main,) = (one.subscription for one in built.subscribers if one.subscription.name == "orders")
    async with App(**options).running() as app:
        await assert_removal_ends_the_window(app, built, main, 1, how)


@cells("stored_rabbit-key", ["stored_rabbit-key"])
async def test_a_purge_that_cannot_read_its_messages_says_that_their_windows_stay(cell):
    await cell.start()
    built = Service(plan_of(cell.name, cell.site), None).app.build()
    (main,) = (one.subscription for one in built.subscribers if one.subscription.group.startswith(MAIN_GROUP))
    async with Service(plan_of(cell.name, cell.site, groups=()), None).app.running() as app:
        await app.publish_unique(main.name, cell.item("key0"), "first", window=600)
        removed = await purge(app.connection(), main, built=built)
    assert any("windows of unique keys stay open" in note for note in removed.notes)
