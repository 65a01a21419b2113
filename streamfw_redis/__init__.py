"""Redis and Valkey broker for streamfw: ``redis://user:password@host/0``.

- A group reads two streams: the *shared stream* of its name, and its *own stream*, which has its retries and requeued
  dead letters and which no other group reads. Ids of the own stream have a "+" in front.
- An entry is *unread* until a consumer of the group claims it, and then *pending* until it is acknowledged.
"""

try:
    import hiredis  # noqa: F401 - only to name the extra if it is missing
except ImportError as error:
    raise ImportError("streamfw_redis needs hiredis: pip install 'streamfw[redis]'", name="hiredis") from error

from .broker import RedisBroker
from .consume.channel import Channel

__all__ = ["Channel", "RedisBroker"]
