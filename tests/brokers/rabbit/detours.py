"""A queue with a team's own retry loop: a dead letter exchange, a queue with a TTL, and back. Kombu declares it."""

import kombu

from streamfw_rabbit import RabbitQueue

QUEUE = RabbitQueue("payments", exchange="events", bind="payment.*", declare="passive")


def declare_loop(url, way_back=("events", "payment.again"), kind="classic"):
    leaves = {"x-dead-letter-exchange": "later", "x-queue-type": kind}
    with kombu.Connection(url) as connection:
        events = kombu.Exchange("events", "topic")
        kombu.Queue("payments", events, "payment.*", queue_arguments=leaves)(connection).declare()
    declare_way_back(url, *way_back)


def declare_way_back(url, exchange, key):
    returns = {"x-message-ttl": 10, "x-dead-letter-exchange": exchange, "x-dead-letter-routing-key": key}
    with kombu.Connection(url) as connection:
        kombu.Queue("waiting", kombu.Exchange("later", "fanout"), queue_arguments=returns)(connection).declare()
