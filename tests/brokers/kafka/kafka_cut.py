"""Cutting connections to Kafka, as a network does."""

import gc

from aiokafka.conn import AIOKafkaConnection

__all__ = ["cut_everything"]


def cut_everything() -> int:
    """Cut every connection to Kafka of this process, whoever has it, without a word to either side; how many there
    were."""
    # `isinstance` would ask the proxies and lazy objects that other tests have left, and those may raise.
    found = [one for one in gc.get_objects() if issubclass(type(one), AIOKafkaConnection) and one.connected()]
    for connection in found:
        connection._writer.transport.abort()
    return len(found)
