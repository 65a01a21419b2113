"""Recognises the bytes that schema registries put before a body, for error messages."""

from __future__ import annotations

from uuid import UUID


def framing_of(body: object) -> str | None:
    """Name the framing that a body seems to have, with its schema."""
    if not isinstance(body, bytes):
        return None
    if len(body) >= 5 and body[:2] == b"\0\0":  # a zero, and an id of four bytes that counts from 1
        return f"Confluent's schema registry (schema id {int.from_bytes(body[1:5])})"
    if len(body) >= 18 and body[:2] in (b"\3\0", b"\3\5"):  # version, compression, UUID
        return f"the AWS Glue schema registry (schema version {UUID(bytes=body[2:18])})"
    if len(body) >= 10 and body[:2] == b"\xc3\1":
        return f"a single Avro object (schema fingerprint {body[2:10].hex()})"
    return None
