"""Readers, the log table and the journal on a real server."""

import asyncio
from datetime import timedelta

import pytest

from streamfw import App, Shared, subscriber
from streamfw.administration import Administration
from streamfw.broker import Settlement, Subscription
from streamfw.brokerkit.shared import replica, snapshots
from streamfw.brokerkit.shared.reader import SharedReader
from streamfw.brokerkit.shared.requests import Renew, Trim
from streamfw.contracts.logs import ONLY_FOR, Removed, only_for
from streamfw.contracts.store.journals import JournalStore
from streamfw.errors import BrokerRefused, BrokerUnavailable
from streamfw.features.sqs.contracts import Definition, SqsStore
from streamfw.message import Headers
from streamfw.outcome import ACK
from streamfw.testing.conformance._kit import outgoing
from streamfw_postgres import Log
from tests.helpers import eventually
from tests.services.pgbouncer import pgbouncer

pytestmark = pytest.mark.cases("repetition", server="database15")  # another version

LONG = 600.0
PUBLISH = "select streamfw.publish('jobs', $1, key => 'a')"


def texts(deliveries):
    return [one.body.decode() for one in deliveries]


async def take(reader, limit=100, **options):
    found = await reader.receive(limit, LONG, **options)
    await reader.finish([one.receipt for one in found])
    return texts(found)


async def counts(reader):
    status = await reader.status()
    return status.waiting, status.in_work, status.delayed


async def restore(site, last_row):
    """Go back to an empty log, and to the journal up to this row."""
    lost_rows = f"delete from streamfw.journal_row where number > {last_row}"
    await site.sql.execute(f"{lost_rows}; delete from streamfw.log_record")


def cut_off(reader, monkeypatch):
    """Let a reader's exchanges with the journal wait until the returned event is set."""
    exchange, is_reachable = reader.replica.journal.exchange, asyncio.Event()

    async def late_exchange(*arguments):
        await is_reachable.wait()
        return await exchange(*arguments)

    monkeypatch.setattr(reader.replica.journal, "exchange", late_exchange)
    return is_reachable


async def test_a_receipt_works_in_any_process(site):
    one, other = await site.reader(), await site.reader()
    await site.send("a1", "b1", "a2", "a3")
    first, second = await one.receive(2, LONG, run=10, greedy=True, claim=7)
    assert texts([first, second]) == texts(await other.receive(2, LONG, run=10, claim=7)) == ["a1", "a2"]
    assert await take(other, run=10) == ["b1"]
    assert await counts(one) == (1, 2, 0)
    assert await other.finish([first.receipt]) == await one.finish([first.receipt]) == set()
    assert await other.extend([(first.receipt, 5), (second.receipt, 0)]) == ["finished", "held"]
    assert await other.finish([second.receipt], late=False) == {second.receipt}
    again = await one.receive(10, LONG, run=10, greedy=True)
    assert [(d.body, d.attempt) for d in again] == [(b"a2", 2), (b"a3", 1)]
    assert again[0].first_claimed == second.first_claimed < again[1].first_claimed


async def test_a_waiting_receive_needs_no_poll(site):
    one, other = await site.reader(poll=60), await site.reader(poll=60)

    async def woken_by(step):
        waiting = asyncio.create_task(one.receive(1, LONG, wait=50, run=1))
        await asyncio.sleep(0.05)
        await step
        return (await waiting)[0]

    first = await woken_by(site.send("a1", "a2"))
    first = await woken_by(other.extend([(first.receipt, 0.1)]))
    assert (await woken_by(other.finish([first.receipt]))).body == b"a2"
    assert (await woken_by(site.send("b1", delay=0.2))).body == b"b1"
    with pytest.raises(Removed):
        await woken_by(site.connection.log_store.drop_log(site.table))
    for table in ("log", "log_record", "journal", "journal_row", "journal_snapshot", "message"):
        assert await site.sql.fetchval(f"select count(*) from streamfw.{table}") == 0


async def test_a_cancelled_receive_costs_no_attempt(site):
    reader = await site.reader()
    for turns in range(1, 200, 9):
        await site.send("a1")
        receiving = asyncio.create_task(reader.receive(1, LONG, wait=turns % 2 * LONG))
        for _ in range(turns):
            await asyncio.sleep(0)
        (got,) = await (reader.receive(1, LONG, wait=LONG) if receiving.cancel() else receiving)
        assert got.attempt == 1
        await reader.finish([got.receipt])


