"""``streamfw publish``: sends one message, several copies of it, or one for each line of a file."""

from __future__ import annotations

import asyncio
import difflib
import json
import os
import re
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, nullcontext
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Annotated, BinaryIO

import msgspec
import typer
from rich.progress import Progress

from streamfw.app.templates import subscriptions_for
from streamfw.broker import Broker
from streamfw.config.reading import read
from streamfw.contracts.broadcasts import is_broadcast
from streamfw.engine.assembly.built import Built
from streamfw.engine.publishing.unheard import judged_all
from streamfw.errors import PublishError, StreamError
from streamfw.message import CONTENT_TYPE, EXPIRES, Headers, Outgoing, new_message_id, with_due, with_json_type
from streamfw.outbox.waiting import Waiting
from streamfw.util.printable import one_line
from streamfw.vocabulary.sizes import check_sizes

from .brokers import Place, built_of, missing_data, not_memory, place_of
from .lines import BadLine, json_lines
from .output import AppOption, BrokerUrl, CommandError, console, counted, reporting, show_errors, warn

_TOGETHER = 1000  # messages per call of Connection.publish
_LARGEST = 512 * 1024 * 1024  # bytes of a body, if the broker names no limit
Publish = Callable[[Sequence[Outgoing]], Awaitable[Sequence[PublishError | None]]]
_LIKE_FIELDS = re.compile(rb"[\s']*([{[]|[A-Za-z_]\w*=[^=\s])")  # also name=value, but not the padding of Base64
_NOT_JSON = "the body is published as it is, but a handler that expects JSON will make it a dead letter"
_TOLD = 10  # refusals that are shown separately


@reporting
def publish(
    name: Annotated[str, typer.Argument(metavar="NAME", help="What to publish to.")],
    body: Annotated[
        str,
        typer.Argument(
            metavar="[BODY|-|@FILE]", help="The body; @FILE sends a whole file, and - all of stdin. Default: empty."
        ),
    ] = "",
    broker: BrokerUrl = None,
    app: AppOption = None,
    key: Annotated[str | None, typer.Option(help="The message's key.")] = None,
    header: Annotated[list[str] | None, typer.Option(metavar="K=V", help="A header; may be repeated.")] = None,
    delay: Annotated[float, typer.Option(min=0.0, max=1e9, metavar="SECONDS", help="Deliver after this delay.")] = 0.0,
    expires: Annotated[
        float | None, typer.Option(min=0.001, max=1e9, metavar="SECONDS", help="Expire this long after it is due.")
    ] = None,
    message_id: Annotated[str | None, typer.Option(help="Its id (default: a new UUIDv7).")] = None,
    count: Annotated[int, typer.Option(min=1, help="How many copies, each with an id of its own.")] = 1,
    lines: Annotated[bool, typer.Option("--lines", help="One message for each line of JSON in @FILE or -.")] = False,
    from_line: Annotated[int, typer.Option(min=1, metavar="N", help="With --lines: begin at this line.")] = 1,
) -> None:
    """Publish a message, and print its id when the broker has accepted it."""
    if not name:
        raise CommandError("NAME is empty: a message goes to a name")
    from_file = body == "-" or body.startswith("@")
    _check_combination(from_file, message_id, count, lines, from_line)
    first = Outgoing(
        name=name,
        body=body.encode("utf-8", "surrogateescape"),  # invalid text is published as its original bytes
        message_id=message_id or new_message_id(),
        key=key,
        headers=Headers([_pair(one) for one in header or ()]),
        delay=delay,
        kept=not is_broadcast(name),
        allow_unroutable=is_broadcast(name),
    )
    _add_times(first, expires)
    check_sizes(first)
    place = place_of(name, broker, app)
    longest = not_memory(place.broker, f"nobody would get {name!r} from").capabilities.max_body or _LARGEST
    if app is not None and all(name != one.name for one in place.subscriptions):
        _warn_of_wrong_name(name, built_of(broker, app))
    target, waiting = _target(first, place, broker, app)
    if path := missing_data(target):
        _note(f"There is no database at {path} yet; publishing creates it.")
    labels_json = place.broker.capabilities.json_content_type
    if from_file:
        with _opened(body) as file:
            if lines:
                if labels_json:
                    first.headers = with_json_type(first.headers)
                asyncio.run(_publish_lines(target, waiting, first, file, from_line, longest))
                return
            first.body = _whole(file, longest)
        if body.lower().endswith((".jsonl", ".ndjson")):
            _note("The whole file is one message. --lines sends one for each line.")
    if CONTENT_TYPE not in first.headers:
        _warn_of_broken_json(first.body)
    if labels_json and _is_json(first.body):
        first.headers = with_json_type(first.headers)
    asyncio.run(_publish(target, waiting, first, count))


