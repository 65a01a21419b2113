"""``streamfw dlq``: list, show, requeue and purge dead letters."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AsyncExitStack, aclosing
from dataclasses import dataclass, field
from typing import Annotated, Generic, TypeVar

import msgspec
import typer

from streamfw.broker import Broker, Connection, DeadLetters, Subscription
from streamfw.contracts.administration import Administration
from streamfw.errors import BrokerError
from streamfw.jobs.keys import THEN, key_of
from streamfw.jobs.letters import look_up
from streamfw.jobs.lookup import store_of
from streamfw.jobs.requeues import reopening
from streamfw.message import ERROR_PLACE, ORIGIN_ATTEMPT, Message
from streamfw.observe.depths import Depth
from streamfw.observe.error_groups import by_error
from streamfw.observe.messages import (
    OF_LETTERS,
    error_of,
    group_of,
    is_dead_letter,
    matching,
    origin_of,
    task_of,
    text_of,
    time_of,
)
from streamfw.util.printable import one_line
from streamfw.util.quantities import first_few

from .advice import proposed
from .brokers import built_with_store, missing_data, not_memory, on_broker, place_of, require_queue
from .grouped import of_group
from .jobs import release_sets
from .messages import TaskOption, as_records, show_message
from .output import (
    AppOption,
    AsJson,
    BrokerUrl,
    CommandError,
    age,
    cell,
    confirm,
    console,
    needs_table,
    number,
    reporting,
    say,
    say_json,
    table,
    warn,
)
from .status import depths_of, raise_all
from .typer_help import Program

T = TypeVar("T")

commands = Program(help="Look at dead letters, put them back, or discard them.", invoke_without_command=True)

Name = Annotated[str, typer.Argument(metavar="NAME", help="Where the dead letters are, as in orders.dead.")]
Ids = Annotated[list[str] | None, typer.Option("--id", metavar="ID", help="A message id; may be repeated.")]
All = Annotated[bool, typer.Option("--all", help="All of them.")]
Group = Annotated[str | None, typer.Option("--group", metavar="GROUP", help="Only this group's dead letters.")]
Search = Annotated[str | None, typer.Option(metavar="TEXT", help="Only those with this in id, key, header or body.")]
Limit = Annotated[int, typer.Option(min=1, help="How many, the oldest first.")]


_LOOKED_AT = 10_000  # the most letters that are shown with details


@dataclass(frozen=True)
class _Answer(Generic[T]):
    """The result of a command's work. `meant`: the name at which the dead letters wait instead, if there is one."""

    value: T
    meant: str | None


@dataclass
class _Tally:
    """What a command has to know about its letters, without their headers and bodies, which may not fit into memory.

    `ids`: the number of letters with each id. `alive`: the same for messages that are no dead letters. `groups`: the
    groups that failed. `finals`: the letters that may be the final messages of sets.
    """

    ids: Counter[str] = field(default_factory=Counter)
    alive: Counter[str] = field(default_factory=Counter)
    groups: set[str] = field(default_factory=set)
    finals: list[Message] = field(default_factory=list)

    def add(self, letters: Iterable[Message]) -> None:
        for letter in letters:
            self.ids[letter.message_id] += 1
            self.groups.add(group_of(letter))
            if _is_alive(letter):
                self.alive[letter.message_id] += 1
            if letter.message_id.endswith(THEN):
                self.finals.append(msgspec.structs.replace(letter, body=b""))


class _Where(msgspec.Struct, frozen=True):
    """The dead letters that a command means."""

    name: str
    broker: str | None
    app: str | None
    group: str | None

    def do(self, work: Callable[[DeadLetters], Awaitable[T]], verb: str = "list", *options: str) -> _Answer[T]:
        """Connect, and answer with what `work` returns. Raises `CommandError` if there is no such queue.

        If the dead letters wait at another name, the command `verb` is proposed with that name and the `options`.
        """
        place = place_of(self.name, self.broker, self.app)
        not_memory(place.broker, f"{self.name!r} is empty on")
        store = self._job_store(place.broker_name) if verb == "requeue" else None

        async def connected(connection: Connection) -> _Answer[T]:
            letters = await Administration.of(connection).dead_letters(self.name)
            oldest = await letters.list(1)
            meant = None
            if not any(map(is_dead_letter, oldest)):
                meant = await _with_dead_letters_of(self.name, connection, place.subscriptions)
            if meant is not None:
                self._point_to(meant, verb, options)
            elif not oldest:  # On RabbitMQ, a name with dead letters need not be a queue itself.
                await require_queue(connection, self.name, place.subscriptions)
            async with AsyncExitStack() as stack:
                records = connection
                try:
                    records = connection if store is None else await stack.enter_async_context(store.connect())
                except BrokerError as error:
                    warn(f"the jobs of these letters stay dead until they begin: {error}")
                return _Answer(await work(reopening(of_group(letters, self.group), records)), meant)

        return on_broker(place.broker, connected)

    def _job_store(self, broker: str) -> Broker | None:
        """Return the database with the records of jobs, if that is not the broker of the letters."""
        if (built := built_with_store(self.broker, self.app)) is None:
            return None
        name = store_of(built.components) or (built.store if self.app is None else None)
        return None if name is None or name == broker or missing_data(built.brokers[name]) else built.brokers[name]

    def _point_to(self, meant: str, verb: str, options: Sequence[str]) -> None:
        group = () if self.group is None else ("--group", self.group)
        command = proposed("dlq", verb, meant, *options, *group)
        warn(f"the dead letters of {self.name} are at {meant}, so give that name: `{command}`")

    def nothing(self, answer: _Answer[T]) -> str:
        """Return the words for an answer without letters."""
        if answer.meant is not None:
            return f"Nothing is at {self.name} itself."
        if self.group is not None:
            return f"{self.name} has no dead letters of group {self.group}."
        return f"{self.name} is empty."


