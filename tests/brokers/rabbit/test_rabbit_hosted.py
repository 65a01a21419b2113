"""A server as providers set it up: secrets that change, tokens, policies and narrow rights."""

import asyncio
import base64
import hmac
import json
import re
import time
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from streamfw import App, DeadLetter, Retry, subscriber
from streamfw.contracts.store.offsets import Place
from streamfw.errors import BrokerRefused, BrokerUnavailable, Rejected
from streamfw_rabbit import RabbitBroker, RabbitQueue, ServerOffsets
from streamfw_rabbit.errors import AccessRefused, CloseReason
from streamfw_rabbit.publish import routing
from streamfw_rabbit.publish.refusals import is_write_refused
from streamfw_rabbit.topology import keep_alive
from tests.brokers.rabbit.rabbit_broker_kit import connected, member, outgoing, raw, send
from tests.helpers import eventually
from tests.services import rabbit as services
from tests.services._certificates import make_certificates

pytestmark = pytest.mark.xdist_group("hosted_rabbit")

KEY = b"a key that signs the test tokens"


def encoded(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def token(write="*", life=3600):
    scope = ["mq.configure:*/*", "mq.read:*/*", f"mq.write:*/{write}"]
    claims = {"sub": "shop", "aud": ["mq"], "exp": int(time.time() + life), "scope": scope}
    signed = ".".join(encoded(json.dumps(part).encode()) for part in ({"alg": "HS256", "kid": "k"}, claims))
    return f"{signed}.{encoded(hmac.digest(KEY, signed.encode(), 'sha256'))}"


@pytest.fixture(scope="module")
def provider(services_directory):
    settings = {"auth_backends.1": "internal", "auth_backends.2": "rabbit_auth_backend_oauth2"}
    with services.own(services_directory, settings=settings, plugins=["rabbitmq_auth_backend_oauth2"]) as node:
        key = f'#{{<<"kty">> => <<"oct">>, <<"alg">> => <<"HS256">>, <<"k">> => <<"{encoded(KEY)}">>}}'
        node.facts.evaluate(
            'App = rabbitmq_auth_backend_oauth2, application:set_env(App, resource_server_id, <<"mq">>),'
            f'application:set_env(App, key_config, [{{signing_keys, #{{<<"k">> => {{map, {key}}}}}}}]),'
            "application:set_env(rabbit, quorum_tick_interval, 200)"
        )
        yield services.Vhosts(node.facts, "hosted")


@pytest.fixture
def hosted(provider):
    server = provider.create()
    yield server
    provider.drop(server)


def broker_of(server, **options):
    return RabbitBroker(f"amqp://{server.user}@{server.host}:{server.port}/{server.vhost}", **options)


def change_password(server, password):
    server.evaluate(f'rabbit_auth_backend_internal:change_password(<<"{server.user}">>, <<"{password}">>, <<"t">>)')


@pytest.mark.sampled
@pytest.mark.parametrize("subscribes", [False, True])
async def test_an_app_outlasts_a_refused_login(hosted, tmp_path, caplog, subscribes):
    file, seen = tmp_path / "password", []
    file.write_text(f"{hosted.password}\n")

    @subscriber(RabbitQueue("orders", declare="off"), dead_letter=None)
    async def handle(number: int) -> None:
        seen.append(number)

    async with raw(hosted) as other:
        await other.declare("orders")
    app = App(*[handle][:subscribes], brokers={"default": broker_of(hosted, password_file=file)})
    async with app.running():
        change_password(hosted, "the-next-one")
        await asyncio.to_thread(hosted.close_connections)
        await eventually(lambda: "ACCESS_REFUSED" in app.health().brokers["default"].detail)
        assert not app.health().ok
        publishing = asyncio.create_task(app.publish("orders", 1))
        file.unlink()
        await eventually(lambda: "password_file" in app.health().brokers["default"].detail)
        file.write_text("the-next-one")
        await publishing
        await eventually(lambda: app.health().ok and len(seen) == subscribes)
    assert hosted.password not in caplog.text
    assert "the-next-one" not in caplog.text


async def test_a_new_password_leaves_connections_open(hosted):
    now, reads = hosted.password, []

    async def password():
        reads.append(now)
        return now

    async with broker_of(hosted, password=password, password_refresh=0.1).connect() as connection:
        for now in (None, "next"):  # noqa: B007 - the function reads it, and None is a failure
            change_password(hosted, "next")
            reads.clear()
            await eventually(lambda: len(reads) >= 6)
        assert (await connection.check()).ok
        assert (connection.consuming.connection_count, connection.publishing.connection_count) == (1, 1)


async def test_a_token_is_renewed_on_the_open_connection(hosted):
    tokens = [token(write="nothing")]
    broker = broker_of(hosted, password=lambda: tokens[-1], password_refresh=0.1)
    async with raw(hosted) as other, broker.connect() as connection:
        await other.declare("orders")
        assert await send(connection, outgoing("orders")) == [Rejected]
        tokens.append(token())

        async def accepted():
            return await send(connection, outgoing("orders")) == [None]

        await eventually(accepted)
        assert connection.publishing.connection_count == 1


@pytest.mark.long
async def test_short_tokens_are_renewed_in_time_and_an_expired_one_is_outlasted(hosted):
    stuck, seen = [], set()

    @subscriber("orders")
    async def handle(number: int) -> None:
        seen.add(number)

    broker = broker_of(hosted, password=lambda: stuck[0] if stuck else token(life=6), publish_timeout=3)
    app = App(handle, name="default", brokers={"default": broker})
    async with app.running():
        for number in range(14):
            await app.publish("orders", number)
            await asyncio.sleep(1)
        connection = app.connection()
        assert (connection.consuming.connection_count, connection.publishing.connection_count) == (1, 1)
        stuck.append(token(life=6))
        await asyncio.sleep(8)
        assert await send(connection, outgoing("elsewhere")) not in ([None], [Rejected])
        stuck.clear()

        async def accepted():
            return await send(connection, outgoing("orders", b"14")) == [None]

        await eventually(accepted)
        await eventually(lambda: len(seen) == 15 and app.health().ok and connection.publisher.keep_alive.consumed)


async def test_offsets_on_the_server_outlast_a_new_password(hosted):
    async with raw(hosted) as other:
        await other.declare("audit", queue_type="stream")
    known = [hosted.password]
    store = ServerOffsets(
        f"rabbitmq-stream://{hosted.user}@{hosted.host}:{hosted.stream_port}", password=lambda: known[-1], timeout=60
    )
    bookmark = store.open(Place(vhost=hosted.vhost, stream="audit", group="shop"))
    try:
        await bookmark.take()
        change_password(hosted, "next")
        await bookmark._close_client()
        with pytest.raises(BrokerUnavailable):
            await bookmark.store(1)
        known.append("next")
        assert await bookmark.store(1)
    finally:
        await bookmark.close()


async def test_tls_files_are_read_again(hosted, tmp_path):
    make_certificates(tmp_path)
    ca = tmp_path / "trusted.pem"
    ca.write_bytes(hosted.ca.read_bytes())
    async with RabbitBroker(hosted.tls_url, ca=ca).connect() as connection:
        ca.write_bytes((tmp_path / "ca.crt").read_bytes())
        await asyncio.to_thread(hosted.close_connections)
        await eventually(lambda: "does not verify" in (connection.locked_out() or ""))
        ca.write_bytes(hosted.ca.read_bytes())
        await eventually(lambda: connection.locked_out() is None)
        async with member(connection, "orders", dead_letter="orders.dead"):
            await eventually(lambda: connection.publisher.keep_alive.consumed)


def shop(server, seen, pause):
    @subscriber("orders", attempts=2)
    async def handle(kind: str) -> None:
        seen.append(kind)
        if kind == "dead":
            raise DeadLetter("no")
        if kind == "retried" and seen.count(kind) == 1:
            raise Retry(after=pause)

    return App(handle, name="shop", brokers={"default": RabbitBroker(server.url)})


def expire(server, seconds):
    policy = f'[{{<<"expires">>, {seconds * 1000}}}]'
    server.evaluate(f'ok = rabbit_policy:set(<<"{server.vhost}">>, <<"p">>, <<".*">>, {policy}, 0, <<"queues">>, <<>>)')


@pytest.mark.repetition
@pytest.mark.parametrize("pause", [8, pytest.param(16, marks=pytest.mark.repetition)])
async def test_waiting_messages_outlast_a_policy_that_expires_queues(hosted, pause, monkeypatch):
    monkeypatch.setattr(keep_alive, "open_idle_consumers", connects := Mock(wraps=keep_alive.open_idle_consumers))
    expire(hosted, 4)
    seen = []
    app = shop(hosted, seen, pause)
    async with raw(hosted) as other, app.running():
        await other.declare("unused")
        await app.publish_many("orders", ["dead", "retried"])
        began = time.monotonic()
        await app.publish("orders", "delayed", delay=pause)
        await eventually(lambda: "delayed" in seen)
        assert time.monotonic() - began > pause - 0.1
        await eventually(lambda: sorted(seen) == ["dead", "delayed", "retried", "retried"])
        assert not await other.exists("unused")
        letter = await other.get("orders.dead")
        assert not letter.delivery.redelivered
    assert connects.call_count == 1


async def test_queues_of_an_earlier_process_are_kept_through_faults(hosted, caplog):
    async with connected(hosted, keep_queues=False) as earlier, member(earlier, "orders", dead_letter="orders.dead"):
        assert await send(earlier, outgoing("orders", delay=1024 + 512 + 2)) == [None]
        assert not earlier.publisher.keep_alive.consumed
    queues = {"orders.dead", "orders.delay.1024000", "orders.delay.512000", "orders.delay.2000"}
    app = shop(hosted, [], 1)
    async with app.running():
        held = app.connection().publisher.keep_alive.consumed
        await eventually(lambda: held == queues)
        async with raw(hosted) as other:
            await other.left("orders.delay.1024000", 1)
            await other.delete("orders.delay.2000")
        await eventually(lambda: "'orders.delay.2000' was deleted or has expired" in caplog.text)
        await eventually(lambda: held == queues - {"orders.delay.2000"})
        hosted.permit(read="^(?!orders.delay.512000)")
        await asyncio.to_thread(hosted.close_connections)
        await eventually(lambda: "'orders.delay.512000' is not kept" in caplog.text)
        await eventually(lambda: held == {"orders.dead", "orders.delay.1024000"})


async def test_the_documented_rights_are_enough(hosted):
    page = (Path(__file__).parents[3] / "docs/brokers/rabbitmq-operation.md").read_text()
    hosted.permit(*[re.search(r"NAMES='(.*)'", page)[1]] * 3)
    seen = []
    app = shop(hosted, seen, 2)
    async with raw(hosted) as other, app.running():
        await app.publish_many("orders", ["dead", "retried"])
        await app.publish("orders", "delayed", delay=1)
        await eventually(lambda: len(seen) == 4)
        await other.left("orders.dead", 1)
        assert app.health().ok


async def test_without_declarations_read_and_write_are_enough(hosted, monkeypatch):
    monkeypatch.setattr(routing, "GUARDED_LOOKUPS", ())  # the way of newer servers, on any
    async with connected(hosted) as owner, member(owner, "orders"), raw(hosted) as other:
        await other.declare("jobs")
    hosted.permit("", r"^(orders|amq\.default)$", r"^orders\.shop$")
    async with connected(hosted, declare="off") as connection:
        answers = await send(connection, *map(outgoing, ["orders", "jobs", "forbidden", "forbidden"]))
        assert answers == [None, None, Rejected, Rejected]
        async with member(connection, "orders") as taker:
            assert [one.body for one in await taker.take(1)] == [b"x"]
        assert connection.publishing.connection_count == 1


@pytest.mark.parametrize("declare", ["declare", "off"])
async def test_a_refused_write_is_rejected(hosted, declare):
    async with connected(hosted) as owner, member(owner, "orders"), raw(hosted) as other:
        await other.declare("jobs")
        hosted.permit("", "", "")
    async with connected(hosted, declare=declare) as connection:
        for name in ("orders", "jobs", "jobs", "amq.rabbitmq.reply-to.x"):
            (error,) = await connection.publish([outgoing(name)])
            assert (type(error), type(error.__cause__)) == (Rejected, AccessRefused), error
        assert await send(connection, outgoing("jobs"), outgoing("jobs")) == [Rejected] * 2


def test_a_refusal_is_only_for_its_exchange_and_key():
    closed = CloseReason("channel", 403, "ACCESS_REFUSED - access to topic 'a' in exchange 'e' in vhost '/' refused")
    assert [is_write_refused(closed, *way) for way in (("e", "a"), ("e", "b"), ("", "a"))] == [True, False, False]


async def test_only_the_version_of_rabbitmq_can_be_too_old(hosted):
    told = 'application:set_env(rabbit, server_properties, [{{product, "{}"}}, {{version, "2.9.0"}}])'
    try:
        hosted.evaluate(told.format("LavinMQ"))
        async with connected(hosted) as connection, member(connection, "orders", dead_letter="orders.dead") as taker:
            assert await send(connection, outgoing("orders")) == [None]
            await taker.take(1)
            assert not connection.publisher.keep_alive.consumed
        hosted.evaluate(told.format("RabbitMQ"))
        with pytest.raises(BrokerRefused, match=r"the server is 2\.9\.0"):
            async with connected(hosted):
                pass
    finally:
        hosted.evaluate("application:set_env(rabbit, server_properties, [])")


async def test_aio_pika_has_the_settings_of_the_broker(hosted):
    broker = RabbitBroker(replace(hosted, password="old").tls_url, ca=hosted.ca, password=lambda: hosted.password)
    async with broker.aio_pika() as connection, raw(hosted) as other:
        await (await connection.channel()).declare_queue("own", durable=True)
        assert await other.exists("own")
    assert connection.is_closed
    with pytest.raises(AccessRefused):
        async with broker_of(hosted, password="wrong").aio_pika():
            pass
