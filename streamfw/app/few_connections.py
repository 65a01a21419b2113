"""Lets an app without handlers, such as that of a web process, open fewer sessions on its databases."""

from __future__ import annotations

from streamfw.broker import Connection
from streamfw.config.settings import Settings
from streamfw.contracts.store.few_connections import FewConnections
from streamfw.engine.assembly.built_app import Built
from streamfw.outbox.relay import Relay


def reduce_connections_if_no_handlers(built: Built, settings: Settings, name: str, connection: Connection) -> None:
    """Tell a new connection to the broker `name` to use few sessions, if the app has no subscribers but relays."""
    if not isinstance(connection, FewConnections):
        return
    if not all(
        any(isinstance(layer, Relay) for layer in subscriber.using.middleware) for subscriber in built.declared()
    ):
        return
    if any(subscriber.broker == name for subscriber in built.declared()):
        connection.use_few_connections("relaying")
    else:
        connection.use_few_connections("twin" if name == settings.store != built.store else "publishing")
