"""The targets, their inputs, and the bound on each.

A target is a module with `seeds` and `parse`. The latter catches the errors that its parser documents, so anything that
it raises is a find. With `DOCUMENT`, an input is a head, an empty line, and a document of that codec.
"""

import lzma
import signal
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path

import msgspec

FINDS = Path(__file__).with_name("finds")
SEEDS = Path(__file__).with_name("seeds")
# Each with the packages whose coverage guides it.
TARGETS = {
    "pgoutput": ["streamfw_postgres", "streamfw"],
    "debezium": ["streamfw"],
    "journal": ["streamfw"],
    "sqs": ["streamfw"],
    "commits": ["streamfw_kafka"],
    "amqp": ["streamfw_rabbit"],
}


class Endless(BaseException):
    """An input has used a thousand times its usual CPU time."""


@contextmanager
def bounded():
    """Limit the CPU time, which does not grow on a busy machine."""

    def expire(*_):
        raise Endless

    before = signal.signal(signal.SIGVTALRM, expire)
    signal.setitimer(signal.ITIMER_VIRTUAL, 5)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, before)


def recorded(name):
    """Return the inputs that `record` has stored."""
    return msgspec.msgpack.decode(lzma.decompress((SEEDS / f"{name}.msgpack.xz").read_bytes()))


def seeds_of(name):
    return list(import_module(f"tests.fuzz.{name}").seeds())
