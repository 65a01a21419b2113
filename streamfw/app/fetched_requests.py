"""Answers an operator's requests about the messages that this process has fetched; see `streamfw.observe.fetched`."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Iterator
from typing import Final

from streamfw.contracts.administration import Removal, discarded_letter
from streamfw.engine.assembly.built_app import Built
from streamfw.engine.runtime.pump import Pump
from streamfw.observe.fetched import MAX_FETCHED_LISTED, FetchedMessage, FetchedReply, FetchedRequest

_CHANGE_TIMEOUT_SECONDS: Final = 3.0  # for the event loop of the pump; less than the dashboard waits


def answer_fetched(built: Built, request: FetchedRequest) -> FetchedReply:
    """Answer a request. Call it in another thread than the app's. A list also works while a handler blocks the loop."""
    pumps = list(_live_pumps(built, request))
    if request.action == "list":
        reply = FetchedReply.joined(_list_messages(pump, request) for pump in pumps)
        reply.senders = [f"{socket.gethostname()} {os.getpid()} {id(built)}"]
        return reply
    return FetchedReply.joined(_change_in_loop(pump, request) for pump in pumps)


def _live_pumps(built: Built, request: FetchedRequest) -> Iterator[Pump]:
    for subscriber in list(built.subscribers):
        pump: Pump | None = subscriber.pump
        queue = subscriber.subscription.name, subscriber.subscription.group
        if pump is None or pump.state != "live" or queue != (request.name, request.group):
            continue
        # A dashboard without the app does not know what the app calls its broker.
        if request.broker == subscriber.broker or not request.broker:
            yield pump


def _list_messages(pump: Pump, request: FetchedRequest) -> FetchedReply:
    fetched = pump.fetched.collect()
    matching_ids = set(map(id, request.wanted.apply([entry.delivery for entry in fetched])))
    matching = [entry for entry in fetched if id(entry.delivery) in matching_ids]
    whole = request.wanted.message_id is not None
    listed = [FetchedMessage.of(*entry, whole=whole) for entry in matching[:MAX_FETCHED_LISTED]]
    return FetchedReply(listed, unlisted=len(matching) - len(listed), searched=len(fetched))


def _change_in_loop(pump: Pump, request: FetchedRequest) -> FetchedReply:
    changed = asyncio.run_coroutine_threadsafe(_change(pump, request), pump.loop)
    try:
        return FetchedReply(changed=changed.result(_CHANGE_TIMEOUT_SECONDS))
    except TimeoutError:
        changed.cancel()
        return FetchedReply(errors=[f"the event loop of process {os.getpid()} is blocked"])


async def _change(pump: Pump, request: FetchedRequest) -> int:
    """Apply the action to the messages with the request's id, and return their number."""
    message_id = request.wanted.message_id
    if message_id is None or pump.state != "live":
        return 0
    if request.action == "retry":
        return pump.fetched.retry_now(message_id)
    letter = discarded_letter() if request.action == "deadletter" else None
    if letter is not None and pump.plan.subscription.dead_letter is None:
        return 0  # the message would be lost, although the operator wants to keep it
    return pump.fetched.remove(Removal(message_id=message_id, letter=letter))
