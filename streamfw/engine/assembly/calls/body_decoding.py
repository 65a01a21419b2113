"""Chooses the decoder for the parameter that takes the body."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, TypeAlias, get_args, get_origin

from streamfw.codec import Codec, KeyedDecoder
from streamfw.engine.assembly.parameters.parameter_reader import ParameterReader, may_be_none
from streamfw.engine.assembly.parameters.whole_messages import is_messages, mentions_message
from streamfw.message import Message, Tombstone

DecoderOfSource: TypeAlias = Callable[[Any], Callable[[Any], Any] | None]
"""Returns a source's own decoder for an annotation, or None if the codec decodes the bodies of that source."""


class BodyDecoding(NamedTuple):
    """How one body becomes a value of the type `kind`.

    `decode` is None if there is nothing to decode. `in_child` says that the handler's child process decodes the body.
    """

    decode: Callable[[Any], Any] | None = None
    kind: Any = None
    in_child: bool = False


def body_decoding(reader: ParameterReader, codec: Codec, of_source: DecoderOfSource) -> BodyDecoding:
    """Return the decoding for a handler's body. If its annotation cannot be decoded, report that to `reader`."""
    if reader.body is None:
        return BodyDecoding()
    name, hint = reader.body
    if reader.batch:
        if is_messages(hint):
            return BodyDecoding(kind=Message)
        if get_origin(hint) not in (list, Sequence):
            advice = "; list[Message] has keys and headers" if mentions_message(hint) else ""
            no_list = f"parameter {name!r} takes a batch, so it is a list[...], not {hint!r}{advice}"
            reader.error(reader.foreign_mistake(name, hint) or no_list)
            return BodyDecoding()
        hint = get_args(hint)[0]
    try:
        own = of_source(hint)
        # Like ``bytes``, ``bytes | None`` means the unchanged body.
        is_optional_bytes = may_be_none(hint) and set(get_args(hint)) == {bytes, type(None)}
        decode = own or codec.decoder(bytes if is_optional_bytes else hint)
    except Exception as error:  # msgspec raises TypeError, and a custom codec may raise anything.
        undecodable = f"parameter {name!r}: a body cannot be decoded as {hint!r}: {error}"
        reader.error(reader.foreign_mistake(name, hint) or undecodable)
        return BodyDecoding()
    # A child process has neither the source's decoder nor the message's key.
    child_can_decode = own is None and not reader.batch and not isinstance(decode, KeyedDecoder)
    if may_be_none(hint):
        decode = _tombstone_as_none(decode)
    return BodyDecoding(decode, hint, in_child=child_can_decode and reader.place == "process")


def _tombstone_as_none(decode: Callable[[Any], Any]) -> Callable[[Any], Any]:
    if isinstance(decode, KeyedDecoder):
        return KeyedDecoder(lambda body, key: None if isinstance(body, Tombstone) else decode(body, key))
    return lambda body: None if isinstance(body, Tombstone) else decode(body)