async def test_an_exhausted_message_holds_its_key_until_it_is_moved(site):
    reader, moved = await site.reader(), []

    async def move(some):
        moved.extend(some)
        if len(moved) == 1:
            raise BrokerUnavailable("away")

    await site.send("a1", "a2")
    await reader.receive(1, 0, run=1)
    with pytest.raises(BrokerUnavailable):
        await take(reader, run=1, attempts=1, move=move)
    assert await take(reader, run=1) == []
    await reader.extend([(moved[0].receipt, 0)])
    assert (await take(reader, run=1, attempts=1, move=move), texts(moved)) == (["a2"], ["a1", "a1"])


async def test_tokens_drop_repeats(site):
    reader = await site.reader()
    first = await site.send("a1", "a2", "a3", tokens=["x", "x", None])
    second = await site.send("a4", "a5", tokens=["y", "x"])
    assert [one.repeated for one in first + second] == [False, True, False, False, True]
    assert first[0].message_id == first[1].message_id == second[1].message_id
    got = await reader.receive(10, LONG)
    assert [round(one.timestamp * 1e6) for one in got] == [first[0].sequence, first[2].sequence, second[0].sequence]
    await site.sql.execute("update streamfw.log_once set until = now()")
    assert not (await site.send("a6", tokens=["x"]))[0].repeated
    await site.table.trim()
    assert await site.sql.fetchval("select array_agg(token) from streamfw.log_once") == ["x"]


async def test_a_late_commit_is_not_skipped_and_delays_nothing(site):
    reader = await site.reader()
    async with App(brokers={"default": site.broker()}).running() as app, site.sql.transaction():
        await app.publish("jobs", b"late", key="a", using=site.sql)
        await site.send("a1")
        assert await take(reader) == ["a1"]
    await site.send("a2")
    assert await take(reader) == ["late", "a2"]


async def test_an_append_does_not_pass_a_long_intake(site):
    await (await site.reader()).close()
    await site.sql.execute(f"{PUBLISH} from generate_series(1, 5010)", b"early")
    await site.send("a last")
    reader = await site.reader(group="new", start={0: 5009})
    assert await take(reader) == ["early", "a last"]


async def test_partitions_groups_and_seek(site):
    one, other = await site.reader(partitions=4), await site.reader("other")
    old = [f"{key}1" for key in "abcdefgh"]
    await site.send(*old)
    moment = await site.sql.fetchval("select clock_timestamp()")
    late = await site.reader("late", start="latest")
    await site.send("a2")
    got = await one.receive(100, LONG)
    assert len({d.partition for d in got}) > 1 == len({d.partition for d in got if d.key == "a"})
    assert sorted(await take(other)) == sorted(texts(got)) == sorted([*old, "a2"])
    await one.seek(moment)
    assert await take(one) == await take(late) == ["a2"]
    await one.seek("earliest")
    assert (await counts(one), await counts(other)) == ((9, 0, 0), (0, 0, 0))
    with pytest.raises(ValueError, match="partitions 0 to 3"):
        await one.seek({4: 0})
    with pytest.raises(BrokerRefused, match="has partitions=4"):
        await site.reader(partitions=2)


async def test_retention_and_purge(site, caplog):
    reader = await site.reader(keep=timedelta(days=1))
    await site.send("a1", "a2", "a3", "a4")
    await reader.scanner.poll_now()
    await site.sql.execute("update streamfw.log_record set stored_at = '2000-01-01' where address < 2")
    await site.table.trim()
    assert (await take(reader, 1), reader.scanner.dropped_count) == (["a3"], 2)
    assert "no longer in the log" in caplog.text
    await site.send("a5", delay=LONG)
    assert await counts(reader) == (1, 0, 1)
    await site.table.purge()
    await reader.seek("earliest")
    assert await counts(reader) == (0, 0, 0)
    await site.send("a6")
    assert [one.offset for one in await reader.receive(9, LONG)] == [4]
    short = await site.reader(keep=timedelta(seconds=1), poll=0.1)

    async def emptied():
        await short.receive(1, LONG)
        return await site.sql.fetchval("select count(*) = 0 from streamfw.log_record")

    await eventually(emptied)


