"""Makes the `Subscription` of a subscriber, which is all that its broker learns about it."""

from __future__ import annotations

from streamfw.broker import Subscription
from streamfw.contracts.store_backed import StoreBackedSource
from streamfw.engine.assembly.resources.services import Services
from streamfw.engine.assembly.transaction_plan import NO_TRANSACTION, TransactionPlan
from streamfw.features.limits.limiter import Limiter
from streamfw.vocabulary.declaration import Declaration

from .letter_handlers import waiting_name


class SubscriptionDraft:
    """The one `subscription` of a subscriber, while its transaction and its limits are being decided.

    A broker derives its capabilities from a subscription. Those capabilities in turn decide where the transaction runs
    and how the limits are enforced. So the subscription begins with the declared options, and each decision amends it.
    """

    def __init__(self, d: Declaration, services: Services, transaction: TransactionPlan = NO_TRANSACTION) -> None:
        app = services.app
        source = d.source
        if isinstance(source, StoreBackedSource):
            source = source.for_app(services.brokers, app.connection, d.broker, services.store.name)
        group = d.group if d.group is not None else app.settings.name
        if d.template and d.letters_of is None and services.brokers[d.broker].capabilities.settlement == "positional":
            # In Kafka, each member that joins or leaves interrupts its whole group. This form is stored.
            group = f"{group}.{d.name}"
        self.subscription: Subscription = Subscription(
            d.name,
            group,
            source=None if isinstance(source, str) else source,
            ordered_by=d.ordered_by,
            attempts=d.attempts,
            dead_letter=waiting_name(d, group) or d.listed_at,
            listed_at=d.listed_at,
            letters_of=None if d.letters_of is None else SubscriptionDraft(d.letters_of, services).subscription,
            max_bytes=d.max_bytes,
            timeout=d.timeout,
            member=services.member,
            retries_hold_key=d.retries_hold_key,
        )
        self.set_transaction(d, transaction)
        self.set_limits(d, None)

    def set_transaction(self, d: Declaration, transaction: TransactionPlan) -> None:
        """Amend the subscription for a transaction. A source with a `batch` claims outside of that transaction."""
        begins_apart = transaction.settles and bool(transaction.commits == "shared" or d.template or transaction.orm)
        self.subscription.transactional = transaction.settles
        self.subscription.begins_apart = begins_apart
        self.subscription.batch = _messages_per_worker(d) if d.batch or begins_apart else None

    def set_limits(self, d: Declaration, limiter: Limiter | None) -> None:
        """Amend the subscription for the workers that `d` has now, and for the limits that its source must keep."""
        self.subscription.workers = d.workers
        self.subscription.prefetch = d.prefetch or max(1000, 2 * d.workers * _messages_per_worker(d))
        needs_permits = limiter is not None and (limiter.total is not None or limiter.by_key)
        self.subscription.permits = limiter if needs_permits else None
        self.subscription.running_per_key = None if limiter is None else limiter.running_per_key


def _messages_per_worker(d: Declaration) -> int:
    if d.batch:
        return d.batch.size
    return d.commit.count if d.commit else 1
