"""A message wakes one replica of several. No poll comes within a test, unless it says so."""

import asyncio
import time
from contextlib import AsyncExitStack
from functools import partial

import pytest

from streamfw import App, Backoff, Shared, subscriber
from streamfw.brokerkit.own_tables import QueueTable
from streamfw_postgres import Log, PostgresBroker, Queue
from streamfw_postgres.consume.polling import STANDS_BY
from streamfw_postgres.publish.notifications import WakeRegistry, channel_of
from streamfw_postgres.sessions import election
from tests import helpers

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("migrated")]

eventually = partial(helpers.eventually, deadline=40)  # before the poll
SLOW, COMPUTES = -1, -2
WAITING = (
    "select from pg_locks l join pg_database d on d.oid = l.database where not granted and datname = current_database()"
)
CANDIDATE = "streamfw.brokerkit.leases.election."


class Replica:
    """An app, which learns of other apps' messages only from the server. It counts claims and notifications."""

    def __init__(self, url, sources, poll, options, **settings):
        self.seen, self.go_on, self.claims, self.heard = [], asyncio.Event(), 0, 0
        self.fails = False

        def handler_of(source):
            @subscriber(source, **({"group": "g"} | options.get(getattr(source, "name", source), {})))
            async def handle(number: int) -> None:
                self.seen.append(number)
                if number == SLOW:
                    await self.go_on.wait()
                if number == COMPUTES:
                    time.sleep(0.15)  # noqa: ASYNC251 - a handler that blocks is the input
                if self.fails:
                    raise OSError("the disk is full")

            return handle

        self.app = App(*map(handler_of, sources), broker=PostgresBroker(url, poll=poll, auto_migrate=True, **settings))

    async def start(self):
        self.exit = AsyncExitStack()
        await self.exit.enter_async_context(self.app.running())
        self.connection, self.sources = self.app.connection(), [pump.source for pump in helpers.pumps_of(self.app)]
        self.candidate, self.listener = self.connection._wakeups.candidate, self.connection._wakeups.listener
        for source in self.sources:
            source._claim = partial(self._claim, source._claim)
        self.connection._wakeups.wakes.on_notification = partial(
            self._heard, self.connection._wakeups.wakes.on_notification
        )

    async def _claim(self, claim, *limits):
        self.claims += 1
        return await claim(*limits)

    def _heard(self, heard, payload, but):
        # A publish that takes 50 ms says "c", which costs a tick. With one publisher, no row lies before a cursor.
        if payload[0] == "c":
            payload = "n" + payload[1:]
        self.heard += payload[0] == "n"
        heard(payload, but)

    @property
    def place(self):
        return self.listener._election.place or "waiting"

    @property
    def rests(self):
        return all(
            s._timing.relies_on_poller and s._wakeup._waiters and not s._timing.wants_claim for s in self.sources
        )


class Service:
    def __init__(self, url, sql, stack):
        self.url, self.sql, self.stack, self.replicas = url, sql, stack, []

    async def start(self, count, *sources, poll=60, **options):
        new = [Replica(self.url, sources, poll, options) for _ in range(count)]
        for one in new:
            await one.start()
            self.stack.push_async_callback(one.exit.aclose)
            self.stack.callback(one.go_on.set)
        self.replicas += new
        if new[0].candidate.sources:
            places = ["leader", "successor", *["waiting"] * count][:count]
            await eventually(lambda: sorted(one.place for one in new) == places)
            await eventually(lambda: all(one.candidate.is_standby for one in new if one.place != "leader"))
            await eventually(lambda: all(one.candidate.has_others == (count > 1) for one in new))
        await eventually(lambda: all(one.rests for one in new))
        return sorted(new, key=lambda one: one.place)

    def total(self, name):
        return sum(getattr(one, name) for one in self.replicas)

    @property
    def seen(self):
        return [number for one in self.replicas for number in one.seen]

    async def send(self, number, name="q", key=None, groups=1):
        """Publish, and wait until it has begun."""
        before = len(self.seen)
        await self.sql.execute("select streamfw.publish($1, $2, $3)", name, b"%d" % number, key)
        await eventually(lambda: len(self.seen) == before + groups)

    async def until_deaf(self, replicas):
        while not all(len(one.listener._election.channels) == (one.place == "successor") for one in replicas):
            await self.send(0)


