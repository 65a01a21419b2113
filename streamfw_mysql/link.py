"""One connection to the server, whose statements have a time limit and raise the errors of streamfw."""

from __future__ import annotations

import asyncio
import codecs
import math
import os
import time
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import asyncmy

from streamfw.brokerkit.keepalive import keep_alive
from streamfw.errors import BrokerError, BrokerRefused, BrokerUnavailable, UnknownRefusal

from .errors import READ_ONLY, Lost, is_lost, number, translated

_ONE_PACKET: Final = 2**24 - 1
_SHORT: Final = 64 * 1024  # bytes of a script; while a longer one is on its way, its session may look idle
_LENIENT: Final = codecs.CodecInfo(
    codecs.utf_8_encode,
    lambda raw, errors="strict": codecs.utf_8_decode(raw, "surrogateescape", True),
    name="streamfw_utf8",
)
codecs.register({_LENIENT.name: _LENIENT}.get)  # asyncmy takes the name of a codec, but no error handler


def new_token() -> str:
    """Return a name that no other lock or XA transaction has."""
    return f"streamfw {os.urandom(12).hex()}"


def _is_commit(script: str, place: int) -> bool:
    """Return whether the statement at this place of a script is ``commit``."""
    return script.split("\n;")[place : place + 1] == ["commit"]


class Undecodable(BrokerUnavailable):
    """An answer had text that is not UTF-8. Its connection is closed, and later ones can read such text."""


class Decoding:
    """Shared by the links to one database. MariaDB stores half surrogate pairs. After the first of those, links are
    `lenient`: they escape such bytes, so that one row does not stop the others. That is slower."""

    lenient = False


class Result(NamedTuple):
    """The answer to one statement. `changed`: the rows that it matched. `description`: as in the DB-API."""

    rows: Sequence[Sequence[Any]]
    changed: int
    description: Sequence[Sequence[Any]] | None


class Link:
    """A connection that runs one script at a time, and is never opened again.

    `packet`: the server's ``max_allowed_packet``. `used`: the monotonic time of its last script. `timeout`:
    seconds per script. `token`: see `reaper`. `asked`: when it sent a short script that has no answer yet.
    """

    def __init__(self, driver: asyncmy.Connection, timeout: float, decoding: Decoding) -> None:
        self.driver = driver
        self._decoding = decoding
        self._raw: Any = driver  # asyncmy has no public way to its transport and to further results
        self.timeout = timeout
        self.packet = 1 << 30
        self.used = time.monotonic()
        self.token = new_token()
        self.asked = math.inf

    def keep_alive(self) -> None:
        """Send TCP keepalive probes: a handler or a row lock can hold the connection idle for long."""
        if not self.broken:
            keep_alive(self._raw._transport)

    @property
    def broken(self) -> bool:
        """True if either side has closed it."""
        return bool(self._raw._stream_broken)

    @property
    def in_transaction(self) -> bool:
        """True if a transaction was open after the last statement that succeeded."""
        return bool(self._raw.server_status & 1)

    @property
    def ended(self) -> asyncio.Future[None]:
        """Done when it is closed."""
        future: asyncio.Future[None] = self._raw._proto._closed_waiter
        return future

    async def run(self, script: str, doing: str = "a statement", timeout: float | None = None) -> list[Result]:
        """Execute statements in one round trip, up to the first that fails. Raises `BrokerError`."""
        data = script.encode()
        raw = self._raw
        if len(data) + 2 > self.packet:  # the server would end the session
            raise BrokerRefused(
                f"MySQL: {doing}: a statement of {len(data):,} bytes exceeds max_allowed_packet={self.packet}: "
                "raise that setting of the server"
            )
        if self.broken:
            raise BrokerUnavailable(f"MySQL: {doing}: the connection was lost")
        if raw._proto._read_waiter is not None or (raw._result is not None and raw._result.unbuffered_active):
            raise BrokerRefused(  # we would take its answer for ours, or discard the rest of its rows
                "MySQL: a statement of the handler is still under way: await it, and read or close an unbuffered "
                "cursor, before the handler publishes or returns"
            )
        self.used = time.monotonic()
        seconds = timeout or self.timeout
        self.asked = self.used if len(data) < _SHORT else math.inf
        timer = asyncio.get_running_loop().call_later(seconds, self.abort)
        results = list[Result]()
        lenient = self._decoding.lenient
        try:
            if lenient:
                self._decode_as(_LENIENT.name)
            await self._query(data)
            while True:
                result = raw._result
                results.append(Result(result.rows or (), result.affected_rows, result.description))
                if not result.has_next:
                    return results
                await raw.next_result()
        except Exception as error:
            ours = self._translated(error, doing, lenient, at_commit=_is_commit(script, len(results)))
            # After a failover, only a new connection leads to the primary.
            if is_lost(error) or isinstance(ours, Lost) or number(error) in READ_ONLY:
                self.abort()
            if is_lost(error) and time.monotonic() - self.used >= seconds:
                raise Lost(f"MySQL: {doing}: no answer within {seconds:g} s") from error
            raise ours from error
        except BaseException:
            self.abort()
            raise
        finally:
            timer.cancel()
            self.asked = math.inf
            if lenient:
                self._decode_as("utf8")  # for the statements of a handler

    def _translated(self, error: Exception, doing: str, was_lenient: bool, at_commit: bool) -> BrokerError:
        """Return our error for a failed statement. Text that is not UTF-8 makes all links lenient."""
        if isinstance(error, UnicodeDecodeError) and not was_lenient:
            self._decoding.lenient = True
            return Undecodable(f"MySQL: {doing}: a row has text that is not UTF-8")
        ours = translated(error, doing)
        if at_commit and isinstance(ours, UnknownRefusal):
            return Lost(str(ours))  # a proxy may have lost the server's answer
        return ours

    def _decode_as(self, codec: str) -> None:
        self._raw._encoding = codec
        self._raw._last_text_meta = None
        self._raw._text_meta_cache.clear()  # it has the decoders of earlier results

    async def send(self, statements: Sequence[str]) -> Result:
        """See `Send`."""
        return (await self.run("\n;".join(statements)))[-1]

    async def _query(self, data: bytes) -> None:
        raw = self._raw
        if len(data) < _ONE_PACKET:
            await raw.query(data)
            return
        await raw.query(b"do 0")  # reads what is left of earlier results
        raw._next_seq_id = 0
        raw.write_packet(b"\x03" + data)  # COM_QUERY. asyncmy's own would cut the statement off after two packets
        await raw._read_query_result()

    async def roll_back(self) -> None:
        """Roll back, or else close it."""
        try:
            await self.run("rollback")
        except BrokerError:
            self.abort()

    def abort(self) -> None:
        """Close it at once. The server rolls back if it hears of that."""
        if (transport := self._raw._transport) is not None:
            transport.abort()
        self.driver.close()

    def close(self) -> None:
        """Close an idle connection with ``COM_QUIT``, so that the server logs no warning."""
        if not self.broken:
            self._raw._transport.write(b"\x01\x00\x00\x00\x01")
        self.abort()
