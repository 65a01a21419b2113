"""Publishing into a service's own tables."""

import datetime as dt
import json
from typing import Annotated

import pytest

from streamfw import App, Message, Publisher, QueueTable, subscriber
from streamfw.codec import MsgpackCodec
from streamfw.errors import PublishError, Rejected
from tests.helpers import eventually
from tests.publish_results import results_of

from .kit import QUICKLY, Job, NewJob, Sqlite, handler_of, jobs, without

pytestmark = pytest.mark.slow

JOBS = jobs()
BARE = QueueTable("job", id="id", name="bare")
NUMBERS = "select n from job order by id"


@pytest.mark.cases("repetition", db="postgres")
async def test_the_table_of_a_subscriber_is_a_route(db, form):
    seen = []

    @subscriber(jobs(form))
    async def handle(job: Job, message: Message) -> None:
        seen.append((job.n, message.key))

    async with db.running(handle, poll=60) as app:
        await app.publish("job", NewJob(1), key="a")
        await db.finished(1)
        await app.publish("job", {"n": 2}, delay=0.05)
        await db.finished(2)
    assert seen == [(1, "a"), (2, None)]
    assert await db.count(db.messages) == 0


async def test_exact_names_come_before_patterns_and_other_names_stay_standard(db):
    await db.sql("""create table "o""d %s ?'" ("i?" $serial, "b%" text, "q'" text)""")
    odd = QueueTable("o\"d %s ?'", id="i?", payload="b%", queue="q'")
    async with db.running(routes={"r.*": odd, "r.job": JOBS}) as app:
        for name in ("r.job", "r.other", "r.job.dead", "plain"):
            await app.publish(name, {"n": 1})
    assert await db.column(NUMBERS) == [1]
    assert await db.sql('''select * from "o""d %s ?'"''') == [(1, '{"n":1}', "r.other")]
    assert await db.count(db.messages) == 2


async def test_a_refused_row_fails_alone_and_generated_columns_are_ignored(db):
    await db.sql(
        "create table t (id $serial, n int default 0 check (n <> 13), twice int generated always as (2 * n) stored)"
    )
    async with db.running(routes={"t": QueueTable("t", id="id")}) as app:
        answers = await results_of(
            app.publish_many("t", [{"n": 1}, {"n": 13}, {}, {"m": 1}, [1], {"n": 3, "twice": 1}])
        )
    assert await db.column("select twice from t order by id") == [2, 0, 6]
    errors = [str(one).lower() for one in answers if isinstance(one, Rejected)]
    texts = ["constraint", "no column for the field 'm'", "an object"]
    assert [text in error for text, error in zip(texts, errors, strict=True)] == [True] * 3


async def test_any_error_of_a_trigger_rejects_one_row(db):
    await db.refuse_inserts()
    async with db.running(routes={"job": QueueTable("job", id="id")}) as app:
        answers = await results_of(app.publish_many("job", [{"n": n} for n in (2, 3, 4)]))
    assert [type(one) for one in answers] == [str, Rejected, str]
    assert await db.column("select n from job order by n") == [2, 4]


@without("mysql", "postgres")
async def test_dates_texts_and_fractions_are_stored_as_they_are(db):
    await db.sql("create table t (id $serial, day date, made text, span integer)", "create index t_day on t (day)")
    async with db.running(routes={"t": QueueTable("t", id="id", due="day", created="made")}) as app:
        await app.publish("t", {"day": "2024-01-02", "made": "2024-01-02T03:04:05Z", "span": "PT1.5S"})
    assert await db.sql("select day, made, span from t") == [("2024-01-02", "2024-01-02T03:04:05Z", 1.5)]


async def test_options_go_to_their_columns_and_our_own_headers_are_dropped(db):
    await db.sql("create table t (id $serial, b $bytes, h $json, m text, p int, k int, at $time null)")
    roles = {"payload": "b", "headers": "h", "message_id": "m", "priority": "p", "key": "k", "due": "at"}
    routes = {"t": QueueTable("t", id="id", **roles), "bare": QueueTable("t", id="id", payload="b", message_id="id")}
    async with db.running(routes=routes, codec=MsgpackCodec()) as app:
        await app.publish("t", b"\xff\0", headers={"a": "b"}, message_id="m1", priority=-3, key="7", delay=100)
        await app.publish("bare", 1, headers={"traceparent": "00"})
    first, second = await db.sql(f"select b, m, p, k, at > {db.at(30)}, h from t order by id")
    assert (
        first[:5] == (b"\xff\0", "m1", -3, 7, True)
        and (first[5] if db.name == "postgres" else json.loads(first[5]))["a"] == "b"
    )
    assert second == (b"\x01", None, None, None, None, None)


