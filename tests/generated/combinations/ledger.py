"""The record of one case, which is the ledger of the conformance kit.

The `act` of an item: its handler waits ("hold", or "fill" for a limit), a copy may follow at once ("twice"), or a value
of `commits`. It expires before its first attempt ("stale"), or is cancelled while it runs ("cancel").

The `kind` of an entry is one of these:

- of publishers: publishing, committing, committed, undone, kept (a unique message was waiting), id, set
- of handlers: begin, handled, failed, ill and end, which share a `call`; acted, misnamed, rolled back, merged,
  attempt (the number of a delivery of the `UNSEEN`
  message `text`)
- of replicas: blocked, unblocked, paused, resumed
- of providers: provided, cleaned up
- of the scenario: released, give up, cancelled, saturated, finished, over
- of its history: starting, subscribed, stopping, drained, killed, pause, resume, away, back, recovered, and
  settling and settled, between which the replicas have had time to store the outcomes that they had; lacking (on
  the server after a failover), and left (unhandled while a replica was cut off)
- of mishaps: stuck, crashed, traceback
- observations: effect, dead, record, health, asked (all replicas), status, log, rows, and stalled (this machine,
  for `count` milliseconds)
"""

import logging
from contextvars import ContextVar

from streamfw.testing.conformance._ledger import MAIN_GROUP as MAIN_GROUP
from streamfw.testing.conformance._ledger import OTHER_GROUP as OTHER_GROUP
from streamfw.testing.conformance._ledger import Item as Item
from streamfw.testing.conformance._ledger import Ledger as Ledger

LATE = "late"  # the group of the lagging neighbour. MAIN is that of the service, and OTHER that of another app
BAD = "bad"  # the key that always fails
UNSEEN = "unseen"  # the act of an item whose claim gets no answer
PEER = "peer"  # the unequal replica
OLD, NEW, BACK = "old", "new", "back"  # the configurations: before the case's change, after it, and after a move back

# The timers, scaled down, in seconds.
SHORT, LONG = 3.0, 600.0  # leases that the scenario lets end, and those that no load may end
BLIP = 0.8 * SHORT
BRIEF = 0.6 * SHORT  # a silent outage, and a refusal
TIMEOUT = 3.0  # of the servers
DRAIN, REBALANCE = 2.0, 1.0  # where handlers are slow
SLOW = 4.6  # such a handler
STALL = 4.0  # until an idle worker beside a due message fails health


class Failure(Exception):
    pass


class Hopeless(Exception):
    pass


CURRENT = ContextVar("ledger", default=None)
REPLICA = ContextVar("replica", default="")


class LogToLedger(logging.Handler):
    """Writes each log line into the ledger of the case whose task has caused it."""

    def emit(self, record):
        if ledger := CURRENT.get():
            ledger.note("log", text=self.format(record), replica=REPLICA.get(), count=record.levelno)

    def install(self):
        logging.getLogger().addHandler(self)
        logging.getLogger("streamfw").setLevel(logging.INFO)