async def test_a_flood_hides_no_key_and_costs_few_statements(site):
    reader, flood = await site.reader(poll=60), [f"a{number}" for number in range(22_000)]
    await site.send(*flood, "b")
    (held,) = await reader.receive(1, LONG, run=1)
    assert await take(reader, run=1) == ["b"]
    assert (reader.replica.machine.backlog.waiting <= 10_000, await counts(reader)) == (True, (21_999, 1, 0))
    got, last, before = [], [held], site.connection.sent
    while last:
        got += texts(last)
        _, last = await asyncio.gather(
            reader.finish([d.receipt for d in last]),
            reader.receive(100, LONG, run=100, wait=LONG * (len(got) < len(flood))),
        )
    assert got == flood
    assert site.connection.sent - before <= 0.035 * len(flood)


async def test_snapshots_bound_the_journal(site, monkeypatch):
    monkeypatch.setattr(replica, "SNAPSHOT_AFTER_BYTES", 2000)
    one, behind = await site.reader(), await site.reader()
    await behind.scanner.close()
    await site.send(*[f"a{number}" for number in range(60)])
    for _ in range(40):
        await take(one, 1)
    assert await counts(one) == await counts(behind) == (20, 0, 0)
    assert await site.sql.fetchval("select count(*) from streamfw.journal_row") < 25
    damage = "update streamfw.journal_snapshot set data = data || 'x'::bytea"
    await site.sql.execute(f"{damage} where number = (select max(number) from streamfw.journal_snapshot)")
    assert len({snapshots.dump(reader.replica.machine) for reader in (one, behind, await site.reader())}) == 1
    await site.sql.execute(damage)
    with pytest.raises(BrokerRefused, match="each snapshot of its journal is damaged"):
        await site.reader()


async def test_a_replica_that_saw_lost_rows_reloads(site):
    one = await site.reader()
    await site.send("a1", "a2")
    await one.scanner.poll_now()
    kept = one.replica.last_row
    assert await take(one) == ["a1", "a2"]
    await one.scanner.close()
    await site.sql.execute("delete from streamfw.journal_row where number > $1", kept)
    assert await take(await site.reader(), 1) == ["a1"]
    assert await counts(one) == (1, 0, 0)


async def test_disagreement_fails_health_and_heals(site):
    one, other = await site.reader(), await site.reader()
    await site.send("a1", "a2")
    await take(one, 1)
    await one.scanner.close()
    one.replica.machine.backlog.waiting += 5
    await take(other, 1)
    with pytest.raises(BrokerUnavailable, match="disagreed"):
        await one.status()
    assert one.replica.problem
    assert await counts(one) == (0, 0, 0)


async def test_a_claim_without_an_answer_is_returned(site):
    reader = await site.reader()
    await site.send("a1")
    await reader.scanner.poll_now()
    journal, exchange = reader.replica.journal, reader.replica.journal.exchange

    async def cut(seen, stamp, row):
        tail = await exchange(seen, stamp, row)
        if row is None:
            return tail
        journal.exchange = exchange
        raise BrokerUnavailable("cut")

    journal.exchange = cut
    with pytest.raises(BrokerUnavailable):
        await reader.receive(1, LONG)
    assert [one.attempt for one in await reader.receive(1, LONG, wait=LONG)] == [1]


@pytest.mark.long
async def test_answered_requests_survive_a_kill_of_the_server(own_postgres, site):
    site.database = own_postgres.facts
    await site.database.administer("alter system set wal_writer_delay = '10s'")
    await site.database.administer("alter system set synchronous_commit = on")
    await asyncio.to_thread(own_postgres.restart)
    reader = await site.reader()
    await site.send("a1", "a2")
    await take(reader, 1)
    await asyncio.to_thread(own_postgres.kill)
    await asyncio.to_thread(own_postgres.start)
    assert await take(await site.reader()) == ["a2"]


