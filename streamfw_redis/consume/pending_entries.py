"""`PendingEntries`: the Redis commands with which one source joins its group, and renews and settles its entries.

The rules for leases are shared with the SQL brokers, in `streamfw.brokerkit.leases`. They speak of a *table* with
*rows*, and this class is that table for a stream. A row is a stream entry that is *pending*: claimed by a consumer of
the group, and not yet acknowledged. Its idle time is the age of its lease.

Most methods run one of the Lua `scripts`, which explains them. A retry is a *copy* of the entry in the group's own
stream, whose ids have a "+" in front. A *sweep* takes entries away from dead consumers, and trims finished ones.
"""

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
from streamfw.brokerkit.leases.table import BACK, DEAD, DONE, RETRY, FailureType, RowUpdate, dead_letter_headers_of
from streamfw.brokerkit.leases.term import term_of
from streamfw.errors import BrokerError, BrokerRefused
from streamfw_redis.argument_limit import MAX_ARGUMENTS, split_into_parts
from streamfw_redis.client import Argument, RedisClient, Script
from streamfw_redis.errors import Cut
from streamfw_redis.layout import ERROR_FIELD, UNTRIMMED_PREFIX, fields_of, group_keys, script_keys, to_bytes, to_text
from streamfw_redis.settings import Settings

from . import scripts
from .renewals import RenewalSender

_MIN_PLAIN_ACKS: Final = 32  # from so many entries on, `acknowledge` uses no script
_MAX_ACKS_PER_SCRIPT: Final = 2000  # entries of one script; Lua passes at most 8,000 arguments to a command


class ClaimedEntry(LeasedDelivery, gc=False, kw_only=True):
    """A claimed entry.

    - `earlier_attempts`: the attempts that were made before this copy was added.
    - `stored`: its body for a copy, because middleware may replace `body`.
    - `pause`: the seconds that a retry of an earlier claim still has to wait.
    - `returned_at_ms`: since when it is due after an interruption or a crash, in milliseconds since 1970, or 0.
    - `was_released`: its release was sent, perhaps in vain.
    """

    id: bytes
    stored: bytes
    priority: int = 0
    earlier_attempts: int = 0
    returned_at_ms: int = 0
    pause: float = 0.0
    was_released: bool = False

    def due_again(self) -> float:
        """See `Delivery.due_again`."""
        return self.returned_at_ms / 1000


def _due_since(row: ClaimedEntry) -> int:
    """Return since when a released entry counts as due, in milliseconds, or 0 for the time at which it was added.

    An interrupted entry is due from now on. That is passed as a time far in the future, which the scripts replace by
    the server's present.
    """
    return 2**53 if row.interrupted else row.returned_at_ms


