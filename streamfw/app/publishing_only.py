"""Tells the connections of an app without handlers that they can do with few sessions."""

from __future__ import annotations

from streamfw.broker import Connection
from streamfw.config.settings import Settings
from streamfw.contracts.store.few_connections import FewConnections
from streamfw.engine.assembly.built import Built
from streamfw.outbox.relay import Relay


def spare_connections(built: Built, settings: Settings, name: str, connection: Connection) -> None:
    """Call it for a new connection to the broker `name`."""
    if not isinstance(connection, FewConnections):
        return
    if not all(any(isinstance(layer, Relay) for layer in one.using.middleware) for one in built.declared()):
        return
    if any(one.broker == name for one in built.declared()):
        connection.use_few_connections("relaying")
    else:
        connection.use_few_connections("twin" if name == settings.store != built.store else "publishing")