@pytest.mark.pgbouncer
@pytest.mark.parametrize("server", ["database", "database15"])
async def test_behind_a_transaction_pooler_with_a_strict_role(server, request, site):
    database = await asyncio.to_thread(request.getfixturevalue, server)
    await database.administer(f"alter database {database.database} set default_transaction_isolation = 'serializable'")
    await database.administer("create publication everything for all tables")
    with pgbouncer(database, "transaction") as site.database:
        readers = [await site.reader() for _ in range(3)]

        async def work(number, reader):
            found = []
            for turn in range(15):
                await reader.log.table.append([outgoing("jobs", b"%d" % (number * 15 + turn))], [f"{number} {turn}"])
                found += await take(reader, 1)
            return found

        got = [text for some in await asyncio.gather(*map(work, range(3), readers, strict=False)) for text in some]
        assert sorted(map(int, got + await take(readers[0]))) == list(range(45))
        await site.connection.log_store.drop_log(site.table)


async def test_a_busy_publisher_learns_to_append_directly(site):
    await (await site.reader()).close()
    publisher = await site.connect()
    assert not await publisher.publish([outgoing("jobs", b"%d" % number) for number in range(7000)])
    stored = await site.sql.fetchval("select array_agg(body order by address) from streamfw.log_record")
    assert list(map(int, stored)) == list(range(7000))
    await site.connection.log_store.drop_log(site.table)
    assert not await publisher.publish([outgoing("jobs", b"kept")])
    assert await take(await site.reader()) == ["kept"]


async def test_beside_a_queue_and_in_the_administration(site):
    seen = []

    @subscriber(Shared(Log("jobs")), group="log")
    async def from_log(number: int) -> None:
        seen.append(number)

    @subscriber("jobs", group="queue")
    async def from_queue(number: int) -> None:
        seen.append(-number)

    admin = await site.connect()

    async def listed():
        return [(one.group, one.waiting) for one in await Administration.of(admin).queues() if one.name == "jobs"]

    async with App(from_log, from_queue, brokers={"default": site.broker()}).running() as app:
        await app.publish("jobs", 1)
        await eventually(lambda: sorted(seen) == [-1, 1])
        await admin.pause("jobs", "streamfw.log")
        (source,) = app.connection().shared_sources
        await eventually(lambda: source.health().detail == "paused")
        await app.publish("jobs", 2)
        await eventually(lambda: -2 in seen and source.gauges()["lag"] == 1)
    assert await listed() == [("queue", 0), ("log", 1)]
    with pytest.raises(BrokerRefused, match="still has groups"):
        await Administration.of(admin).withdraw("jobs", "streamfw.log")
    assert await Administration.of(admin).withdraw("jobs", "log") == 1
    assert await listed() == [("queue", 0), ("streamfw.log", 2)]
    assert await Administration.of(admin).withdraw("jobs", "streamfw.log") == 2
    assert await listed() == [("queue", 0)]


async def test_a_ready_message_does_not_pass_many_due_ones(site):
    await (await site.reader()).close()
    await site.send(*["a"] * 5010, delay=LONG)
    await site.sql.execute("update streamfw.message set run_at = now()")
    await site.sql.execute(PUBLISH, b"last")
    assert await take(await site.reader(group="new", start={0: 5009})) == ["a", "last"]


async def test_a_group_is_a_queue_or_shared(site):
    reader = await site.reader()
    admin, shared = site.connection, Subscription("jobs", "g", source=Shared(Log("jobs")))
    await site.send("a1", "b1", "c1")
    await reader.finish([(await reader.receive(3, LONG))[1].receipt])
    await reader.close()
    await site.send("x1", headers=Headers({ONLY_FOR: only_for("jobs", "other")}))
    await site.send("d1", delay=LONG)
    await site.sql.execute(PUBLISH, b"between")
    source = await admin.open(shared)
    with pytest.raises(BrokerRefused, match="reads a log table"):
        await admin.open(Subscription("jobs", "g"))
    with pytest.raises(BrokerRefused, match="still reads"):
        await Administration.of(admin).withdraw("jobs", "g")
    assert [(one.consumers, one.unread) for one in await Administration.of(admin).queues()] == [(1, 0)]
    await source.close()
    assert await Administration.of(admin).withdraw("jobs", "g") == 5
    with pytest.raises(BrokerRefused, match=r"was forgotten \(1\)"):  # the delayed message has not reached the log yet
        await admin.open(Subscription("jobs", "g"))
    await site.sql.execute("select streamfw.register_group('jobs', 'g')")
    with pytest.raises(BrokerRefused, match="streamfw forget jobs --group g"):
        await admin.open(shared)
    with pytest.raises(BrokerRefused, match="is a log"):
        await Administration.of(admin).dead_letters("jobs")
    await JournalStore.of(admin).open_journal(site.table.identity, "g")  # as an earlier release leaves it
    assert [(one.group, one.waiting) for one in await Administration.of(admin).queues()] == [("g", 0), ("g (log)", 5)]
    assert [await Administration.of(admin).withdraw("jobs", group) for group in ("g (log)", "g")] == [6, 0]
    await site.send("new")
    assert await take(await site.reader()) == ["new"]


