"""A small broker as an outside author writes it: only public names, and no exceptions. `bug` plants one of `BUGS`.

A SQLite file stands in for its server. A claim is a lease that a heartbeat renews, and so is the lock of a key.
"""

import asyncio
import sqlite3
import time
from collections import Counter
from contextlib import contextmanager
from uuid import uuid4

import msgspec

from streamfw.administration import Retrying, RetryingMessage
from streamfw.broker import Broker, Capabilities, Connection, Delivery, Health, Source
from streamfw.brokerkit import (
    RELEASE,
    BrokerClosed,
    DeadLetter,
    Headers,
    LeaseLost,
    Outgoing,
    Rejected,
    Retry,
    TooLarge,
    Unavailable,
    Unroutable,
    Unsupported,
    dead_letter_headers,
    ended,
)
from streamfw.brokerkit.suspects import MAX_CRASHES_ALONE

BUGS = (
    "no redelivery",
    "no heartbeat",
    "ignores the answer",
    "lock never expires",
    "crashes are not counted",
    "acknowledges at the fetch",
    "redelivers only at a start",
    "a crash loses what was fetched ahead",
    "a crash loses a retry",
    "a crash loses the order",
    "heartbeat only for running messages",
    "no heartbeat for a retry",
    "no heartbeat in a drain",
    "no heartbeat for the lock",
    "no heartbeat after a takeover",
    "the first crash is not counted",
    "only one crash is counted",
    "answers before it writes",
    "ignores a refusal in a batch",
    "ignores the server's size limit",
    "a stop forgets the pause",
    "a stop forgets the count",
    "a stop forgets the error",
    "a release counts",
    "loses the letter of a killer",
    "blames the neighbours of a killer",
    "limits the deliveries",
    "stores only some pauses",
    "keeps what it has fetched",
)
POLL, MAX_BODY, SERVER_LIMIT, PER_KEY = 0.03, 2**20, 2**20 + 2**19, 10
_SCHEMA = f"""
pragma journal_mode = wal;
create table if not exists groups (name, grp, primary key (name, grp));
create table if not exists messages (id integer primary key autoincrement, name, grp, key, due, attempt default 0,
    deaths default 0, deliveries default 0, owner, until, error default '', content);
create index if not exists queue on messages (name, grp, id, key, due, owner, until, deaths);
create table if not exists locks (name, grp, key, owner, until, primary key (key, name, grp));
create table if not exists idle (owner primary key, name, grp, until);
create trigger if not exists size before insert on messages when length(new.content) > {SERVER_LIMIT}
    begin select raise(abort, 'too large'); end;
"""


class Row(Delivery, gc=False, kw_only=True):
    row: int