@pytest.fixture
async def service(database, monkeypatch):
    monkeypatch.setattr("streamfw_postgres.wakeups.shared_wake_registry", lambda *_: WakeRegistry())
    monkeypatch.setattr("streamfw_postgres.consume.queue_scanner._SLOW_TICK_SECONDS", 60)
    monkeypatch.setattr("streamfw_postgres.wakeups.LISTENER_CHECK_INTERVAL", 0.2)  # between two looks at the election
    monkeypatch.setattr(CANDIDATE + "JOIN_DELAY_SECONDS", 0.1)
    monkeypatch.setattr(CANDIDATE + "COOLDOWN_SECONDS", 3600)
    monkeypatch.setattr(CANDIDATE + "MAX_COMPUTING_SECONDS", 3600)  # all replicas share the process of the test
    monkeypatch.setattr(election, "LEADER_TERM", 3600)
    monkeypatch.setattr(election, "STEADY_NOTIFICATIONS", 1)
    monkeypatch.setattr(election, "_REDUCED_LISTENING_SECONDS", 3600)
    async with AsyncExitStack() as stack:
        sql = await database.connect()
        stack.push_async_callback(sql.close)
        yield Service(database.dsn, sql, stack)


@pytest.fixture
def patient(monkeypatch):
    """A slow machine does not count as a busy replica."""
    monkeypatch.setattr(CANDIDATE + "_SLOW_SERVER_SAMPLES", 10**9)
    monkeypatch.setattr(CANDIDATE + "_OVERLOAD_SAMPLES", 10**9)


@pytest.mark.sampled
@pytest.mark.parametrize("form", ["lease", "rowlock", "advisory"])
async def test_a_message_causes_one_claim_and_only_the_first_hears_of_it(service, patient, form):
    _, *others = await service.start(3, Queue("q", form=form))
    await service.until_deaf(others)
    claims, heard = service.total("claims"), service.total("heard")
    for number in range(5):
        await service.send(number)
    assert (service.total("claims") - claims, service.total("heard") - heard) == (5, 5)
    assert not any(one.seen for one in others)
    assert not await service.sql.fetch(WAITING)


async def test_the_turn_goes_round(service, patient, monkeypatch):
    replicas = await service.start(3, "q")
    await service.until_deaf(replicas[1:])
    monkeypatch.setattr(election, "LEADER_TERM", 0.2)
    leader = replicas[0].listener._election
    leader._term_ends_at = leader._next_check_at = time.monotonic()
    replicas[0].candidate.changed.set()
    while not all(1 in one.seen for one in replicas):
        await service.send(1)


async def test_replicas_listen_again_some_time_after_the_traffic(service, patient):
    _, *others = await service.start(3, "q")
    await service.until_deaf(others)
    for one in others:
        one.listener._election._listens_less_until = 0.0
        one.candidate.changed.set()
    await eventually(lambda: all(one.listener._election.channels == one.listener._channels for one in others))


async def test_a_retry_that_is_stored_during_a_drain_wakes_another_replica(service, patient, monkeypatch):
    first, second = await service.start(2, "q", q={"backoff": Backoff(first=0.1, max=0.1)})
    await service.send(SLOW)
    first.fails = True

    async def fail_after_the_takeover():
        poller = second.sources[0].owner.poller
        await eventually(lambda: second.place == "leader" and not poller._wants_extra)
        await poller._connection.fetch("select")  # waits for the poll of the takeover, which could find the retry too
        await eventually(lambda: second.rests)
        first.go_on.set()

    failing = asyncio.create_task(fail_after_the_takeover())
    monkeypatch.setattr(
        CANDIDATE + "_OVERLOAD_SAMPLES", 3
    )  # with `patient` alone, a replica keeps its place while it drains
    await first.exit.aclose()
    assert first.go_on.is_set(), "the drain has timed out, so no retry was stored"
    await failing
    await eventually(lambda: SLOW in second.seen)


