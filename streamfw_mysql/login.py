"""Opens connections: TLS, the current password, and the settings of the session."""

from __future__ import annotations

import asyncio
import logging
import re
import ssl
from functools import partial
from typing import Any, Final

import asyncmy
from asyncmy.constants import CLIENT
from asyncmy.version import __VERSION__

from streamfw.brokerkit.admission import Admission
from streamfw.brokerkit.failover import ServerWatch, State
from streamfw.brokerkit.secrets import SecretUnavailable, current_tls
from streamfw.contracts.store.sql import in_thread
from streamfw.errors import BrokerError, BrokerRefused, BrokerUnavailable

from .errors import DRIVER_ERRORS, Lost, translated
from .link import Decoding, Link
from .older_asyncmy import connection_type
from .private import ASYNCMY
from .session import USUAL, checks_snapshots
from .settings import Settings

_DRIVER: Final = connection_type(__VERSION__)
_OLDEST: Final = {"MySQL": (8, 0, 21), "MariaDB": (10, 6, 0)}  # skip locked
# The server's init_connect runs after the handshake, and may have replaced its character set. Read committed takes no
# gap locks, so a claim never blocks an insert. MariaDB would turn a long list of ids into a join, which may scan.
_ISOLATION: Final = "set session transaction isolation level read committed"
_TEXT: Final = """character_set_client = utf8mb4, character_set_results = utf8mb4,
  collation_connection = if(@@character_set_connection = 'utf8mb4', @@collation_connection, 'utf8mb4_general_ci')"""
_SESSION: Final = f"""{_ISOLATION};
set session {_TEXT}, {USUAL}, autocommit = 1, completion_type = 0, unique_checks = 1, sql_big_selects = 1
  /*M! , in_predicate_conversion_threshold = 0 */;
select version(), @@max_allowed_packet, if(@@time_zone = 'SYSTEM', @@system_time_zone, @@time_zone), @@server_id;
set session """


class _WatchedLink(Link):
    """A link for `ServerWatch`."""

    _has_quit = False

    @property
    def state(self) -> State:
        if not self.broken:
            return "open"
        return "closed" if self._has_quit else "lost"

    def close(self) -> None:
        if not self.broken:
            self._has_quit = True
        super().close()


