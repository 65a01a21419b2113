"""Change data capture: sends the changes of tables to any broker.

    app = capture("postgres://localhost/shop", "kafka://localhost:9092", ["orders", "items"], name="shop.{table}")

It is an ordinary app with a subscriber per table. So it drains, retries, and shows health and metrics like any other.
The position in the database moves on when the other broker has accepted the changes. Those of one key are sent in the
order of the log, and again after a failure. A truncation or a change of a key keeps its place among all others.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Final, get_args

import msgspec

from streamfw.app import App
from streamfw.broker import Broker, Health
from streamfw.brokerkit.option_errors import WrongOptions
from streamfw.brokerkit.trouble import Trouble
from streamfw.change import Operation
from streamfw.component import Component, RunningApp
from streamfw.contracts.subscription import Subscription
from streamfw.errors import Blocked, BrokerError, PublishError, Rejected, TooLarge
from streamfw.errors.publishes import is_final, reported_by_caller
from streamfw.message import TOMBSTONE, Message, Outgoing, with_json_type
from streamfw.outcome import Backoff, DeadLetter, Outcome, Retry
from streamfw.vocabulary.declaration import OF_COMMANDS, Batch

from .broker import PostgresBroker, migrate
from .connection import PostgresConnection
from .envelopes.catalog import read_facts
from .envelopes.debezium import DebeziumForm, DebeziumOptions
from .envelopes.forms import Envelope, Form, PlainForms, id_suffix
from .sessions.dedicated import DedicatedConnection
from .wal.change import OPERATIONS, Wal
from .wal.pgoutput import ChangedRow, Relation
from .wal.rows import key_of
from .wal.values import SESSION

__all__ = ["DebeziumOptions", "Envelope", "capture", "change_shards", "create_missing"]

log = logging.getLogger("streamfw.postgres")
_MOST_FORMS: Final = 100  # per table; each connection and shard describes it again
_BACKOFF: Final = Backoff(first=0.1, max=30.0)
_TARGET: Final = "target"


def capture(
    source: str | Broker | Mapping[str, object],
    target: str | Broker | Mapping[str, object],
    tables: Sequence[str],
    *,
    name: str = "{table}",
    envelope: Envelope = "change",
    snapshot: bool = False,
    group: str = "capture",
    batch: int = 500,
    publication: str | None = None,
    shards: int = 1,
    reselect: bool | None = None,
    debezium: DebeziumOptions | None = None,
    operations: tuple[Operation, ...] = OPERATIONS,
    failover: bool = False,
) -> App:
    """Return an app that sends the changes of `tables` from `source`, on Postgres, to `target`.

    - `name`: what to publish to. ``{table}`` is the name of the table.
    - `envelope`: the form of the messages. ``change`` is that of `streamfw.change.Change`. ``row`` is only the new row,
      and a tombstone for a delete, or null if the broker has no tombstones. ``cloudevents`` and ``debezium`` are those
      of CloudEvents 1.0 and Debezium.
    - `snapshot`: also send the rows that exist already.
    - `group`: identifies this capture. If two processes have the same group, one sends, and the other stands
      by.
    - `batch`: how many changes are sent together.
    - `publication`: a publication of your own, for some rows or columns.
    - `shards`: how many processes can send at the same time; see `Wal`.
    - `reselect`: read large values that an update has left unchanged from the table (default: only for ``row``).
      If the column has got another kind of type since the change, the value stays missing, with a warning.
    - `debezium`: the options of that envelope.
    - `operations`, `failover`: see `Wal`.

    Raises `ValueError` for wrong options.
    """
    if mistakes := [*_name_mistakes(tables, name, group), *_option_mistakes(envelope, snapshot, batch, debezium)]:
        raise WrongOptions(mistakes)
    app = App(name=group, brokers={_TARGET: target})  # type: ignore[dict-item]
    app.use(source)  # type: ignore[arg-type]  # the environment may name the default broker of a service
    options = debezium or DebeziumOptions()
    prefix = options.prefix or name.partition("{")[0].rstrip(".").removesuffix(".public") or group
    sender = _Sender(app, envelope, msgspec.structs.replace(options, prefix=prefix))
    app.add_component(sender)
    for table in tables:
        wal = Wal(
            table,
            operations=operations,
            failover=failover,
            snapshot=snapshot,
            slot=f"streamfw_{group}",
            publication=publication,
            shards=shards,
            reselect=envelope == "row" if reselect is None else reselect,
            skip_other_tables=publication is not None,
        )
        if mistakes := wal.mistakes():
            raise WrongOptions(mistakes)
        # With room for only one more batch, the next one is read while the target stores this one.
        mark = app.subscriber(wal, batch=Batch(batch), prefetch=2 * batch, ordered_by="partition", backoff=_BACKOFF)
        mark(sender.handler(table, name.format(table=_without_quotes(wal))))
    return app


def _without_quotes(wal: Wal) -> str:
    """Return the name of a table, with its schema if that was given."""
    schema, table = wal.place
    return f"{schema}.{table}" if wal.table.count(".") > table.count(".") else table


def _name_mistakes(tables: Sequence[str], name: str, group: str) -> Iterator[str]:
    if not tables or isinstance(tables, str):
        yield f"tables={tables!r}: a list of names is needed"
    elif len({str(table).removeprefix("public.") for table in tables}) < len(tables):
        yield f"tables={tables!r}: a table is named twice"
    try:
        named = name.format(table="orders")
    except (LookupError, ValueError, AttributeError, TypeError):
        named = ""
    if not named:
        yield f"name={name!r}: text with no other placeholder than {{table}} is needed, such as 'shop.{{table}}'"
    if not re.fullmatch("[a-z0-9_]{1,54}", group):
        yield f"group={group!r}: up to 54 lower case letters, digits and underscores are needed, for the slot's name"


def _option_mistakes(envelope: str, snapshot: object, batch: int, debezium: DebeziumOptions | None) -> Iterator[str]:
    if envelope not in get_args(Envelope):
        yield f"envelope={envelope!r}: one of {', '.join(get_args(Envelope))} is needed"
    if isinstance(snapshot, str):
        yield f"snapshot={snapshot!r}: True or False is needed"
    if not isinstance(batch, int) or batch < 1:
        yield f"batch={batch!r}: at least 1 change is needed"
    if debezium is not None:
        if envelope != "debezium":
            yield f"debezium: these options need envelope='debezium', not {envelope!r}"
        try:
            msgspec.convert(msgspec.structs.asdict(debezium), DebeziumOptions)
        except (TypeError, msgspec.ValidationError) as error:
            yield f"debezium={debezium!r}: valid DebeziumOptions are needed: {error}"


class _Sender(Component):
    """Makes the handlers, and is unhealthy while one of them cannot send."""

    name = "capture"
    # Before pg_upgrade, a capture moves its slot by a start and a stop. Its report would leave the other slots behind.
    _is_listed_by_default = False
    _catalog: DedicatedConnection
    _tombstones: bool

    def __init__(self, app: App, envelope: Envelope, options: DebeziumOptions) -> None:
        self._app = app
        self._envelope = envelope
        self._options = options
        self._troubles: list[Trouble] = []
        self._warned: set[tuple[str, ...]] = set()

    async def begin(self, app: RunningApp) -> None:
        capabilities = self._app.build().brokers[_TARGET].capabilities
        self._tombstones = capabilities.tombstones
        self._labels_json = capabilities.json_content_type
        # Freeing one large block raises glibc's thresholds (mallopt(3), M_MMAP_THRESHOLD). Otherwise it returns the
        # buffers of each batch to the system, and faulting them in again costs a tenth of the CPU time.
        bytes(4 * 1024 * 1024)
        source = app.connection()
        if isinstance(source, PostgresConnection):  # it connects at its first use, and is closed with the source
            self._catalog = source.dedicated("describing captured tables", session=dict(SESSION))

    def health(self) -> Health:
        return next((Health(False, one.text) for one in self._troubles if one.text), Health(True))

    def handler(self, table: str, target: str) -> Callable[[list[Message]], Awaitable[list[Outcome | None] | None]]:
        """Return the handler for the changes of one table. `target`: the name that it publishes to."""
        trouble = Trouble(log, f"sending the changes of {table!r} to {target!r}")
        self._troubles.append(trouble)
        forms: dict[Relation, Form] = {}

        async def send(changes: list[Message]) -> list[Outcome | None] | None:
            try:
                messages, ends, dead = await self._encoded(changes, target, forms)
                answers = await self._forward(messages, _cuts(changes, messages, ends), changes[0].body.relation)
            except BrokerError as error:
                trouble.failed(error)
                raise Retry from error
            errors = list(filter(None, answers))
            if errors and not isinstance(errors[0], Rejected):
                trouble.failed(errors[0])
            else:
                trouble.worked()
            return _outcomes(answers, ends, dead) if errors or dead else None

        send.__name__ = f"capture_{table.replace('.', '_')}"
        send.__qualname__ = send.__name__
        OF_COMMANDS.add(send)
        return send

    async def _forward(
        self, messages: list[Outgoing], cuts: Sequence[int], relation: Relation
    ) -> list[PublishError | None]:
        """Publish the parts between the cuts one after another, until one has to be repeated."""
        answers: list[PublishError | None] = []
        for end in (*cuts, len(messages)):
            part = messages[len(answers) : end]
            with reported_by_caller():
                told = await self._app.forward(part, broker=_TARGET, ordered=True)
            answers += [_judged(*pair, relation) for pair in zip(part, told, strict=True)] if any(told) else told
            for error in filter(None, answers):
                if not isinstance(error, Rejected):
                    return answers + [error] * (len(messages) - end)
        return answers

    async def _encoded(
        self, changes: list[Message], target: str, forms: dict[Relation, Form]
    ) -> tuple[list[Outgoing], list[int], dict[int, DeadLetter]]:
        """Return the messages, the end of each change in them, and the changes that cannot be encoded."""
        messages: list[Outgoing] = []
        ends: list[int] = []
        dead: dict[int, DeadLetter] = {}
        if len(forms) > _MOST_FORMS:
            forms.clear()
        if self._envelope == "debezium" and self._tombstones:  # Debezium's topic for a name that Kafka forbids
            target = re.sub("[^A-Za-z0-9._-]", "_", target)
        transaction = None
        suffix = ""
        for change in changes:
            row = change.body
            if row.transaction is not transaction:
                transaction = row.transaction
                suffix = id_suffix(row)
            if (form := forms.get(row.relation)) is None:
                form = await self._form(row.relation)
                forms[row.relation] = form
            try:
                parts = form(row, change)
            except Exception as error:  # another try would fail too, and hold up the table
                parts = ()
                dead[len(ends)] = DeadLetter(f"the change cannot be encoded: {error!r}")
            for place, (key, body, headers) in enumerate(parts):
                if body is TOMBSTONE and not self._tombstones:
                    continue
                identity = f"{change.message_id}{suffix}.{place}" if place else change.message_id + suffix
                labelled = with_json_type(headers) if self._labels_json else headers
                messages.append(Outgoing(name=target, body=body, message_id=identity, key=key, headers=labelled))
            ends.append(len(messages))
        return messages, ends, dead

    async def _form(self, relation: Relation) -> Form:
        if self._envelope != "debezium":
            plain = PlainForms(relation, self._tombstones)
            return {"change": plain.change, "row": plain.row, "cloudevents": plain.cloudevent}[self._envelope]
        form = DebeziumForm(relation, await read_facts(self._catalog, relation), self._options)
        if form.left_out and (relation.name, *form.left_out) not in self._warned:
            self._warned.add((relation.name, *form.left_out))
            text = "columns %s of %r are left out, as by Debezium; unknown_types = true under [debezium] sends them"
            log.warning(text, form.left_out, relation.name)
        if relation.altered and (relation.name,) not in self._warned:
            self._warned.add((relation.name,))
            text = "table %r was altered before some of its changes were read: their events follow its new definition"
            log.warning(text, relation.name)
        return form.messages


async def change_shards(app: App) -> Sequence[str]:
    """Give the slots of a `capture` its number of shards. Return what was done. Raises `BrokerError`."""
    return await _after_migrating(app, PostgresConnection.reshard)


async def create_missing(app: App) -> list[str]:
    """Create what the source of a `capture` lacks: streamfw's tables, the replication slot and the publication. Return
    what was done. Raises `BrokerError`."""
    return await _after_migrating(app, PostgresConnection.prepare_log)


async def _after_migrating(
    app: App, change: Callable[[PostgresConnection, Sequence[Subscription]], Awaitable[Sequence[str]]]
) -> list[str]:
    """Update our tables in the source, and then change its slots. Return the steps of both."""
    built = app.build()
    source = built.brokers["default"]
    assert isinstance(source, PostgresBroker)
    steps = await migrate(source)
    async with source.connect() as connection:
        assert isinstance(connection, PostgresConnection)
        return [*steps, *await change(connection, [one.subscription for one in built.subscribers])]


def _judged(message: Outgoing, error: PublishError | None, relation: Relation) -> PublishError | None:
    """Return `Blocked` for a rejection that is not final, or that would make dead letters of the whole table. Its
    messages differ only in size, and in the key that a truncation lacks."""
    by_server = isinstance(error, Rejected) and isinstance(error.__cause__, BrokerError)
    of_table = by_server and not isinstance(error, TooLarge) and (message.key is not None or not relation.key)
    if of_table or (isinstance(error, Rejected) and not is_final(error)):
        return Blocked(str(error))
    return error


def _cuts(changes: Sequence[Message], messages: Sequence[Outgoing], ends: Sequence[int]) -> list[int]:
    """Return the messages that wait for all earlier ones. `App.forward` holds back those whose key is repeated, and a
    message that concerns other keys than its own would overtake them."""
    cuts = [0]
    for change, first, end in zip(changes, (0, *ends), ends, strict=False):
        row = change.body
        if row.operation in ("update", "truncate") and end == first + 1 and _concerns_others(row, change.key):
            keys = [one.key for one in messages[cuts[-1] : end]]
            if len(set(keys)) < len(keys):
                cuts.append(first)
    return cuts[1:]


def _concerns_others(row: ChangedRow, key: str | None) -> bool:
    has_old_image = row.data[5] in b"KO"
    return row.operation == "truncate" or (has_old_image and key_of(row, row.images()[0]) != key)


def _outcomes(
    answers: Sequence[PublishError | None], ends: Sequence[int], dead: Mapping[int, DeadLetter]
) -> list[Outcome | None]:
    """Return what happens to each change. After one that was not accepted, all are sent again, to keep their order."""
    outcomes: list[Outcome | None] = []
    first = 0
    held = False
    for end in ends:
        errors = [error for error in answers[first:end] if error is not None]
        refused = next((error for error in errors if isinstance(error, Rejected)), None)
        held = held or (bool(errors) and refused is None)
        if held:
            outcomes.append(Retry())
        else:
            outcomes.append(DeadLetter(f"{type(refused).__name__}: {refused}") if refused else dead.get(len(outcomes)))
        first = end
    return outcomes