async def test_a_replica_that_keeps_failing_leaves_the_messages_to_another(service, patient):
    first, second = await service.start(2, "q", q={"backoff": Backoff(first=3600, max=3600)})
    for fails in (True, *[False] * 4) * 3:  # one in five is not yet many
        first.fails = fails
        await service.send(0)
        await eventually(lambda: not first.sources[0].in_flight.rows and first.candidate._timer is None)
    assert (first.place, second.seen) == ("leader", [])
    first.fails = True
    for _ in range(3):
        await service.send(0)
    await eventually(
        lambda: second.place == "leader" and first.candidate.is_standby and not first.sources[0]._timing.wants_claim
    )
    for _ in range(5):
        await service.send(1)
    assert second.seen.count(1) == 5


async def test_handlers_that_compute_leave_no_leader(service, patient, monkeypatch):
    replicas = await service.start(3, "q", q={"workers": 8})
    await service.until_deaf(replicas[1:])
    monkeypatch.setattr(CANDIDATE + "MAX_COMPUTING_SECONDS", 0.1)
    for _ in range(60):
        await service.send(COMPUTES)
        # Between two leaders, a fit replica does not stand by either.
        if all(one.candidate.eligible_at for one in replicas):
            break
    await eventually(lambda: all(one.place == "waiting" for one in replicas))
    assert not any(one.candidate.is_standby for one in replicas)
    await eventually(lambda: all(len(one.listener._election.channels) == 3 for one in replicas))


async def test_a_message_costs_a_claim_and_a_settlement_whatever_else_is_subscribed(service, monkeypatch):
    monkeypatch.setattr("streamfw_postgres.consume.batching.DENSE_CLAIM_INTERVAL", 0)
    (only,) = await service.start(1, "q", "r", "s")
    before = only.connection.sessions.statements
    for number in range(5):
        await service.send(number)
        await eventually(lambda: only.rests and not only.sources[0].in_flight.rows)
    assert only.connection.sessions.statements - before == 10


@pytest.mark.sampled
@pytest.mark.parametrize("deaf", [False, True])
async def test_a_free_replica_begins_when_the_others_are_busy(service, deaf):
    replicas = await service.start(3, "q")
    if deaf:
        await service.until_deaf(replicas[1:])
    for number in (SLOW, SLOW, 1):
        await service.send(number)
    assert sorted(one.seen[-1] for one in replicas) == [SLOW, SLOW, 1]


async def test_slow_messages_of_one_commit_are_spread(service):
    replicas = await service.start(3, "q")
    await service.sql.execute(f"select streamfw.publish('q', '{SLOW}') from generate_series(1, 3)")
    await eventually(lambda: all(one.seen == [SLOW] for one in replicas))


async def test_replicas_that_are_busy_with_different_queues_serve_each_other(service):
    await service.start(2, "q", "r")
    await service.send(SLOW, "q")
    await eventually(lambda: any(one.place == "leader" and not one.seen for one in service.replicas))
    await service.send(SLOW, "r")
    await service.send(1, "q")
    await service.send(2, "r")


async def test_other_queues_groups_and_limits_have_their_own_wake_ups(service, patient):
    await service.start(2, "q")
    await service.start(1, "q", "r", q={"group": "other"})
    await service.start(2, "s", "t", t={"ordered_by": "key"})
    await service.send(1, "q", groups=2)
    for name in "rst" * 3:
        await service.send(1, name)


