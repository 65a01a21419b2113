"""The pending entries of one source, as the rules of `streamfw.brokerkit.leases` need them."""

from __future__ import annotations

import asyncio
import logging
import math
import secrets
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Final, cast

from streamfw.broker import Subscription
from streamfw.brokerkit.leases.rows import LeasedDelivery, OpenRows, RowId, Version
from streamfw.brokerkit.leases.table import BACK, DEAD, DONE, RETRY, Ending, Failure, letter_headers
from streamfw.brokerkit.leases.term import term_of
from streamfw.errors import BrokerError, BrokerRefused
from streamfw_redis.bounds import MOST_ARGUMENTS, parts
from streamfw_redis.client import Argument, Client, Script
from streamfw_redis.errors import Cut
from streamfw_redis.layout import ERROR, UNTRIMMED, fields_of, group_keys, raw, script_keys, text
from streamfw_redis.settings import Settings

from . import scripts
from .renewing import Renewals

_MANY: Final = 32
_MOST: Final = 2000  # entries of one script; Lua passes at most 8,000 arguments to a command


class Entry(LeasedDelivery, gc=False, kw_only=True):
    """A claimed entry. `before`: the attempts of the entries that it is a copy of. `stored`: its body for a copy,
    because middleware may replace `body`. `pause`: the seconds that a retry of an earlier claim still has to wait.
    `returned`: since when it is due after an interruption or a crash, in milliseconds since 1970, or 0.
    `released`: its release was sent, perhaps in vain."""

    id: bytes
    stored: bytes
    priority: int = 0
    before: int = 0
    returned: int = 0
    pause: float = 0.0
    released: bool = False

    def due_again(self) -> float:
        """See `Delivery.due_again`."""
        return self.returned / 1000


def _due_since(row: Entry) -> int:
    """Return the time for `give_back` in the scripts, which replaces a future one by the present."""
    return 2**53 if row.interrupted else row.returned


