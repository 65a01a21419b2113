"""Makes the decoder for a handler's body. The build and a handler's child process both use it, so that they agree."""

from collections.abc import Callable
from types import NoneType
from typing import Any, get_args

from streamfw.codec import Codec, KeyedDecoder
from streamfw.codec.type_hints import split_markers, union_members
from streamfw.message import Tombstone


def body_decoder(hint: Any, codec: Codec, source_decoder: Callable[[Any], Any] | None = None) -> Callable[[Any], Any]:
    """Return the function that decodes a body as `hint`. A source's own decoder replaces that of the codec.

    If `hint` allows None, a tombstone gives None. Raises what `Codec.decoder` raises.
    """
    if NoneType not in union_members(split_markers(hint)[0]):
        return source_decoder or codec.decoder(hint)
    # Like ``bytes``, ``bytes | None`` means the unchanged body.
    decode = source_decoder or codec.decoder(bytes if set(get_args(hint)) == {bytes, NoneType} else hint)
    if isinstance(decode, KeyedDecoder):
        return KeyedDecoder(lambda body, key: None if isinstance(body, Tombstone) else decode(body, key))
    return lambda body: None if isinstance(body, Tombstone) else decode(body)