async def test_the_next_takes_over_from_one_that_drains(service):
    first, second = await service.start(2, "q", q={"workers": 2})
    await service.send(SLOW)
    (draining,) = (one for one in (first, second) if one.seen)
    (pump,) = helpers.pumps_of(draining.app)
    drain = asyncio.create_task(pump.drain(asyncio.get_running_loop().time() + 60))
    await eventually(lambda: pump.state == "draining")
    await service.send(1)
    assert draining.seen == [SLOW]
    draining.go_on.set()
    await drain


async def test_the_next_takes_over_from_a_lost_session(service, patient):
    first, second = await service.start(2, "q")
    await service.until_deaf([second])
    await first.listener._tasks.cancel()
    first.listener._connection.terminate()
    await service.send(1)
    assert second.seen == [1]


async def test_the_poll_takes_over_from_a_first_that_does_nothing(service, patient):
    first, second = await service.start(2, "q", poll=0.2)
    for role in (
        first.sources[0].reader.group.claim_connection,
        first.connection._sources.batchers.unordered.connection,
    ):
        await role._lock.acquire()
        service.stack.callback(role._lock.release)
    await service.send(1)
    assert (second.seen, second.candidate.is_standby) == ([1], True)


async def test_a_new_urgent_message_hides_no_old_one_from_a_process_that_stands_by(service):
    (one,) = await service.start(1, "q")
    poll = one.connection.poller._sql, [one.sources[0].reader.group.consumer], [STANDS_BY], [False], 3600, []
    async with service.sql.transaction():  # so the replica cannot claim them
        await service.sql.execute("select streamfw.publish('q', '1'), streamfw.publish('q', '2', priority => -1)")
        assert not any(row["ready"] for row in await service.sql.fetch(*poll))
        await service.sql.execute("update streamfw.message set created_at = now() - interval '1 h' where priority = 0")
        assert [row["ready"] for row in await service.sql.fetch(*poll)] == [True]


async def test_an_ordered_message_wakes_the_owner_of_its_key_and_several_wake_all(service):
    replicas = await service.start(2, "q", q={"ordered_by": "key"})
    await eventually(
        lambda: all(one.rests and one.sources[0].reader._shards.claimable.bit_count() == 30 for one in replicas)
    )
    everybody = []
    await service.sql.add_listener(channel_of("streamfw"), lambda *told: everybody.append(told[3]))
    async with App(broker=service.url).running() as web:
        for number in range(12):
            await web.publish("q", number, key=f"k{number}")
            await eventually(lambda number=number: number in service.seen)
            await service.send(100 + number, key=f"k{number}" if number % 2 else None)
        assert (service.total("heard"), everybody.count("n=q"), everybody.count("c=q")) == (24, 0, 0)
        async with service.sql.transaction():
            await web.publish_many("q", range(12), key_of=lambda number: f"k{number}", using=service.sql)
        await eventually(lambda: len(service.seen) == 36)


async def test_processes_that_divide_the_keys_divide_the_polls_after_silent_commits(service):
    replicas = await service.start(3, "q", q={"ordered_by": "key"})
    await eventually(
        lambda: all(one.rests and one.sources[0].reader._shards.claimable.bit_count() == 20 for one in replicas)
    )
    await service.sql.execute("select pg_notify($1, 'p=')", channel_of("streamfw"))
    await eventually(lambda: [one.connection.poller.members for one in replicas] == [3, 3, 3])


async def shared_readers(service, monkeypatch, stands_by):
    """Return two processes of a group. The first has scanned last, and the second knows that."""
    monkeypatch.setattr("streamfw.brokerkit.shared.scanner.STANDBY_SECONDS", stands_by)
    monkeypatch.setattr("streamfw.brokerkit.shared.scanner._STEADY_SECONDS", 3600)
    for _ in range(2):
        one = Replica(service.url, [Shared(Log("q"))], 60, {})
        await service.stack.enter_async_context(one.app.running())
        service.stack.callback(one.go_on.set)
        await eventually(lambda one=one: one.app.connection().is_notified)
        one.reader = helpers.pumps_of(one.app)[0].source.reader
        service.replicas.append(one)
        if len(service.replicas) == 1:
            await service.send(0)
    await eventually(lambda: not any(one.reader.has_work for one in service.replicas))
    return service.replicas


