"""The bodies that the server has pushed stay within ``max_bytes``, whatever the prefetch."""

import errno
import tempfile
import tracemalloc
from types import SimpleNamespace

import pytest

from streamfw import App, subscriber
from streamfw.errors import BrokerUnavailable
from streamfw_rabbit import MemoryOffsets, RabbitQueue, Stream
from streamfw_rabbit.amqp.frame_parser import FrameParser
from streamfw_rabbit.consume import body_spool
from streamfw_rabbit.consume.body_spool import BodySpool
from tests.brokers.rabbit.rabbit_broker_kit import connected, member, outgoing, send
from tests.helpers import eventually

MB = 1024 * 1024
COUNT = 120


def document(number):
    return bytes([number]) * (MB // 2)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("source", "ordered_by", "have_returned"),
    [
        (RabbitQueue("documents"), "key", False),
        (RabbitQueue("documents"), "key", True),
        (RabbitQueue("documents", prefetch=COUNT), None, False),
        (Stream("documents", offset="first", store=MemoryOffsets()), "key", False),
    ],
    ids=["ordered", "returned", "fixed prefetch", "stream"],
)
async def test_a_backlog_of_large_bodies_is_not_in_memory_at_once(rabbit, source, ordered_by, have_returned):
    handled = []

    @subscriber(source, ordered_by=ordered_by, max_bytes=4 * MB, dead_letter=None)
    async def index(body: bytes) -> None:
        if not handled:  # until the server has pushed all that it may
            await eventually(lambda: received >= COUNT * MB // 2)
        handled.append(body[0] if body == document(body[0]) else None)

    async with connected(rabbit) as connection:
        async with member(connection, "documents", "maker", source=source, ordered_by=ordered_by):
            pass
        for number in range(COUNT):
            assert await send(connection, outgoing("documents", document(number), key="k")) == [None]
        if have_returned:
            async with member(connection, "documents", source=source, ordered_by=ordered_by) as one:
                await eventually(lambda: one.source.gauges()["open"] == COUNT)

    received = 0
    feed = FrameParser.feed

    def counted(parser, data):
        nonlocal received
        received += len(data)
        return feed(parser, data)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(FrameParser, "feed", counted)
        tracemalloc.start()
        try:
            async with App(index, name="shop", broker=rabbit.url).running():
                await eventually(lambda: len(handled) >= COUNT)
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert handled == list(range(COUNT))
    assert peak < 20 * MB, "of 60 MB"


def deliveries(count):
    return [SimpleNamespace(tag=number + 1, body=bytes([number]) * 100) for number in range(count)]


def test_files_end_with_their_last_body(monkeypatch):
    monkeypatch.setattr(body_spool, "_FILE_BYTES", 200)
    spool, unfetched = BodySpool("orders", 150), deliveries(8)
    spool.store_excess(unfetched)
    files = list(spool._body_counts)
    assert [len(raw.body) for raw in unfetched] == [100, 100, 0, 0, 0, 0, 0, 0]
    assert spool.take(unfetched, 100, 450) == deliveries(4)
    assert [file.closed for file in files] == [True, False, False]
    spool.drop(unfetched[:2])
    assert [file.closed for file in files] == [True, True, False]

    files[2].truncate(50)
    with pytest.raises(BrokerUnavailable, match="50 of 100 bytes"):
        spool.take(unfetched[2:], 1, 100)
    spool.clear()
    assert files[2].closed


def test_without_a_writable_folder_the_bodies_stay_in_memory(monkeypatch, caplog):
    def refuse(**options):
        raise OSError(errno.EROFS, "Read-only file system")

    monkeypatch.setattr(tempfile, "TemporaryFile", refuse)
    spool, unfetched = BodySpool("orders", 150), deliveries(8)
    spool.store_excess(unfetched)
    assert spool.take(unfetched, 100, 1000) == deliveries(8)
    assert "TMPDIR" in caplog.text
