"""``publish(.., using=connection)`` in memory.

Memory cannot know when a caller commits, so it publishes at once. Only Django tells, by ``on_commit``. A ``TestCase``
never commits, but it strikes the hooks of a rolled back ``atomic()`` off its list. So whenever a savepoint has ended, a
publish counts as committed if its hook is still listed, and only the test's own savepoints are left. When the test is
rolled back, its messages that still wait are removed.

The record of a job is written at once, because its publisher may read it. It is removed when Django discards the hook.
"""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Coroutine, Sequence
from contextlib import suppress
from typing import Any

from streamfw.broker import Connection, UnitOfWork
from streamfw.brokerkit.private.django import TEST_CASES, is_of_test_case
from streamfw.contracts.unique import UniqueMessages
from streamfw.errors import PublishError, Unsupported
from streamfw.jobs.keys import key_of
from streamfw.memory.jobs import JobTable
from streamfw.memory.store import Store
from streamfw.message import Outgoing
from streamfw.outcome import Outcome
from streamfw.util.waiting import run_in


class _Hook:
    """The commit hook of one publish. Its messages are sent once, whoever asks for it."""

    def __init__(
        self, publisher: Connection, loop: asyncio.AbstractEventLoop, caller: Any, messages: Sequence[Outgoing]
    ) -> None:
        self._publisher = publisher
        self._loop = loop
        self.caller = caller
        self.messages = messages

    def __call__(self) -> None:
        if self.messages:
            run_in(self._loop, self.send())

    async def send(self) -> None:
        messages = self.messages
        self.messages = ()
        for error in filter(None, await self._publisher.publish(messages) if messages else ()):
            raise error


class _EndOfSavepoint:
    """Takes the place of ``savepoint_commit`` of one connection, which Django calls after a rollback too."""

    def __init__(self, caller: Any) -> None:
        self._caller = caller
        self._commit = caller.savepoint_commit
        self.told: weakref.WeakSet[Uncommitted] = weakref.WeakSet()

    def __call__(self, savepoint: str) -> None:
        self._commit(savepoint)
        if not _can_roll_back(self._caller):
            for uncommitted in list(self.told):
                uncommitted.after_savepoint(self._caller)


class Uncommitted:
    """The publishes to one broker in the transaction of a ``TestCase``. `loop` is that of `store`."""

    def __init__(self, store: Store, loop: asyncio.AbstractEventLoop) -> None:
        self._store = store
        self._loop = loop
        self._hooks: list[_Hook] = []
        self._ids: dict[tuple[Any, object], set[str]] = {}  # by connection, and the test's block in it

    def note(self, caller: Any, messages: Sequence[Outgoing]) -> None:
        """Follow the test's transaction, in which `messages` are published."""
        if "savepoint_commit" not in vars(caller):
            vars(caller)["savepoint_commit"] = _EndOfSavepoint(caller)
        caller.savepoint_commit.told.add(self)
        block = [one for one in caller.atomic_blocks if is_of_test_case(one)][-1]
        self._ids.setdefault((caller, block), set()).update(one.message_id for one in messages)

    def register(self, hook: _Hook) -> None:
        """Let the commit of its caller call `hook`."""

        def committed() -> None:
            hook()

        vars(committed)["__wrapped__"] = hook
        jobs = self._store.jobs
        new = [key for one in hook.messages if (key := key_of(one.message_id)) not in jobs.rows]
        weakref.finalize(committed, _forget_unless_sent, hook, jobs, new)
        hook.caller.on_commit(committed)
        if in_test_case(hook.caller):
            self._hooks.append(hook)

    def after_savepoint(self, caller: Any) -> None:
        """Send what `caller` has committed, and remove what its ended tests have left. Call it in its thread."""
        ended = [hook for hook in self._hooks if hook.caller is caller]
        for hook in ended:
            self._hooks.remove(hook)
        for hook in _listed(ended):
            hook()
        for connection, block in list(self._ids):
            if connection is caller and block not in caller.atomic_blocks:
                with suppress(RuntimeError):  # the loop is closed
                    self._loop.call_soon_threadsafe(self._remove, self._ids.pop((caller, block)))

    def _remove(self, ids: set[str]) -> None:
        for name, queues in self._store.topics.items():
            waiting = [one for queue in queues.values() for one in queue.waiting_messages()]
            self._store.remove(name, {one.seq for one in waiting if one.message_id in ids})

    async def release(self) -> bool:
        """Send the publishes of blocks that are still open. Return whether there were any."""
        due = _listed(list(self._hooks))
        for hook in due:
            await hook.send()
        return bool(due)

    def discard(self) -> None:
        """Let later calls of the hooks do nothing, because the broker is closed."""
        while self._hooks:
            self._hooks.pop().messages = ()