class TableConnection(Retrying, Connection):
    def __init__(self, broker):
        self.broker, self.bug = broker, broker.bug
        self._sources, self._closed, self._file = [], False, None

    async def begin(self):
        self._file = sqlite3.connect(self.broker.path, timeout=120, isolation_level=None)
        self._file.execute("pragma synchronous = off")
        if not self._file.execute("select 1 from sqlite_master where name = 'size'").fetchone():
            self._file.executescript(_SCHEMA)

    def require_open(self):
        if self._closed:
            raise BrokerClosed("the connection is closed")

    @contextmanager
    def transaction(self):
        self.require_open()
        self._file.execute("begin immediate")
        with self._file:
            yield self._file.execute

    async def expect(self, subscriptions):
        for name in {one.name for one in subscriptions}:
            self._register(name, {one.group for one in subscriptions if one.name == name})
        return ()

    def _register(self, name, groups):
        """The first groups of a name get the messages that were kept."""
        with self.transaction() as sql:
            for group in groups:
                sql("insert or ignore into groups values (?, ?)", (name, group))
                copy = "select name, ?, key, due, content from messages where name = ? and grp is null order by id"
                sql(f"insert into messages (name, grp, key, due, content) {copy}", (group, name))
            sql("delete from messages where name = ? and grp is null", (name,))

    async def open(self, subscription):
        self._register(subscription.name, [subscription.group])
        self._sources.append(TableSource(self, subscription))
        return self._sources[-1]

    async def publish(self, messages):
        self.require_open()
        if self.bug == "answers before it writes":
            asyncio.get_running_loop().call_later(0.05, self._publish, messages)
            return ()
        answers = self._publish(messages)
        if self.bug == "ignores the answer" or (self.bug == "ignores a refusal in a batch" and len(messages) > 1):
            return [answer if type(answer) in (TooLarge, Unroutable) else None for answer in answers]
        return answers

    def _publish(self, messages):
        try:
            with self.transaction() as sql:
                return [self.store(sql, message) for message in messages]
        except sqlite3.OperationalError as error:
            return [Unavailable(str(error), name=one.name, message_id=one.message_id) for one in messages]

    def store(self, sql, message):
        """Return the error, if there is one."""
        about, now = {"name": message.name, "message_id": message.message_id}, time.time()
        if len(message.body) > MAX_BODY and not message.stored:
            return TooLarge(f"the limit is {MAX_BODY} bytes", **about)
        groups = sql("select grp from groups where name = ?", (message.name,)).fetchall()
        if not groups and not message.kept:
            return Unroutable("it has no subscriber", **about)
        try:
            content = msgspec.msgpack.encode((message.message_id, message.headers.pairs, now, message.body))
            for (group,) in groups or [(None,)]:
                values = message.name, group, message.key, now + message.delay, content
                sql("insert into messages (name, grp, key, due, content) values (?, ?, ?, ?, ?)", values)
        except (sqlite3.IntegrityError, UnicodeError) as error:
            if self.bug == "ignores the server's size limit" and "too large" in str(error):
                return None
            return Rejected(str(error), **about)
        return None

    async def retries(self, subscription, limit=100):
        with self.transaction() as sql:
            found = "select key, content, error from messages where name = ? and grp = ? and error != '' limit ?"
            rows = sql(found, (subscription.name, subscription.group, limit)).fetchall()
        return [
            RetryingMessage(**_fields(subscription.name, key, content), error=error) for key, content, error in rows
        ]

    async def retry_now(self, subscription, message_ids):
        raise Unsupported("a pause cannot be shortened")

    async def check(self):
        self.require_open()
        return Health(True)

    async def close(self):
        for source in self._sources:
            await source.close()
        self._closed = True
        if self._file is not None:
            self._file.close()


def _fields(name, key, content):
    message_id, pairs, stamp, body = msgspec.msgpack.decode(content)
    headers = Headers.of(tuple(map(tuple, pairs)))
    return {
        "name": name,
        "key": key,
        "message_id": message_id,
        "raw_headers": headers,
        "timestamp": stamp,
        "body": body,
    }


