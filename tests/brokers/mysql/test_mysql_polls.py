"""Which polls count as traffic. ``tests/core/brokerkit/test_poll_interval.py`` has the pace that follows from them."""

from collections import Counter

import pytest

from streamfw import App, subscriber
from streamfw.broker import Subscription
from streamfw.brokerkit.poll_interval import PollInterval
from streamfw.brokerkit.sql.standard_rows import StandardRows
from streamfw_mysql import MySqlBroker, QueueTable
from tests.helpers import eventually

INSERT = (
    "insert into streamfw_message (consumer, created, message_id, body) select id, 0, 'm', '1' from streamfw_consumer"
)


@pytest.fixture
def url(url):
    return url.replace("poll=0.05", "poll=0.25")


@pytest.fixture
def polls(monkeypatch):
    """Counts short and long pauses for the default `poll`. The rule sees no time pass, and the pauses are cut."""
    counts = Counter()
    found, pause = PollInterval.record_hit, PollInterval.next_delay

    def note(self, now):
        counts["found"] += 1
        found(self, 0.0)

    def counted(self, now):
        seconds = pause(self, 0.0)
        counts["short" if seconds < 0.07 else "long"] += 1
        return seconds / 5 if seconds < 1 else 600

    monkeypatch.setattr(PollInterval, "record_hit", note)
    monkeypatch.setattr(PollInterval, "next_delay", counted)
    return counts


@pytest.mark.sampled
@pytest.mark.parametrize("form", ["lease", "rowlock"])
@pytest.mark.parametrize("is_own", [False, True], ids=["standard table", "own table"])
async def test_rows_of_other_processes_shorten_the_pauses(mysql, url, polls, form, is_own):
    mysql.sql("create table job (id bigint auto_increment primary key, body blob, leased datetime(6))")
    table = QueueTable("job", id="id", payload="body", form=form, leased_until="leased" if form == "lease" else None)

    @subscriber(table if is_own else "jobs")
    async def work(number: int): ...

    async with App(work, name="default", broker=MySqlBroker(url, form=form)).running():
        await eventually(lambda: polls["long"] >= 4)
        assert not polls["short"]
        mysql.sql("insert into job (body) values ('1')" if is_own else INSERT)
        await eventually(lambda: polls["short"] >= 3)


async def test_a_row_that_is_not_claimed_counts_once(mysql, url, polls):
    async with MySqlBroker(url).connect() as connection:
        await connection.open(Subscription("jobs"))
        mysql.sql(INSERT)
        await eventually(lambda: polls["short"] >= 5)
    assert polls["found"] == 1


@pytest.mark.parametrize("has_delayed", [False, True])
async def test_a_message_costs_one_claim_unless_others_wait_for_their_time(mysql, url, monkeypatch, has_delayed):
    calls = []

    def note(name):
        method = getattr(StandardRows, name)

        async def noted(*args):
            result = await method(*args)
            calls.append(name)
            return result

        monkeypatch.setattr(StandardRows, name, noted)

    monkeypatch.setattr("streamfw.brokerkit.sql.connection.SOURCE_POLL_SECONDS", 600)  # so the lookout polls
    note("claim")
    note("next_due")
    handled = []

    @subscriber("jobs", workers=4)
    async def work(number: int):
        handled.append(number)

    async with App(work, name="default", broker=url.replace("poll=0.25", "poll=60")).running() as app:
        await eventually(lambda: "next_due" in calls)
        calls.clear()
        mysql.sql(INSERT)
        if has_delayed:
            await app.publish("jobs", 2, delay=600)
        else:
            app.connection().poller.poll_soon()
        await eventually(lambda: handled and ("next_due" in calls or not has_delayed))
    assert calls == (["claim", "claim", "next_due"] if has_delayed else ["claim"])


async def test_a_long_poll_that_finds_a_message_learns_of_delayed_ones(mysql, url, monkeypatch):
    answers = []
    next_due = StandardRows.next_due

    async def noted(*args):
        answers.append(await next_due(*args))
        return answers[-1]

    monkeypatch.setattr(StandardRows, "next_due", noted)

    @subscriber("jobs", workers=4)
    async def work(number: int): ...

    async with App(work, name="default", broker=url.replace("poll=0.25", "poll=60")).running() as app:
        await eventually(lambda: answers)
        async with App(broker=url).running() as other:
            await other.publish("jobs", 1)
            await other.publish("jobs", 2, delay=300)
        app.connection().sources[0].wake()  # as its next poll would
        await eventually(lambda: any(answers), 50)  # before another poll


async def test_a_long_poll_is_shortened_too(mysql, url, polls, monkeypatch):
    monkeypatch.setattr("streamfw.brokerkit.sql.connection.SOURCE_POLL_SECONDS", 0.25)

    @subscriber("jobs", workers=4)
    async def work(number: int): ...

    async with App(work, name="default", broker=url).running():
        await eventually(lambda: polls["long"] >= 4)
        mysql.sql(INSERT)
        await eventually(lambda: polls["short"] >= 3)
