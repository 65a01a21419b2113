"""Debezium's events. The head selects the type of all fields and a declaration, and has the message's key."""

import datetime as dt
import json
import uuid
from contextlib import suppress
from decimal import Decimal
from typing import Any

import msgspec

from streamfw.change import Change
from streamfw.debezium import DebeziumEnvelope

DOCUMENT = msgspec.json
FIELDS = [Any, str, int, float, Decimal, bytes, bool, dt.datetime, dt.date, dt.time, dt.timedelta, uuid.UUID]
FIELDS += [dict[str, Any], list[Decimal | None], list[dt.datetime | None]]
DECLARED = [None, None, "numeric(12,2)", "numeric", "timestamp(3)", "timestamptz", "time(3)", "date", "interval"]
DECLARED += ["json", "bit(17)", "hex", "bytea", "text"]


def seeds():
    from tests.features.debezium.oracle import recorded

    for topic, records in recorded().items():
        for record in records[:3] if topic.startswith(("plain", "schema")) else ():
            event = json.loads(record["value"] or "{}")
            for number, column in enumerate(event.get("payload", event).get("after") or [None]):
                head = bytes([number % 10 + 30, 14]) + (record["key"] or "").encode()[:300]
                yield head + b"\n\n" + json.dumps(_only(event, column), separators=(",", ":")).encode()


def _only(event, column):
    """Reduce an event to one column, which is named ``v``."""
    if "payload" in event:
        (after,) = [one for one in event["schema"]["fields"] if one["field"] == "after"]
        fields = [one | {"field": "v"} for one in after["fields"] if one["field"] == column]
        return {"schema": {"fields": [after | {"fields": fields}]}, "payload": _only(event["payload"], column)}
    rows = {part: event[part] and {"v": event[part].get(column)} for part in ("before", "after") if part in event}
    source = {name: event.get("source", {}).get(name) for name in ("schema", "table", "ts_us", "lsn", "txId")}
    return {"op": event.get("op"), "source": source, **rows}


def parse(data):
    head, _, body = data.partition(b"\n\n")
    field, declared = head.ljust(2)[:2]
    kind = DECLARED[declared % len(DECLARED)]
    row = dict[str, FIELDS[field % len(FIELDS)] | None]
    decode = DebeziumEnvelope(columns=kind and {"v": kind}).decoder(Change[row])
    with suppress(ValueError, msgspec.DecodeError):
        decode(body, head[2:].decode(errors="surrogateescape") or None)
