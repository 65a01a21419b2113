"""The operations on queues, their tags and their policies."""

from __future__ import annotations

import logging
import re
import secrets
from collections.abc import Mapping
from functools import cache
from typing import Final

import msgspec

from . import attributes, shapes
from .attributes import KEEP
from .contracts import Definition, StoredQueue
from .errors import SqsError, invalid, missing, no_queue, ranged
from .queues import Call

log = logging.getLogger("streamfw.sqs")

_COUNTS: Final = tuple(f"ApproximateNumberOfMessages{kind}" for kind in ("", "NotVisible", "Delayed"))


async def create_queue(call: Call, request: shapes.Create) -> object:
    name = request.queue_name
    catalog = call.queues.catalog
    cooldown = call.queues.options.cooldown
    fifo = name.endswith(".fifo")
    if not attributes.is_name(name):
        raise invalid("QueueName", name, "A name has 1 to 80 letters, digits, '-' or '_', and may end in .fifo")
    if fifo != (request.attributes.get("FifoQueue", "").lower() == "true"):
        raise invalid("QueueName", name, "A FIFO queue needs both the suffix .fifo and the attribute FifoQueue=true")
    given = attributes.checked(request.attributes, fifo)
    tags = attributes.checked_tags(request.tags)
    if (stored := await catalog.get(name)) is None:
        defaults = attributes.DEFAULTS | (attributes.FIFO_DEFAULTS if fifo else {})
        definition = Definition(secrets.token_bytes(16), attributes.merged(defaults, given), tags)
        await _check_target(call, name, fifo, given)
        await catalog.create(name, definition, int(given[KEEP]) if KEEP in given else None, cooldown)
        if (stored := await catalog.get(name)) is None:
            text = f"You must wait {cooldown:g} seconds after deleting a queue before you can create it again."
            raise SqsError("QueueDeletedRecently", text)
    present = attributes.of(stored)
    if other := [key for key, value in given.items() if present.get(key, "") != value]:
        text = f"A queue already exists with the same name and a different value for attribute {other[0]}."
        raise SqsError("QueueNameExists", text)
    _warn_about(given)
    return {"QueueUrl": call.url(name)}


async def _check_target(call: Call, name: str, fifo: bool, given: Mapping[str, str]) -> None:
    if not (policy := given.get("RedrivePolicy")):
        return
    arn = msgspec.json.decode(policy)["deadLetterTargetArn"]
    target = await call.queues.find(attributes.name_in("RedrivePolicy", arn), fresh=True)
    if target is None:
        raise invalid("RedrivePolicy", arn, "Dead letter target does not exist")
    if target.fifo != fifo:
        raise invalid("RedrivePolicy", arn, "The dead-letter queue must be of the same type")
    if not attributes.takes_letters(target.stored, name):
        raise invalid("RedrivePolicy", arn, "The RedriveAllowPolicy of the dead-letter queue excludes this queue")


def _warn_about(given: Mapping[str, str]) -> None:
    for name in ("Policy", "KmsMasterKeyId", "SqsManagedSseEnabled"):
        if given.get(name, "") not in ("", "false"):
            _warn_once(name)


@cache
def _warn_once(name: str) -> None:
    log.warning("a queue's %s is stored but has no effect: each key may do everything, and nothing is encrypted", name)


async def delete_queue(call: Call, request: shapes.OfQueue) -> object:
    queue = await call.queues.at(request.queue_url, fresh=True)
    await queue.stored.delete()
    await call.queues.find(queue.name, fresh=True)
    return {}


async def purge_queue(call: Call, request: shapes.OfQueue) -> object:
    queue = await call.queues.at(request.queue_url, fresh=True)
    cooldown = call.queues.options.cooldown
    if 0 <= queue.stored.now - queue.stored.definition.purged < cooldown:
        text = f"Only one PurgeQueue operation on {queue.name} is allowed every {cooldown:g} seconds."
        raise SqsError("PurgeQueueInProgress", text, 403)

    def note(stored: StoredQueue) -> None:
        stored.definition.purged = stored.now

    await (await queue.reader()).seek("latest")
    await queue.stored.purge()
    await call.queues.change(queue.name, note)  # last, so that a failed purge can be repeated
    return {}


async def get_queue_url(call: Call, request: shapes.Named) -> object:
    if await call.queues.find(request.queue_name, fresh=True) is None:
        raise no_queue(request.queue_name)
    return {"QueueUrl": call.url(request.queue_name)}


async def list_queues(call: Call, request: shapes.Listing) -> object:
    return await _page(call, request, "QueueUrls", None)


async def list_dead_letter_source_queues(call: Call, request: shapes.Listing) -> object:
    queue = await call.queues.at(request.queue_url, fresh=True)
    return {"queueUrls": [], **await _page(call, request, "queueUrls", queue.name)}


