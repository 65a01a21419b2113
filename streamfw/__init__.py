"""streamfw is an asyncio message framework.

    import msgspec
    from streamfw import App, subscriber

    class Order(msgspec.Struct):
        id: int
        item: str

    @subscriber("orders")
    async def ship(order: Order) -> None:
        print("shipping", order.item)

    app = App(ship)

    if __name__ == "__main__":
        app.run()

Configure the broker with ``STREAMFW_BROKERS__DEFAULT__URL`` or in ``streamfw.toml``.

Errors are in `streamfw.errors`, codecs in `streamfw.codec`. Brokers are written with `streamfw.broker` and
`streamfw.brokerkit`.
"""

import importlib as _importlib
import typing as _typing

if _typing.TYPE_CHECKING:
    from streamfw.brokerkit.shared.options import Shared
    from streamfw.unit_of_work import outside_transaction
    from streamfw.vocabulary.queue_table import QueueTable

    from .app import App
    from .app.subscribing import Subscribed
    from .contracts.broadcasts import Broadcast
    from .contracts.limits import Limit
    from .engine.publishing.publisher import Publisher
    from .engine.publishing.sync_publisher import SyncPublisher
    from .errors import PartialFailure, PublishError, StreamError
    from .message import TOMBSTONE, Headers, Message, MessageBatch, Outgoing
    from .orm.current import current_connection, current_transaction
    from .outcome import Ack, Backoff, DeadLetter, Drop, Outcome, Reject, Retry
    from .vocabulary.declaration import Batch, SharedCommit, subscriber
    from .vocabulary.middleware import Middleware, Next, NextPublish, PublishMiddleware
    from .vocabulary.parameters import Attempt, Borrowed, DeliveryField, Header, LastAttempt, State, UnitConnection
    from .vocabulary.router import Router
    from .vocabulary.schedule_decorators import cron, every
    from .vocabulary.switch import Switch
    from .vocabulary.template import Template

__version__ = "0.12.0.dev0"  # the build reads the version of the package from this line

__all__ = [
    "TOMBSTONE",
    "Ack",
    "App",
    "Attempt",
    "Backoff",
    "Batch",
    "Borrowed",
    "Broadcast",
    "DeadLetter",
    "DeliveryField",
    "Drop",
    "Header",
    "Headers",
    "LastAttempt",
    "Limit",
    "Message",
    "MessageBatch",
    "Middleware",
    "Next",
    "NextPublish",
    "Outcome",
    "Outgoing",
    "PartialFailure",
    "PublishError",
    "PublishMiddleware",
    "Publisher",
    "QueueTable",
    "Reject",
    "Retry",
    "Router",
    "Shared",
    "SharedCommit",
    "State",
    "StreamError",
    "Subscribed",
    "Switch",
    "SyncPublisher",
    "Template",
    "UnitConnection",
    "cron",
    "current_connection",
    "current_transaction",
    "every",
    "outside_transaction",
    "subscriber",
]

# The public names of each module, separated by spaces. A module is imported only when one of its names is first used,
# because the command line and the back ends need only a few of them.
_NAMES_BY_MODULE = {
    "app": "App",
    "app.subscribing": "Subscribed",
    "errors": "PartialFailure PublishError StreamError",
    "message": "TOMBSTONE Headers Message MessageBatch Outgoing",
    "vocabulary.middleware": "Middleware Next NextPublish PublishMiddleware",
    "outcome": "Ack Backoff DeadLetter Drop Outcome Reject Retry",
    "vocabulary.parameters": "Attempt Borrowed DeliveryField Header LastAttempt State UnitConnection",
    "engine.publishing.publisher": "Publisher",
    "engine.publishing.sync_publisher": "SyncPublisher",
    "vocabulary.router": "Router",
    "vocabulary.switch": "Switch",
    "vocabulary.template": "Template",
    "orm.current": "current_connection current_transaction",
    "unit_of_work": "outside_transaction",
    "vocabulary.declaration": "Batch SharedCommit subscriber",
    "contracts.broadcasts": "Broadcast",
    "contracts.limits": "Limit",
    "brokerkit.shared.options": "Shared",
    "vocabulary.queue_table": "QueueTable",
    "vocabulary.schedule_decorators": "cron every",
}
_MODULE_BY_NAME = {name: module for module, names in _NAMES_BY_MODULE.items() for name in names.split()}


def _import_lazily(name: str) -> _typing.Any:
    """Import a public name at its first use, and cache it in this module."""
    module = _MODULE_BY_NAME.get(name)
    if module is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = getattr(_importlib.import_module(f"{__name__}.{module}"), name)
    globals()[name] = value
    return value


if not _typing.TYPE_CHECKING:  # hidden from type checkers, which would otherwise accept any misspelt import
    __getattr__ = _import_lazily


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