def _add_times(message: Outgoing, expires: float | None) -> None:
    """Note in the headers when a message is due, and when it expires."""
    if not (message.delay or expires):
        return
    if is_broadcast(message.name):
        raise CommandError("a broadcast takes neither --delay nor --expires")
    message.headers = with_due(message.headers, message.delay, expires)


def _check_combination(from_file: bool, message_id: str | None, count: int, lines: bool, from_line: int) -> None:
    """Raise `CommandError` for options that do not go together."""
    if message_id is not None and count > 1:
        raise CommandError("--message-id names one message; with --count each has an id of its own")
    if lines and (not from_file or count > 1 or message_id is not None):
        raise CommandError("--lines reads @FILE, or - for stdin, and takes neither --count nor --message-id")
    if from_line > 1 and not lines:
        raise CommandError("--from-line needs --lines")


def _warn_of_wrong_name(name: str, built: Built) -> None:
    """Warn of a handler's name or a misspelt one. It is no error, because another app may subscribe to that name."""
    subscriptions = [one.subscription for one in built.subscribers] + [one.subscription for one in built.left_out]
    subscriptions += [one for broker in built.brokers for one in subscriptions_for(built, broker, name)]
    if any(name in (one.name, one.dead_letter) for one in subscriptions):
        return
    unread = f"the app does not subscribe to {name!r}"
    declared = [one.declaration for one in built.subscribers]
    if of_handler := [one.name for one in declared if name in (one.handler_name, one.handler_name.rpartition(".")[2])]:
        warn(f"{unread}, which is the name of a handler; to reach that handler, publish to {of_handler[0]!r}")
    elif close := difflib.get_close_matches(name, [one.name for one in subscriptions], n=1, cutoff=0.8):
        warn(f"{unread}; did you mean {close[0]!r}?")


def _is_json(body: bytes) -> bool:
    try:
        msgspec.json.decode(body, type=msgspec.Raw)
    except (msgspec.DecodeError, RecursionError):
        return False
    return True


def _warn_of_broken_json(body: bytes) -> None:
    """Warn of a body that is meant to have fields, but is not JSON. It is no error: subscribers may take any bytes."""
    if (encoding := _other_encoding(body)) is not None:
        warn(
            f"{_NOT_JSON}: it is in {encoding}, and JSON needs UTF-8. In PowerShell, write the file with "
            "`Set-Content -Encoding utf8`."
        )
        return
    if not _LIKE_FIELDS.match(body):
        return
    try:
        msgspec.json.decode(body, type=msgspec.Raw)
    except (msgspec.DecodeError, RecursionError) as error:
        warn(
            f"{_NOT_JSON}: {error}. "
            "JSON needs double quotes around names and text, and true, false and null in lower case. In a shell, "
            """write '{"id": 1}'. On Windows, or for a long body, give @FILE."""
        )


def _is_utf8(body: bytes) -> bool:
    try:
        body.decode()
    except UnicodeDecodeError:
        return False
    return True


def _other_encoding(body: bytes) -> str | None:
    """Return the encoding of a body that is JSON, or meant to have fields, unless it is UTF-8."""
    encoding = json.detect_encoding(body)
    if encoding.startswith("utf-8"):
        if _LIKE_FIELDS.match(body) and not _is_utf8(body) and _is_json(body.decode("latin-1").encode()):
            return "a code page such as Windows-1252"
        return None
    try:
        as_utf8 = body.decode(encoding).encode()
    except UnicodeError:
        return None
    has_bom = encoding in ("utf-16", "utf-32")  # without one, a binary number could pass for a digit
    if _LIKE_FIELDS.match(as_utf8) or (has_bom and _is_json(as_utf8)):
        return encoding[:6].upper()
    return None


def _target(message: Outgoing, place: Place, url: str | None, app: str | None) -> tuple[Broker, Waiting | None]:
    """Return the broker that takes a message. A delayed one waits in the store, unless `url` names a broker that can
    delay it."""
    if message.delay and (app or read()[0].store) and (url is None or place.broker.capabilities.delay is None):
        built = built_of(url, app)
        if (waiting := built.publish_paths[place.broker_name].waiting) is not None and waiting.takes(message):
            return not_memory(built.brokers[waiting.store], "the message would wait in"), waiting
    return place.broker, None


@asynccontextmanager
async def _connected(broker: Broker, waiting: Waiting | None) -> AsyncIterator[Publish]:
    async with broker.connect() as connection:

        async def publish(messages: Sequence[Outgoing]) -> Sequence[PublishError | None]:
            answers = await connection.publish(messages)
            return judged_all(messages, answers, in_code=False)

        yield publish if waiting is None else partial(waiting.publish, connection)


def _note(text: str) -> None:
    print(one_line(text), file=sys.stderr)


