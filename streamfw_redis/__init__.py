"""Redis and Valkey broker for streamfw: ``redis://user:password@host/0``."""

try:
    import hiredis  # noqa: F401 - only to name the extra if it is missing
except ImportError as error:
    raise ImportError("streamfw_redis needs hiredis: pip install 'streamfw[redis]'", name="hiredis") from error

from .broker import RedisBroker
from .consume.channel import Channel

__all__ = ["Channel", "RedisBroker"]