async def _with_dead_letters_of(name: str, connection: Connection, known: Sequence[Subscription]) -> str | None:
    """Return a name at which dead letters of the queue `name` wait, or None."""
    if name.endswith(".dead"):
        return None
    declared = [one.listed_at for one in known if one.name == name and one.listed_at]
    for other in dict.fromkeys([*declared, f"{name}.dead"]):
        try:
            letters = await Administration.of(connection).dead_letters(other)
            if await letters.list(1):
                return other
        except BrokerError:  # the user did not ask for this name, and may have no right to read it
            continue
    return None


# -- every name


@commands.callback()
@reporting
def every(context: typer.Context, broker: BrokerUrl = None, app: AppOption = None, json: AsJson = False) -> None:
    """Show where dead letters are, and how many. The commands below look at them, put them back, or discard them."""
    if context.invoked_subcommand is not None:
        return
    depths, errors = depths_of(broker, app)
    found = [one for one in depths if one.dead_letters]
    if (found or not errors) and needs_table(found, json, "There are no dead letters."):
        _show_names(found)
    raise_all(errors)


def _show_names(found: Sequence[Depth]) -> None:
    shown = table("dead letters at", "group", "waiting", "oldest", right=("waiting", "oldest"))
    for one in found:
        shown.add_row(cell(one.name), cell(one.group), number(one.waiting), age(one.oldest or 0.0))
    console().print(shown)
    say(f"{proposed('dlq', 'list', one_line(found[0].name))} shows them.")


# -- looking


@commands.command("list")
@reporting
def list_letters(
    name: Name,
    broker: BrokerUrl = None,
    app: AppOption = None,
    group: Group = None,
    limit: Limit = 100,
    skip: Annotated[int, typer.Option(min=0, help="How many to skip, for the next page.")] = 0,
    search: Search = None,
    task: TaskOption = None,
    json: AsJson = False,
) -> None:
    """List the oldest dead letters: id, time, origin, attempt and error. A Django task's origin is its name."""
    end = skip + limit + 1

    def is_wanted(letter: Message) -> bool:
        return bool(matching([letter], search or "")) and (not task or task_of(letter) == task)

    async def page(found: DeadLetters) -> Sequence[Message]:
        if search or task:
            return (await found._oldest(end, is_wanted))[skip:]
        return (await found.list(end))[skip:]

    where = _Where(name, broker, app, group)
    answer = where.do(page)
    letters = answer.value
    if json:
        say_json(as_records(letters[:limit]))
        return
    if not letters:
        options = "--task, --search" if task else "--search"
        say(f"No dead letter matches {options} and --skip." if search or skip or task else where.nothing(answer))
        return
    shown = table("id", "time (UTC)", "origin", "attempt", "error", right=("attempt",))
    for letter in letters[:limit]:
        shown.add_row(
            cell(letter.message_id),
            time_of(letter),
            cell(task_of(letter) or origin_of(letter)),
            cell(text_of(letter, ORIGIN_ATTEMPT)),
            cell(error_of(letter)),
        )
    console().print(shown)
    if len(letters) > limit:
        say(f"There are more than these {limit}: --limit, or --skip {skip + limit}.")
    if alive := sum(_is_alive(letter) for letter in letters):
        say(f"{alive} of these {len(letters)} are no dead letters{_where_to_look(name)}", "yellow")


