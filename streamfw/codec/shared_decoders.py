"""A codec's decoders, each made only once."""

from collections.abc import Callable
from typing import Any

from . import Codec


class SharedDecoders:
    """Wraps a codec, and keeps the decoder of each annotation. Each build has its own, because classes can change."""

    def __init__(self, codec: Codec) -> None:
        self.content_type = codec.content_type
        self._codec = codec
        self._by_text: dict[str, tuple[object, Callable[[bytes], Any]]] = {}

    def decoder(self, annotation: object) -> Callable[[bytes], Any]:
        """Return the decoder of an annotation that is equal to this one, and is also written alike.

        Equality is not enough: ``A | B`` equals ``B | A``, and pydantic prefers the first member that fits. The text is
        not enough either, because two classes can have one name.
        """
        text = repr(annotation)
        if text not in self._by_text or self._by_text[text][0] != annotation:
            self._by_text[text] = (annotation, self._codec.decoder(annotation))
        return self._by_text[text][1]

    def encode(self, value: object) -> bytes:
        return self._codec.encode(value)
