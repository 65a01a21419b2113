"""Kafka broker for streamfw, built on aiokafka: ``kafka://host:port`` and ``kafka+tls://``.

- A *node* is one Kafka server.
- An offset is *open* from its fetch until it is settled. A partition's position is its lowest open offset.
- A *span* is a range of offsets in one partition.
- A *shared group* (`Shared`) reads a topic without a consumer group, and keeps its progress in a journal. Kafka has
  only a copy of that progress, the *mirror*, which is committed under the group's name plus `MIRROR_SUFFIX`.
"""

from typing import Annotated, TypeAlias

from streamfw.errors.old_drivers import require_driver

try:
    from aiokafka import AIOKafkaProducer
except ImportError as error:
    if error.name != "aiokafka":  # such as `_zstd`, which some builds of Python lack
        raise
    raise ImportError("streamfw_kafka needs aiokafka: pip install 'streamfw[kafka]'", name="aiokafka") from error
else:
    require_driver("aiokafka", "0.15", install="streamfw[kafka]")

from streamfw.vocabulary.parameters import DeliveryField, UnitConnection

from .broker import KafkaBroker
from .topic import Topic

__all__ = ["KafkaBroker", "Offset", "Partition", "Topic", "Transaction"]

Transaction: TypeAlias = Annotated[AIOKafkaProducer, UnitConnection()]
"""Marks a parameter that receives the transactional producer of ``transactional=True``. Its records become visible when
the message is settled, or never. Messages that the handler publishes through the app belong to the same transaction, so
few handlers need this."""

Offset: TypeAlias = Annotated[int, DeliveryField("offset")]
"""Marks a parameter that receives the record's offset: ``offset: Offset``."""

Partition: TypeAlias = Annotated[int, DeliveryField("partition")]
"""Marks a parameter that receives the number of the record's partition: ``partition: Partition``."""