@commands.command("errors")
@reporting
def errors(
    name: Name, broker: BrokerUrl = None, app: AppOption = None, group: Group = None, json: AsJson = False
) -> None:
    """Count the oldest 10,000 dead letters by the type and the place of their error."""
    where = _Where(name, broker, app, group)
    answer = where.do(lambda found: found.list(_LOOKED_AT), "errors")
    letters = answer.value
    columns = ("letters", "error", "place", "origin", "oldest")
    rows = [
        (len(one.letters), one.error, one.place, one.origin, one.letters[0].message_id) for one in by_error(letters)
    ]
    if needs_table([dict(zip(columns, row, strict=True)) for row in rows], json, where.nothing(answer)):
        shown = table(*columns, right=("letters",))
        for count, error, *facts in rows:
            shown.add_row(number(count), cell(error.replace("\n", "; ")), *map(cell, facts))
        console().print(shown)
        if len(letters) == _LOOKED_AT:
            say(f"These are the oldest {_LOOKED_AT:,} letters.")


@commands.command("show")
@reporting
def show(
    name: Name,
    broker: BrokerUrl = None,
    app: AppOption = None,
    ids: Ids = None,
    group: Group = None,
    limit: Annotated[int | None, typer.Option(min=1, help="How many (default: 1, or all of --id).")] = None,
    json: AsJson = False,
) -> None:
    """Show complete dead letters with headers, body and traceback: the oldest, or those of --id."""
    where = _Where(name, broker, app, group)
    answer = where.do(lambda found: _by_id(found, ids) if ids else found.list(limit or 1), "show", *_as_options(ids))
    letters = answer.value
    if json:
        say_json(as_records(letters[:limit]))
    for letter in () if json else letters[:limit]:
        _show(letter)
    if not letters and not ids and not json:
        say(where.nothing(answer))
    if missing := sorted(set(ids or ()) - {letter.message_id for letter in letters}):
        raise CommandError(f"not in {name}: {', '.join(missing)}")


async def _by_id(found: DeadLetters, ids: Sequence[str]) -> Sequence[Message]:
    return (await look_up(found, set(map(key_of, ids)))).letters


def _show(letter: Message) -> None:
    facts = [("time", time_of(letter)), ("origin", origin_of(letter)), ("attempt", text_of(letter, ORIGIN_ATTEMPT))]
    place = [("place", text_of(letter, ERROR_PLACE))] if ERROR_PLACE in letter.headers else []
    show_message(letter, [*facts, ("error", error_of(letter)), *place], hidden=OF_LETTERS)


# -- acting


@commands.command("requeue")
@reporting
def requeue(
    name: Name,
    broker: BrokerUrl = None,
    app: AppOption = None,
    ids: Ids = None,
    all_: All = False,
    group: Group = None,
    search: Search = None,
) -> None:
    """Put dead letters back where they came from. Only the group that failed gets them, and starts at attempt 1."""
    where = _Where(name, broker, app, group)
    if search is not None:
        if ids or not search:  # an unset variable of the shell must not choose all letters
            raise CommandError("--search needs a text, and does not go with --id")
        where.do(lambda found: _requeue_matching(found, name, search), "requeue", f"--search={search}")
        return
    chosen = _chosen(ids, all_, "requeue")

    async def put_back(found: DeadLetters) -> None:
        seen = await _seen(found, chosen)
        _only_dead_letters(name, seen, "put back")
        _tell(await found.requeue(chosen), "put back", name, chosen, seen)

    where.do(put_back, "requeue", *(_as_options(chosen) or ["--all"]))


async def _requeue_matching(found: DeadLetters, name: str, search: str) -> None:
    """Brokers requeue by id. So a letter stays if another one has its id and does not match."""
    wanted = _Tally()
    others: set[str] = set()
    async for page in found._pages():
        for letter in page:
            if matching([letter], search):
                wanted.add([letter])
            else:
                others.add(letter.message_id)
    _only_dead_letters(name, wanted, "put back")
    chosen = [message_id for message_id in wanted.ids if message_id not in others]
    done = await found.requeue(chosen) if chosen else 0
    _tell(done, "put back", name, chosen, wanted)
    if shared := [message_id for message_id in wanted.ids.elements() if message_id in others]:
        raise CommandError(
            f"{len(shared)} left in {name}, because letters that do not match have the same ids, as when two groups "
            f"fail on one message. --id and --all put those back too. The ids: {first_few(shared)}"
        )


