"""Sends statements on a connection of another program or of an ORM: any MySQL driver, sync or async."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, cast

from streamfw.brokerkit.store.callers import Drivers, value_of
from streamfw.contracts.store.sql import in_thread
from streamfw.contracts.store.watch import StatementWatch
from streamfw.orm import base as orm

from .errors import READ_ONLY, Lost, is_lost, number, translated
from .link import Result
from .private import descriptor_of, has_broken_stream, transport_of


async def send_on(driver: Any, statements: Sequence[str]) -> Result:
    """See `Send`. The driver's own cursor may return dictionaries."""
    cursor = await value_of(driver.cursor())
    try:
        for statement in statements:
            await value_of(cursor.execute(statement))
        rows = await value_of(cursor.fetchall()) if cursor.description else ()
        return Result([[*r.values()] if isinstance(r, dict) else r for r in rows], cursor.rowcount, cursor.description)
    finally:
        await value_of(cursor.close())


def _is_connection(driver: object) -> bool:
    return hasattr(driver, "get_autocommit") and hasattr(driver, "cursor")


DRIVERS: Final = Drivers(
    dialects=("mysql", "mariadb"),
    accepts=_is_connection,
    given="{using.__name__}",
    libraries="asyncmy, aiomysql, PyMySQL, mysqlclient or Django",
    target="the broker's MySQL database",
)


class LentLink:
    """The connection of an ORM, with the methods of `Link` that a transaction uses."""

    was_silent = False

    def __init__(self, driver: Any, timeout: float) -> None:
        self.driver = driver
        self._timeout = timeout
        self._aborted = False
        self._blocking = not hasattr(driver, "ensure_closed")  # of asyncmy and aiomysql

    @property
    def broken(self) -> bool:
        """See `Link.broken`."""
        return self._aborted or orm.is_lost(self.driver) or has_broken_stream(self.driver)

    @property
    def in_transaction(self) -> bool:
        """See `Link.in_transaction`. mysqlclient does not tell."""
        return bool(getattr(self.driver, "server_status", 1) & 1)

    def report_waits(self, watch: StatementWatch) -> None:
        """Let `watch` see each wait for the server, also that of a statement which passes the ORM by."""
        watch.follow_driver(self.driver, "query", self._blocking)

    async def send(self, statements: Sequence[str]) -> Result:
        """See `Send`. Raises `BrokerError`."""
        if self.broken:
            raise Lost("MySQL: the ORM's connection was lost")
        timer = asyncio.get_running_loop().call_later(self._timeout, self.expire)
        try:
            if self._blocking:
                return await in_thread(lambda: self._send_blocking(statements), self.abort)
            return await send_on(self.driver, statements)
        except BaseException as error:
            if is_lost(error) or number(error) in READ_ONLY:
                self.abort()
            if isinstance(error, Exception):
                raise translated(error, "a statement") from error
            raise
        finally:
            timer.cancel()

    def _send_blocking(self, statements: Sequence[str]) -> Result:
        try:
            send_on(self.driver, statements).send(None)
        except StopIteration as end:
            return cast(Result, end.value)
        raise TypeError(f"{type(self.driver).__module__} is not a blocking driver")

    def expire(self) -> None:
        """End the connection because it does not answer."""
        self.was_silent = True
        self.abort()

    def abort(self) -> None:
        """See `Link.abort`. Closing a blocking connection would free it under a thread that still uses it."""
        self._aborted = True
        if not self._blocking:
            if (transport := transport_of(self.driver)) is not None:
                transport.abort()  # closing would wait 30 s for the server's farewell in TLS
            self.driver.close()
            return
        with suppress(Exception), socket.socket(fileno=socket.dup(descriptor_of(self.driver))) as twin:  # may be closed
            twin.shutdown(socket.SHUT_RDWR)
