"""What NatsBroker does without a server: its imports, options, names and headers."""

import ast
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import streamfw_nats
from streamfw import App, Headers, Outgoing, subscriber
from streamfw.broker import Subscription
from streamfw.testing import TestApp
from streamfw_nats import NatsBroker, NatsConsumer
from streamfw_nats.envelope import decode_envelope, encode_headers
from streamfw_nats.names import covers, durable_name_of, name_and_group
from tests import public_names

URL = "nats://127.0.0.1:1"


def test_it_imports_only_current_public_names():
    current = set(public_names.names_in())
    imported = set()
    for path in Path(streamfw_nats.__file__).parent.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.ImportFrom) and not node.level:
                imported |= {f"{node.module}.{alias.name}" for alias in node.names}
            elif isinstance(node, ast.Import):
                imported |= {alias.name for alias in node.names}
    others = {name for name in imported if name.startswith("streamfw") and not name.startswith("streamfw_nats.")}
    assert "streamfw.broker.Broker" in others
    assert others - current == set()


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("nats://shop:s3cret@one,two:4223?lease=5", "nats://shop@one,two:4223"),
        ("nats://shop:s3cret@one,nats://shop:s3cret@two:4223", "nats://shop@one,two:4223"),
        ("nats://:s3cret@one, nats://two:4223", "nats://@one,two:4223"),
    ],
)
def test_each_form_of_a_url_names_the_same_servers_and_hides_its_secret(url, shown):
    broker = NatsBroker(url)
    assert (broker.address(), broker.describe()) == ("nats://one:4222,two:4223", shown)
    assert "s3cret" not in repr(broker) + repr(broker._settings)


@pytest.mark.parametrize(
    ("url", "options", "words"),
    [
        (f"{URL}?leese=5", {}, "unknown option 'leese'.*lease"),
        ("nats://s3cret@one", {}, "a token needs a colon"),
        (URL, {"replicas": 7}, "replicas=7: a whole number from 1 to 5"),
        (URL, {"declare": "never"}, "one of create, passive"),
        (URL, {"bucket": "a.b"}, "bucket='a.b'"),
        (URL, {"ca": "ca.pem"}, r"without TLS: write nats\+tls://"),
        (URL, {"creds": "SUs3cret"}, "creds: the path of a credentials file"),
        (URL, {"nkeys_seed": "SUs3cret"}, "nkeys_seed: the path of a file"),
        (URL, {"nkeys_seed": __file__, "creds": __file__}, "give only one"),
        (URL, {"domain": "a.b"}, "domain='a.b'"),
        (URL, {"inbox_prefix": "_INBOX_shop.>"}, "such as _INBOX_shop"),
        (URL, {"core_subjects": "user*"}, "core_subjects="),
        (URL, {"core_subjects": "user.>.new"}, "core_subjects="),
        (URL, {"tls_handshake_first": True}, "without TLS"),
        ("wss://a:s3cret@one", {}, "WebSocket is not supported"),
        ("nats://a:s3cret@one", {"creds": __file__}, "give only one"),
        ("nats://a:s3cret@one,nats://b:s3cret@two", {}, "url: "),
    ],
)
def test_a_wrong_option_is_named(url, options, words):
    with pytest.raises(ValueError, match=words) as refused:
        NatsBroker(url, **options)
    assert "s3cret" not in str(refused.value)


@pytest.mark.parametrize(
    ("source", "options", "words"),
    [
        ("orders.*", {}, "only the subject of a NatsConsumer"),
        ("two words", {}, "no subject of NATS"),
        ("orders..new", {}, "no subject of NATS"),
        ("$JS.API.STREAM.DELETE.SHOP", {}, "belong to the server"),
        ("ä" * 50, {}, "too long"),
        ("orders", {"group": "g" * 250}, "name and group are too long"),
        ("orders", {"dead_letter": "dead.>"}, "dead_letter='dead.>' has a wildcard"),
        ("orders", {"ordered_by": "partition"}, "partition"),
        (NatsConsumer("orders.*", stream="my.shop", durable="billing"), {}, "stream='my.shop': a name without dots"),
        (NatsConsumer("orders.*", stream="SHOP", durable="orders"), {}, "covers its own dead letters at 'orders.dead'"),
    ],
)
def test_the_build_refuses(source, options, words):
    async def ship(order: int) -> None: ...

    with pytest.raises(ExceptionGroup) as refused:
        App(subscriber(source, **options)(ship), name="shop", broker=URL).build()
    assert words in str(refused.value.exceptions)


def test_without_a_bucket_attempts_count_per_process_and_an_order_is_refused():
    broker = NatsBroker(f"{URL}?bucket=")
    assert (broker.capabilities.attempts, broker.capabilities.ordered_by) == ("process", frozenset())
    assert "count lasts" in broker.exemptions_of(Subscription("orders"))[0].promises


async def test_a_test_app_routes_by_the_wildcard():
    seen = []

    @subscriber(NatsConsumer("orders.*", stream="SHOP", durable="billing"))
    async def bill(order: int) -> None:
        seen.append(order)

    async with TestApp(App(bill, name="shop", broker=URL)) as app:
        await app.publish("orders.new", 1)
        await app.publish("orders.new.eu", 2)
    assert seen == [1]


def test_filters():
    subjects = ["a", "a.b", "a.b.c", "b.b"]
    found = {pattern: [one for one in subjects if covers(pattern, one)] for pattern in ("a", "a.*", "a.>", "*.b", ">")}
    assert found == {"a": ["a"], "a.*": ["a.b"], "a.>": ["a.b", "a.b.c"], "*.b": ["a.b", "b.b"], ">": subjects}


_WORDS = st.text(alphabet="a._=-F2 ä/*", max_size=6)


@settings(max_examples=60, deadline=None)
@given(_WORDS, _WORDS)
def test_the_name_of_a_consumer_has_no_dots_and_can_be_read_back(name, group):
    durable = durable_name_of(name, group)
    assert set(durable).isdisjoint(". /*")
    assert name_and_group(durable) == (name, group)


_NAMES = st.sampled_from(
    ["a", "A", "b c", "ä", "reply-to", "reply_to", "message_id", "streamfw-headers", "Nats-Msg-Id"]
)
_VALUES = st.none() | st.binary(max_size=4) | st.sampled_from([b" a", b"a\r\n", "\u2003a".encode(), "€".encode()])


@settings(max_examples=60, deadline=None)
@given(st.text(min_size=1, max_size=3), st.none() | st.text(max_size=3), st.lists(st.tuples(_NAMES, _VALUES)))
def test_headers_come_back_as_they_were(message_id, key, pairs):
    headers = Headers.of(tuple(pairs))
    block = encode_headers(Outgoing(name="orders", body=b"", message_id=message_id, key=key, headers=headers))
    assert decode_envelope(block) == (message_id, key, headers)
    assert b"\nNats-" not in block


@pytest.mark.parametrize("value", [b"not base64!", b"AAAA", b"kZPPf//////////EAWHA", b""])
def test_an_imitation_of_the_packed_headers_is_read_without_an_error(value):
    envelope = decode_envelope(b"NATS/1.0\r\nno colon\r\n: x\r\nstreamfw-headers: %b\r\n\xff: 1\r\n\r\n" % value)
    assert envelope.headers.raw("\udcff") == b"1"
    assert len(envelope.headers.pairs) == 2