@commands.command("purge")
@reporting
def purge(
    name: Name,
    broker: BrokerUrl = None,
    app: AppOption = None,
    ids: Ids = None,
    all_: All = False,
    group: Group = None,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask.")] = False,
    force: Annotated[bool, typer.Option("--force", help="Skip the check that they are dead letters.")] = False,
) -> None:
    """Discard dead letters for good. Other messages in the same queue stay."""
    chosen = _chosen(ids, all_, "purge")
    where = _Where(name, broker, app, group)
    if chosen is None and not yes:
        if not force and _is_the_wrong_name(where):
            say("0 discarded.")
            return
        whose = "" if group is None else f" of group {group}"
        target = place_of(name, broker, app).broker.describe()
        confirm(f"On {target}: Discard every {'message' if force else 'dead letter'}{whose} in {name}?")

    purged: list[Message] = []

    async def discard(found: DeadLetters) -> None:
        if force:
            _tell(await found.purge(chosen), "discarded", name, chosen, _Tally())
            return
        seen = await _tally(found, chosen)
        _only_dead_letters(name, seen, "discarded")
        if not seen.alive:
            done = await found.purge(chosen) if seen.ids else 0
            purged.extend(seen.finals)
            _tell(done, "discarded", name, chosen, seen)
            return
        dead = sorted(seen.ids.keys() - seen.alive.keys())  # brokers purge by id
        done = await found.purge(dead) if dead else 0
        purged.extend(letter for letter in seen.finals if letter.message_id not in seen.alive)
        say(f"{done} discarded.")
        left = seen.ids.total() - done
        text = f"{left} left in {name}: no dead letters, or they share such an id; --force discards them"
        if chosen is not None:
            raise CommandError(text)
        say(text, "yellow")

    try:
        where.do(discard, "purge", *(_as_options(chosen) or ["--all"]))
    finally:
        release_sets(broker, app, purged)


def _is_the_wrong_name(where: _Where) -> bool:
    """Look at a name before the user is asked to confirm its purge. Return whether it is empty, and its dead letters
    wait at another name. Raises `CommandError` if there is no such queue, or if its messages are no dead letters."""
    answer = where.do(lambda found: _seen(found, None), "purge", "--all")
    _only_dead_letters(where.name, answer.value, "discarded")
    return answer.meant is not None and not answer.value.ids


def _chosen(ids: Sequence[str] | None, all_: bool, verb: str) -> list[str] | None:
    """Return the ids. None: all."""
    if bool(ids) == all_:
        by_cause = ". For one cause, give --search TEXT" if verb == "requeue" else ""
        raise CommandError(f"{verb} which? Give --id ID (it may be repeated), or --all; not both{by_cause}")
    return list(dict.fromkeys(ids)) if ids else None


def _as_options(ids: Sequence[str] | None) -> list[str]:
    return [f"--id={one}" for one in ids or ()]


async def _seen(found: DeadLetters, chosen: Sequence[str] | None) -> _Tally:
    """Count the chosen letters that are there, up to a limit."""
    if chosen is not None:
        return await _tally(found, chosen, most=_LOOKED_AT)
    seen = _Tally()
    seen.add(await found.list(100))
    return seen


async def _tally(found: DeadLetters, chosen: Sequence[str] | None, most: float = math.inf) -> _Tally:
    """Count the letters with these ids (None: all). Stop reading after about `most` letters."""
    wanted = None if chosen is None else set(chosen)
    seen = _Tally()
    read = 0
    async with aclosing(found._pages()) as pages:
        async for page in pages:
            seen.add(letter for letter in page if wanted is None or letter.message_id in wanted)
            read += len(page)
            if read >= most:
                break
    return seen


def _only_dead_letters(name: str, seen: _Tally, what: str) -> None:
    """Refuse a name that is not a dead-letter queue, so that a typing mistake does not empty a live queue."""
    alive = seen.alive.total()
    if alive and not name.endswith(".dead"):
        raise CommandError(
            f"{alive} of the first {seen.ids.total()} messages in {name} are no dead letters; nothing was {what}"
            f"{_where_to_look(name)}"
        )


def _is_alive(letter: Message) -> bool:
    return not is_dead_letter(letter)


def _where_to_look(name: str) -> str:
    return "." if name.endswith(".dead") else f". `{proposed('dlq')}` shows where dead letters are."


def _tell(done: int, what: str, name: str, chosen: Sequence[str] | None, seen: _Tally) -> None:
    groups = sorted(seen.groups)
    if chosen is not None and done == seen.ids.total() and len(groups) > 1:
        say(f"{done} {what}, of {len(groups)} groups: {', '.join(map(one_line, groups))}.")
    else:
        say(f"{done} {what}.")
    if chosen is not None and done < len(chosen):
        why = f"not in {name} (any more)"
        if what != "discarded" and seen.alive:
            why += ", or without an origin to go back to"
        raise CommandError(f"{len(chosen) - done} of {len(chosen)} ids could not be {what}: {why}")
