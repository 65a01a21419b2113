"""`AdvisorySource`: claims rows of streamfw's queue table by advisory locks instead of leases.

A claim takes an advisory lock for each row, and writes nothing (`AdvisoryClaimer`). The source has one session of its
own, which holds the locks (`AdvisoryLocks`). So there is no expiry to move, and a renewal only pings that session. A
settlement is sent on the same session, which proves that the locks are still held (`AdvisoryLockedTable`). The locks
are released after it.

An order by key needs no shards, because a claim also locks the key of each row.
"""

from __future__ import annotations

from functools import partial
from typing import cast

from streamfw.broker import Delivery, Subscription
from streamfw.brokerkit.leases.source import TableTraits
from streamfw_postgres.consume.deliveries import PostgresDelivery
from streamfw_postgres.consume.group import QueueGroup
from streamfw_postgres.consume.host import SourceHost
from streamfw_postgres.consume.member_row import MemberKey
from streamfw_postgres.consume.queue_source import ClaimForm, QueueSource, has_limit_by_key
from streamfw_postgres.consume.settling import MessageTable
from streamfw_postgres.queue import history_of

from .claiming import AdvisoryClaimer
from .locks import AdvisoryLockedTable, AdvisoryLocks, LockSessionOptions
from .statements import AdvisoryStatements

# Stands for the token of a member when a key is delayed. The statement compares it with the claim's token, which is 0.
_NO_MEMBER = 0


class AdvisorySource(QueueSource):
    """One subscription to a queue, in the advisory form. It is the `LockHolder` of its locks."""

    _claimer: AdvisoryClaimer

    def __init__(
        self, host: SourceHost, subscription: Subscription, consumer: int, lease: float, session: LockSessionOptions
    ) -> None:
        sql = AdvisoryStatements(host.settings.schema, history_of(subscription))
        group = QueueGroup(host, subscription, consumer, sql)
        self._is_ordered = subscription.ordered_by is not None
        self._locks = AdvisoryLocks(self, subscription, session)
        key_holder = MemberKey(consumer, _NO_MEMBER) if self._is_ordered else None
        messages = MessageTable(group, lease, connection=self._locks.connection, key_holder=key_holder)
        form = ClaimForm(
            lease=lease,
            owns_keys=has_limit_by_key(subscription),
            messages=messages,
            table=AdvisoryLockedTable(messages, self._locks, acks_lost_rows=False),
            traits=TableTraits(rows_lock_their_key=True, stores_delays=self._is_ordered, requeues_for_room=True),
            new_claimer=partial(AdvisoryClaimer, locks=self._locks, sql=sql),
        )
        super().__init__(group, form)

    async def start(self) -> None:
        """Open the session for the locks, and start like any `QueueSource`."""
        await self._locks.start()
        await super().start()

    def needed_locks(self) -> list[int | None]:
        """See `LockHolder.needed_locks`."""
        return self._claimer.needed_locks()

    def note_attempt(self, delivery: Delivery) -> None:
        """Store the attempt of a retry that waits in the process, and let claims skip its key."""
        super().note_attempt(delivery)
        self._claimer.record_retry(cast(PostgresDelivery, delivery).id)

    def _after_settling(self) -> None:
        """Also release the locks of the settled rows, and claim again if a skipped key is no longer busy."""
        super()._after_settling()
        self._locks.request_unlock()
        if self._claimer.has_freed_key():
            self.wake()

    async def _register(self) -> None:
        """Also delay keys under the id that the group has now."""
        await super()._register()
        if self._is_ordered:
            self._messages.record_key_holder(MemberKey(self._group.consumer, _NO_MEMBER))

    async def _disconnect(self) -> None:
        await self._locks.close()
        await super()._disconnect()

    @property
    def _must_wait(self) -> bool:
        return super()._must_wait or self._locks.is_full
