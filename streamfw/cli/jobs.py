"""``streamfw jobs``: lists jobs, and shows and cancels one by its id."""

from __future__ import annotations

import base64
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Annotated

import msgspec
import typer

from streamfw.broker import Broker, Connection
from streamfw.errors import StreamError
from streamfw.jobs import Job, JobStore, Ledger
from streamfw.jobs.holding import release_purged
from streamfw.jobs.keys import THEN
from streamfw.jobs.listing import MOST, STATES, JobPage, list_jobs
from streamfw.jobs.lookup import NO_RECORD, Found, look_up, news_of, store_of
from streamfw.message import Message
from streamfw.util.printable import one_line, printable, quoted_lines

from .app_loading import tasks_app
from .brokers import built_of, not_memory, on_broker, places_of
from .messages import shown_body
from .output import AppOption, AsJson, BrokerUrl, CommandError, console, meant, reporting, say, say_json, table
from .typer_help import Program

commands = Program(help="List jobs, or show or cancel one by its id.", no_args_is_help=True)

_WHOLE_ID = 44  # characters of an id that are never folded; the members of a set have up to that many
_NEWS = 60  # characters in a list
Id = Annotated[str, typer.Argument(metavar="ID", help="The id that publishing the job or set returned.")]


@commands.command("list")
@reporting
def list_(
    name: Annotated[
        str | None,
        typer.Option("--name", "--task", metavar="NAME", help="Only the jobs, or Django's tasks, with this name."),
    ] = None,
    state: Annotated[
        str | None, typer.Option("--state", metavar="STATE", help=f"Only those in this state: {', '.join(STATES)}.")
    ] = None,
    before: Annotated[
        str | None, typer.Option(metavar="CURSOR", help="Go on after the page that has named this cursor.")
    ] = None,
    limit: Annotated[int, typer.Option(metavar="N", min=1, max=MOST, help="The jobs of one page.")] = 50,
    broker: BrokerUrl = None,
    app: AppOption = None,
    as_json: AsJson = False,
) -> None:
    """List jobs, the newest first. A set appears as its members and its final message."""
    wanted = next((one for one in STATES if one == state), None)
    if wanted != state:
        raise CommandError(f"--state {state!r}: the states are {', '.join(STATES)}.{meant(state or '', STATES)}")

    async def list_there(connection: Connection) -> JobPage:
        try:
            return await list_jobs(connection, name=name, state=wanted, before=before, limit=limit)
        except ValueError as error:
            raise CommandError(str(error)) from error

    page = on_broker(_store(broker, app), list_there)
    if as_json:
        jobs = [msgspec.structs.asdict(job) | _task_field(page.tasks.get(job.id)) for job in page.jobs]
        return say_json({"jobs": jobs, "sets": page.sets, "older": page.older})
    if page.jobs:
        shown = table("id", "name", "state", "attempt", "created (UTC)", "error or progress", right=["attempt"])
        shown.columns[0].min_width = min(_WHOLE_ID, max(len(job.id) for job in page.jobs))  # to be copied
        for job in page.jobs:
            created = f"{datetime.fromtimestamp(job.created, UTC):%Y-%m-%d %H:%M:%S}"
            called = one_line(page.tasks.get(job.id, job.name))
            shown.add_row(job.id, called, job.state, str(job.attempt or ""), created, _news(job))
        console().print(shown)
    elif page.older is None:
        which = " ".join(filter(None, ["older" if before else "", state, "jobs", name and f"with the name {name!r}"]))
        say(f"There are no {which}.")
    if page.older is not None:
        say(f"For older jobs, add --before {page.older}")


def _task_field(task: str | None) -> dict[str, object]:
    return {} if task is None else {"task": printable(task)}


def _news(job: Job) -> str:
    """Return the beginning of a job's error, or of its progress while it runs."""
    text = news_of(job)
    return text if len(text) <= _NEWS else f"{text[:_NEWS]}..."


