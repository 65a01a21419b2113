"""Turns ``on_dead_letter=`` into a second subscriber, the *letter handler*.

Theory of operation

        orders --(group billing fails)--> on-dead-letter.billing.orders --(letter handler)--> orders.dead

    The first step is an ordinary dead letter, to a name that only this group reads. The letter handler runs under an
    inbox. However it ends, also as a duplicate, the settler then makes a dead letter again, which keeps the first error
    and origin; see `dead_letter_headers`. So the handler's transaction must not settle the message.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from hashlib import blake2b
from typing import Final, cast, get_args, get_origin

import msgspec

from streamfw.broker import Broker, Connection
from streamfw.brokerkit.own_tables.options import QueueTable
from streamfw.brokerkit.own_tables.publishing import ROWS
from streamfw.brokerkit.store.naming import SET_STORE
from streamfw.component import UsingSubscriber
from streamfw.contracts.store.marks import MarkStore
from streamfw.engine.assembly.built import BuiltSubscriber
from streamfw.engine.assembly.findings import Findings
from streamfw.engine.assembly.resources.store_use import StoreUse
from streamfw.inbox import Inbox
from streamfw.inbox.committed import unless_marked, unless_stamped
from streamfw.inbox.inbox import transactional_inboxes
from streamfw.message import ON_DEAD_LETTER, Message
from streamfw.outbox.tracked import Tracked
from streamfw.outcome import Ack, DeadLetter, Drop, ErrorRule, Retry
from streamfw.outcome.deciding import Options, is_broker_trouble, is_catch_all, rule_for
from streamfw.util.functions import function_of
from streamfw.vocabulary.declaration import Declaration
from streamfw.vocabulary.middleware import Middleware

_LEAST_ATTEMPTS: Final = 5  # a crash uses one, and must not cost the refund of a subscriber with ``attempts=1``
_CHANGING_ROLES: Final = ("attempts", "due", "leased_until", "error", "status", "done", "headers", "created")


def waiting_name(d: Declaration, group: str) -> str | None:
    """Return the name at which the letters of `d` wait for their handler, if they have one. The form is stored."""
    if d.on_dead_letter is None or d.dead_letter is None:
        return None
    word = re.sub(r"[^A-Za-z0-9_-]", "-", group)
    if word != group:
        word += f"-{_digest(ascii(group).encode())}"
    return f"{ON_DEAD_LETTER}{word}.{d.name}"


def letter_handler_of(d: Declaration, group: str, database: str | None = None) -> Declaration | None:
    """Return the letter handler of a subscriber whose transaction is in `database`, still without middleware."""
    name = waiting_name(d, group)
    if name is None or d.on_dead_letter is None:
        return None
    return Declaration(
        handler=d.on_dead_letter,
        source=name,
        broker=d.broker,
        group=group,
        attempts=max(d.attempts or 0, _LEAST_ATTEMPTS),
        backoff=d.backoff,
        on_error=_uncounted_retries(d.on_error),
        dead_letter=d.listed_at,
        timeout=d.timeout,
        codec=ROWS if _has_rows(d.source) else d.codec,
        dependencies=d.dependencies if d.batch is None else (),
        transactional=database or False,
        task_per_message=d.task_per_message,
        durations=d.durations,
        letters_of=d,
        template=d.template,
    )


def _uncounted_retries(rules: Mapping[type[BaseException], ErrorRule]) -> dict[type[BaseException], ErrorRule]:
    """Return the rules by which a letter handler outlasts the same outages as its subscriber.

    A catch-all or a function could retry a bug in the letter handler for ever, and its letter would never be listed.
    """
    options = Options(rules=tuple(rules.items()))
    inherited = {
        kind: rule
        for kind, rule in rules.items()
        if isinstance(rule, Retry) and not rule.counted and not is_catch_all(kind)
    }

    def if_first_match(error: BaseException) -> Retry:
        first, _ = rule_for(options, error)
        if first is not None and first[0] in inherited:
            return inherited[first[0]]
        return Retry(counted=not is_broker_trouble(error))  # as without a rule

    return dict.fromkeys(inherited, if_first_match)


def inheriting(
    d: Declaration,
    failing: BuiltSubscriber,
    brokers: Mapping[str, Broker],
    store: StoreUse,
    findings: Findings,
) -> Declaration | None:
    """Return a letter handler with the middleware of the `failing` subscriber, and an inbox. None after a mistake."""
    database = failing.transaction.database
    middleware = cast("Sequence[Middleware]", failing.using.middleware)
    layers = [layer for layer in middleware if _fits_letters(layer, failing.declaration)]
    has_inbox = any(isinstance(layer, Inbox) and database in (None, layer.store) for layer in layers)
    if not has_inbox:
        home = database or store.name or d.broker
        lack = "no inbox can remember its calls, so it would run again for a copy or a requeued message"
        if brokers[home].offers(MarkStore):
            inbox = Inbox(home, key=partial(_identity, failing.declaration.source), per_name=True)
            layers.insert(0, store.add_inbox(inbox))
        elif database is None:
            findings.warn(f"{failing.declaration.where}: on_dead_letter: {lack}{SET_STORE}")
        else:
            findings.wrong_subscriber(failing.declaration, f"on_dead_letter: {lack}{SET_STORE}")
            return None
    return msgspec.structs.replace(d, middleware=layers)


def skipping_committed(
    layers: Sequence[Middleware],
    using: UsingSubscriber,
    failing: BuiltSubscriber,
    connection: Callable[[str], Connection],
) -> list[Middleware]:
    """Return the layers of a letter handler with a check of each mark that the `failing` transaction writes.

    A check stands just outside of its inbox, because middleware further out may prepare the message for the `key`.
    An inbox that `_fits_letters` leaves out is checked too: it has marked only keys, and never the id of a row.
    """
    checked = list(layers)
    if failing.transaction.deduplication == "stamps":
        checked.insert(
            0, unless_stamped(lambda: MarkStore.of(connection(failing.broker)).marks(), failing.subscription)
        )
    for inbox in reversed(transactional_inboxes(failing.using)):
        if (mode := inbox._mode_for(failing.using)) is not None:
            place = using.middleware.index(inbox) if inbox in using.middleware else len(checked)
            checked.insert(place, unless_marked(mode, failing.subscription))
    return checked


def _fits_letters(layer: Middleware, failing: Declaration) -> bool:
    if isinstance(layer, Inbox):  # It would trust the id of a row, which a later row may get too.
        return not isinstance(failing.source, QueueTable) or failing.source.message_id is not None
    takes_batches = failing.batch is not None and layer in failing.middleware
    return not takes_batches and not isinstance(layer, Tracked)


def _identity(source: object, letter: Message) -> str:
    """For a subscriber without an inbox, two bodies with one id are two messages. Each needs its call."""
    if not letter.message_id:
        return ""
    body = letter.body
    if _has_rows(source) and body:
        changing = {getattr(source, role) for role in _CHANGING_ROLES}
        row = msgspec.json.decode(body, type=dict[str, msgspec.Raw])
        body = msgspec.json.encode({column: row[column] for column in sorted(row.keys() - changing)})
    return f"{letter.message_id}#{_digest(body)}"


def _has_rows(source: object) -> bool:
    return isinstance(source, QueueTable) and source.payload is None


def _digest(data: bytes) -> str:
    return blake2b(data, digest_size=8).hexdigest()


def batch_mistakes(failing: BuiltSubscriber, for_letters: BuiltSubscriber) -> Iterator[str]:
    """Yield the mistake of a letter handler that takes the batch of its subscriber. It could decode no letter."""
    body = for_letters.compiled.body
    takes_list = get_origin(body) in (list, Sequence) and get_args(body) == (failing.compiled.body,)
    if failing.declaration.batch is not None and takes_list:
        yield "on_dead_letter gets one message at a time, also from a batch: take one body instead of a list"


def letter_warnings(d: Declaration) -> Iterator[str]:
    """Yield the options with which a failing message never reaches ``on_dead_letter=``."""
    if d.on_dead_letter is None:
        return
    never = f"{d.where}: on_dead_letter is never called for a failing handler, because"
    has_deadline = d.max_age is not None and d.expired is DeadLetter
    if d.dead_letter is None:
        yield f"{never} dead_letter=None discards the message: remove that option"
    elif any(map(_may_make_letter, d.on_error.values())) or _asks_for_letters(d):
        return
    elif _avoids_letter(d.on_error.get(Exception, d.on_error.get(BaseException))):
        yield f"{never} on_error gives every error another outcome: narrow that rule"
    elif d.attempts is None and not has_deadline:
        yield f"{never} the message is retried for ever: set attempts="


def _outcome_of(rule: ErrorRule | None) -> type:
    return rule if isinstance(rule, type) else type(rule)


def _may_make_letter(rule: ErrorRule) -> bool:
    return not issubclass(_outcome_of(rule), Ack | Drop | Retry)


def _avoids_letter(rule: ErrorRule | None) -> bool:
    return issubclass(_outcome_of(rule), Ack | Drop) or (isinstance(rule, Retry) and not rule.counted)


def _asks_for_letters(d: Declaration) -> bool:
    codes = [getattr(function_of(case.handler), "__code__", None) for case in d.per_handler()]
    return any(code and {"DeadLetter", "Reject"}.intersection(code.co_names) for code in codes)