async def _page(call: Call, request: shapes.Listing, field: str, dead_letter: str | None) -> dict[str, object]:
    limit = ranged("MaxResults", request.max_results, 1, 1000, 1000)
    after = request.next_token or ""
    if after and not attributes.is_name(after):
        raise invalid("NextToken", after, "It is not from an earlier answer")
    if not request.queue_name_prefix.isprintable():
        return {}
    names = await call.queues.catalog.names(request.queue_name_prefix, after, limit + 1, dead_letter=dead_letter)
    page: dict[str, object] = {field: [call.url(name) for name in names[:limit]]} if names else {}
    if len(names) > limit and request.max_results:
        page["NextToken"] = names[limit - 1]
    return page


async def get_queue_attributes(call: Call, request: shapes.GetAttributes) -> object:
    queue = await call.queues.at(request.queue_url, fresh=True)
    wanted = set(request.attribute_names)
    stored = queue.stored
    found = attributes.of(stored) | {
        "QueueArn": call.queues.options.arn(queue.name),
        "CreatedTimestamp": str(int(stored.created)),
        "LastModifiedTimestamp": str(int(stored.definition.modified or stored.created)),
    }
    if wrong := wanted - {"All", *_COUNTS, *attributes.SETTABLE, *found}:
        raise attributes.unknown(min(wrong))
    if wanted & {"All", *_COUNTS}:
        status = await queue.status()
        found.update(zip(_COUNTS, map(str, (status.waiting, status.in_work, status.delayed)), strict=True))
    found = {name: value for name, value in found.items() if "All" in wanted or name in wanted}
    return {"Attributes": found} if found else {}


async def set_queue_attributes(call: Call, request: shapes.SetAttributes) -> object:
    queue = await call.queues.at(request.queue_url, fresh=True)
    given = attributes.checked(request.attributes, queue.fifo)
    await _check_target(call, queue.name, queue.fifo, given)
    keep = int(given[KEEP]) if KEEP in given else None
    await call.queues.change(queue.name, lambda stored: _set(stored, given), keep)
    return {}


def _set(stored: StoredQueue, given: dict[str, str]) -> None:
    stored.definition.attributes = attributes.merged(stored.definition.attributes, given)
    stored.definition.modified = stored.now
    _warn_about(given)


async def tag_queue(call: Call, request: shapes.Tag) -> object:
    def tag(stored: StoredQueue) -> None:
        stored.definition.tags = attributes.checked_tags(stored.definition.tags | request.tags)

    await call.queues.change(request.queue_url, tag)
    return {}


async def untag_queue(call: Call, request: shapes.Untag) -> object:
    def untag(stored: StoredQueue) -> None:
        for key in request.tag_keys:
            stored.definition.tags.pop(key, None)

    await call.queues.change(request.queue_url, untag)
    return {}


async def list_queue_tags(call: Call, request: shapes.OfQueue) -> object:
    tags = (await call.queues.at(request.queue_url, fresh=True)).stored.definition.tags
    return {"Tags": tags} if tags else {}


async def add_permission(call: Call, request: shapes.Permission) -> object:
    if not attributes.is_label(request.label):
        raise invalid("Label", request.label, "A label has 1 to 80 letters, digits, '-' or '_'")
    if len(request.actions) > 7:
        raise SqsError("OverLimit", f"{len(request.actions)} Actions were found, and at most 7 are allowed.")
    accounts = _listed("AWSAccountIds", request.accounts, r"[0-9]{12}", "arn:aws:iam::{}:root")
    actions = _listed("Actions", request.actions, r"\*|[A-Z][A-Za-z]+", "SQS:{}")
    statement = {"Sid": request.label, "Effect": "Allow", "Principal": {"AWS": accounts}, "Action": actions}
    return await _change_policy(call, request, statement)


def _listed(parameter: str, values: list[str], pattern: str, form: str) -> object:
    if not values:
        raise missing(parameter)
    for value in values:
        if not re.fullmatch(pattern, value):
            raise invalid(parameter, value, f"It must match {pattern}")
    return [form.format(value) for value in values] if len(values) > 1 else form.format(values[0])


async def remove_permission(call: Call, request: shapes.Labelled) -> object:
    return await _change_policy(call, request, None)


async def _change_policy(call: Call, request: shapes.Labelled, added: Mapping[str, object] | None) -> object:
    def edit(stored: StoredQueue) -> None:
        arn = call.queues.options.arn(stored.name)
        old = stored.definition.attributes.get("Policy", "{}")
        before = attributes.statements(old)
        after = [one for one in before if one.get("Sid") != request.label]
        if (before == after) != bool(added):
            raise invalid("Label", request.label, "Already exists" if added else "The policy has no such label")
        if added:
            after.append({**added, "Resource": arn})
        policy = {"Version": "2012-10-17", "Id": f"{arn}/SQSDefaultPolicy", **msgspec.json.decode(old)}
        text = msgspec.json.encode(policy | {"Statement": after}).decode() if after else ""
        _set(stored, attributes.checked({"Policy": text}, stored.definition.fifo))

    await call.queues.change(request.queue_url, edit)
    return {}