class PendingEntries:
    """The `TableStatements` of one consumer of a stream.

    A table in a database gives each claim a token. Here the consumer's unique name serves as that. Nothing is ever
    locked, and a claim brings all bodies. The source sets `out` to its entries in flight.
    """

    log = logging.getLogger("streamfw.redis")
    out: OpenRows[ClaimedEntry]

    def __init__(self, client: RedisClient, subscription: Subscription, settings: Settings) -> None:
        self._client = client
        self._subscription = subscription
        self._trim = int(settings.trim)  # 1 if finished entries are removed from the stream
        self.keys = tuple(map(client.key, group_keys(subscription.name, subscription.group)))  # as on the server
        self._script_keys = script_keys(subscription.name, subscription.group)
        self._group_and_consumer = (
            to_bytes(subscription.group),
            f"{subscription.member or 'streamfw'}-{secrets.token_hex(6)}",
        )
        term = term_of(settings.lease)
        # The lease's stored duration, and how long this consumer counts as present after a sign of life.
        self._timeouts_ms = math.ceil(term * 1000), math.ceil(max(term, 3 * settings.poll) * 1000)
        self._renewals = RenewalSender(client, term)
        self._clock_ahead = math.inf  # the server's clock minus the monotonic one, in ms, or a little more
        self.epoch = 0  # counts the calls of `join`; the server ignores a claim with an older number
        self.claim_lock = asyncio.Lock()  # held while a claim that can take released entries is under way
        self.other_processes = 0  # processes of the group besides this one, at the last sweep
        self._groups: list[bytes] = []  # the stream's groups that streamfw has made, at the last sweep
        # All its groups; the next sweep checks which of them are streamfw's.
        self._all_groups = [self._group_and_consumer[0]]

    async def run(self, script: Script, *arguments: Argument, keys: Sequence[bytes] = ()) -> Any:
        """Run one of `scripts`. `keys`: its further keys."""
        return await self._client.run(script, (*self._script_keys, *keys), *self._group_and_consumer, *arguments)

    async def join(self, keep: Iterable[RowId], expired: bool = False) -> None:
        """Register the group and this consumer, and release the consumer's entries that are not in `keep`. With
        `expired`, they count as if their lease had expired.

        A group that the server has lost starts again at the beginning, because other groups may have been quicker. The
        other groups are created with it, so that they miss nothing, however late their processes return.
        """
        if len(self._groups) > 1:
            stream = self._script_keys[0]
            # 1: if the stream has no groups, the server has lost them.
            await self._client.run(scripts.FIRST_GROUPS, (stream, UNTRIMMED_PREFIX + stream), 1, *self._groups)
        self.epoch += 1
        flags = int(self.epoch > 1), int(expired)  # whether the group has existed before
        # A result means that the name is a channel.
        if await self.run(scripts.JOIN, self.epoch, *self._timeouts_ms, *flags, *cast("Iterable[bytes]", keep)):
            name = self._subscription.name
            raise BrokerRefused(
                f"{name!r} is a channel at {self._client.server}: subscribe to Channel({name!r}), or make it a plain "
                "name again with `streamfw forget`"
            )

    async def sweep(self) -> None:
        """Release the expired entries of the group, trim the stream, and record its groups and processes.

        The script needs the keys of all groups in advance. So it runs a second time if the groups have changed.
        """
        for _ in range(2):
            known_groups = self._all_groups
            own_streams = [group_keys(self._subscription.name, to_text(group))[1] for group in known_groups]
            sent_at_ms = 1000 * time.monotonic()
            # The last argument is the estimated time on the server, by which the script notices that it was delayed.
            arguments = self.epoch, *self._timeouts_ms, self._trim, int(min(sent_at_ms + self._clock_ahead, 2**53))
            if groups := await self.run(scripts.SWEEP, *arguments, *known_groups, keys=own_streams):
                self._all_groups, self._groups, self.other_processes, now = groups
                self._clock_ahead = now - sent_at_ms
            if self._all_groups == known_groups:
                return

    async def leave(self) -> None:
        """Release all entries, and remove the consumer."""
        # Pairs of id and time, flattened.
        times = [part for row in self.out.rows.values() if _due_since(row) for part in (row.id, _due_since(row))]
        await self.run(scripts.LEAVE, self._trim, *times)

    async def read(self, count: int) -> list[tuple[bytes, list[bytes]]]:
        """Claim new entries of the stream, without a script."""
        reply = await self._client.call(
            "XREADGROUP", "GROUP", *self._group_and_consumer, "COUNT", count, "STREAMS", self.keys[0], ">"
        )
        return reply[0][1] if reply else []

    async def _run_hold(self, action: str, values: Iterable[tuple[Argument, ...]]) -> set[RowId]:
        """Run `scripts.RENEW`, which also stores what `action` names. `values` has the arguments for each entry.

        Returns the ids of the entries that are still ours.
        """
        return set(await self.run(scripts.RENEW, action, *[part for pair in values for part in pair]))

    async def renew(self, rows: Sequence[ClaimedEntry]) -> Collection[RowId]:
        """Extend the leases of these entries, and return the ids of those that are still ours."""
        pairs = [part for row in rows for part in (row.id, 0)]  # the script takes pairs; the 0 is unused
        return set(await self._renewals.run(scripts.RENEW, self._script_keys, *self._group_and_consumer, "", *pairs))

    find_owned = renew  # Without locks, a renewal also answers these three questions of `TableStatements`.
    find_existing = renew
    find_unlocked = renew

    async def store_recovered(self, row: ClaimedEntry, recovered: int) -> None:
        """Store the entry's count of recoveries, which are its possible crashes."""
        await self._run_hold("recovered", [(row.id, recovered)])

    async def store_attempts(self, rows: Sequence[ClaimedEntry]) -> None:
        """Store the attempt, the delay and the error of retries that wait in this process, so that another process can
        continue them.
        """
        retries = []
        for row in [row for row in rows if not row.lost]:
            delay_ms = math.ceil(self._subscription.pump.pause_left(row) * 1000)
            held_key = b""
            if row.key is not None and self._subscription.retries_hold_key:
                held_key = b"k" + to_bytes(row.key)  # later entries of this key must wait too
            retries.append((row.id, row.attempt - row.earlier_attempts, delay_ms, held_key, row.last_error))
        await self._run_hold("count", retries)

    async def _acknowledge(self, ids: Sequence[bytes]) -> int:
        count = 0
        for first in range(0, len(ids), _MAX_ACKS_PER_SCRIPT):
            count += await self.run(scripts.ACK, self._trim, *ids[first : first + _MAX_ACKS_PER_SCRIPT])
        return count

    async def acknowledge(self, rows: Sequence[ClaimedEntry]) -> int:
        """Acknowledge entries. That works whichever consumer has them, so none is missed.

        Many are sent without a script, and the next sweep trims them.
        """
        ids = [row.id for row in rows if not row.recovered]
        # A plain XACK suffices if no entry has a count of recoveries to delete, and none is from the own stream. "+"
        # sorts before digits.
        if len(rows) == len(ids) >= _MIN_PLAIN_ACKS and not min(ids).startswith(b"+"):
            for part in split_into_parts(ids, MAX_ARGUMENTS):
                await self._client.call("XACK", self.keys[0], self._group_and_consumer[0], *part)
        else:
            await self._acknowledge([row.id for row in rows])
        return len(rows)

    async def remove_late_successes(self, rows: Mapping[RowId, Version]) -> tuple[int, Collection[RowId]]:
        """Acknowledge entries whose handlers have succeeded after their lease was lost.

        Return their number, and no ids that stay.
        """
        return await self._acknowledge(cast("list[bytes]", list(rows))), ()

    async def write(
        self, updates: Sequence[RowUpdate[ClaimedEntry]], timeout: float | None = None
    ) -> Collection[RowId]:
        """Settle entries with one script, and return the ids of those that were still ours.

        A release may be repeated after a failure. It then waits until no claim is under way, because that claim may
        take the same entry again for the same consumer.
        """
        if any(update.row.was_released for update in updates):
            async with self.claim_lock:
                return await self._write(updates)
        return await self._write(updates)

    async def _write(self, updates: Sequence[RowUpdate[ClaimedEntry]]) -> Collection[RowId]:
        arguments: list[Argument] = []
        dead_letter_keys: list[bytes] = []
        for row, kind, after, outcome in updates:
            if self.out.rows.get(row.id, row) is not row:  # it was lost, and this source has claimed it again
                continue
            if kind == DEAD:
                dead_letter_keys = [to_bytes(self._subscription.dead_letter or "")]
                headers = dead_letter_headers_of(row, outcome, self._subscription.group, self._subscription.dead_letter)
                action = "dead"
                copy = fields_of(row, row.stored, headers)
            elif kind == DONE:
                action = "drop"
                copy = []
            elif kind == BACK:
                action = "release"
                copy = []
                row.was_released = True
            else:  # RETRY, or DEFER, which does not count the attempt
                action = "retry"
                copy = fields_of(row, row.stored, row.headers, row.attempt - (kind != RETRY))
                copy += (ERROR_FIELD, to_bytes(row.last_error)) if row.last_error else ()
            time_ms = _due_since(row) if kind == BACK else math.ceil(after * 1000)
            arguments += (row.id, action, time_ms, len(copy), *copy)
        return set(await self.run(scripts.SETTLE, self._trim, len(dead_letter_keys), *arguments, keys=dead_letter_keys))

    async def read_body_sizes(self, rows: Sequence[ClaimedEntry]) -> Mapping[RowId, int]:
        return {row.id: len(row.body) for row in rows}

    async def read_bodies(self, rows: Sequence[ClaimedEntry]) -> Mapping[RowId, bytes]:
        return {row.id: row.body for row in rows}

    def classify_error(self, error: BrokerError) -> FailureType | None:
        """Return "cut" if the command may have taken effect, "refused" for a permanent refusal, and else None."""
        return "cut" if isinstance(error, Cut) else "refused" if isinstance(error, BrokerRefused) else None
