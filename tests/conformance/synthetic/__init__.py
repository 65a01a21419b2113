"""Two in-process brokers with very different designs.

The conformance suite runs on them as on the real brokers, which shows that the broker contract fits both designs. They
are also examples: complete, small, and passing the conformance suite.

- `PositionalBroker`: a log. Partitions move between the sources of a group, settlement is a position, and single
  messages cannot be released. It shows how to use `Watermark`, which tracks the lowest unsettled position of a
  partition, and how a source pauses its pump, the subscriber's loop of fetching and handling.
- `PushBroker`: channels. Messages arrive before they are fetched, tags are valid on one channel, and a broken
  connection ends all of them. It shows buffers, multiple acknowledgements, and deliveries of a lost channel.

Both can fail on request (`revoke`, `cut`, `outage`), so you can test how your program reacts.

The code is in ``positional.py`` and ``push.py``.
"""

from .positional import PositionalBroker
from .push import PushBroker

__all__ = ["PositionalBroker", "PushBroker"]
