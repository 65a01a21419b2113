"""AMQP's frames, properties and field tables. The first byte selects one, and where frames are cut."""

import asyncio
from contextlib import suppress

from aiormq.exceptions import AMQPConnectionError
from pamqp.header import ContentHeader

from streamfw_rabbit.amqp import field_tables, frame_parser, frame_reader, message_headers, properties
from streamfw_rabbit.amqp.values import Properties


def seeds():
    from tests.brokers.rabbit.amqp.test_rabbit_foreign_fields import ENTRIES
    from tests.brokers.rabbit.amqp.test_rabbit_wire import amqp, content, long_stream, marshalled

    ours = {"x-streamfw-key": "k", "x-streamfw-order": '["b","a"]', "x-delivery-count": 2, "a": 1.5, "b": None}
    ours |= {"x-death": [{"queue": "q", "reason": "delivery_limit"}], "c": [True, bytearray(b"\0"), 2**40]}
    for table in field_tables.encode_table(ours), b"\1dD\2\0\0\0\7", *(entry for entry, *_ in ENTRIES.values()):
        yield b"\0" + table
        yield b"\1" + properties.encode(Properties(raw_headers=table, message_id="m", timestamp=1, priority=1), 7)
    whole = content(1, b"{}", amqp.Basic.Properties(headers=ours, content_type="a"))
    closes = amqp.Channel.Close(404, "no", 1, 1), amqp.Connection.Close(320, "no", 1, 1), amqp.Connection.Blocked("x")
    for stream in (
        long_stream(),
        b"".join([marshalled(amqp.Basic.Deliver("c", 1, False, "e", "k"), 1), *whole]),
        b"".join([marshalled(amqp.Basic.GetOk(1, False, "e", "k", 0), 1), *whole]),
        *(marshalled(close, 0) for close in closes),
    ):
        yield b"\x52" + stream
        yield b"\3" + stream


def parse(data):
    kind, data = data[0] if data else 0, data[1:]
    if kind % 4 == 0:
        field_tables.read_sequence(data)
        _use(lambda: Properties(raw_headers=data))
    elif kind % 4 == 1:
        _use(lambda: properties.decode(data))
    elif kind % 4 == 2:
        _own_frames(data, kind)
    else:
        asyncio.run(_library_frames(data))


def _use(decode):
    """Read a message, and make its dead letter."""
    try:
        found = decode()
    except ValueError:
        return
    message_headers.visible_headers(found)
    with suppress(ValueError):
        message_headers.key_of(found.headers), message_headers.server_dead_letter_headers(found.headers)
        message_headers.times_returned(found)
    properties.encode(message_headers.properties_for_copy(found, {}), 1)


def _own_frames(data, step):
    frame_parser.parse_connection_close(data)
    parser = frame_parser.FrameParser(lambda _: None)
    parser.frame_max = 4096
    parser.sinks = {number: frame_parser.ChannelSink(number, lambda *_: None, lambda *_: None) for number in (1, 2, 7)}
    for at in range(0, len(data), step * step):
        parser.feed(data[at : at + step * step])
    for one in (one for sink in parser.sinks.values() for one in sink.inbox):
        assert isinstance(one.consumer_tag + one.exchange + one.routing_key, str)
        _use(lambda one=one: one.properties)


async def _library_frames(data):
    reader = asyncio.StreamReader()
    reader.feed_data(data)
    reader.feed_eof()
    with suppress(AMQPConnectionError):
        async for _, _, frame in frame_reader.FrameReader(reader):
            if isinstance(frame, ContentHeader):
                _use(lambda frame=frame: frame_reader.properties_of(frame))