@commands.command()
@reporting
def show(id: Id, broker: BrokerUrl = None, app: AppOption = None, as_json: AsJson = False) -> None:
    """Show the state, progress and result of a job. For a set, also list up to 100 members, the failed ones first.

    A task of Django also has the start of its input, and the worker and the traceback of each attempt.

    The records are in the store of --app's Jobs, or else in the configured store, or else in the broker. Exits with 1
    if there is no such job.
    """
    store = _store(broker, app)
    found = _existing(on_broker(store, lambda connection: look_up(connection, id, whole_input=as_json)), id, store)
    if as_json:
        fields = msgspec.structs.asdict(found.job) | _field("result", found.result) | {"listed": found.listed}
        return say_json(fields | _task_field(found.task) | _details(found))
    say(f"{one_line(id)}: {found.job.state}", "bold")
    shown = table("", "")
    shown.show_header = False
    related = [(label, other) for label, other in (("set", found.set), ("then", found.job.then)) if other]
    for row in (*found.facts(), *related, *found.listed.items()):
        shown.add_row(*row)
    console().print(shown)
    if found.input is not None:
        say("input", "bold")
        if found.input_is_cut:
            print(quoted_lines(found.input_text()))
            say(f"These are the first {len(found.input):,} bytes. --json shows all.")
        else:
            print(shown_body(Message(name="", body=found.input), after_headings=True))
    for heading, traceback in found.attempts():
        say(heading, "bold")
        if traceback:
            print(quoted_lines(traceback))
    if found.result is not None and found.result_text():
        has_headings = found.input is not None or bool(found.history)
        if has_headings:
            say("result", "bold")
        print(shown_body(Message(name="", body=found.result), has_headings))


@commands.command()
@reporting
def cancel(id: Id, broker: BrokerUrl = None, app: AppOption = None, as_json: AsJson = False) -> None:
    """Cancel a waiting or running job, or a set with all its members.

    Exits with 1 if there is no such job, or if it has ended in another way.
    """
    store = _store(broker, app)

    async def cancel_there(connection: Connection) -> tuple[bool, Found | None]:
        return await Ledger.of(connection).cancel(id), await look_up(connection, id)

    cancelled, found = on_broker(store, cancel_there)
    state = "cancelled" if cancelled else _existing(found, id, store).job.state
    if state != "cancelled":
        raise CommandError(f"job {id!r} was not cancelled, because it had ended as {state}")
    if as_json:
        return say_json({"id": id, "state": state, "changed": cancelled})
    say(f"{one_line(id)} is cancelled." if cancelled else f"{one_line(id)} was cancelled before.")


def release_sets(url: str | None, app: str | None, purged: Sequence[Message]) -> None:
    """Let `keep` begin for the sets whose final messages were among these dead letters."""
    if any(one.message_id.endswith(THEN) for one in purged):
        try:
            on_broker(_store(url, app), lambda connection: release_purged(connection, purged))
        except StreamError as error:
            say(f"Some letters were the final messages of sets, whose records stay: {error}")


def _store(url: str | None, app: str | None) -> Broker:
    """Return the broker with the records. Without an app, `url` names it."""
    if app is None and (url is not None or tasks_app() is None):
        places = places_of(url, None)  # the default broker, and the store if one is configured
        store = next((one for one in places if one.broker_name != "default"), places[0]).broker
    else:
        built = built_of(url, app)
        if (name := store_of(built.components)) is None:
            raise CommandError(f"{app} keeps no records of jobs: give it components=[Jobs(..)]")
        store = built.brokers[name]
    if not store.offers(JobStore):
        raise CommandError(
            f"{store.describe()} keeps no records of jobs: name the app with --app MODULE:APP, or its store with "
            "--broker URL"
        )
    return not_memory(store, "no job can be found on")


def _existing(found: Found | None, id: str, store: Broker) -> Found:
    if found is None:
        raise CommandError(f"there is no job {id!r} on {store.describe()}. {NO_RECORD}")
    return found


def _details(found: Found) -> dict[str, object]:
    if found.input is None and not found.history:
        return {}
    names = "worker", "started", "error_class", "traceback"
    runs = [{name: getattr(run, name) for name in names} for run in found.history]
    return _field("input", found.input) | {"history": runs}


def _field(name: str, encoded: bytes | None) -> dict[str, object]:
    """Return the field for a result or an input, which may be bytes that are no JSON."""
    try:
        return {name: msgspec.json.decode(b"null" if encoded is None else encoded)}
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return {f"{name}_base64": base64.b64encode(encoded or b"").decode()}
