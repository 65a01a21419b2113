"""Recognises the bytes that schema registries put before a body, for error messages.

A producer that uses Avro or a schema registry puts a short binary header, the framing, before each body. A plain JSON
codec fails on it with an obscure error. `framing_of` lets that error name the likely cause.
"""

from uuid import UUID


def framing_of(body: object) -> str | None:
    """Return a description of the framing that a body seems to have, with the id of its schema, or None."""
    if not isinstance(body, bytes):
        return None
    # Confluent: the magic byte 0, then a schema id of four bytes, big-endian. Ids count from 1, so the first byte of
    # the id is 0 in practice too.
    if len(body) >= 5 and body[:2] == b"\0\0":
        return f"Confluent's schema registry (schema id {int.from_bytes(body[1:5])})"
    # Glue: the version 3, the compression (0 for none, 5 for zlib), then a UUID of 16 bytes.
    if len(body) >= 18 and body[:2] in (b"\3\0", b"\3\5"):
        return f"the AWS Glue schema registry (schema version {UUID(bytes=body[2:18])})"
    # Avro's single-object encoding: the marker C3 01, then a fingerprint of 8 bytes.
    if len(body) >= 10 and body[:2] == b"\xc3\1":
        return f"a single Avro object (schema fingerprint {body[2:10].hex()})"
    return None