@contextmanager
def _opened(argument: str) -> Generator[BinaryIO, None, None]:
    """Open ``-`` or ``@FILE`` without a buffer, so that a read returns what a pipe has so far."""
    if argument == "-":
        yield getattr(sys.stdin.buffer, "raw", sys.stdin.buffer)
        return
    try:
        file = Path(os.path.expanduser(argument[1:])).open("rb", buffering=0)  # noqa: SIM115
    except OSError as error:
        raise CommandError(
            f"{argument[1:]!r} cannot be read: {error.strerror} (a body that begins with @ goes by stdin: -)"
        ) from error
    with file:
        yield file


def _size(file: BinaryIO) -> int:
    """Return the size of a file, and 0 for a pipe."""
    try:
        return os.fstat(file.fileno()).st_size if file.seekable() else 0
    except OSError:
        return 0


def _whole(file: BinaryIO, longest: int) -> bytes:
    body = bytearray()
    size = _size(file)
    while max(size, len(body)) <= longest:
        if not (data := file.read(1024 * 1024)):
            return bytes(body)
        body += data
    raise CommandError(
        f"not published: TooLarge: the input has more than {longest:,} bytes, the broker's max_body; --lines sends one "
        "message for each line"
    )


async def _publish_lines(
    broker: Broker, waiting: Waiting | None, like: Outgoing, file: BinaryIO, first: int, longest: int
) -> None:
    """Publish until a line is bad or refused. Every end says how far it got, so that the user can continue."""
    accepted = 0
    next_line = first
    bar = Progress(console=console(stderr=True), transient=True, redirect_stdout=False, disable=not sys.stderr.isatty())
    task = bar.add_task("Publishing", total=_size(file) or None)
    async with _connected(broker, waiting) as send:
        try:
            with nullcontext() if bar.disable else bar:  # before rich 14.3, a disabled bar prints an empty line
                async for found in json_lines(file, first, longest, lambda size: bar.advance(task, size)):
                    for start in range(0, len(found), _TOGETHER):
                        numbers, bodies = zip(*found[start : start + _TOGETHER], strict=True)
                        messages = [_copy(like, body) for body in bodies]
                        answers = await send(messages) or [None] * len(messages)
                        if not sys.stdout.isatty():  # the ids would scroll the bar away
                            _tell(messages, answers)
                        accepted += answers.count(None)
                        bar.update(task, description=counted(accepted, "message"))
                        _check_answers(numbers, answers)
                        next_line = numbers[-1] + 1
        except BadLine as error:
            done = f"Published: {counted(accepted, 'message')}"
            raise CommandError(f"{error}. {done}; continue with --from-line {error.number}") from None
        except BaseException:
            _note(f"Stopped. Continue with --from-line {next_line}, which may repeat up to {_TOGETHER:,} messages.")
            raise
    _note(f"Published: {counted(accepted, 'message')}.")


def _check_answers(numbers: Sequence[int], answers: Sequence[PublishError | None]) -> None:
    for index, error in enumerate(answers):
        if error is not None:
            later = answers[index:].count(None)
            also = f". Accepted behind it, up to line {numbers[-1]}: {counted(later, 'line')}" if later else ""
            raise BadLine(numbers[index], f"was not accepted: {type(error).__name__}: {error}{also}")


def _pair(header: str) -> tuple[str, bytes]:
    name, equals, value = header.partition("=")
    if not equals or not name:
        raise CommandError(f"--header {header!r}: name=value is needed")
    return name, value.encode("utf-8", "surrogateescape")


async def _publish(broker: Broker, waiting: Waiting | None, first: Outgoing, count: int) -> None:
    """Publish `first` and its copies in order. Print the ids of the accepted ones."""
    messages = _copies(first, count)
    refused: list[Exception] = []
    async with _connected(broker, waiting) as send:
        while together := list(islice(messages, _TOGETHER)):
            answers = await send(together)
            refused += _tell(together, answers or [None] * len(together))
    if not refused:
        return
    if count == 1:
        show_errors([_named(refused[0])])
    else:
        more = f", the first {_TOLD} are" if len(refused) > _TOLD else ""
        show_errors(refused[:_TOLD], f"{len(refused)} of {count} messages were not accepted{more}:")
    raise typer.Exit(1)


def _copies(first: Outgoing, count: int) -> Iterator[Outgoing]:
    yield first
    for _ in range(count - 1):
        yield _copy(first, first.body)


def _copy(message: Outgoing, body: bytes) -> Outgoing:
    timed = message.delay or EXPIRES in message.headers  # a line from a pipe may come much later
    headers = with_due(message.headers, message.delay) if timed else message.headers
    return msgspec.structs.replace(message, body=body, message_id=new_message_id(), headers=headers)


def _tell(messages: Sequence[Outgoing], answers: Sequence[PublishError | None]) -> list[Exception]:
    accepted = [one_line(m.message_id) for m, answer in zip(messages, answers, strict=True) if answer is None]
    if accepted:
        print("\n".join(accepted), flush=True)
    return [answer for answer in answers if answer is not None]


def _named(error: Exception) -> Exception:
    return StreamError(f"not published: {type(error).__name__}: {error}")