class Login:
    """Connects for one user of a broker.

    The first login sets `version`, and `in_utc`: whether new sessions have that time zone.
    `has_tokens`, `abandoned`: see `reaper`. The latter has the ids of sessions by their tokens, or 0 if unknown.
    """

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._decoding = Decoding()
        self._plain = settings.tls == "disabled"
        self._unverified: ssl.SSLContext | None = None
        self.admission = Admission(logging.getLogger("streamfw.mysql"), self._try_login)
        self.watch = ServerWatch()
        self.version = ""
        self.in_utc = False
        self.has_tokens = True
        self.abandoned: dict[str, int] = {}
        self.has_abandoned = asyncio.Event()

    def abandon(self, token: str, session: int = 0) -> None:
        """Have a session ended on the server, because the end of its connection may not get there."""
        self.abandoned[token] = session
        self.has_abandoned.set()

    async def connect(self, variables: str) -> Link:
        """Open a connection, and set these variables of its session. Raises `BrokerError`."""
        return await self.admission.connect(self._open(variables))

    async def _try_login(self) -> None:
        (await self.connect("autocommit = 1")).close()

    async def _open(self, variables: str) -> Link:
        s = self._settings
        doing = f"connecting to {s.unix_socket or s.address}"
        password = await s.secret.read(s.connect_timeout)
        try:
            async with asyncio.timeout(s.connect_timeout):
                link = _WatchedLink(await self._driver(password), s.command_timeout, self._decoding)
        except TimeoutError:
            raise BrokerUnavailable(f"MySQL: {doing}: no answer within {s.connect_timeout:g} s") from None
        except BrokerError:
            raise
        except Exception as error:  # asyncmy raises RuntimeError and others if the socket closes between two steps
            raise self._refused(error, doing) from error
        link.keep_alive()
        try:
            results = await link.run(_SESSION + variables, doing, s.connect_timeout)
            version, link.packet, zone, server_id = results[-2].rows[0]
            self.in_utc = zone in ("UTC", "Etc/UTC", "+00:00")
            self._check(version)
            if checks_snapshots(version):  # in read committed, it applies to statements that both read and lock
                await link.run("set innodb_snapshot_isolation = off", doing, s.connect_timeout)
            await self._take_token(link, doing)
        except BaseException:
            link.abort()
            raise
        self.watch.connected(link, str(server_id))
        return link

    async def _take_token(self, link: Link, doing: str) -> None:
        try:
            await link.run(f"do get_lock('{link.token}', 0)", doing, self._settings.connect_timeout)
            self.has_tokens = True
        except BrokerRefused:  # by some releases of Galera
            self.has_tokens = False

    async def blocking(self, idle: int) -> object:
        """Open a connection of PyMySQL, for the session of a `def` handler. `idle`: its ``wait_timeout``."""
        import pymysql  # type: ignore[import-untyped]

        s = self._settings
        ((host, port),) = s.hosts
        connect = partial(
            pymysql.connect,
            host=host.strip("[]"),
            port=port,
            unix_socket=s.unix_socket,
            user=s.username,
            password=(await s.secret.read(s.connect_timeout)).encode(),
            database=s.database,
            ssl=None if self._plain else self._tls(),
            ssl_disabled=self._plain,
            client_flag=CLIENT.FOUND_ROWS,
            connect_timeout=s.connect_timeout,
            init_command=f"set session {_TEXT}, wait_timeout = {idle}",
        )
        driver = await in_thread(connect)
        await in_thread(lambda: driver.query(_ISOLATION))
        return driver

    def _refused(self, error: BaseException, doing: str) -> BrokerError:
        ours = translated(error, doing)
        return BrokerUnavailable(str(ours)) if isinstance(ours, Lost) else ours  # nothing was sent

    async def _driver(self, password: str) -> asyncmy.Connection:
        s = self._settings
        ((host, port),) = s.hosts
        ASYNCMY.require()
        driver: Any = _DRIVER(
            host=host.strip("[]"),
            port=port,
            unix_socket=s.unix_socket,
            user=s.username,
            password=password.encode(),
            database=s.database,
            ssl=None if self._plain else self._tls(),
            autocommit=None,
            client_flag=CLIENT.FOUND_ROWS,
            connect_timeout=s.connect_timeout + 1,
            program_name="streamfw",
            enable_cleartext_plugin=s.tls == "verify_identity",  # for tokens, such as those of AWS
        )
        try:
            await driver.connect()
        except DRIVER_ERRORS:
            # asyncmy begins TLS even if the server's greeting does not offer it.
            if self._plain or getattr(driver, "server_capabilities", CLIENT.SSL) & CLIENT.SSL:
                self._plain = s.tls == "disabled"  # the server may have TLS after a restart
                raise
            if s.tls != "preferred":
                raise BrokerRefused(f"MySQL: {s.address} has no TLS, which ssl_mode={s.tls} needs") from None
            self._plain = True
            return await self._driver(password)
        connection: asyncmy.Connection = driver
        return connection

    def _tls(self) -> ssl.SSLContext:
        s = self._settings
        if s.tls == "verify_identity":
            return current_tls(s.ca, s.cert, s.key)
        if self._unverified is None or s.ca or s.cert:  # files may have been replaced
            try:
                verifies = s.tls == "verify_ca"
                context = (
                    ssl.create_default_context(cafile=s.ca) if verifies else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
                )
                context.check_hostname = False
                context.verify_flags &= (
                    ~ssl.VERIFY_X509_STRICT
                )  # on since Python 3.13; MySQL's own certificates fail it
                context.verify_mode = ssl.CERT_REQUIRED if verifies else ssl.CERT_NONE
                if s.cert:
                    context.load_cert_chain(s.cert, s.key, password=lambda: "")
            except OSError as error:
                raise SecretUnavailable(f"ca, cert or key cannot be read: {error}") from None
            self._unverified = context
        return self._unverified

    def _check(self, version: str) -> None:
        self.version = version
        product = "MariaDB" if "MariaDB" in version else "MySQL"
        if tuple(map(int, re.findall(r"\d+", version)[:3])) < _OLDEST[product]:
            oldest = ".".join(map(str, _OLDEST[product]))
            raise BrokerRefused(f"{product} {version} is too old for queues: upgrade to {oldest} or later")
