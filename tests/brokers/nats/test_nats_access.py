"""Logins, TLS, rights, and servers that cannot be used."""

import asyncio
import re
import traceback
from contextlib import suppress
from pathlib import Path

import pytest

from streamfw import App, Backoff, Message, subscriber
from streamfw.broker import Subscription
from streamfw.errors import BrokerRefused, BrokerUnavailable, OutcomeUnknown, Rejected, Unroutable
from streamfw_nats import client
from streamfw_nats.private import RawClient
from streamfw_nats.wire import Wire
from tests.helpers import eventually
from tests.services import nats

from .kit import app_of, bodies, broker_of, member_of, outgoing

SECRET = "s3cret-word"


async def assert_works(broker):
    async with member_of(broker) as member:
        await member.send("orders", b"x")
        await member.acknowledge(taken := await member.take(1))
    assert bodies(taken) == [b"x"]


async def assert_refused(broker, words, kind=BrokerRefused):
    with pytest.raises(kind, match=words) as refused:
        async with broker.connect():
            pass
    assert SECRET not in "".join(traceback.format_exception(refused.value))


async def test_a_wrong_password_is_refused_at_first_and_an_outage_later(own_nats, tmp_path):
    await assert_refused(broker_of(own_nats, password=SECRET), "refuses the login")
    (file := tmp_path / "password").write_text(own_nats.password)
    async with broker_of(f"nats://{nats.USER}@127.0.0.1:{own_nats.port}", password_file=file).connect() as connection:

        async def is_well():
            return (await connection.check()).ok

        async def is_locked_out():
            return not await is_well() and connection.locked_out()

        own_nats.password = SECRET
        own_nats.reload()
        assert "refuses the login" in await eventually(is_locked_out)
        file.write_text(SECRET)
        await eventually(is_well)
        assert connection.locked_out() is None


async def test_a_token(services_directory):
    with nats.own(services_directory, authorization={"token": SECRET, "timeout": 60}) as server:
        await assert_works(broker_of(f"nats://:{SECRET}@127.0.0.1:{server.port}"))
        await assert_works(broker_of(f"nats://127.0.0.1:{server.port}", password=lambda: SECRET))
        await assert_refused(broker_of(f"nats://:{SECRET}2@127.0.0.1:{server.port}"), "refuses the login")


async def test_tls(services_directory, own_nats):
    with nats.own(services_directory, tls=True) as server:
        await assert_works(broker_of(server, ca=server.ca_file))
        await assert_refused(broker_of(server), "its certificate is not trusted.*ca=")
        await assert_refused(broker_of(server.url.replace("+tls", "")), r"use nats\+tls://")
    await assert_refused(broker_of(own_nats.url.replace("nats:", "nats+tls:")), "offers no TLS")


async def test_tls_is_used_where_the_server_only_offers_it(services_directory):
    with nats.own(services_directory, tls=True, allow_non_tls=True) as server:
        await assert_refused(broker_of(server), "its certificate is not trusted")
        await assert_works(broker_of(server, ca=server.ca_file))


async def test_the_end_of_a_connection_with_tls_is_noticed_at_once(services_directory):
    with nats.own(services_directory, tls=True) as server:
        async with broker_of(server, ca=server.ca_file).connect() as connection:
            inbox = await connection.open(Subscription("_INBOX.test", "default"))
            server.stop()
            await eventually(lambda: not inbox.health().ok)


async def test_a_server_that_hangs_up_after_the_login_is_not_flooded(own_nats, monkeypatch):
    logins, connect = [], Wire.connect

    async def connect_and_break(wire, **options):
        logins.append(await connect(wire, **options))
        wire.abort(BrokerUnavailable("it has hung up"))

    monkeypatch.setattr(Wire, "connect", connect_and_break)
    monkeypatch.setattr(client, "_STAGGER_SECONDS", 60)
    await assert_refused(broker_of(own_nats), "it has hung up", BrokerUnavailable)
    assert len(logins) == 1


