"""Refuses a transactional handler's ``publishes=`` if its results could never be part of its transaction."""

from collections.abc import Sequence

from streamfw.engine.assembly.built_app import BuiltSubscriber
from streamfw.engine.assembly.findings import Findings
from streamfw.outbox.tracked import Tracked

from .services import Services


def refuse_escaping_results(services: Services, subscribers: Sequence[BuiltSubscriber], findings: Findings) -> None:
    """Record a refusal for each result that goes to another broker, in an app that has no way to store it first."""
    if services.store.name is not None or any(isinstance(layer, Tracked) for layer in services.app.publish_middleware):
        return
    for subscriber in subscribers:
        database = subscriber.transaction.database
        for declaration, _ in subscriber.handlers:
            if database is None or declaration.publishes is None:
                continue
            broker, _ = subscriber.destination_of(declaration.publishes)
            if broker != database and broker in services.brokers and services.outbox.outbox_for(broker) is None:
                findings.refuse(
                    declaration.where,
                    f"its transaction is in {database!r}, but publishes= goes to {broker!r}, so a failed commit would "
                    f"still send the result: pass App(store={database!r}), which needs a database, or remove "
                    "publishes= and publish in after_commit",
                )
