"""A real `TableSource` on a table in memory, with a pump that the test moves by hand."""

import asyncio
import logging
from collections import defaultdict
from dataclasses import dataclass
from unittest.mock import Mock

from streamfw.broker import Settlement, Subscription, Waiting
from streamfw.brokerkit.leases.claim_state import PollTiming
from streamfw.brokerkit.leases.due_rows import DueRow
from streamfw.brokerkit.leases.reader import TableReader, TableTraits
from streamfw.brokerkit.leases.source import SourceSettings, TableSource
from streamfw.brokerkit.leases.table import BACK, DEAD, DEFER, DONE, update_for_outcome
from streamfw.brokerkit.own_tables.reader import RowClaimer, RowReader, TableAccess
from streamfw.contracts.leases import LeasedDelivery
from streamfw.contracts.subscription import NoPump
from streamfw.errors import BrokerUnavailable
from streamfw.outcome import ACK
from tests.virtual_time import now

TERM = 20.0
POLL = 500.0
MAX_BODY = 10**6
ANOTHER = 2  # the token of another process


@dataclass
class Stored:
    """`until`: the end of its lease or pause. `obstacle`: the `Failure` of each settlement with this row."""

    key: str | None = None
    size: int = 1
    token: int = 0
    until: float = 0.0
    attempts: int = 0
    recovered: int = 0
    obstacle: str | None = None


class Table:
    """`before` and `after` have the faults of the next statements of each name: an error, or seconds to wait."""

    log = logging.getLogger("streamfw.table")

    def __init__(self, rows, is_ordered):
        self.rows = dict(enumerate(rows, 1))
        self.is_ordered = is_ordered
        self.letters = {}
        self.is_away = False
        self.sent = defaultdict(list)
        self.before = defaultdict(list)
        self.after = defaultdict(list)

    def column(self, name):
        return {number: getattr(row, name) for number, row in self.rows.items()}

    def leased(self):
        return [number for number, row in self.rows.items() if row.token]

    async def _send(self, name):
        self.sent[name].append(now())
        assert len(self.sent[name]) < 2000, f"an endless loop of {name}"
        await asyncio.sleep(0)
        if self.is_away:
            raise BrokerUnavailable("away")
        await self._suffer(self.before[name])

    async def _suffer(self, faults):
        fault = faults.pop(0) if faults else 0
        if isinstance(fault, Exception):
            raise fault
        await asyncio.sleep(fault)

    def classify_error(self, error):
        return str(error) if str(error) in ("cut", "locked", "refused", "slow") else None

    def _ours(self, rows):
        stored = [(row, self.rows[row.id]) for row in rows if row.id in self.rows]
        return {row.id: one for row, one in stored if one.token == row.claim.token}

    def _delivery(self, number, claim, inline=0):
        row = self.rows[number]
        return LeasedDelivery(
            name="q",
            id=number,
            message_id=str(number),
            body=bytes(row.size) if row.size <= inline else None,
            key=row.key,
            lane=row.key if self.is_ordered else None,
            claim=claim,
            priority=0,
            attempt=row.attempts,
            recovered=row.recovered,
        )

    async def claim(self, want, inline, claim, spared):
        await self._send("claim")
        free = [number for number, row in self.rows.items() if row.until < now() and number not in spared][:want]
        for row in map(self.rows.get, free):
            row.recovered += bool(row.token)
            row.attempts += 1
            row.token = claim.token
            row.until = now() + TERM
        found = [self._delivery(number, claim, inline) for number in free]
        await self._suffer(self.after["claim"])
        return found

    async def find_unseen(self, claim):
        await self._send("unseen")
        return [self._delivery(number, claim) for number, row in self.rows.items() if row.token == claim.token]

    async def renew(self, rows):
        await self._send("renew")
        renewed = [number for number, row in self._ours(rows).items() if row.obstacle != "locked"]
        for number in renewed:
            self.rows[number].until = now() + TERM
        return renewed

    async def find_owned(self, rows):
        await self._send("ours")
        return self._ours(rows)

    async def store_recovered(self, row, recovered):
        await self._send("mark")
        self.rows[row.id].recovered = recovered

    async def store_attempts(self, rows):
        await self._send("attempts")
        for row in rows:
            self.rows[row.id].attempts = row.attempt

    async def remove_late_successes(self, versions):
        await self._send("end_late")
        found = versions.keys() & self.rows.keys()
        locked = {number for number in found if self.rows[number].obstacle}
        return len([self.rows.pop(number) for number in found - locked]), locked

    async def acknowledge(self, rows):
        return len(await self.write([update_for_outcome(row, ACK, True) for row in rows]))

    async def write(self, updates, timeout=None):
        await self._send("write")
        ours = self._ours([one.row for one in updates])
        for row in ours.values():
            if row.obstacle:
                await asyncio.sleep(0 if row.obstacle == "refused" else 1)
                raise BrokerUnavailable(row.obstacle)
        for delivery, kind, after, outcome in [one for one in updates if one.row.id in ours]:
            row = ours[delivery.id]
            row.token = 0
            row.until = now() + after if after else 0
            row.attempts -= kind in (BACK, DEFER)
            if kind in (DONE, DEAD):
                del self.rows[delivery.id]
            if kind == DEAD:
                self.letters[delivery.id] = outcome.error_type
        await self._suffer(self.after["write"])
        return ours

    async def find_existing(self, rows):
        return {row.id for row in rows} & self.rows.keys()

    async def find_unlocked(self, rows):
        return await self.filter_unlocked(await self.find_existing(rows))

    async def filter_unlocked(self, numbers):
        return [number for number in numbers if self.rows[number].obstacle != "locked"]

    async def due_rows(self, skipped_keys):
        due = {number: row for number, row in self.rows.items() if row.until < now() and row.key not in skipped_keys}
        return [DueRow(number, row.key if self.is_ordered else None, row.attempts) for number, row in due.items()]

    async def read_body_sizes(self, rows):
        return {number: row.size for number, row in self._ours(rows).items()}

    async def read_bodies(self, rows):
        await self._send("bodies")
        return {number: bytes(row.size) for number, row in self._ours(rows).items()}