@pytest.mark.parametrize("running", [False, True])
async def test_a_log_that_has_lost_records_is_read_again(site, caplog, running):
    reader = await site.reader()
    await site.send("a1", "a2", "a3")
    assert len(await take(reader)) == 3
    if not running:
        await reader.close()
    await site.sql.execute("delete from streamfw.log_record where address > 0")
    new = ["b1"] if running else ["b1", "b2", "b3"]
    await site.send(*new)
    assert await take(reader if running else await site.reader(), wait=LONG) == new
    assert "has lost records that its journal knows" in caplog.text


async def test_a_restore_under_a_running_reader_is_reported(site, caplog):
    reader = await site.reader()
    copied = reader.replica.last_row
    await site.send("a1", "a2")
    assert len(await take(reader)) == 2
    await restore(site, copied)
    await site.send("b1")
    assert await take(reader, wait=LONG) == ["b1"]
    assert caplog.text.count("the store has lost rows") == 1


@pytest.mark.parametrize("reload", ["has ended", "is running"])
async def test_a_poll_from_before_a_restore_does_not_rewind_the_restored_journal(site, caplog, monkeypatch, reload):
    reader = await site.reader(poll=60)
    copied = reader.replica.last_row
    await site.send("a1", "a2")
    assert len(await take(reader)) == 2
    stored_after, read_snapshots = reader.log.stored_after, reader.replica.journal.snapshots
    reloads, is_loading, has_answered = [], asyncio.Event(), asyncio.Event()

    async def late_snapshots():
        is_loading.set()
        if reload == "is running":
            await has_answered.wait()
        return await read_snapshots()

    async def late_stored_after(moment):
        if not reloads:
            await site.send("b1")
            assert await take(await site.reader(), wait=LONG) == ["b1"]
            reloads.append(asyncio.create_task(reader.replica.submit([])))
            await (is_loading.wait() if reload == "is running" else reloads[0])
        addresses = await stored_after(moment)
        has_answered.set()
        return addresses

    monkeypatch.setattr(reader.replica.journal, "snapshots", late_snapshots)
    monkeypatch.setattr(reader.log, "stored_after", late_stored_after)
    await eventually(lambda: not reader.scanner.busy)
    await restore(site, copied)
    await reader.scanner.poll_now()
    await reloads[0]
    await site.send("b2")
    assert await take(reader, wait=LONG) == ["b2"]
    assert "has lost records that its journal knows" not in caplog.text


@pytest.mark.parametrize("reload", ["has ended", "is applying rows"])
async def test_a_reload_does_not_end_the_check_for_reused_addresses(site, monkeypatch, reload):
    """The log has lost more than the journal. A row after the reload must not hide that."""
    reader = await site.reader(poll=60)
    await site.send("a1", "a2")
    assert len(await take(reader)) == 2
    await eventually(lambda: not reader.scanner.busy)
    stored_after, machine = reader.log.stored_after, reader.replica.machine

    async def late_stored_after(moment):
        monkeypatch.setattr(reader.log, "stored_after", stored_after)
        await site.send("b1", "b2", "b3")
        addresses = await stored_after(moment)
        reader.replica.post([Renew(5, 1)])
        # No event marks the middle of a load, and `eventually` would sleep past it.
        while reader.replica.machine is machine:  # noqa: ASYNC110
            await asyncio.sleep(0)
        if reload == "has ended":
            await reader.replica.submit([])
        return addresses

    monkeypatch.setattr(reader.log, "stored_after", late_stored_after)
    await restore(site, reader.replica.last_row - 1)
    await reader.scanner.poll_now()
    assert await take(reader, wait=LONG) == ["b1", "b2", "b3"]