class TableSource(Source):
    def __init__(self, connection, subscription):
        self._connection, self._subscription, self._bug = connection, subscription, connection.bug
        self._queue, self._pump = (subscription.name, subscription.group), subscription.pump
        self._owner, self._lease, self._opened = uuid4().hex, connection.broker.lease, time.time()
        self._out, self._suspect = {}, None
        self._stopped = self._closed = False
        self._heart = asyncio.create_task(self._beat())

    async def _beat(self):
        while True:
            await asyncio.sleep(self._lease / 5)
            with self._connection.transaction() as sql:
                until = time.time() + self._lease
                for delivery in self._renewed():
                    sql("update messages set until = ? where id = ? and owner = ?", (until, delivery.row, self._owner))
                    if delivery.lane and self._bug != "no heartbeat for the lock":
                        sql(
                            "update locks set until = ? where key = ? and owner = ?", (until, delivery.key, self._owner)
                        )
                if self._others_are_idle(sql):
                    self._pump.give_back_unbegun()

    def _renewed(self):
        if self._bug == "no heartbeat" or (self._bug == "no heartbeat in a drain" and self._stopped):
            return []
        if self._bug == "heartbeat only for running messages":
            return [*self._pump.at_work(), *filter(self._pump.pause_left, self._out.values())]
        if self._bug == "no heartbeat for a retry":
            return [one for one in self._out.values() if not self._pump.pause_left(one)]
        if self._bug == "no heartbeat after a takeover":
            return [one for one in self._out.values() if one.attempt == 1]
        return list(self._out.values())

    def _others_are_idle(self, sql):
        others = "select 1 from idle where name = ? and grp = ? and owner != ? and until > ?"
        return sql(others, (*self._queue, self._owner, time.time())).fetchone() is not None

    async def fetch(self, limit, max_bytes):
        self._connection.require_open()
        while not self._stopped:
            with self._connection.transaction() as sql:
                found = []
                if self._pump.has_idle_worker or not self._others_are_idle(sql):
                    found = self._claim(sql, limit, max_bytes)
                until = time.time() + 1 if self._pump.has_idle_worker and not found else 0
                sql("replace into idle values (?, ?, ?, ?)", (self._owner, *self._queue, until))
            if found:
                return found
            await asyncio.sleep(POLL)
        return ()

    def _claim(self, sql, limit, max_bytes):
        now, found, ordered = time.time(), [], self._subscription.ordered_by is not None
        expired = 0 if self._bug == "lock never expires" else now
        locks = "select key from locks where name = ? and grp = ? and owner != ? and until > ?"
        closed = {key for (key,) in sql(locks, (*self._queue, self._owner, expired))}
        owned = Counter(delivery.key for delivery in self._out.values())
        rows = "select id, key, due, owner, until, deaths from messages where name = ? and grp = ? order by id"
        for row, key, due, owner, until, deaths in sql(rows, self._queue).fetchall():
            if row in self._out or (ordered and (key in closed or owned[key] >= PER_KEY)):
                continue
            if owner and not self._is_abandoned(until, now):
                continue
            if due > now and not (owner and self._bug == "no heartbeat for a retry"):
                closed.add(key)
                continue
            if len(found) == limit or max_bytes <= 0 or self._suspect in self._out:
                break
            if (owner or deaths) and self._out and self._bug != "blames the neighbours of a killer":
                break  # a suspect runs alone
            if delivery := self._take(sql, row, key, died=owner is not None):
                found.append(delivery)
                owned[key] += 1
                max_bytes -= len(delivery.body)
        return found

    def _is_abandoned(self, until, now):
        if self._bug == "no redelivery":
            return False
        if self._bug == "redelivers only at a start":
            return until < now and until < self._opened + self._lease
        return until < now

    def _take(self, sql, row, key, died):
        until, name = time.time() + self._lease, self._subscription.name
        if died and self._bug == "a crash loses the order":
            sql("update messages set id = id + 1000000, owner = null where id = ?", (row,))
            return None
        step = 0 if died and self._bug == "crashes are not counted" else 1
        if died and self._bug in ("the first crash is not counted", "only one crash is counted"):
            used, deaths = sql("select attempt, deaths from messages where id = ?", (row,)).fetchone()
            step = used > 1 if self._bug == "the first crash is not counted" else not deaths
        attempt, deaths, content = sql(
            """update messages set owner = ?, until = ?, attempt = attempt + ?, deaths = deaths + ?
            where id = ? returning attempt, deaths, content""",
            (self._owner, until, step, died, row),
        ).fetchone()
        lane = None if self._subscription.ordered_by is None else (key,)
        delivery = Row(**_fields(name, key, content), attempt=attempt, lane=lane, row=row)
        if self._is_condemned(deaths, attempt):
            self._bury(sql, delivery)
            return None
        if lane:
            sql("replace into locks values (?, ?, ?, ?, ?)", (*self._queue, key, self._owner, until))
        fetched_ahead = self._bug == "a crash loses what was fetched ahead" and len(self._out) >= 8
        if self._bug == "acknowledges at the fetch" or fetched_ahead:
            sql("update messages set name = '' where id = ?", (row,))
        if deaths and self._bug != "blames the neighbours of a killer":
            self._suspect = row
        self._out[row] = delivery
        return delivery

    def _is_condemned(self, deaths, attempt):
        """Only the first death can have been beside other messages."""
        if self._subscription.attempts is None:
            return deaths > MAX_CRASHES_ALONE and self._subscription.dead_letter is not None
        return deaths >= 2 and attempt > self._subscription.attempts

    def _bury(self, sql, delivery):
        sql("delete from messages where id = ?", (delivery.row,))
        name = self._subscription.dead_letter
        if name is not None and self._bug != "loses the letter of a killer":
            why = "its process died", "ProcessDied"
            headers = dead_letter_headers(delivery.headers, *why, *self._queue, delivery.attempt - 1)
            fields = {"body": delivery.body, "key": delivery.key, "message_id": delivery.message_id}
            self._connection.store(sql, Outgoing(name=name, headers=headers, **fields))

    def note_attempt(self, delivery):
        pause = self._pump.pause_left(delivery)
        with self._connection.transaction() as sql:
            self._store_retry(sql, delivery, delivery.attempt, pause)
        if self._suspect == delivery.row:
            self._suspect = None

    def _store_retry(self, sql, delivery, attempt, pause):
        if self._bug == "a stop forgets the pause" and delivery.lane:
            pause = 0
        if self._bug == "stores only some pauses" and len(self._out) > 1000:
            pause = 0
        if self._bug == "a stop forgets the count" and delivery.lane:
            attempt = 1
        error = "" if self._bug == "a stop forgets the error" else delivery.last_error
        name = "" if self._bug == "a crash loses a retry" and delivery.lane else self._subscription.name
        sql(
            "update messages set name = ?, attempt = ?, due = ?, error = ?, deaths = 0 where id = ? and owner = ?",
            (name, attempt, time.time() + pause, error, delivery.row, self._owner),
        )

    async def settle(self, settlements):
        self._connection.require_open()
        if any(isinstance(one.outcome, DeadLetter) for one in settlements):
            raise Unsupported("the runtime publishes the dead letters")
        if self._closed:
            return [LeaseLost(one.delivery, "its source is closed") for one in settlements]
        with self._connection.transaction() as sql:
            return [error for one in settlements if (error := self._end(sql, one.delivery, one.outcome))]

    def _end(self, sql, delivery, outcome):
        if self._out.get(delivery.row) is not delivery:
            return None  # it was settled before
        del self._out[delivery.row]
        mine = delivery.row, self._owner
        if outcome is RELEASE:
            back = self._bug != "a release counts"
            released = "update messages set name = ?, owner = null, attempt = attempt - ? where id = ? and owner = ?"
            changed = sql(released, (self._subscription.name, back, *mine)).rowcount
        elif isinstance(outcome, Retry):
            self._store_retry(sql, delivery, delivery.attempt - (not outcome.counted), outcome.after)
            changed = sql("update messages set owner = null where id = ? and owner = ?", mine).rowcount
        else:
            changed = sql("delete from messages where id = ? and owner = ?", mine).rowcount
        if delivery.lane and not any(one.lane == delivery.lane for one in self._out.values()):
            sql("delete from locks where owner = ? and key is ?", (self._owner, delivery.key))
        return None if changed else LeaseLost(delivery, "another process has it")

    async def stop(self):
        self._stopped = True

    async def flush(self, deadline):
        self._connection.require_open()

    async def close(self):
        if self._closed:
            return
        self._stopped = self._closed = True
        with self._connection.transaction() as sql:
            for delivery in list(self._out.values()):
                self._end(sql, delivery, RELEASE)
            if self._bug == "limits the deliveries":
                sql("update messages set deliveries = deliveries + 1, due = iif(deliveries < 20, due, 0)")
            sql("delete from idle where owner = ?", (self._owner,))
        await ended((self._heart,))

    def health(self):
        return Health(not self._closed)


class TableBroker(Broker):
    connection_type = TableConnection
    capabilities = Capabilities(
        retry=True,
        release=True,
        release_keys=True,
        delay=POLL,
        attempts="durable",
        ordered_by=frozenset({"key"}),
        replies=True,
        max_body=MAX_BODY,
    )

    def __init__(self, url, *, lease=1.0, bug=None):
        super().__init__(url)
        assert bug is None or bug in BUGS
        self.path, self.lease, self.bug = url.removeprefix("table://"), lease, bug

    def capabilities_of(self, subscription):
        return msgspec.structs.replace(self.capabilities, release=self.bug != "keeps what it has fetched")

    def new_connection(self):
        return TableConnection(self)

    def exemptions_of(self, subscription):
        return ()