class Pending:
    """See `Table`. The consumer's name stands for the token of a claim. Nothing is ever locked, and a claim brings all
    bodies. `out`: the source's open entries."""

    log = logging.getLogger("streamfw.redis")
    out: OpenRows[Entry]

    def __init__(self, client: Client, subscription: Subscription, settings: Settings) -> None:
        self._client = client
        self._subscription = subscription
        self._trim = int(settings.trim)
        self.keys = tuple(map(client.key, group_keys(subscription.name, subscription.group)))  # as on the server
        self._script_keys = script_keys(subscription.name, subscription.group)
        self._who = raw(subscription.group), f"{subscription.member or 'streamfw'}-{secrets.token_hex(6)}"
        term = term_of(settings.lease)
        self._times = math.ceil(term * 1000), math.ceil(max(term, 3 * settings.poll) * 1000)
        self._renewals = Renewals(client, term)
        self._clock_ahead = math.inf  # the server's clock minus the monotonic one, in ms, or a little more
        self.epoch = 0
        self.claiming = asyncio.Lock()  # held while a claim that can take released entries is under way
        self.others = 0  # processes of the group besides this one, at the last sweep
        self._groups: list[bytes] = []  # streamfw's groups of the stream, at the last sweep
        self._all_groups = [self._who[0]]

    async def run(self, script: Script, *arguments: Argument, keys: Sequence[bytes] = ()) -> Any:
        """Run one of `scripts`. `keys`: its further keys."""
        return await self._client.run(script, (*self._script_keys, *keys), *self._who, *arguments)

    async def join(self, keep: Iterable[RowId], expired: bool = False) -> None:
        """Register, and give back the consumer's other entries. A group that the server has lost starts again at the
        beginning, because other groups may have been quicker. The other groups are created with it, so that they miss
        nothing, however late their processes return."""
        if len(self._groups) > 1:
            stream = self._script_keys[0]
            await self._client.run(scripts.FIRST_GROUPS, (stream, UNTRIMMED + stream), 1, *self._groups)
        self.epoch += 1
        flags = int(self.epoch > 1), int(expired)
        if await self.run(scripts.JOIN, self.epoch, *self._times, *flags, *cast("Iterable[bytes]", keep)):
            name = self._subscription.name
            raise BrokerRefused(
                f"{name!r} is a channel at {self._client.server}: subscribe to Channel({name!r}), or make it a plain "
                "name again with `streamfw forget`"
            )

    async def sweep(self) -> None:
        """Take entries away from dead consumers. Note the groups of the stream; a change takes a second run."""
        for _ in range(2):
            known = self._all_groups
            own_streams = [group_keys(self._subscription.name, text(group))[1] for group in known]
            sent = 1000 * time.monotonic()
            arguments = self.epoch, *self._times, self._trim, int(min(sent + self._clock_ahead, 2**53))
            if groups := await self.run(scripts.SWEEP, *arguments, *known, keys=own_streams):
                self._all_groups, self._groups, self.others, now = groups
                self._clock_ahead = now - sent
            if self._all_groups == known:
                return

    async def leave(self) -> None:
        """Give back all entries, and remove the consumer."""
        times = [part for row in self.out.rows.values() if _due_since(row) for part in (row.id, _due_since(row))]
        await self.run(scripts.LEAVE, self._trim, *times)

    async def read(self, count: int) -> list[tuple[bytes, list[bytes]]]:
        """Claim new entries of the stream, without a script."""
        read = await self._client.call("XREADGROUP", "GROUP", *self._who, "COUNT", count, "STREAMS", self.keys[0], ">")
        return read[0][1] if read else []

    async def _hold(self, what: str, values: Iterable[tuple[Argument, ...]]) -> set[RowId]:
        return set(await self.run(scripts.HOLD, what, *[part for pair in values for part in pair]))

    async def renew(self, rows: Sequence[Entry]) -> Collection[RowId]:
        pairs = [part for row in rows for part in (row.id, 0)]
        return set(await self._renewals.run(scripts.HOLD, self._script_keys, *self._who, "", *pairs))

    ours = renew
    existing = renew
    unlocked = renew

    async def mark(self, row: Entry, recovered: int) -> None:
        await self._hold("recovered", [(row.id, recovered)])

    async def store_attempts(self, rows: Sequence[Entry]) -> None:
        retries = []
        for row in [row for row in rows if not row.lost]:
            pause = math.ceil(self._subscription.pump.pause_left(row) * 1000)
            held_key = b""
            if row.key is not None and self._subscription.retries_hold_key:
                held_key = b"k" + raw(row.key)
            retries.append((row.id, row.attempt - row.before, pause, held_key, row.last_error))
        await self._hold("count", retries)

    async def _acknowledge(self, ids: Sequence[bytes]) -> int:
        count = 0
        for first in range(0, len(ids), _MOST):
            count += await self.run(scripts.ACK, self._trim, *ids[first : first + _MOST])
        return count

    async def finish(self, rows: Sequence[Entry]) -> int:
        """An acknowledgement counts whoever has the entry, so none is missed. Many are sent without a script, and the
        next sweep trims them."""
        ids = [row.id for row in rows if not row.recovered]
        if len(rows) == len(ids) >= _MANY and not min(ids).startswith(b"+"):
            for part in parts(ids, MOST_ARGUMENTS):
                await self._client.call("XACK", self.keys[0], self._who[0], *part)
        else:
            await self._acknowledge([row.id for row in rows])
        return len(rows)

    async def end_late(self, rows: Mapping[RowId, Version]) -> tuple[int, Collection[RowId]]:
        return await self._acknowledge(cast("list[bytes]", list(rows))), ()

    async def write(self, endings: Sequence[Ending[Entry]], timeout: float | None = None) -> Collection[RowId]:
        """A repeated release waits for a claim, which may have taken the same entry again under the same name."""
        if any(one.row.released for one in endings):
            async with self.claiming:
                return await self._write(endings)
        return await self._write(endings)

    async def _write(self, endings: Sequence[Ending[Entry]]) -> Collection[RowId]:
        arguments: list[Argument] = []
        letters: list[bytes] = []
        for row, kind, after, outcome in endings:
            if self.out.rows.get(row.id, row) is not row:  # it was lost, and this source has claimed it again
                continue
            if kind == DEAD:
                letters = [raw(self._subscription.dead_letter or "")]
                headers = letter_headers(row, outcome, self._subscription.group, self._subscription.dead_letter)
                what = "dead"
                copy = fields_of(row, row.stored, headers)
            elif kind == DONE:
                what = "drop"
                copy = []
            elif kind == BACK:
                what = "release"
                copy = []
                row.released = True
            else:
                what = "retry"
                copy = fields_of(row, row.stored, row.headers, row.attempt - (kind != RETRY))
                copy += (ERROR, raw(row.last_error)) if row.last_error else ()
            time = _due_since(row) if kind == BACK else math.ceil(after * 1000)
            arguments += (row.id, what, time, len(copy), *copy)
        return set(await self.run(scripts.SETTLE, self._trim, len(letters), *arguments, keys=letters))

    async def sizes(self, rows: Sequence[Entry]) -> Mapping[RowId, int]:
        return {row.id: len(row.body) for row in rows}

    async def bodies(self, rows: Sequence[Entry]) -> Mapping[RowId, bytes]:
        return {row.id: row.body for row in rows}

    def failure(self, error: BrokerError) -> Failure | None:
        return "cut" if isinstance(error, Cut) else "refused" if isinstance(error, BrokerRefused) else None