async def test_a_seek_holds_if_the_clock_of_the_journal_is_behind(site, monkeypatch):
    reader = await site.reader(poll=60)
    stored_after = reader.log.stored_after
    monkeypatch.setattr(reader.log, "stored_after", lambda moment: stored_after(moment - LONG))
    await site.send("a1")
    await reader.seek("latest")
    await site.send("a2")
    await reader.scanner.poll_now()
    assert await take(reader, wait=LONG) == ["a2"]


async def test_a_late_success_counts_after_a_reload_that_has_lost_nothing(site):
    reader = await site.reader()
    await site.send("a1")
    (delivery,) = await reader.receive(1, LONG)
    await reader.extend([(delivery.receipt, 0)])
    reader.replica._is_loaded = False
    await reader.finish([delivery.receipt])
    assert await take(reader) == []


async def test_a_trim_from_before_a_restore_drops_no_new_message(site, monkeypatch):
    reader = await site.reader(poll=60)
    copied = reader.replica.last_row
    await site.send("a1", "a2")
    assert len(await take(reader)) == 2
    await eventually(lambda: not reader.scanner.busy)
    is_reachable = cut_off(reader, monkeypatch)
    reader.replica.post([Trim(2)])
    await restore(site, copied)
    await site.send("b1", "b2", "b3")
    other = await site.reader()
    is_reachable.set()
    await reader.replica.submit([])
    assert await take(other, wait=LONG) == ["b1", "b2", "b3"]


@pytest.mark.parametrize("acknowledged", ["before the reload", "after the reload"])
async def test_a_success_from_before_a_restore_does_not_finish_a_new_message(site, monkeypatch, acknowledged):
    first = await site.reader()
    copied = first.replica.last_row
    await first.close()
    await site.send("a1")
    source = await site.connection.open(Subscription("jobs", "g", source=Shared(Log("jobs"), lease=LONG)))
    (old,) = await source.fetch(1, 1 << 20)
    is_reachable = cut_off(source.reader, monkeypatch)
    await restore(site, copied)
    await site.send("b1")
    other = await site.reader()
    (new,) = await other.receive(1, LONG, wait=LONG)
    await other.extend([(new.receipt, 0)])  # it has failed, and waits for its retry
    if acknowledged == "after the reload":
        is_reachable.set()
        await source.reader.replica.submit([])
    asyncio.get_running_loop().call_soon(is_reachable.set)
    await source.settle([Settlement(old, ACK)])
    await source.close()
    assert await take(other) == ["b1"]


async def test_a_forgotten_group_obeys_a_later_start(site):
    await (await site.reader()).close()
    await Administration.of(site.connection).withdraw("jobs", "g")
    await site.send("a1")
    reader = await site.reader(start="latest")
    await site.send("a2")
    assert await take(reader, wait=LONG) == ["a2"]


async def test_the_group_of_an_sqs_queue_is_not_forgotten(site):
    admin = await site.connect()
    await (await SqsStore.of(admin).sqs_catalog()).create("jobs", Definition(b"secret", {}, {}), None, 0)
    with pytest.raises(BrokerRefused, match=r"is an SQS queue.*PurgeQueue"):
        await Administration.of(admin).withdraw("jobs", "sqs")
    assert [(one.group, one.consumers, one.unread) for one in await Administration.of(admin).queues()] == [
        ("sqs", None, None)
    ]


async def test_a_locked_log_or_journal_holds_up_no_queue(site):
    await site.reader()
    connection = await site.connect(command_timeout=120)
    store = JournalStore.of(connection)
    readers = [await SharedReader.open(await connection.open_log(Log("jobs")), store, str(n)) for n in range(6)]
    queue = await connection.open(Subscription("jobs", "queue"))
    async with site.sql.transaction():
        await site.sql.execute(f"lock table streamfw.journal_row; select streamfw.log_locked({site.table.id})")
        waiting = asyncio.gather(*[take(reader, wait=LONG) for reader in readers])
        assert not await connection.publish([outgoing("jobs", b"a")])
        assert texts(await queue.fetch(1, 1000)) == ["a"]
    assert await waiting == [["a"]] * 6
    assert not await connection.publish([outgoing("jobs", b"%d" % n, priority=n) for n in (2, 1)])
    assert texts(await queue.fetch(1, 1000)) == ["1"]
    await asyncio.gather(*[reader.close() for reader in readers])