async def test_a_table_that_is_created_or_changed_later_is_noticed(db):
    async with db.running(routes={"t": QueueTable("t", id="id")}) as app:
        with pytest.raises(PublishError, match=r"there is no (such )?table"):
            await app.publish("t", {})
        await db.sql("create table t (id $serial)")
        await app.publish("t", {})
        await db.sql("alter table t add n int")
        await app.publish("t", {"n": 1})
    assert await db.column("select n from t order by id") == [None, 1]


async def test_results_parameters_and_replies_follow_routes_in_the_transaction(db):
    @subscriber("orders", transactional=True, publishes=Publisher(BARE), backoff=QUICKLY, replies_to=["job"])
    async def take(n: int, more: Annotated[Publisher[NewJob], JOBS], message: Message) -> NewJob:
        await more.publish(NewJob(n + message.attempt))
        if message.attempt == 1:
            raise OSError("once")
        return NewJob(n)

    async with db.running(take, handler_of(JOBS)) as app:
        await app.publish("orders", 10, key="has no column in BARE", reply_to="job")
        await db.finished(3)
    assert await db.column(NUMBERS) == [12, 10, 10]


async def test_the_relay_of_an_outbox_follows_routes(db, tmp_path):
    store = Sqlite(tmp_path / "store.db")
    brokers = {"default": store.broker(), "jobs": db.broker(routes={"job": JOBS})}
    app = App(name="default", brokers=brokers, outbox="default", codec=MsgpackCodec())

    @app.subscriber("orders", transactional=True)
    async def take(n: int, more: Annotated[Publisher[NewJob], Publisher("job", broker="jobs")]) -> None:
        await more.publish(NewJob(n))

    async with app.running():
        await app.publish("orders", 1)
        await eventually(lambda: db.column(NUMBERS))
    assert await db.column(NUMBERS) == [1]


async def test_using_needs_no_running_app(db):
    async with db.running(handler_of(JOBS)):
        await db.fill(1)
        await db.finished(1)
    producer = App(broker=db.broker(routes={"job": JOBS}))
    async with db.transaction() as connection:
        await producer.publish_many("job", [NewJob(2), NewJob(3)], using=connection)
        assert await db.column(NUMBERS) == [1]
    assert await db.column(NUMBERS) == [1, 2, 3]


async def test_roles_are_filled_in_a_table_without_defaults(db):
    await db.sql("""create table t (id $serial, n int, done bool not null, failed bool not null,
      why varchar(200) not null, held $coarse not null, owner bigint not null, tries int not null, place int not null,
      at $coarse not null, made $coarse not null)""")
    roles = {"done": "done", "dead": "failed", "error": "why", "leased_until": "held", "token": "owner"}
    table = QueueTable("t", id="id", **roles, attempts="tries", priority="place", due="at", created="made")
    async with db.running(routes={"t": table}) as app:
        await app.publish("t", NewJob(1))
    fresh = f"not failed and why = '' and held < '1971-01-01' and owner = 0 and place = 0 and made > {db.at(-600)}"
    assert await db.count(f"t where not done and tries = 0 and {fresh}") == 1
    async with db.running(handler_of(table)):
        await db.has(1, f"t where done and tries = 1 and {fresh}")


async def test_a_time_with_an_offset_is_stored_in_utc_or_as_seconds(db):
    await db.sql("create table t (id $serial, at $coarse, due bigint)")
    time = dt.datetime.fromisoformat("2030-01-01T12:00+05:00")
    async with db.running(routes={"t": QueueTable("t", id="id", due="due")}) as app:
        await app.publish("t", {"at": time, "due": time})
    ((at, due),) = await db.sql("select at, due from t")
    assert (str(at)[:19], due) == ("2030-01-01 07:00:00", time.timestamp())


async def test_the_end_of_a_day_does_not_become_its_start(db):
    await db.sql("create table t (id $serial, closes time)")
    async with db.running(routes={"t": QueueTable("t", id="id")}) as app:
        await app.publish("t", {"closes": "24:00:00"})
    assert await db.count("t where closes > '23:00:00'") == 1


async def test_a_new_default_of_a_role_is_noticed(db, monkeypatch):
    for name in (
        "streamfw_postgres.own_tables.inserts._TABLE_INFO_TTL",
        "streamfw.brokerkit.sql.own_inserts._LAYOUT_CACHE_SECONDS",
    ):
        monkeypatch.setattr(name, 0.0)
    async with db.running(routes={"t": QueueTable("t", id="id", priority="place")}) as app:
        for default in (0, 7):
            await db.sql(
                "drop table if exists t", f"create table t (id $serial, place int default {default or 'null'})"
            )
            await app.publish("t", {})
            assert await db.column("select place from t") == [default]