async def test_any_server_of_the_url_will_do(own_nats):
    for _ in range(3):
        await assert_works(broker_of(own_nats.url.replace("@", "@127.0.0.1:1,127.0.0.1:2,")))
    nowhere = broker_of(f"nats://shop:{SECRET}@127.0.0.1:1,127.0.0.1:2")
    await assert_refused(nowhere, "cannot be reached.*cannot be reached", BrokerUnavailable)


async def test_a_slow_login_is_awaited_while_another_server_is_down(own_nats, monkeypatch):
    refusals, often_refused, connect = [], asyncio.Event(), Wire.connect

    async def connect_slowly(wire, **options):
        if wire.server.endswith(":1"):
            refusals.append(wire)
            if len(refusals) == 3:
                often_refused.set()
                monkeypatch.setattr(client, "_STAGGER_SECONDS", 60)
            raise BrokerUnavailable("it is down")
        await often_refused.wait()
        await connect(wire, **options)

    monkeypatch.setattr(Wire, "connect", connect_slowly)
    monkeypatch.setattr(client, "_STAGGER_SECONDS", 0.01)
    await assert_works(broker_of(own_nats.url.replace("@", "@127.0.0.1:1,")))


async def test_a_refused_login_is_reported_and_not_repeated_while_another_server_is_silent(monkeypatch):
    logins, silent_attempts, refused, timed_out = [], [], asyncio.Event(), asyncio.Event()

    async def connect(wire, **options):
        if wire.server.endswith(":2"):
            if timed_out.is_set():
                silent_attempts.append(wire)
            if len(silent_attempts) < 3:
                await asyncio.Event().wait()
            raise BrokerUnavailable("no answer")
        logins.append(wire)
        if len(logins) == 1:  # it fails after the second login
            await refused.wait()
            timed_out.set()
            raise BrokerUnavailable("Authentication Timeout")
        refused.set()
        raise BrokerRefused("it refuses the login") if len(logins) == 2 else BrokerUnavailable("it is down")

    monkeypatch.setattr(Wire, "connect", connect)
    monkeypatch.setattr(client, "_STAGGER_SECONDS", 0.01)
    await assert_refused(broker_of("nats://127.0.0.1:1,127.0.0.1:2"), "refuses the login")
    assert len(logins) == 2


async def test_a_login_that_works_just_after_a_slow_refusal_counts(own_nats, monkeypatch):
    log_in = Wire.connect
    logins = []
    has_worked = asyncio.Event()

    async def connect(wire, **options):
        logins.append(wire)
        if len(logins) == 1:
            await has_worked.wait()
            raise BrokerRefused("it refuses the login")
        await log_in(wire, **options)
        has_worked.set()
        with suppress(asyncio.CancelledError):  # it returns while the attempts are being ended
            await asyncio.Event().wait()

    monkeypatch.setattr(Wire, "connect", connect)
    async with broker_of(own_nats.url).connect() as connection:
        assert connection.locked_out() is None


async def test_a_connection_that_never_began_is_closed_without_hiding_a_failed_assertion(monkeypatch):
    await Wire("127.0.0.1", 1).close()

    async def fail(self):
        raise AssertionError("a fault")

    monkeypatch.setattr(RawClient, "close", fail)
    with pytest.raises(AssertionError, match="a fault"):
        await Wire("127.0.0.1", 1).close()


async def test_a_server_without_jetstream(services_directory):
    with nats.own(services_directory, jetstream=None) as server:
        await assert_refused(broker_of(server), "start the server with --jetstream")


async def test_replicas_need_a_cluster(own_nats):
    with pytest.raises(BrokerRefused, match="replicas > 1 not supported"):
        await assert_works(broker_of(own_nats, replicas=3))


def rights_of_the_manual():
    page = (Path(__file__).parents[3] / "docs/brokers/nats.md").read_text()
    block = re.search(r"```text\n(permissions.*?)```", page, re.DOTALL)[1]
    return {verb: re.findall(r'"(.*?)"', names) for verb, names in re.findall(r"(\w+): \[(.*?)\]", block, re.DOTALL)}


