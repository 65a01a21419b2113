"""The names, attributes and tags of queues: defaults and validation."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Annotated, Final, Literal

import msgspec

from .contracts import StoredQueue
from .errors import SqsError, invalid, shown

MIB: Final = 1 << 20
LONGEST_LEASE: Final = 43_200
KEEP: Final = "MessageRetentionPeriod"
is_label: Final = re.compile(r"[\w-]{1,80}", re.ASCII).fullmatch
is_name: Final = re.compile(r"[\w-]{1,80}|[\w-]{1,75}\.fifo", re.ASCII).fullmatch
_ARN: Final = re.compile(r"arn:[\w-]+:sqs:[\w-]*:\w*:([\w.-]+)", re.ASCII)

_RANGES: Final = {
    "DelaySeconds": (0, 900),
    "MaximumMessageSize": (1024, MIB),
    KEEP: (60, 1_209_600),
    "ReceiveMessageWaitTimeSeconds": (0, 20),
    "VisibilityTimeout": (0, LONGEST_LEASE),
    "KmsDataKeyReusePeriodSeconds": (60, 86_400),
}
_CHOICES: Final = {
    "FifoQueue": ("true", "false"),
    "ContentBasedDeduplication": ("true", "false"),
    "SqsManagedSseEnabled": ("true", "false"),
    "DeduplicationScope": ("queue", "messageGroup"),
    "FifoThroughputLimit": ("perQueue", "perMessageGroupId"),
}
_TEXTS: Final = ("Policy", "RedrivePolicy", "RedriveAllowPolicy", "KmsMasterKeyId")
SETTABLE: Final = frozenset({*_RANGES, *_CHOICES, *_TEXTS})
DEFAULTS: Final = {
    "DelaySeconds": "0",
    "MaximumMessageSize": str(MIB),
    "ReceiveMessageWaitTimeSeconds": "0",
    "VisibilityTimeout": "30",
    "SqsManagedSseEnabled": "false",
}
FIFO_DEFAULTS: Final = {
    "FifoQueue": "true",
    "ContentBasedDeduplication": "false",
    "DeduplicationScope": "queue",
    "FifoThroughputLimit": "perQueue",
}


class _Redrive(msgspec.Struct, rename="camel", forbid_unknown_fields=True):
    dead_letter_target_arn: str
    max_receive_count: Annotated[int, msgspec.Meta(ge=1, le=1000)] = 10


class _Allowed(msgspec.Struct, rename="camel", forbid_unknown_fields=True, omit_defaults=True):
    redrive_permission: Literal["allowAll", "denyAll", "byQueue"]
    source_queue_arns: Annotated[list[str], msgspec.Meta(max_length=10)] | None = None

    def __post_init__(self) -> None:
        self.source_queue_arns = self.source_queue_arns or None
        if (self.redrive_permission == "byQueue") != bool(self.source_queue_arns):
            raise ValueError("sourceQueueArns is needed with byQueue, and only with it")


class _Policy(msgspec.Struct, rename="pascal"):
    statement: list[dict[str, object]] | dict[str, object] = []


def name_in(parameter: str, arn: str) -> str:
    """Return the queue of an ARN. Its region and account are ignored."""
    if found := _ARN.fullmatch(arn):
        return found[1]
    raise invalid(parameter, arn, "The ARN of a queue is needed, as in arn:aws:sqs:us-east-1:000000000000:jobs")


def unknown(name: str, hint: str = "") -> SqsError:
    """Return the error for a wrong name of an attribute."""
    return SqsError("InvalidAttributeName", f"Unknown Attribute {shown(name)}.{hint}")


def _wrong(name: str, reason: object) -> SqsError:
    return SqsError("InvalidAttributeValue", f"Invalid value for the parameter {name}. Reason: {reason}.")


def checked(given: Mapping[str, str], fifo: bool) -> dict[str, str]:
    """Return attributes in their normal form. An empty value removes an attribute."""
    found = {}
    for name, value in given.items():
        if name not in SETTABLE:
            raise unknown(name)
        if name in FIFO_DEFAULTS and not fifo:
            raise unknown(name, " Only FIFO queues have it.")
        found[name] = _normal(name, value)
    if found.get("FifoQueue") == "false":
        raise _wrong("FifoQueue", "The type of a queue cannot be changed")
    return found


def _normal(name: str, value: str) -> str:
    if name in _RANGES:
        least, most = _RANGES[name]
        if not (re.fullmatch(r"[0-9]{1,10}", value) and least <= int(value) <= most):
            raise _wrong(name, f"{shown(value)} is not a whole number from {least} to {most}")
        return str(int(value))
    if name in _CHOICES:
        for choice in _CHOICES[name]:
            if choice.lower() == value.lower():
                return choice
        raise _wrong(name, f"{shown(value)} is neither {' nor '.join(_CHOICES[name])}")
    if len(value) > 20_480:
        raise _wrong(name, "It is longer than 20,480 characters")
    if not value or name == "KmsMasterKeyId":
        return value
    try:
        if name == "Policy":
            statements(value)
            return msgspec.json.encode(msgspec.json.decode(value)).decode()
        if name == "RedriveAllowPolicy":
            allowed = msgspec.json.decode(value, type=_Allowed)
            for arn in allowed.source_queue_arns or ():
                name_in(name, arn)
            return msgspec.json.encode(allowed).decode()
        redrive = msgspec.json.decode(value, type=_Redrive, strict=False)
        name_in(name, redrive.dead_letter_target_arn)
        return msgspec.json.encode(redrive).decode()
    except (msgspec.DecodeError, RecursionError) as error:
        raise (_wrong(name, error) if name == "Policy" else invalid(name, value, str(error))) from None


def merged(old: dict[str, str], changes: dict[str, str]) -> dict[str, str]:
    """Return the attributes to store. The retention belongs to the log."""
    new = {name: value for name, value in (old | changes).items() if value and name != KEEP}
    if new.get("FifoThroughputLimit") == "perMessageGroupId" and new["DeduplicationScope"] != "messageGroup":
        raise _wrong("FifoThroughputLimit", "perMessageGroupId needs the DeduplicationScope messageGroup")
    if changes.get("KmsMasterKeyId") and changes.get("SqsManagedSseEnabled") == "true":
        raise _wrong("SqsManagedSseEnabled", "A queue has either this or a KmsMasterKeyId")
    return new


def of(queue: StoredQueue) -> dict[str, str]:
    """Return the settable attributes of a queue."""
    return queue.definition.attributes | {KEEP: str(int(min(queue.keep, _RANGES[KEEP][1])))}


def statements(policy: str) -> list[dict[str, object]]:
    """Return the statements of a policy."""
    found = msgspec.json.decode(policy, type=_Policy).statement
    return found if isinstance(found, list) else [found]


def takes_letters(target: StoredQueue, source: str) -> bool:
    """Return True if a queue may be the dead-letter queue of `source`."""
    if not (policy := target.definition.attributes.get("RedriveAllowPolicy")):
        return True
    allowed = msgspec.json.decode(policy, type=_Allowed)
    return allowed.redrive_permission == "allowAll" or any(
        arn.endswith(f":{source}") for arn in allowed.source_queue_arns or ()
    )


def checked_tags(tags: dict[str, str]) -> dict[str, str]:
    """Return all tags of a queue, or raise."""
    if len(tags) > 50:
        raise invalid("Tags", len(tags), "A queue has at most 50 tags")
    for key, value in tags.items():
        if not 1 <= len(key) <= 128 or len(value) > 256 or key.lower().startswith("aws:"):
            raise invalid("Tags", key, "A key has 1 to 128 characters and no prefix aws:, and a value at most 256")
    return tags
