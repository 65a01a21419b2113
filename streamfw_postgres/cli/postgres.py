"""``streamfw postgres``: migrations of the schema, and the state of the queues."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Annotated

import msgspec
import typer

from streamfw.cli.advice import proposed
from streamfw.cli.brokers import Place, built_of, require_queue, subscriptions_of
from streamfw.cli.output import (
    AppOption,
    AsJson,
    BrokerUrl,
    CommandError,
    age,
    cell,
    console,
    needs_table,
    number,
    reporting,
    say,
    say_json,
    table,
    warn,
)
from streamfw.cli.pause import set_paused
from streamfw.cli.peek import group_at
from streamfw.cli.typer_help import Program
from streamfw.errors import BrokerRefused
from streamfw.util.printable import one_line
from streamfw_postgres.admin.explain import Explained
from streamfw_postgres.broker import PostgresBroker
from streamfw_postgres.broker import migrate as migrate_schema
from streamfw_postgres.connection import PostgresConnection
from streamfw_postgres.schema.migrate import check_sequences
from streamfw_postgres.schema.queues import QUEUES
from streamfw_postgres.wal.change import LogSource

from . import POSTGRES
from .ddl import ddl
from .inbox import inbox
from .wal import Plan, copy, reshard, show_steps, slots, wal

__all__ = ["commands"]

_MANY_PAGES = 5000  # a claim of 100 messages reads some hundred

commands = Program(help="Look after the tables of the Postgres broker.", no_args_is_help=True)
for _command in (wal, reshard, slots, copy, inbox, ddl):
    commands.command()(_command)


@commands.command("migrate")
@reporting
def migrate(
    broker: BrokerUrl = None,
    app: AppOption = None,
    plan: Plan = False,
) -> None:
    """Update the database schema. Services may keep running, and several processes may do this at the same time."""
    places = POSTGRES.places(broker, app)
    for target, place in places:
        if len(places) > 1:
            print(one_line(f"-- broker {place.broker_name}: {target.describe()}"))
        steps = asyncio.run(migrate_schema(target, plan=plan))
        if steps and steps[0].startswith(f"{QUEUES.name} 1: "):  # a new database
            say(f"created the tables in schema {target.schema!r}")
        else:
            show_steps(steps, plan, "applied", "\n\n")
        asyncio.run(_warn_of_sequences(target))


async def _warn_of_sequences(broker: PostgresBroker) -> None:
    database = broker.database()
    try:
        await database.start()
        for text in await check_sequences(database.connect, broker.schema):
            warn(text)
    finally:
        await database.stop()


@commands.command("status")
@reporting
def status(broker: BrokerUrl = None, app: AppOption = None, json: AsJson = False) -> None:
    """Show the waiting messages and age of every queue, and the state of the table."""
    target = POSTGRES.broker(broker, app)
    found = POSTGRES.on(target, PostgresConnection.status)
    if json:
        say_json(found)
        return
    _show_queues([msgspec.structs.asdict(queue) for queue in found.queues])
    _show_table(msgspec.structs.asdict(found.table))


@commands.command("history")
@reporting
def history(
    name: Annotated[str, typer.Argument(metavar="NAME", help="The name of the queue.")],
    broker: BrokerUrl = None,
    app: AppOption = None,
    message_id: Annotated[str | None, typer.Option("--id", metavar="ID", help="Only this message.")] = None,
    key: Annotated[str | None, typer.Option("--key", metavar="KEY", help="Only messages with this key.")] = None,
    limit: Annotated[int, typer.Option("--limit", metavar="N", min=1, help="How many, the latest first.")] = 50,
    json: AsJson = False,
) -> None:
    """Show the finished messages of a queue with a history: Queue(.., history=timedelta(days=7))."""
    target = POSTGRES.broker(broker, app, name)
    found = POSTGRES.on(
        target, lambda connection: connection.history(name, message_id=message_id, key=key, limit=limit)
    )
    if not needs_table(found, json, "No finished message is remembered."):
        return
    shown = table(
        "finished", "group", "message id", "key", "outcome", "attempt", "took", "worker", title=f"History of {name}"
    )
    for one in found:
        took = age((one.finished_at - one.published_at).total_seconds())
        finished = one.finished_at.astimezone().strftime("%Y-%m-%d %H:%M:%S")
        cells = (finished, one.group, one.message_id, one.key or "", one.outcome, str(one.attempt), took, one.worker)
        shown.add_row(*map(cell, cells))
    console().print(shown)


QueueName = Annotated[str, typer.Argument(metavar="NAME", help="The name of the queue.")]
OneGroup = Annotated[str | None, typer.Option("--group", metavar="GROUP", help="Only this group (default: all).")]


@commands.command("pause")
@reporting
def pause(name: QueueName, broker: BrokerUrl = None, app: AppOption = None, group: OneGroup = None) -> None:
    """Pause a queue or a log, by default for all its groups. `streamfw pause` does that on every broker."""
    _pause(name, broker, app, group, paused=True)


@commands.command("resume")
@reporting
def resume(name: QueueName, broker: BrokerUrl = None, app: AppOption = None, group: OneGroup = None) -> None:
    """Resume a paused queue or log. `streamfw resume` does that on every broker."""
    _pause(name, broker, app, group, paused=False)


def _pause(name: str, url: str | None, app: str | None, group: str | None, *, paused: bool) -> None:
    if app is not None and _needs_stored_pause(name, url, app):
        set_paused(name, url, app, group, paused=paused)
        return
    target = POSTGRES.broker(url, app, name)

    async def change(connection: PostgresConnection) -> Sequence[str]:
        if group is not None and target.routes.reader_of(name) is None:
            await group_at(connection, Place(target), name, group)
        groups = await (connection.pause if paused else connection.resume)(name, group)
        if not paused:
            groups = sorted({*groups, *await _remove_stored_pauses(connection, name, group)})
        if not groups and group is not None and await connection.logs(name):
            raise CommandError(f"{name!r} is a log, whose groups pause and resume together: leave out --group")
        if not groups:
            await require_queue(connection, name)
            raise CommandError(f"no group reads {name!r} yet")
        return groups

    groups = ", ".join(map(one_line, POSTGRES.on(target, change)))
    say(f"{'Paused' if paused else 'Resumed'}: {one_line(name)} for {groups}.")


async def _remove_stored_pauses(connection: PostgresConnection, name: str, group: str | None) -> list[str]:
    """End what `streamfw pause` has stored for single groups of a log, and return these groups."""
    try:
        stored = await connection.pauses()
    except BrokerRefused as error:
        warn(f"a pause of `streamfw pause` may stay: {error}")
        return []
    found = [one for one in stored if one.name == name and group in (None, one.group) and not one.broker]
    for one in found:
        await connection.remove_pause(one)
    return [one.group for one in found]


def _needs_stored_pause(name: str, url: str | None, app: str) -> bool:
    """Return whether the app reads a name where the standard table cannot stop it: on another kind of broker, as after
    a move, or from the write-ahead log."""
    built = built_of(url, app)
    for broker_name, broker in built.brokers.items():
        for one in subscriptions_of(built, broker_name):
            if one.name == name and (not isinstance(broker, PostgresBroker) or isinstance(one.source, LogSource)):
                return True
    return False


@commands.command("explain")
@reporting
def explain(
    name: QueueName,
    broker: BrokerUrl = None,
    app: AppOption = None,
    group: Annotated[
        str | None, typer.Option("--group", metavar="GROUP", help="For this group (default: the only one).")
    ] = None,
    json: AsJson = False,
) -> None:
    """Show how long the server needs to claim and acknowledge up to 100 messages, and what it reads for that.

    The statements are executed and undone. --json has their plans.
    """
    target = POSTGRES.broker(broker, app, name)

    async def ask(connection: PostgresConnection) -> Sequence[Explained]:
        connection.refuse_table(name, "explain its statements", "use auto_explain")
        return await connection.explain(name, (await group_at(connection, Place(target), name, group)).group)

    found = POSTGRES.on(target, ask)
    if json:
        say_json(found)
        return
    numbers = ("time", "messages", "pages read")
    shown = table("statement", *numbers, "indexes", title=f"Statements of {one_line(name)}", right=numbers)
    for one in found:
        time = f"{one.seconds * 1000:.1f} ms"
        shown.add_row(*map(cell, (one.statement, time, number(one.rows), number(one.pages), ", ".join(one.indexes))))
    console().print(shown)
    see = f"see `{proposed('postgres', 'status')}`."
    if any("message" in one.scanned for one in found):
        say(f"The whole table of messages was read: analyze it, and {see}", "yellow")
    elif max(one.pages for one in found) > _MANY_PAGES:
        say(f"Many pages were read. They may have dead rows, which an open transaction keeps: {see}", "yellow")


def _show_queues(queues: list[dict[str, object]]) -> None:
    if not queues:
        say("There are no queues yet.")
        return
    columns = list(queues[0])
    shown = table(*(column.replace("_", " ") for column in columns), title="Queues")
    for column, first in zip(shown.columns, queues[0].values(), strict=True):
        column.justify = "left" if isinstance(first, str | bool) else "right"
    for queue in queues:
        shown.add_row(*(cell(_cell(column, value)) for column, value in queue.items()))
    console().print(shown)


def _show_table(facts: dict[str, object]) -> None:
    shown = table("", "", title="Table")
    shown.show_header = False
    for name, value in facts.items():
        shown.add_row(name.replace("_", " "), cell(_cell(name, value)))
    console().print(shown)


_AGES = {"oldest", "vacuumed", "oldest_transaction"}  # in seconds


def _cell(name: str, value: object) -> str:
    if value is None:
        return "nobody" if name == "held_by" else "never"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if name in _AGES and isinstance(value, int | float):
        return f"{age(value)} ago" if name == "vacuumed" else age(value)
    if isinstance(value, int):
        return f"{value:,}"
    if name == "group" and not value:
        return "(none yet)"
    return str(value)
