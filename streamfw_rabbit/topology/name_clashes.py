"""Warns if an exchange and a queue have the same name, so that messages may not go where the user expects.

streamfw publishes to the exchange of a name, and to the queue of that name only if there is no such exchange. Other
clients often mean the queue. For example, another program fills the queue ``orders``. ``@subscriber("orders")`` then
declares an exchange ``orders`` with a queue of its own, and never sees those messages.

These are warnings and not errors, because AMQP does not show bindings: the exchange may lead to the queue, as Kombu
declares them.

streamfw's own objects are recognized by their names. The exchange ``<name>.kept`` exists if the queue ``<name>`` stores
our dead letters.
"""

from streamfw.errors import BrokerClosed, BrokerError
from streamfw_rabbit.amqp.supervisor import ConnectionSupervisor
from streamfw_rabbit.errors import ChannelGone

from .declarations import TopologyPlan, has_exchange, is_group_queue

_RESOURCE_LOCKED = 405  # the queue is exclusive to another connection


async def subscriber_warning(supervisor: ConnectionSupervisor, plan: TopologyPlan) -> str | None:
    """Return a warning if a subscriber may miss the messages to its name. Call it before the plan is declared."""
    if plan.declare == "off":
        return None
    # A plain name is an exchange. Warn if another program has a queue of that name.
    if plan.exchange is not None:
        name = plan.exchange
        if not await _has_foreign_queue(supervisor, name):
            return None
        return (
            f"{plan.where}: the server has a queue {name!r}, whose messages this subscriber does not get. It reads "
            f"from an exchange of that name, which also takes streamfw's publishes away from that queue. To read the "
            f"queue, subscribe to RabbitQueue({name!r}, declare='passive'), and delete the queue {plan.queue!r}, and "
            f"the exchange {name!r} if streamfw has made it"
        )
    # A `RabbitQueue`. Warn if an exchange of the same name takes its publishes, and is not known to lead to it.
    name = plan.queue
    if any(binding.exchange.name == name for binding in plan.bindings) or not await has_exchange(supervisor, name):
        return None
    if await has_exchange(supervisor, f"{name}.kept"):  # dead letters of ours, which reach the queue
        return None
    # The exchange is not ours, so its owner has probably bound the queue.
    if plan.declare == "passive" and not await _was_subscribed(supervisor, name):
        return None
    return f"{plan.where}: {_shadowed_queue_text(name)}"


async def publisher_warning(supervisor: ConnectionSupervisor, name: str) -> str | None:
    """Return a warning if the exchange `name` seems to be streamfw's, and hides a queue of another client."""
    if await _has_foreign_queue(supervisor, name) and await _was_subscribed(supervisor, name):
        return _shadowed_queue_text(name)
    return None


def _shadowed_queue_text(name: str) -> str:
    return (
        f"streamfw's publishes to {name!r} go to the exchange of that name, and not to the queue {name!r}. If a plain "
        f"@subscriber({name!r}) has left the exchange behind, subscribe to RabbitQueue({name!r}) instead, and delete "
        "the exchange. Otherwise bind the queue to the exchange"
    )


async def _was_subscribed(supervisor: ConnectionSupervisor, name: str) -> bool:
    """Return whether a streamfw subscriber has used this name, as the exchange of its default dead letters shows."""
    return await has_exchange(supervisor, f"{name}.dead.kept")


async def _has_foreign_queue(supervisor: ConnectionSupervisor, name: str) -> bool:
    """Return whether a queue exists that holds neither our dead letters nor the messages of a group."""
    try:
        async with supervisor.declarations(f"looking for queue {name!r}") as channel:
            await channel.queue_declare(name, passive=True)
    except BrokerClosed:
        raise
    except BrokerError as error:
        if not isinstance(error, ChannelGone) or error.closed.code != _RESOURCE_LOCKED:  # a locked queue exists
            return False
    return not await has_exchange(supervisor, f"{name}.kept") and not await is_group_queue(supervisor, name)
