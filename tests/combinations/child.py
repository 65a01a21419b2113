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


def in_child(item: Item):
    values, path, replica = handler_process.PARENT(_identity)
    case = SimpleNamespace(**values)
    with closing(Ledger(path)) as ledger:
        facts = {"replica": replica, "call": secrets.token_hex(4), "count": os.getpid()}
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
