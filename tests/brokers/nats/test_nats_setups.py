"""Servers with domains, NKeys, private inboxes or early TLS. nats-py shows that each one is set up correctly."""

import ssl
from contextlib import asynccontextmanager, suppress

import nkeys
import pytest
from nats import connect
from nats.js.errors import ServiceUnavailableError

from streamfw import Backoff, Message, subscriber
from streamfw.config.brokers import make_broker
from streamfw.errors import BrokerUnavailable, ConfigError
from tests.helpers import eventually
from tests.services import nats
from tests.services._homes import free_port

from .kit import STREAM, app_of, broker_of, other_client
from .test_nats_access import SECRET, assert_refused, assert_works
from .test_nats_credentials import _key
from .test_nats_neighbours import serve, streams


@asynccontextmanager
async def judge(url, **options):
    client = await connect(url, connect_timeout=60, **options)
    try:
        yield client
    finally:
        await client.close()


async def assert_retries_and_replies(url, order=None, **options):
    @subscriber("orders", attempts=2, backoff=Backoff(first=0.01), ordered_by=order)
    async def ship(number: int, message: Message) -> int:
        return number // (message.attempt - 1)

    async with app_of(url, ship, **options).running() as app:
        assert await app.request("orders", 6, int, timeout=60, key="a") == 6


@pytest.mark.sampled
@pytest.mark.parametrize(("has_jetstream", "order"), [(True, "key"), (False, None)])
async def test_the_domain_of_a_hub_from_a_leaf_node(services_directory, has_jetstream, order):
    address = f"127.0.0.1:{free_port()}"
    door = {"listen": address, "authorization": {"timeout": 60}}
    with nats.own(services_directory, jetstream={"store_dir": "data", "domain": "hub"}, leafnodes=door) as hub:
        remotes = {"remotes": [{"url": f"nats://{nats.USER}:{hub.password}@{address}"}]}
        jetstream = {"store_dir": "data", "domain": "leaf"} if has_jetstream else None
        users = {"guest": {"publish": {"deny": ["$JS.>"]}}}
        with nats.own(services_directory, jetstream=jetstream, leafnodes=remotes, users=users) as leaf:
            async with judge(leaf.url) as other:
                at_hub = other.jetstream(domain="hub", timeout=60)

                async def is_linked():
                    with suppress(ServiceUnavailableError):
                        await at_hub.streams_info()
                        return await at_hub.account_info()

                async def is_acknowledged():
                    state = (await at_hub.stream_info(STREAM)).state
                    return (state.last_seq, state.messages) == (1, 0)

                await eventually(is_linked)
                await assert_retries_and_replies(leaf, order, domain="hub")
                await eventually(is_acknowledged)
            assert not has_jetstream or not streams(leaf)
            await assert_refused(broker_of(leaf, domain="hob"), "domain='hob'", BrokerUnavailable)
            for domain in ("hub", "leaf"):
                await assert_refused(broker_of(leaf.url_as("guest"), domain=domain), "may not publish")
        await assert_retries_and_replies(hub, order, domain="hub")


async def test_an_nkey(services_directory, tmp_path):
    user = _key(nkeys.PREFIX_BYTE_USER)
    seed = user.seed.decode()
    another = _key(nkeys.PREFIX_BYTE_USER).seed.decode()
    path = tmp_path / "shop.nk"
    path.write_text(seed)
    users = [{"nkey": user.public_key.decode()}]
    with nats.own(services_directory, authorization={"users": users, "timeout": 60}) as server:
        url = f"nats://127.0.0.1:{server.port}"
        async with judge(url, nkeys_seed=str(path)) as other:
            assert other.is_connected
        broker = broker_of(url, nkeys_seed=path)
        for encoding in ("ascii", "utf-8-sig"):
            path.write_text(f"{seed}\r\n{users[0]['nkey']}\r\n# {another}", encoding)
            await assert_works(broker)
        path.write_text(seed, "utf-16")
        await assert_refused(broker, "UTF-16.*save it as UTF-8")
        for text, words in {another: "refuses the login", SECRET: "has 0", f"{seed} {another}": "has 2"}.items():
            path.write_text(text)
            await assert_refused(broker, words)


@pytest.mark.parametrize("prefix", ["_INBOX_shop", "private.shop"])
async def test_a_user_that_may_subscribe_only_to_its_inbox(services_directory, prefix):
    with nats.own(services_directory, users={"shop": {"subscribe": [f"{prefix}.>"]}}) as server:
        url = server.url_as("shop")
        await assert_retries_and_replies(url, "key", inbox_prefix=prefix)
        async with other_client(server) as service, judge(url, inbox_prefix=prefix) as other:
            await serve(service)
            assert (await other.request("price", b"2", timeout=60)).data == b"6"
            async with app_of(url, inbox_prefix=prefix).running() as app:
                assert await app.request("price", 2, int, timeout=60) == 6
        assert "Violation" not in server.log
        assert streams(server) == {STREAM}
        await assert_refused(broker_of(url), "set inbox_prefix=")


async def test_the_scheme_tls(services_directory, own_nats):
    with nats.own(services_directory, tls=True) as server:
        url = server.url.removeprefix("nats+")
        await assert_works(make_broker("broker", f"{url},{url}?connect_timeout=60&ca={server.ca_file}"))
        await assert_refused(broker_of(url, ca=server.ca_file, tls_handshake_first=True), "remove tls_handshake_first")
    await assert_refused(broker_of(own_nats.url.replace("nats:", "tls:")), "offers no TLS")


async def test_tls_before_the_greeting(services_directory):
    with nats.own(services_directory, tls=True) as server:
        server.stop()
        files = {"cert_file": "server.crt", "key_file": "server.key"}
        server.settings["tls"] = {**files, "timeout": 60, "handshake_first": True}
        server.start()
        url = server.url.removeprefix("nats+")
        async with judge(url, tls=ssl.create_default_context(cafile=server.ca_file), tls_handshake_first=True) as other:
            assert other.is_connected
        await assert_works(broker_of(f"{url}?tls_handshake_first=true", ca=server.ca_file))
        await assert_refused(broker_of(url, tls_handshake_first=True), "its certificate is not trusted")
        await assert_refused(broker_of(url, connect_timeout=0.2), "set tls_handshake_first", BrokerUnavailable)


@pytest.mark.parametrize("scheme", ["ws", "wss"])
def test_websocket_is_refused(scheme):
    with pytest.raises(ConfigError, match="has no known scheme"):
        make_broker("broker", f"{scheme}://127.0.0.1:1")
