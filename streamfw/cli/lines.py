"""Streams JSON Lines from a file or a pipe, in UTF-8 or UTF-16 and with any line ends."""

from __future__ import annotations

import asyncio
import codecs
import io
from collections.abc import AsyncIterator, Callable
from typing import BinaryIO, Final

import msgspec

from streamfw.errors import CommandError
from streamfw.util.daemon_thread import in_daemon_thread

_CHUNK: Final = 256 * 1024
_validate: Final = msgspec.json.Decoder(msgspec.Raw).decode


class BadLine(CommandError):
    """A line cannot be a message. All lines before it were yielded."""

    def __init__(self, number: int, why: str) -> None:
        super().__init__(f"line {number} {why}")
        self.number = number


async def json_lines(
    file: BinaryIO, first: int, longest: int, advance: Callable[[int], None]
) -> AsyncIterator[list[tuple[int, bytes]]]:
    """Yield the lines that have arrived, with their numbers, from line `first` on and without blank ones.

    `longest`: bytes of a line. `advance` is called with each number of bytes read. Raises `BadLine`.
    """
    number = 0
    rest = bytearray()
    async for data in _as_utf8(file, advance):
        *lines, tail = data.split(b"\n")
        if lines:
            lines[0] = bytes(rest) + lines[0]
            rest = bytearray()
        rest += tail
        if number + len(lines) + 1 < first:
            rest.clear()
        found: list[tuple[int, bytes]] = []
        for line in [*lines, bytes(rest)] if len(rest) > longest else lines:
            number += 1
            body = line if len(line) > longest else line.removeprefix(codecs.BOM_UTF8).strip()
            if number < first or not body:
                continue
            if why := _mistake(body, longest):
                yield found
                raise BadLine(number, why)
            found.append((number, body))
        yield found


def _mistake(body: bytes, longest: int) -> str | None:
    if len(body) > longest:
        return f"is longer than {longest:,} bytes, the broker's max_body"
    try:
        _validate(body.decode())
    except UnicodeDecodeError:
        return "is not UTF-8; convert or decompress the file"
    except RecursionError:
        return "is nested too deeply"
    except msgspec.DecodeError as error:
        if body.endswith((b"[", b"{", b",")):
            return "is a part of a JSON value; `jq -c .` writes a value in one line, `jq -c '.[]'` each of an array"
        return f"is not one JSON value ({error})"
    return None


async def _as_utf8(file: BinaryIO, advance: Callable[[int], None]) -> AsyncIterator[bytes]:
    """Yield the content in chunks, with "\\n" behind each line. Invalid text stays invalid."""
    data = await _read(file)
    if len(data) == 1:
        data += await _read(file)
    wide = data[:2] in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)  # from PowerShell's ">"
    errors = "surrogatepass" if wide else "surrogateescape"
    decoder = codecs.getincrementaldecoder("utf-16" if wide else "utf-8-sig")(errors)
    text = io.IncrementalNewlineDecoder(decoder, translate=True)
    while data:
        yield text.decode(data).encode(errors=errors)
        advance(len(data))
        data = await _read(file)
    yield b"\xff\n" if decoder.getstate()[0] else b"\n"  # it may end inside a character


async def _read(file: BinaryIO) -> bytes:
    """Read in a thread, so that heartbeats continue while a pipe is quiet. An executor would delay Ctrl-C."""
    try:
        return await asyncio.wrap_future(in_daemon_thread(lambda: file.read(_CHUNK)))
    except (OSError, ValueError) as error:
        raise CommandError(f"the input cannot be read: {error}") from None
