"""Generates the function that calls a handler for one message or batch.

The function decodes the body, finds the other arguments and returns the handler's own coroutine. It is a plain
function, so it adds no coroutine. It is generated, because a loop over the parameters costs five times as much.
"""

from __future__ import annotations

import linecache
from collections.abc import Callable
from typing import Any

from streamfw.codec import KeyedDecoder, undecoded, without_bom
from streamfw.engine.assembly.parameters.parameter_reader import BODY, ParameterReader
from streamfw.errors import ArgumentError
from streamfw.message import Headers
from streamfw.vocabulary.middleware import Call

from .body_decoding import BodyDecoding


def generate_call(reader: ParameterReader, body: BodyDecoding, *, by_keyword: bool, answers: bool) -> Call:
    """Generate the call. Its global variables are `reader.names`.

    - `by_keyword`: pass all arguments as keywords.
    - `answers`: reply to the messages that ask for a reply. The global ``_answer`` must be set before the first call.
    """
    lines = ["def call(message):"]
    arguments = reader.arguments
    if reader.batch:
        values = "message.values"
        if body.decode is None and reader.place == "process":  # The values are the messages themselves.
            values = f"[_plain(one) for one in {values}]"
        arguments = {name: values if source == BODY else source for name, source in arguments.items()}
    elif body.in_child:
        lines.append(f"    {BODY} = message.body")
    elif body.decode is not None:
        lines += _decoding_lines(reader, body.decode)
    if reader.headers:
        lines += _header_lines(reader)
    if reader.injected:
        reader.define("_inject", reader.injected.compose())
        filled = [f"{name}={source}" for name, source in arguments.items()]
        running = f"_inject(message, _handler, dict({', '.join(filled)}))"
    else:
        # Keywords cost a fifth more than positions. Positions are safe, because every parameter gets an argument.
        keywords = arguments if by_keyword else reader.keyword_only
        filled = [f"{name}={source}" if name in keywords else source for name, source in arguments.items()]
        running = f"_handler({', '.join(filled)})"
    if answers:
        lines += ["    if message.may_ask:", f"        return _answer(message, {running})"]
    lines.append(f"    return {running}")
    text = "\n".join(lines) + "\n"
    filename = f"<call of {reader.where}>"
    linecache.cache[filename] = (len(text), None, text.splitlines(True), filename)  # Tracebacks then show the lines.
    exec(compile(text, filename, "exec"), reader.names)
    call: Call = reader.names["call"]
    return call


def _decoding_lines(reader: ParameterReader, decode: Callable[[Any], Any]) -> list[str]:
    reader.define("_decode", decode)
    reader.define("_without_bom", without_bom)
    reader.define("_undecoded", undecoded)
    key = ", message.key" if isinstance(decode, KeyedDecoder) else ""
    return [
        "    try:",
        f"        {BODY} = _decode(message.body{key})",
        "    except Exception as first:",
        "        try:",
        f"            {BODY} = _without_bom(first, _decode, message.body{key})",
        "        except Exception as error:",
        "            raise _undecoded(error, message.body) from error",
    ]


def _header_lines(reader: ParameterReader) -> list[str]:
    reader.define("_Headers", Headers)
    reader.define("_argument", _argument_error)
    return [
        "    try:",
        "        _headers = message.raw_headers",
        "        if type(_headers) is not _Headers:",
        "            _headers = message.headers",
        *(f"        {variable} = {getter}(_headers)" for variable, getter in reader.headers.items()),
        "    except Exception as error:",
        "        raise _argument(error) from error",
    ]


def _argument_error(error: Exception) -> ArgumentError:
    return error if isinstance(error, ArgumentError) else ArgumentError(str(error)[:1024])
