"""The handler that runs in child processes. A child imports only this module, `conduct` and the ledger."""

import os
import secrets
import time
from contextlib import closing
from types import SimpleNamespace

from streamfw.util import handler_process

from .conduct import fail_if_ill, holds
from .ledger import BAD, Failure, Hopeless, Item, Ledger


async def _identity(app):
    """One function serves all apps of a process, so it asks which one has called it."""
    return app.identity


def _is_alive(pid):
    import psutil  # most children never need it

    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def _note_killed_children(ledger):
    """A child that its replica has killed notes no end. So each call looks which ones are gone before it begins."""
    gone = {one.replica for one in ledger.of("killed") + ledger.of("drained")}
    ended = {one.call for one in ledger.of("end")}
    unended = [one for one in ledger.of("begin") if one.count and one.call not in ended and one.replica not in gone]
    for call in unended:
        if not _is_alive(call.count) and all(one.call != call.call for one in ledger.of("end")):
            ledger.note("end", replica=call.replica, call=call.call, count=call.count)


def in_child(item: Item):
    values, path, replica = handler_process.CALL_PARENT(_identity)
    case = SimpleNamespace(**values)
    with closing(Ledger(path)) as ledger:
        facts = {"replica": replica, "call": secrets.token_hex(4), "count": os.getpid()}
        _note_killed_children(ledger)
        ledger.note("begin", item, **facts)
        began = time.monotonic()
        try:
            fail_if_ill(case, ledger, replica, [item])
            while holds(case, ledger, [item], began) or item.act == "cancel":
                time.sleep(0.05)
            if item.key == BAD:
                error = Hopeless("for good") if ledger.of("give up") else Failure("for now")
                ledger.note("failed", item, text=str(error), **facts)
                raise error
            ledger.note("handled", item, **facts)
        finally:
            ledger.note("end", **facts)