@pytest.mark.parametrize("order", [None, "key"])
async def test_the_rights_of_the_manual_are_enough(services_directory, order):
    seen = []

    @subscriber("orders", attempts=2, backoff=Backoff(first=0.01), ordered_by=order)
    async def ship(order: int, message: Message) -> int:
        seen.append((order, message.attempt))
        return 6 // order

    with nats.own(services_directory, users={"shop": rights_of_the_manual()}) as server:
        await app_of(server, ship).create_groups()
        async with app_of(server.url_as("shop"), ship, declare="passive").running() as app:
            await app.publish("orders", 0, key="a")
            assert await app.request("orders", 2, reply=int, timeout=60) == 3
            await eventually(lambda: server.api("STREAM.INFO.streamfw-orders_dead")["state"]["messages"])
            await eventually(lambda: app.health().ok)
        assert "Violation" not in server.log
    assert sorted(seen) == [(0, 1), (0, 2), (2, 1)]


async def test_a_requeue_without_the_right_to_delete_publishes_nothing(services_directory):
    @subscriber("orders", attempts=1)
    async def ship(order: int) -> None:
        raise ValueError("out of tea")

    with nats.own(services_directory, users={"shop": rights_of_the_manual()}) as server:
        async with app_of(server, ship).running() as app:
            await app.publish("orders", 0)
            await eventually(lambda: server.api("STREAM.INFO.streamfw-orders_dead").get("state", {}).get("messages"))
        async with broker_of(server.url_as("shop"), declare="passive").connect() as connection:
            letters = await connection.dead_letters("orders.dead")
            with pytest.raises(BrokerRefused, match=r"STREAM\.MSG\.DELETE"):
                await letters.requeue()
        assert server.api("STREAM.INFO.streamfw-orders")["state"]["last_seq"] == 1
        async with broker_of(server).connect() as connection:
            assert await (await connection.dead_letters("orders.dead")).requeue() == 1


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("rights", "words"),
    [
        ({"subscribe": {"deny": ["_INBOX.>"]}}, r"may not subscribe to _INBOX\."),
        ({"publish": {"deny": ["$JS.API.STREAM.CREATE.*"]}}, r"may not publish to \$JS.API.STREAM.CREATE.KV_streamfw"),
        ({"publish": {"deny": ["$JS.API.CONSUMER.MSG.>"]}}, r"may not publish to \$JS.API.CONSUMER.MSG.NEXT"),
        ({"publish": {"deny": ["$JS.ACK.>"]}}, r"may not publish to \$JS.ACK.streamfw-orders"),
        ({"publish": {"deny": ["$KV.>"]}}, r"may not publish to \$KV.streamfw"),
    ],
)
async def test_a_missing_right_is_named_without_a_timeout(services_directory, rights, words):
    with nats.own(services_directory, users={"shop": rights}) as server, pytest.raises(BrokerRefused, match=words):
        await assert_works(broker_of(server.url_as("shop"), command_timeout=3600))


async def test_a_forbidden_name_fails_alone(services_directory):
    with nats.own(services_directory, users={"shop": {"publish": {"deny": ["Secret"]}}}) as server:
        async with broker_of(server.url_as("shop"), command_timeout=3600).connect() as connection:
            answers = await connection.publish([outgoing(name) for name in ("Secret", "orders", "Secret")])
            unclear = await connection.publish([outgoing(name) for name in ("Secret", "secret")])
    assert [type(answer) for answer in answers] == [Rejected, type(None), Rejected]
    assert "may not publish to Secret" in str(answers[0])
    assert answers[0].__cause__.of_rights
    assert type(unclear[0]) is OutcomeUnknown, "nats-py lowers the case of the denied subject"


async def test_passive_creates_nothing(own_nats):
    with pytest.raises(BrokerRefused, match=r"no bucket 'streamfw'.*streamfw create-groups"):
        await assert_works(broker_of(own_nats, declare="passive"))
    with pytest.raises(BrokerRefused, match=r"no group 'default' of 'orders'.*streamfw create-groups"):
        await assert_works(broker_of(own_nats, declare="passive", bucket=""))
    async with App(broker=broker_of(own_nats, declare="passive")).running() as app:
        with pytest.raises(Unroutable, match="no stream covers"):
            await app.publish("orders", 1)
    assert not own_nats.api("STREAM.NAMES")["streams"]