def _listed(hooks: Sequence[_Hook]) -> list[_Hook]:
    """Return those that are neither sent nor rolled back."""
    callers = {hook.caller for hook in hooks}
    listed = {id(_unwrapped(hook)) for caller in callers for _, hook, _ in list(caller.run_on_commit)}
    return [hook for hook in hooks if hook.messages and id(hook) in listed]


class OfCaller(UnitOfWork, UniqueMessages):
    """Takes the place of a caller's transaction. A unique message is published at once, because its caller needs the
    answer. The same holds for `cancel` and `reschedule`."""

    publishes = True

    def __init__(
        self, publisher: Connection, loop: asyncio.AbstractEventLoop, caller: Any, uncommitted: Uncommitted
    ) -> None:
        self._publisher = publisher
        self._loop = loop
        self._caller = caller
        self._uncommitted = uncommitted

    async def publish(self, messages: Sequence[Outgoing]) -> Sequence[PublishError | None]:
        if asyncio._get_running_loop() is self._loop:
            return await self._publisher.publish(messages)
        if in_test_case(self._caller):
            self._uncommitted.note(self._caller, messages)
        if not _can_roll_back(self._caller) or any(one.unique for one in messages):
            return run_in(self._loop, self._publisher.publish(messages))  # memory is not thread-safe
        self._uncommitted.register(_Hook(self._publisher, self._loop, self._caller, messages))
        return ()

    def _waiting_messages(self) -> UniqueMessages:
        return self

    async def cancel(self, name: str, *, message_id: str | None = None, unique_key: str | None = None) -> bool:
        messages = UniqueMessages.of(self._publisher)
        return await self._in_loop(messages.cancel(name, message_id=message_id, unique_key=unique_key))

    async def reschedule(
        self, name: str, delay: float, *, message_id: str | None = None, unique_key: str | None = None
    ) -> bool:
        messages = UniqueMessages.of(self._publisher)
        return await self._in_loop(messages.reschedule(name, delay, message_id=message_id, unique_key=unique_key))

    async def _in_loop(self, change: Coroutine[Any, Any, bool]) -> bool:
        return await change if asyncio._get_running_loop() is self._loop else run_in(self._loop, change)

    async def finish(self, outcome: Outcome) -> None:
        raise Unsupported("the caller ends its own transaction")


def _forget_unless_sent(hook: _Hook, jobs: JobTable, keys: Sequence[str]) -> None:
    for key in keys if hook.messages else ():
        record = jobs.rows.get(key)
        if record is not None and record.tag is None:  # a set without members would be complete
            jobs.remove(key)


def in_test_case(caller: object) -> bool:
    """Return whether `caller` is a connection of Django in the transaction of a ``TestCase``."""
    return any(is_of_test_case(block) for block in _blocks_of(caller))


def _can_roll_back(caller: object) -> bool:
    """Return whether `caller` is a connection of Django in an ``atomic()`` that can fail apart from a ``TestCase``."""
    own = [block for block in _blocks_of(caller) if not is_of_test_case(block)]
    if in_test_case(caller):
        return any(block.savepoint for block in own)
    return bool(own)


def _blocks_of(caller: Any) -> list[Any]:
    if not hasattr(type(caller), "on_commit"):
        return []
    TEST_CASES.require()
    return list(caller.atomic_blocks)


def _unwrapped(hook: object) -> object:
    while hasattr(hook, "__wrapped__"):
        hook = hook.__wrapped__
    return hook