async def test_one_shared_reader_answers_steady_traffic_and_calls_the_others_when_it_is_busy(service, monkeypatch):
    first, second = await shared_readers(service, monkeypatch, stands_by=60)
    looked = second.reader.scanner._polled_at
    for number in (1, 2, 3, SLOW):
        await eventually(lambda: first.reader.replica.receivers)
        await service.send(number)
    assert (first.seen, second.reader.scanner._polled_at) == ([0, 1, 2, 3, SLOW], looked)
    await eventually(lambda: not first.reader.replica.receivers)
    await service.send(4)
    assert second.seen == [4]


async def test_a_shared_reader_takes_over_from_one_that_does_nothing_before_its_poll(service, monkeypatch):
    first, second = await shared_readers(service, monkeypatch, stands_by=0.05)
    await first.reader.scanner.close()
    await service.send(1)
    assert second.reader.replica.machine.scanner == second.reader.replica.writer


async def test_the_same_subscribers_in_another_schema_have_their_own_election(service, patient):
    await service.start(1, "q")
    other = Replica(service.url, ["q"], 60, {}, schema="other")
    await other.start()
    service.stack.push_async_callback(other.exit.aclose)
    await eventually(lambda: other.place != "waiting" and other.rests)
    assert other.place == "leader"
    await service.sql.execute("select other.publish('q', '1')")
    await eventually(lambda: other.seen == [1])


async def test_a_table_of_the_same_name_in_another_schema_has_its_own_election(service, patient):
    names = []
    for tenant in "aab":
        await service.sql.execute(
            f"create schema if not exists {tenant}; "
            f"create table if not exists {tenant}.t (id int primary key, n bytea); "
            f"alter role current_user in database {await service.sql.fetchval('select current_database()')} "
            f"set search_path = {tenant}"
        )
        one = Replica(service.url, [QueueTable("t", id="id", payload="n")], 60, {})
        await one.start()
        names.append(one.candidate.name)
        await one.exit.aclose()
    assert names[0] == names[1] != names[2]


@pytest.mark.parametrize("form", ["lease", "rowlock", "advisory"])
async def test_a_replica_that_has_not_heard_of_a_pause_claims_nothing(service, form):
    (only,) = await service.start(1, Queue("q", form=form))
    await service.sql.execute("update streamfw.consumer set paused_at = now()")  # as silent as to one that stands by
    await only.app.publish("q", 1)
    await eventually(lambda: only.seen or (only.rests and not only.sources[0].in_flight.rows))
    assert not only.seen
    await only.connection.resume("q")
    await eventually(lambda: only.seen == [1])


async def test_a_killed_owner_of_keys_gets_no_wake_ups_after_its_lease(service):
    """No process removes its row if the next deploy has no order."""
    await service.start(1, "q")
    await service.sql.execute("select streamfw.share_keys(id, -4294967296, 0, 0, null, 0) from streamfw.consumer")
    assert await service.sql.fetchval("select shards from streamfw.member")
    await service.send(1, key="k")


async def test_the_first_waits_longer_for_the_server_than_for_a_worker(service, patient, monkeypatch):
    first, _ = await service.start(2, "q")
    (source,) = first.sources
    async with (
        source.reader.group.claim_connection._lock,
        first.connection._sources.batchers.unordered.connection._lock,
    ):
        claims = first.claims
        source.wake()
        await eventually(lambda: first.claims > claims)
        monkeypatch.setattr(CANDIDATE + "_SLOW_SERVER_SAMPLES", 21)
        source.wake()
        strained = [
            first.candidate._sample(time.monotonic(), 1, 0) or first.candidate.eligible_at > 0 for _ in range(30)
        ]
    assert (strained[10], strained[-1]) == (False, True)