class Pump(NoPump):
    """A delivery is `queued`, `running` (perhaps still `in_middleware`), or `waiting` for a retry."""

    def __init__(self):
        super().__init__()
        self.queued = []
        self.running = []
        self.in_middleware = []
        self.waiting = []
        self.counted = []
        self.is_held = False

    @property
    def held(self):
        return len(self.waiting), 100

    def at_work(self):
        return self.running

    def not_yet_begun(self):
        return self.in_middleware

    def hold(self):
        self.is_held = True

    def release(self, drop):
        assert self.is_held
        self.is_held = False
        dropped = list(filter(drop, self.queued))
        self.queued = [row for row in self.queued if not drop(row)]
        return dropped

    def retry(self, row, seconds, holds_key=True):
        self.waiting.append(Waiting(row, seconds, holds_key))

    def pause_left(self, delivery):
        return sum(one.seconds for one in self.waiting if one.delivery is delivery)

    def take_waiting(self, wanted, for_room=False):
        taken = [one for one in self.waiting if wanted(one.delivery)]
        self.waiting = [one for one in self.waiting if one not in taken]
        return [one._replace(seconds=one.seconds or float(for_room)) for one in taken]

    def ended(self, outcome, count):
        self.counted.append((type(outcome), count))

    def defer_if_busy(self, known):
        return known and not self.has_idle_worker

    def claims_valid_for(self, seconds, check):
        self.valid_until = now() + seconds


class TableClaimer:
    def __init__(self, source, table):
        self._source = source
        self._rows = table
        self.rows_to_skip = source.rows_to_skip

    async def claim_rows(self, limit, max_inline_bytes, claim):
        return await self._rows.claim(limit, max_inline_bytes, claim, self.rows_to_skip()), False

    async def filter_deliverable(self, batch):
        return batch

    release_unseen = RowClaimer.release_unseen


class Reader(RowReader):
    """It times its claims as `RowReader` does for any table, and adds none of its rules for a user's table."""

    def __init__(self, source, table, traits):
        self._source = source
        self._access = TableAccess(table=None, rows=table, due_reader=table)
        self._is_ordered = False
        self._cooldown_until = 0.0
        self._expects_delayed_rows = True
        self.table = self.due_reader = table
        self.traits = traits
        self.claimer = TableClaimer(source, table)
        self.timing = PollTiming(POLL, source.timing_changed)

    def on_row_free(self, priority, row_id):
        self._source.freed.append(row_id)

    health = TableReader.health
    on_another_server = TableReader.on_another_server

    async def _seconds_until_due(self):
        pauses = [row.until - now() for row in self.table.rows.values() if not row.token and row.until > now()]
        return min(pauses, default=None)


class Source(TableSource):
    def __init__(self, rows, subscription, may_have_triggers):
        is_ordered = subscription.ordered_by is not None
        self.table = Table(rows, is_ordered)
        self.home = Mock(closed=False)
        self.freed = []
        settings = SourceSettings(lease=TERM, poll=POLL, max_body=MAX_BODY)
        traits = TableTraits(
            rows_lock_their_key=is_ordered, stores_delays=is_ordered, may_have_triggers=may_have_triggers
        )
        super().__init__(self.home, subscription, settings, lambda source: Reader(source, self.table, traits))

    async def take(self, limit=100, max_bytes=10**8, within=0.5):
        """Return what a fetch finds without waiting for the poll."""
        try:
            async with asyncio.timeout(within):
                return list(await self.fetch(limit, max_bytes))
        except TimeoutError:
            return []

    async def end(self, rows, outcome=ACK):
        """Settle rows, and return the types of the errors by id."""
        errors = await self.settle([Settlement(row, outcome) for row in rows])
        return {error.delivery.id: type(error) for error in errors}


async def opened(rows, may_have_triggers=False, **options):
    """`rows`: a `Stored` for each, or a text with a key for each. A dash is no key."""
    if isinstance(rows, str):
        rows = [Stored(None if key == "-" else key) for key in rows]
    subscription = Subscription("q", **{"workers": 10, "dead_letter": "q.dead", "pump": Pump(), **options})
    source = Source(rows, subscription, may_have_triggers)
    await source.start()
    return source, source.table, source.pump


def ids(rows):
    return [row.id for row in rows]
