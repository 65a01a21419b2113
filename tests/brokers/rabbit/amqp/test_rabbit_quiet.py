"""Which records of the library are left out: those of our connections that are told elsewhere, and nobody else's."""

import asyncio
import logging

import aiormq
import pytest

from streamfw_rabbit.amqp.quiet_connection import QuietConnection, _log_filter


def passes(message: str, *arguments: object) -> bool:
    record = logging.LogRecord("aiormq.connection", logging.ERROR, "", 0, message, arguments, None)
    return bool(_log_filter.filter(record))


@pytest.mark.parametrize("message", _log_filter.REPORTED_BY_US)
async def test_what_is_told_of_our_connections_is_left_out(message: str) -> None:
    ours, theirs = QuietConnection("amqp://guest:guest@127.0.0.1:1/"), aiormq.Connection("amqp://127.0.0.1:1/")
    assert not passes(message, ours)
    assert passes(message, theirs)


async def test_what_comes_for_a_channel_that_we_have_closed_is_left_out() -> None:
    assert passes(_log_filter.LATE_FRAME, 3, "a frame")
    _log_filter.reader_tasks.add(asyncio.current_task())
    assert not passes(_log_filter.LATE_FRAME, 3, "a frame")
    assert passes("Unexpected frame %r", "a frame")
